mod allocator;
mod announceable;
mod candidates;
mod claims;
mod connectivity;
mod partition;
mod passthrough;
mod placement;
mod preference;
mod refusals;
mod timers;

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::{
    fixtures::{NodeCount, Vip, at, become_node, node, place_pods, report, service, state, vip, vip_lease},
    *,
};
use crate::{
    names,
    plan::{Plan, tests::options},
    state::{
        AttachMode, Node, Policy, Selector,
        event::{Lease, StateEvent, WatchUpdate},
    },
};

pub(super) const NOW: u64 = 1000;

/// Elects the leaders of all VIPs. `timers` carries the timers over from one election to the next.
fn plan(state: &ClusterState, now: Moment, settings: &ElectionSettings, timers: &mut Plan) -> Election {
    timers.replan(state, settings, now).election().clone()
}

pub(super) fn plan_at(state: &ClusterState, seconds: u64) -> Election {
    plan(state, at(seconds), &ElectionSettings::default(), &mut Plan::default())
}

fn next_check(state: &ClusterState, seconds: u64) -> Option<Moment> {
    crate::plan::tests::plan(state, at(seconds)).next_check(state, &ElectionSettings::default(), at(seconds))
}

/// Returns the VIPs for which this node receives Neighbor Solicitations, each with the interfaces.
fn solicitation_links(state: &ClusterState) -> BTreeMap<IpAddr, BTreeSet<String>> {
    let all = plan_at(state, NOW).vips.into_iter().map(|(vip, decision)| (vip, decision.solicitation_links));
    all.filter(|(_, links)| !links.is_empty()).collect()
}

pub(super) fn decision(state: &ClusterState, n: usize) -> VipDecision {
    plan_at(state, NOW).vips[&vip(n)].clone()
}

/// Runs the election on every live node with the same cluster state, and returns the nodes that take over each VIP.
pub(super) fn successors(state: &ClusterState, nodes: usize) -> BTreeMap<IpAddr, Vec<String>> {
    let mut successors: BTreeMap<IpAddr, Vec<String>> = BTreeMap::new();
    for n in living(state, nodes) {
        let mut theirs = state.clone();
        become_node(&mut theirs, n);
        for (ip, decision) in plan_at(&theirs, NOW).vips {
            if decision.take_over.is_ok() {
                successors.entry(ip).or_default().push(node(n));
            }
        }
    }
    successors
}

pub(super) fn living(state: &ClusterState, nodes: usize) -> Vec<usize> {
    (0..nodes).filter(|n| state.membership.heartbeats()[&node(*n)].observed == at(NOW)).collect()
}

pub(super) fn kill(state: &mut ClusterState, n: usize) {
    state.membership.heartbeats_mut().get_mut(&node(n)).unwrap().observed = at(NOW - 26);
}

#[test]
fn vip_without_leader_goes_to_highest_ranked_node_in_first_election_term() {
    let mut state = state(NodeCount(3), &[Vip::without_leader()], at(NOW));
    let successors = successors(&state, 3);
    let taker = successors[&vip(0)].first().unwrap().clone();
    assert_eq!(successors[&vip(0)].len(), 1);
    become_node(&mut state, taker[1..].parse().unwrap());
    let decision = decision(&state, 0);
    assert_eq!((decision.term, decision.reason, decision.leader), (1, Reason::Vacant, Some(taker)));
    assert_eq!(decision.leader_links, BTreeSet::from(["eth0".to_owned()]));
}

#[test]
fn leader_keeps_vip_and_other_nodes_do_not_announce_it() {
    let state = state(NodeCount(3), &[Vip::with_leader(0), Vip::with_leader(1)], at(NOW));
    let (mine, theirs) = (decision(&state, 0), decision(&state, 1));
    assert_eq!((mine.reason, mine.take_over.is_ok(), mine.leader_links.len()), (Reason::LeaderStays, false, 1));
    assert_eq!((theirs.leader, theirs.leader_links.len()), (Some(node(1)), 0));
}

#[test]
fn leader_is_replaced_after_25_seconds_without_heartbeat() {
    let mut state = state(NodeCount(2), &[Vip::with_leader(1)], at(NOW));
    state.membership.heartbeats_mut().get_mut(&node(1)).unwrap().observed = at(NOW - 25);
    assert!(decision(&state, 0).take_over.is_err());
    let check = next_check(&state, NOW).unwrap();
    let decision = plan(&state, check, &ElectionSettings::default(), &mut Plan::default()).vips[&vip(0)].clone();
    assert_eq!((decision.take_over.is_ok(), decision.term, decision.reason), (true, 2, Reason::LeaderDead));
}

