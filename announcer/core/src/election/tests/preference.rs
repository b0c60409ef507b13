//! Tests for preferred nodes, failback, and Services whose leader needs a local endpoint.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use crate::{
    election::{
        fixtures::{NodeCount, Vip, at, become_node, endpoint, node, port, service, state, vip},
        tests::{NOW, decision, executed, kill, living, plan_at, successors},
        *,
    },
    plan::Plan,
    state::{
        ClusterState, Family, Policy, Preferred, Protocol, Selector, Service, ServicePort, SliceEndpoints,
        TrafficPolicy,
        event::{StateEvent, WatchUpdate},
    },
};

fn labelled(key: &str, value: &str) -> Selector {
    Selector { match_labels: BTreeMap::from([(key.to_owned(), value.to_owned())]), expressions: Vec::new() }
}

pub(super) fn prefer(weight: u32, key: &str, value: &str) -> Preferred {
    Preferred { weight, selector: labelled(key, value) }
}

pub(super) fn label(state: &mut ClusterState, n: usize, key: &str, value: &str) {
    state.objects.nodes.get_mut(&node(n)).unwrap().labels.insert(key.to_owned(), value.to_owned());
}

/// Applies all nodes' decisions repeatedly until no VIP moves.
fn settled(mut state: ClusterState, nodes: usize) -> ClusterState {
    for _ in 0..=state.objects.vip_leases.len() {
        if successors(&state, nodes).is_empty() {
            return state;
        }
        state = executed(&state, nodes);
    }
    panic!("the election does not converge")
}

#[test]
fn node_with_highest_sum_of_preference_weights_becomes_leader() {
    let mut state = state(NodeCount(3), &[Vip::without_leader()], at(NOW));
    label(&mut state, 0, "zone", "a");
    label(&mut state, 1, "zone", "a");
    label(&mut state, 1, "disk", "fast");
    label(&mut state, 2, "zone", "b");
    state.objects.policies.get_mut("all").unwrap().preferred =
        vec![prefer(50, "zone", "a"), prefer(30, "disk", "fast")];
    assert_eq!(successors(&state, 3)[&vip(0)], [node(1)]);
    let other = Policy { preferred: vec![prefer(81, "zone", "b")], load_balancer_ips: true, ..Policy::default() };
    state.objects.policies.insert("other".to_owned(), other.clone());
    assert_eq!(successors(&state, 3)[&vip(0)], [node(2)]);
    // A policy's preferences count only for nodes that the policy selects.
    state.objects.policies.insert("other".to_owned(), Policy { node_selector: labelled("zone", "a"), ..other });
    assert_eq!(successors(&state, 3)[&vip(0)], [node(1)]);
}

#[test]
fn vip_moves_to_preferred_node_only_with_failback() {
    let mut state = state(NodeCount(3), &[Vip::with_leader(0), Vip::with_leader(0), Vip::with_leader(1)], at(NOW));
    label(&mut state, 2, "role", "edge");
    state.objects.policies.get_mut("all").unwrap().preferred = vec![prefer(1, "role", "edge")];
    assert_eq!(successors(&state, 3), BTreeMap::new());
    state
        .objects
        .policies
        .insert("auto".to_owned(), Policy { fail_back: true, load_balancer_ips: true, ..Policy::default() });
    // VIPs fail back one at a time, and the old leader keeps answering until the new one takes over.
    assert_eq!(successors(&state, 3), BTreeMap::from([(vip(0), vec![node(2)])]));
    let old = decision(&state, 0);
    assert_eq!((old.reason, old.leader, old.leader_links.len()), (Reason::FailBack, Some(node(0)), 1));
    let mut taker = state.clone();
    become_node(&mut taker, 2);
    taker.observe_claim(vip(0), &node(2), 2, at(NOW));
    assert!(plan_at(&taker, NOW).vips.values().all(|next| next.take_over.is_err()), "the Lease does not record it yet");
    let after = settled(state, 3);
    assert!(after.objects.vip_leases.values().all(|lease| lease.holder == Some(node(2))));
}

#[test]
fn vips_are_spread_only_among_equally_preferred_nodes() {
    let mut state = state(NodeCount(4), &[Vip::without_leader(); 8], at(NOW));
    label(&mut state, 1, "role", "edge");
    label(&mut state, 2, "role", "edge");
    state.objects.policies.get_mut("all").unwrap().preferred = vec![prefer(10, "role", "edge")];
    let mut led: BTreeMap<Option<String>, usize> = BTreeMap::new();
    for lease in settled(state, 4).objects.vip_leases.values().cloned() {
        *led.entry(lease.holder).or_default() += 1;
    }
    assert!(led.keys().all(|node| ["n1", "n2"].map(|n| Some(n.to_owned())).contains(node)), "{led:?}");
    assert_eq!(led.len(), 2, "{led:?}");
}