#[test]
fn heartbeat_expiry_is_not_checked_while_cluster_state_is_stale() {
    let state = state(NodeCount(2), &[Vip::with_leader(1)], at(NOW));
    let check_after = |now: u64| next_check(&state, now).map(|check| check.since(at(NOW)).as_millis());
    assert_eq!([check_after(NOW), check_after(NOW + 16)], [Some(15_001), None]);
}

#[test]
fn node_with_stale_cluster_state_keeps_vips_and_declares_no_node_dead() {
    let mut state = state(NodeCount(3), &[Vip::with_leader(0), Vip::with_leader(1)], at(NOW));
    for heartbeat in state.membership.heartbeats_mut().values_mut() {
        heartbeat.observed = at(NOW - 500);
    }
    let election = plan_at(&state, NOW);
    assert_eq!(election.node_states.values().filter(|state| state.is_responding()).count(), 3);
    assert!(election.vips.values().all(|decision| decision.take_over.is_err()));
    assert_eq!(election.vips[&vip(0)].leader_links.len(), 1);
    assert_eq!(next_check(&state, NOW), None);
}

#[test]
fn leader_steps_down_immediately_when_lease_names_another_node() {
    let mut state = state(NodeCount(2), &[Vip::with_leader(0)], at(NOW));
    state.objects.vip_leases.insert(vip(0), vip_lease(0, Some(1), 7));
    let decision = decision(&state, 0);
    assert_eq!((decision.leader, decision.leader_links.len(), decision.term), (Some(node(1)), 0, 7));
}

#[test]
fn cordoned_or_not_ready_node_keeps_its_vips() {
    let mut state = state(NodeCount(2), &[Vip::with_leader(0)], at(NOW));
    let taints = ["not-ready", "unreachable"].map(|t| (format!("node.kubernetes.io/{t}"), "NoExecute".to_owned()));
    let cordon = ("node.kubernetes.io/unschedulable".to_owned(), "NoSchedule".to_owned());
    let taints = taints.into_iter().chain([cordon]).collect();
    state.objects.nodes.insert(node(0), Node { unschedulable: true, taints, ..Node::default() });
    assert_eq!(decision(&state, 0).reason, Reason::LeaderStays);
}

#[test]
fn ineligible_leader_keeps_announcing_vip_until_successor_takes_over() {
    let exclude = "node.kubernetes.io/exclude-from-external-load-balancers".to_owned();
    let taint = |key: &str, effect: &str| Node { taints: vec![(key.to_owned(), effect.to_owned())], ..Node::default() };
    let excluded = [
        Node { labels: BTreeMap::from([(exclude, String::new())]), ..Node::default() },
        Node { network_unavailable: true, ..Node::default() },
        Node { deleting: true, ..Node::default() },
        taint("node.kubernetes.io/out-of-service", "NoSchedule"),
        taint("maintenance", "NoExecute"),
    ];
    for object in excluded {
        let mut state = state(NodeCount(2), &[Vip::with_leader(0)], at(NOW));
        state.objects.nodes.insert(node(0), object.clone());
        let old = decision(&state, 0);
        assert_eq!(
            (old.reason, old.take_over.is_ok(), old.leader_links.len()),
            (Reason::LeaderIneligible, false, 1),
            "{object:?}"
        );
        assert_eq!(successors(&state, 2), BTreeMap::from([(vip(0), vec![node(1)])]));
    }
}

/// A node with `node.kubernetes.io/exclude-from-external-load-balancers` must still be elected if there is no other
/// node, because Talos and kubeadm put that label on all control plane nodes.
#[test]
fn node_with_exclusion_label_is_leader_only_as_last_resort() {
    let exclude = "node.kubernetes.io/exclude-from-external-load-balancers".to_owned();
    let labelled = Node { labels: BTreeMap::from([(exclude, String::new())]), ..Node::default() };
    let tainted = Node { taints: vec![("dedicated".to_owned(), "NoExecute".to_owned())], ..Node::default() };
    for object in [labelled, tainted] {
        for nodes in [1, 3] {
            let mut state = state(NodeCount(nodes), &[Vip::without_leader()], at(NOW));
            state.objects.nodes.values_mut().for_each(|node| *node = object.clone());
            assert_eq!(successors(&state, nodes).len(), 1, "{nodes} nodes: {object:?}");
        }
        let mut state = state(NodeCount(4), &[Vip::with_leader(0)], at(NOW));
        (0..3).for_each(|n| drop(state.objects.nodes.insert(node(n), object.clone())));
        assert_eq!(successors(&state, 4), BTreeMap::from([(vip(0), vec![node(3)])]));
        assert_eq!(decision(&state, 0).leader_links.len(), 1, "the old leader answers until then");
        // An explicit nodeSelector overrides the label.
        let chosen =
            Selector { match_labels: BTreeMap::from([("edge".to_owned(), "yes".to_owned())]), expressions: vec![] };
        state.objects.nodes.get_mut(&node(0)).unwrap().labels.insert("edge".to_owned(), "yes".to_owned());
        state.objects.policies.get_mut("all").unwrap().node_selector = chosen;
        assert_eq!(decision(&state, 0).reason, Reason::LeaderStays);
    }
}

#[test]
fn sole_node_keeps_vip_during_agent_shutdown_unless_its_network_is_unavailable() {
    let mut state = state(NodeCount(1), &[Vip::with_leader(0)], at(NOW));
    state.membership.heartbeats_mut().get_mut(&node(0)).unwrap().report.leaving = true;
    let leaving = decision(&state, 0);
    assert_eq!((leaving.leader, leaving.leader_links.len(), leaving.release), (Some(node(0)), 1, false));
    state.objects.nodes.insert(node(0), Node { network_unavailable: true, ..Node::default() });
    let excluded = decision(&state, 0);
    assert_eq!((excluded.leader, excluded.leader_links.len(), excluded.release), (None, 0, true));
}

#[test]
fn vip_without_policy_or_service_is_released() {
    let mut state = state(NodeCount(1), &[Vip::with_leader(0), Vip::with_leader(0)], at(NOW));
    state.objects.services.remove(&service(0));
    let orphan = decision(&state, 0);
    assert_eq!((orphan.reason, orphan.release, orphan.leader), (Reason::NoService, true, None));
    state.objects.policies = [("other".to_owned(), Policy { external_ips: true, ..Policy::default() })].into();
    let unselected = decision(&state, 1);
    assert_eq!((unselected.reason, unselected.release, unselected.leader_links.len()), (Reason::NoPolicy, true, 0));
}

#[test]
fn vip_is_announced_only_if_policy_matches_service_node_and_interface() {
    let mut state = state(NodeCount(3), &[Vip::without_leader(), Vip::without_leader()], at(NOW));
    let labelled = |key: &str| Selector {
        match_labels: BTreeMap::from([(key.to_owned(), "yes".to_owned())]),
        expressions: Vec::new(),
    };
    state.objects.policies.clear();
    state.objects.services.get_mut(&service(0)).unwrap().labels.insert("edge".to_owned(), "yes".to_owned());
    state.objects.nodes.get_mut(&node(2)).unwrap().labels.insert("edge".to_owned(), "yes".to_owned());
    let policy = Policy {
        service_selector: labelled("edge"),
        node_selector: labelled("edge"),
        interfaces: vec!["eth[0-9]".to_owned(), "broken(".to_owned()],
        load_balancer_ips: true,
        ..Policy::default()
    };
    state.objects.policies.insert("edge".to_owned(), policy.clone());
    assert_eq!(successors(&state, 3), BTreeMap::from([(vip(0), vec![node(2)])]));
    assert_eq!(decision(&state, 1).reason, Reason::NoPolicy);
    state
        .objects
        .policies
        .insert("edge".to_owned(), Policy { interfaces: vec!["broken(".to_owned()], ..policy.clone() });
    assert_eq!(decision(&state, 0).reason, Reason::NoCandidate);
    state.objects.policies.insert("edge".to_owned(), Policy { load_balancer_ips: false, ..policy });
    assert_eq!(decision(&state, 0).reason, Reason::NoPolicy);
}

#[test]
fn policy_with_pool_announces_only_ips_of_that_pool() {
    use crate::state::{Block, Pool};
    let mut state = state(NodeCount(1), &[Vip::without_leader(), Vip::without_leader()], at(NOW));
    for (name, ip) in [("dmz", vip(0)), ("lan", vip(1))] {
        let blocks = vec![Block { first: ip, last: ip, cidr: None }];
        state.objects.pools.insert(name.to_owned(), Pool { blocks, ..Pool::default() });
    }
    state.objects.policies.get_mut("all").unwrap().pools.names.insert("lan".to_owned());
    assert_eq!((decision(&state, 0).reason, decision(&state, 1).take_over.is_ok()), (Reason::NoPolicy, true));
}