/// Returns the nodes that are eligible to announce the first VIP. A node counts as eligible if it takes over the VIP
/// when no other node is ready.
fn may_lead(state: &ClusterState, cilium_first: bool) -> BTreeSet<usize> {
    let alone = |n: &usize| {
        let mut theirs = state.clone();
        theirs
            .membership
            .heartbeats_mut()
            .iter_mut()
            .for_each(|(other, heartbeat)| heartbeat.report.ready = *other == node(*n));
        become_node(&mut theirs, *n);
        theirs.host.cilium_first = cilium_first;
        decision(&theirs, 0).take_over.is_ok()
    };
    (0..state.objects.nodes.len()).filter(alone).collect()
}

#[test]
fn local_traffic_policy_via_kube_proxy_requires_leader_with_local_endpoint() {
    let mut state = state(NodeCount(3), &[Vip::without_leader()], at(NOW));
    let all = BTreeSet::from([0, 1, 2]);
    state.objects.endpoints.insert(service(0), vec![endpoint(Some(1), true), endpoint(Some(2), false)].into());
    assert_eq!(may_lead(&state, true), all, "the kernel forwards to other nodes");
    state.objects.services.get_mut(&service(0)).unwrap().traffic_policy = TrafficPolicy::Local;
    assert_eq!(may_lead(&state, false), all, "announcer forwards to other nodes and preserves the source IP");
    assert_eq!(may_lead(&state, true), BTreeSet::from([1]));
    let sctp = ServicePort { name: String::new(), protocol: Protocol::Sctp, port: 80, node_port: None };
    state.objects.services.get_mut(&service(0)).unwrap().ports = vec![port(Protocol::Tcp), sctp];
    assert_eq!(may_lead(&state, false), BTreeSet::from([1]));
    // Endpoints outside the cluster's nodes: any node can lead.
    state.objects.endpoints.insert(service(0), vec![endpoint(None, true)].into());
    assert_eq!(may_lead(&state, true), all);
    assert_eq!(Family::of(vip(0)), Family::V4);
    state.objects.endpoints.remove(&service(0));
    assert_eq!(may_lead(&state, true), all, "there is no endpoint at all");
}

#[test]
fn shared_vip_prefers_leader_with_local_endpoints_for_all_its_services() {
    let mut state = state(NodeCount(3), &[Vip::without_leader()], at(NOW));
    let sctp = ServicePort { name: String::new(), protocol: Protocol::Sctp, port: 80, node_port: None };
    let local = Service {
        load_balancer: true,
        traffic_policy: TrafficPolicy::Local,
        ports: vec![port(Protocol::Tcp), sctp],
        ..Service::default()
    };
    for (n, created) in [(0, 2), (1, 1), (2, 3)] {
        state.objects.services.insert(service(n), Service { created, ..local.clone() });
        state.objects.vip_leases.get_mut(&vip(0)).unwrap().services.insert(service(n));
    }
    let mut with = |serving: [&[usize]; 3]| {
        for (n, nodes) in serving.iter().enumerate() {
            state.objects.endpoints.insert(service(n), nodes.iter().map(|on| endpoint(Some(*on), true)).collect());
        }
        may_lead(&state, false)
    };
    assert_eq!(with([&[0, 1], &[1, 2], &[0, 1, 2]]), BTreeSet::from([1]));
    assert_eq!(
        with([&[0], &[1, 2], &[2]]),
        BTreeSet::from([2]),
        "the oldest Service is served, and another one if a node can serve both"
    );
    // Node 7 does not run announcer, so it cannot be the leader. Services without endpoints accept any leader.
    assert_eq!(with([&[7], &[], &[]]), BTreeSet::from([0, 1, 2]));
    assert_eq!(with([&[7], &[7], &[7]]), BTreeSet::new());
}

#[test]
fn election_reruns_when_endpoints_move_under_local_traffic_policy() {
    let mut state = state(NodeCount(2), &[Vip::with_leader(0)], at(NOW));
    state.objects.services.get_mut(&service(0)).unwrap().traffic_policy = TrafficPolicy::Local;
    let mut plan = Plan::default();
    state.host.cilium_first = true;
    for (on, reason) in [(0, Reason::LeaderStays), (1, Reason::LeaderIneligible), (0, Reason::LeaderStays)] {
        let slice = SliceEndpoints::of(service(0), vec![endpoint(Some(on), true)]);
        state.apply(StateEvent::EndpointSlices(WatchUpdate::Apply(service(0), slice)), at(NOW));
        plan.reconcile(&mut state, at(NOW));
        assert_eq!(plan.election().vips[&vip(0)].reason, reason);
    }
}