#[test]
fn external_ip_is_announced_only_if_policy_enables_it() {
    let mut state = state(NodeCount(1), &[Vip::without_leader()], at(NOW));
    state.objects.services.get_mut(&service(0)).unwrap().external_ips = [vip(0)].into();
    assert_eq!(decision(&state, 0).reason, Reason::NoPolicy);
    state.objects.policies.insert("external".to_owned(), Policy { external_ips: true, ..Policy::default() });
    assert!(decision(&state, 0).take_over.is_ok());
}

#[test]
fn policy_selects_service_by_real_name_and_ignores_spoofed_name_label() {
    let mut state = state(NodeCount(1), &[Vip::without_leader(), Vip::without_leader()], at(NOW));
    let labels = BTreeMap::from([("io.kubernetes.service.name".to_owned(), "s1".to_owned())]);
    state.objects.policies.get_mut("all").unwrap().service_selector.match_labels = labels;
    // A label of the same name on another Service must not make it selected.
    let spoofed = ("io.kubernetes.service.name".to_owned(), "s1".to_owned());
    state.objects.services.get_mut(&service(0)).unwrap().labels.extend([spoofed]);
    assert_eq!((decision(&state, 0).take_over.is_ok(), decision(&state, 1).take_over.is_ok()), (false, true));
}

#[test]
fn node_in_vip_subnet_is_preferred_as_leader() {
    let mut state = state(NodeCount(2), &[Vip::without_leader()], at(NOW));
    let elsewhere = vec!["198.51.100.1/24".parse().unwrap(), "192.0.2.0/32".parse().unwrap()];
    state.membership.heartbeats_mut().get_mut(&node(0)).unwrap().report.links[0].addresses = elsewhere.clone();
    assert_eq!(successors(&state, 2), BTreeMap::from([(vip(0), vec![node(1)])]));
    state.membership.heartbeats_mut().get_mut(&node(1)).unwrap().report.links[0].addresses = elsewhere;
    assert_eq!(successors(&state, 2)[&vip(0)].len(), 1);
}

#[test]
fn carrier_loss_stops_announcements_and_triggers_failover() {
    let mut state = state(NodeCount(2), &[Vip::with_leader(0)], at(NOW));
    state.host.links.get_mut("eth0").unwrap().up = false;
    let own = decision(&state, 0);
    assert_eq!((own.take_over.is_ok(), own.leader_links.len()), (false, 0));
    state.membership.heartbeats_mut().get_mut(&node(0)).unwrap().report.links[0].up = false;
    assert_eq!(successors(&state, 2), BTreeMap::from([(vip(0), vec![node(1)])]));
}

#[test]
fn all_eligible_nodes_in_vip_subnet_listen_for_neighbor_solicitations() {
    let mut state = state(NodeCount(3), &[Vip::without_leader()], at(NOW));
    let vip: IpAddr = "2001:db8::100".parse().unwrap();
    state.objects.vip_leases.insert(vip, vip_lease(0, None, 0));
    for (n, address) in [(0, "2001:db8::1/64"), (1, "2001:db8::2/64"), (2, "2001:db8:1::3/64")] {
        let addresses = &mut state.membership.heartbeats_mut().get_mut(&node(n)).unwrap().report.links[0].addresses;
        addresses.extend([address, "fe80::1/64"].map(|text| text.parse::<ipnet::IpNet>().unwrap()));
    }
    assert!([node(0), node(1)].contains(&successors(&state, 3)[&vip][0]));
    let links_of = |n: usize| {
        let mut theirs = state.clone();
        become_node(&mut theirs, n);
        solicitation_links(&theirs)
    };
    let on_eth0 = BTreeMap::from([(vip, BTreeSet::from(["eth0".to_owned()]))]);
    assert_eq!([0, 1, 2].map(links_of), [on_eth0.clone(), on_eth0, BTreeMap::new()]);
}

#[test]
fn unready_node_keeps_listening_for_neighbor_solicitations() {
    let mut state = state(NodeCount(2), &[Vip::without_leader()], at(NOW));
    state.objects.vip_leases.insert("2001:db8::100".parse().unwrap(), vip_lease(0, Some(1), 1));
    state.membership.heartbeats_mut().get_mut(&node(0)).unwrap().report.ready = false;
    assert_eq!(solicitation_links(&state).len(), 1);
    state.objects.policies.get_mut("all").unwrap().load_balancer_ips = false;
    assert_eq!(solicitation_links(&state).len(), 0);
}

#[test]
fn single_allocator_is_elected_and_replaced_on_failure() {
    let nodes = 4;
    let mut state = state(NodeCount(nodes), &[], at(NOW));
    let candidates = |state: &ClusterState| -> Vec<usize> {
        let takes = |n: &usize| {
            let mut theirs = state.clone();
            become_node(&mut theirs, *n);
            matches!(plan_at(&theirs, NOW).take_allocator, AllocatorClaim::Term(_))
        };
        (0..nodes).filter(takes).collect()
    };
    let first = candidates(&state);
    assert_eq!(first.len(), 1);
    state.objects.allocator_lease =
        Some(crate::state::AllocatorLease { holder: Some(node(first[0])), term: 4, ..Default::default() });
    state.membership.on_allocator_renewed(at(NOW));
    assert_eq!(candidates(&state), Vec::<usize>::new());
    become_node(&mut state, first[0]);
    assert!(plan_at(&state, NOW).is_allocator);
    become_node(&mut state, (first[0] + 1) % nodes);
    // The allocator is alive but cannot write to the API, and its successors may have the same problem.
    for (silence, successors) in [(10, 0), (20, 1), (30, 2), (300, 3)] {
        let mut silent = state.clone();
        silent.membership.on_allocator_renewed(at(NOW - silence));
        let takes = candidates(&silent);
        assert!(takes.len() == successors && !takes.contains(&first[0]), "{takes:?} after {silence} s");
    }
    kill(&mut state, first[0]);
    let next = candidates(&state);
    assert_eq!(next.len(), 1);
    become_node(&mut state, next[0]);
    assert_eq!(plan_at(&state, NOW).take_allocator, AllocatorClaim::Term(5));
}

/// Generates clusters of up to 5 nodes, some of them dead or excluded, with arbitrary VIP leaders.
fn cluster_states() -> impl Strategy<Value = (usize, ClusterState)> {
    (1..6_usize, proptest::collection::vec(proptest::option::of(0..6_usize), 0..20), any::<u8>(), any::<u8>()).prop_map(
        |(nodes, leaders, dead, excluded)| {
            let vips: Vec<_> = leaders.into_iter().map(|leader| Vip { leader }).collect();
            let mut state = state(NodeCount(nodes), &vips, at(NOW));
            for n in 0..nodes {
                // Dead nodes do not plan, so node 0 stays alive.
                if n > 0 && dead >> n & 1 == 1 {
                    kill(&mut state, n);
                }
                if excluded >> n & 1 == 1 {
                    state.objects.nodes.get_mut(&node(n)).unwrap().network_unavailable = true;
                }
            }
            (nodes, state)
        },
    )
}

/// Runs the election on every live node, and returns the cluster state with the new leaders recorded in the VIP Leases.
pub(super) fn executed(state: &ClusterState, nodes: usize) -> ClusterState {
    let mut after = state.clone();
    for (ip, successors) in successors(state, nodes) {
        let lease = after.objects.vip_leases.get_mut(&ip).unwrap();
        lease.holder = successors.first().cloned();
        lease.term += 1;
    }
    after
}