#[test]
fn election_reruns_when_cilium_starts_or_stops_running_first() {
    let mut state = state(NodeCount(2), &[Vip::with_leader(0)], at(NOW));
    state.objects.services.get_mut(&service(0)).unwrap().traffic_policy = TrafficPolicy::Local;
    let slice = SliceEndpoints::of(service(0), vec![endpoint(Some(1), true)]);
    state.apply(StateEvent::EndpointSlices(WatchUpdate::Apply(service(0), slice)), at(NOW));
    let mut plan = Plan::default();
    for cilium_first in [true, false, true] {
        state.host.cilium_first = cilium_first;
        assert!(plan.reconcile(&mut state, at(NOW)).vips.contains(&vip(0)));
        assert_eq!(plan.election().vips[&vip(0)].reason == Reason::LeaderIneligible, cilium_first);
    }
}

/// Generates clusters of up to 5 nodes in 3 zones, with arbitrary VIP leaders and two policies that prefer zones. The
/// second policy selects only the first VIP.
fn cluster_states() -> impl Strategy<Value = (usize, ClusterState)> {
    let preferred = || prop::collection::vec((1..4_u32, 0..3_usize), 0..4);
    let vips = prop::collection::vec(prop::option::of(0..5_usize).prop_map(|leader| Vip { leader }), 1..16);
    (1..6_usize, vips, prop::array::uniform5(0..3_usize), preferred(), preferred(), any::<[bool; 2]>()).prop_map(
        |(nodes, vips, zones, all, one, [all_back, one_back])| {
            let mut state = state(NodeCount(nodes), &vips, at(NOW));
            (0..nodes).for_each(|n| label(&mut state, n, "zone", &zones[n].to_string()));
            let weigh = |zones: Vec<(u32, usize)>| {
                zones.into_iter().map(|(weight, zone)| prefer(weight, "zone", &zone.to_string())).collect()
            };
            let policy = Policy { load_balancer_ips: true, ..Policy::default() };
            let all = Policy { preferred: weigh(all), fail_back: all_back, ..policy.clone() };
            let service_selector = labelled("io.kubernetes.service.name", "s0");
            let one = Policy { preferred: weigh(one), fail_back: one_back, service_selector, ..policy };
            state.objects.policies = [("all".to_owned(), all), ("one".to_owned(), one)].into();
            (nodes, state)
        },
    )
}

proptest! {
    #[test]
    fn election_with_node_preferences_converges_on_one_leader_per_vip((nodes, state) in cluster_states()) {
        for successors in successors(&state, nodes).values() {
            prop_assert_eq!(successors.len(), 1);
        }
        let after = settled(state, nodes);
        let preference = |n: usize, name: &str| after.objects.policies[name].preference_of(&after.objects.nodes[&node(n)].labels);
        for (ip, lease) in &after.objects.vip_leases {
            let is_first = *ip == vip(0);
            let sum = |n: usize| preference(n, "all") + if is_first { preference(n, "one") } else { 0 };
            let leader = (0..nodes).find(|n| lease.holder == Some(node(*n))).unwrap();
            let fail_back = after.objects.policies["all"].fail_back || is_first && after.objects.policies["one"].fail_back;
            prop_assert!(!fail_back || (0..nodes).all(|n| sum(n) <= sum(leader)), "{} is led by {}", ip, leader);
        }
    }

    #[test]
    fn only_vips_of_failed_node_move_when_node_preferences_are_set(
        (nodes, state) in cluster_states(),
        lost in 1..5_usize
    ) {
        let before = settled(state, nodes);
        let lost = lost.min(nodes - 1);
        let mut after = before.clone();
        if lost > 0 {
            kill(&mut after, lost);
        }
        for n in living(&after, nodes) {
            become_node(&mut after, n);
            for (ip, decision) in plan_at(&after, NOW).vips {
                let is_its_own = before.objects.vip_leases[&ip].holder == Some(node(lost));
                // With failback, a VIP may also move when the failed node no longer ranks highest.
                let moves = decision.take_over.is_ok() && decision.reason != Reason::FailBack;
                prop_assert!(!moves || is_its_own, "{} {:?}", ip, decision);
            }
        }
    }
}