proptest! {
    #[test]
    fn nodes_with_same_state_elect_same_leader((nodes, mut state) in cluster_states()) {
        let mut leading: BTreeMap<IpAddr, BTreeSet<Option<String>>> = BTreeMap::new();
        let mut taking: BTreeMap<IpAddr, usize> = BTreeMap::new();
        let mut reasons: BTreeSet<Vec<Reason>> = BTreeSet::new();
        for n in living(&state, nodes) {
            become_node(&mut state, n);
            let election = plan_at(&state, NOW);
            reasons.insert(election.vips.values().map(|decision| decision.reason).collect());
            for (ip, decision) in &election.vips {
                *taking.entry(*ip).or_default() += usize::from(decision.take_over.is_ok());
                if decision.take_over.is_err() {
                    leading.entry(*ip).or_default().insert(decision.leader.clone());
                }
            }
        }
        prop_assert_eq!(reasons.len(), 1);
        prop_assert!(taking.values().all(|n| *n <= 1));
        prop_assert!(leading.values().all(|leaders| leaders.len() == 1), "{:?}", leading);
    }

    #[test]
    fn election_converges_after_one_round((nodes, state) in cluster_states()) {
        let after = executed(&state, nodes);
        prop_assert_eq!(successors(&after, nodes), BTreeMap::new());
    }

    #[test]
    fn only_vips_of_failed_node_move_to_new_leader((nodes, state) in cluster_states(), lost in 1..5_usize) {
        let before = executed(&state, nodes);
        let lost = lost.min(nodes - 1);
        let mut after = before.clone();
        if lost > 0 {
            kill(&mut after, lost);
        }
        for ip in successors(&after, nodes).keys() {
            prop_assert_eq!(before.objects.vip_leases[ip].holder.clone(), Some(node(lost)));
        }
    }

    #[test]
    fn election_is_independent_of_event_order((_, state) in cluster_states(), order in any::<u64>()) {
        let mut events: Vec<StateEvent> = Vec::new();
        events.extend(state.objects.services.iter().map(|(k, v)| StateEvent::Services(WatchUpdate::Apply(k.clone(), v.clone()))));
        events.extend(state.objects.nodes.iter().map(|(k, v)| StateEvent::Nodes(WatchUpdate::Apply(k.clone(), v.clone()))));
        events.extend(state.objects.policies.iter().map(|(k, v)| StateEvent::Policies(WatchUpdate::Apply(k.clone(), v.clone()))));
        events.extend(state.objects.vip_leases.iter().map(|(ip, lease)| {
            StateEvent::Leases(WatchUpdate::Apply(names::vip_lease(*ip), Lease::Vip { ip: *ip, lease: lease.clone() }))
        }));
        events.extend(state.membership.heartbeats().iter().map(|(node, heartbeat)| {
            let (node, report) = (node.clone(), heartbeat.report.clone());
            let renew_time = heartbeat.renew_time.clone();
            let lease = Lease::Node { node, report, resource_version: String::new(), renew_time };
            StateEvent::Leases(WatchUpdate::Apply(String::new(), lease))
        }));
        let elect_after = |events: &[StateEvent]| {
            let mut after = ClusterState { host: state.host.clone(), ..ClusterState::new(&state.node_name) };
            for event in events {
                after.apply(event.clone(), at(NOW));
            }
            plan_at(&after, NOW)
        };
        let in_order = elect_after(&events);
        events.sort_by_key(|event| {
            use std::hash::{DefaultHasher, Hash, Hasher};
            let mut hasher = DefaultHasher::new();
            (order, format!("{event:?}")).hash(&mut hasher);
            hasher.finish()
        });
        prop_assert_eq!(in_order, elect_after(&events));
    }

    /// The stored election result must equal a recomputed one after any sequence of events and delays.
    #[test]
    fn stored_election_result_equals_recomputed_result(
        steps in prop::collection::vec((0_u8..5, 0_usize..3, 0_u64..20), 1..30),
    ) {
        let mut state = state(NodeCount(3), &[Vip::with_leader(0), Vip::with_leader(1), Vip::without_leader()], at(NOW));
        let (mut plan, mut now) = (Plan::default(), NOW);
        for (what, n, some) in steps {
            now += some;
            let event = match what {
                0 => {
                    place_pods(&mut state, n, &[some as usize % 3, some as usize / 7], at(now));
                    None
                }
                1 => {
                    let (node, renew_time) = (node(n), now.to_string());
                    let lease = Lease::Node { node, report: report(n), resource_version: String::new(), renew_time };
                    Some(StateEvent::Leases(WatchUpdate::Apply(String::new(), lease)))
                }
                2 => {
                    let lease = Lease::Vip { ip: vip(n), lease: vip_lease(n, Some(some as usize % 3), now) };
                    Some(StateEvent::Leases(WatchUpdate::Apply(names::vip_lease(vip(n)), lease)))
                }
                3 => {
                    let attached = (some % 2 == 0).then_some(AttachMode::Native);
                    state.host.links.values_mut().for_each(|link| link.attached = attached);
                    None
                }
                _ => None,
            };
            event.into_iter().for_each(|event| _ = state.apply(event, at(now)));
            plan.reconcile(&mut state, at(now));
            prop_assert_eq!(plan.verify(&state, options(&ElectionSettings::default()), at(now)), Ok(()));
        }
    }
}

#[test]
fn recovered_node_starts_failback_only_once_leader_reaches_it() {
    let mut state = state(NodeCount(2), &[Vip::with_leader(0); 6], at(NOW));
    state.objects.policies.get_mut("all").unwrap().fail_back = true;
    let moves = |state: &ClusterState| successors(state, 2).values().flatten().count();
    assert!(moves(&state) > 0);
    state.membership.heartbeats_mut().get_mut(&node(0)).unwrap().report.reachability.suspects.insert(node(1));
    assert_eq!(moves(&state), 0);
}
