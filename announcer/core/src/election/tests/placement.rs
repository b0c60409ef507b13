//! Tests that the election prefers a leader that hosts a pod of the VIP's Service.

use std::collections::BTreeMap;

use proptest::prelude::*;

use crate::{
    election::{
        cluster_fixture::{Cluster, Failover},
        fixtures::{NodeCount, Vip, at, become_node, node, place_pods, port, service, state, use_passthrough, vip},
        tests::preference::{label, prefer},
        tests::{NOW, executed, kill, plan, successors},
        *,
    },
    plan::Plan,
    state::{Protocol, Service, TrafficPolicy},
};

fn use_local_policy(state: &mut ClusterState, n: usize) {
    state.objects.services.get_mut(&service(n)).unwrap().traffic_policy = TrafficPolicy::Local;
}

fn relocation(by: usize, after_ms: u128) -> Failover {
    Failover { vip: 0, by, reason: Reason::LocalEndpoint, after_ms }
}

#[test]
fn election_prefers_node_with_service_pod_over_rendezvous_hash() {
    for pod in 0..3 {
        let mut state = state(
            NodeCount(4),
            &[
                Vip::without_leader(),
                Vip::without_leader(),
                Vip::without_leader(),
                Vip::with_leader(3),
                Vip::with_leader(3),
                Vip::with_leader(3),
            ],
            at(NOW),
        );
        (0..6).for_each(|n| place_pods(&mut state, n, &[pod, pod], at(NOW)));
        kill(&mut state, 3);
        assert_eq!(successors(&state, 4), (0..6).map(|n| (vip(n), vec![node(pod)])).collect());
        assert_eq!(successors(&executed(&state, 4), 4), BTreeMap::new());
    }
}

#[test]
fn pods_on_several_nodes_affect_leader_election_only_with_local_traffic_policy() {
    let mut state = state(NodeCount(4), &[Vip::without_leader(); 8], at(NOW));
    (0..8).for_each(|n| place_pods(&mut state, n, &[1, 2], at(NOW)));
    let leaders = |state: &ClusterState| successors(state, 4).into_values().flatten().collect::<BTreeSet<_>>();
    assert!(leaders(&state).len() > 2);
    (0..8).for_each(|n| use_local_policy(&mut state, n));
    assert_eq!(leaders(&state), [node(1), node(2)].into());
}

#[test]
fn configured_node_preference_overrides_pod_placement() {
    let mut cluster = Cluster::new(
        NodeCount(3),
        &[
            Vip::without_leader().and_pods_on(&[0]),
            Vip::with_leader(0).and_pods_on(&[0]),
            Vip::without_leader().and_pods_on(&[1]),
            Vip::without_leader().and_pods_on(&[2]),
        ],
    );
    cluster.edit(|state, _| {
        (1..3).for_each(|n| label(state, n, "role", "edge"));
        state.objects.policies.get_mut("all").unwrap().preferred = vec![prefer(1, "role", "edge")];
    });
    cluster.run(35_000);
    assert_ne!(cluster.announcers(0), [0]);
    assert_eq!([1, 2, 3].map(|n| cluster.announcers(n)), [[0], [1], [2]], "without failback, a healthy leader stays");
}

#[test]
fn failback_chooses_preferred_node_that_hosts_service_pod() {
    for pod in 1..3 {
        let mut state = state(NodeCount(3), &[Vip::with_leader(0)], at(NOW));
        place_pods(&mut state, 0, &[pod], at(NOW));
        (1..3).for_each(|n| label(&mut state, n, "role", "edge"));
        let policy = state.objects.policies.get_mut("all").unwrap();
        (policy.preferred, policy.fail_back) = (vec![prefer(1, "role", "edge")], true);
        assert_eq!(successors(&state, 3)[&vip(0)], [node(pod)]);
        assert_eq!(successors(&executed(&state, 3), 3), BTreeMap::new());
    }
}

#[test]
fn vip_moves_to_node_with_pod_30_seconds_after_last_endpoint_change() {
    let mut cluster = Cluster::new(NodeCount(3), &[Vip::with_leader(0).and_pods_on(&[1])]);
    for pods in [&[1][..], &[1, 2], &[2], &[]] {
        cluster.place_pods(0, pods);
        assert_eq!(cluster.run(20_000), []);
    }
    cluster.place_pods(0, &[1]);
    assert_eq!(cluster.run(20_000), []);
    // Another pod on the same node does not change the placement.
    cluster.place_pods(0, &[1, 1]);
    assert_eq!(cluster.run(20_000), [relocation(1, 10_000)]);
    assert_eq!(cluster.announcers(0), [1]);
}

#[test]
fn vip_does_not_move_to_pod_node_immediately_after_node_recovers() {
    let mut cluster = Cluster::new(NodeCount(3), &[Vip::with_leader(0).and_pods_on(&[1])]);
    cluster.run(25_000);
    // The pod's node keeps running, but has lost its network, including the gateway and the API server.
    cluster.edit(|state, now| {
        let is_isolated = state.node_name == node(1);
        state
            .membership
            .heartbeats_mut()
            .values_mut()
            .filter(|_| is_isolated)
            .for_each(|beat| beat.observed = at(now.0.as_secs() - 16));
    });
    cluster.unreachable.extend([(0, 1), (2, 1)]);
    cluster.has_api_server = false;
    assert_eq!(cluster.run(15_000), []);
    cluster.heal();
    cluster.has_api_server = true;
    assert_eq!(cluster.run(35_000), [relocation(1, 30_000)]);
}

#[test]
fn vip_forwarded_by_kube_proxy_does_not_move_to_node_with_its_pod() {
    let mut cluster = Cluster::new(NodeCount(2), &[Vip::with_leader(0).and_pods_on(&[1])]);
    cluster.edit(|state, _| use_passthrough(state, 0));
    assert_eq!(cluster.run(40_000), []);
}

#[test]
fn rolling_update_does_not_start_failback() {
    let mut cluster = Cluster::new(NodeCount(3), &[Vip::with_leader(0).and_pods_on(&[0]); 4]);
    cluster.edit(|state, _| state.objects.policies.get_mut("all").unwrap().fail_back = true);
    cluster.run(1_000);
    for pods in [&[0, 1][..], &[], &[0]] {
        (0..4).for_each(|n| cluster.place_pods(n, pods));
        assert_eq!(cluster.run(10_000), []);
    }
    (0..4).for_each(|n| cluster.place_pods(n, &[0, 1]));
    let reasons: BTreeSet<Reason> = cluster.run(31_000).iter().map(|failover| failover.reason).collect();
    assert_eq!(reasons, [Reason::FailBack].into(), "the hash applies again once the pods stay spread");
}

#[test]
fn shared_vip_prefers_node_with_pods_of_all_its_services() {
    let mut state = state(NodeCount(4), &[Vip::without_leader()], at(NOW));
    for (n, created) in [(0, 2), (1, 1)] {
        let local = Service {
            load_balancer: true,
            traffic_policy: TrafficPolicy::Local,
            created,
            ports: vec![port(Protocol::Tcp)],
            ..Service::default()
        };
        state.objects.services.insert(service(n), local);
        state.objects.vip_leases.get_mut(&vip(0)).unwrap().services.insert(service(n));
    }
    for (newer, older, leader) in [(&[0, 1][..], &[1, 2][..], 1), (&[0], &[3], 3), (&[2], &[], 2)] {
        place_pods(&mut state, 0, newer, at(NOW));
        place_pods(&mut state, 1, older, at(NOW));
        assert_eq!(successors(&state, 4)[&vip(0)], [node(leader)]);
    }
}

/// Generates clusters with random leaders, pod placement, traffic policies, forwarding modes and node preferences.
fn cluster_states() -> impl Strategy<Value = (usize, ClusterState)> {
    let vip = (prop::option::of(0..5_usize), prop::collection::vec(0..5_usize, 0..3), any::<[bool; 2]>());
    (2..6_usize, prop::collection::vec(vip, 1..12), any::<u8>(), any::<bool>()).prop_map(
        |(nodes, vips, preferred, fail_back)| {
            let leaders: Vec<_> = vips.iter().map(|&(leader, ..)| Vip { leader }).collect();
            let mut state = state(NodeCount(nodes), &leaders, at(NOW));
            for (n, (_, pods, [is_local, is_passthrough])) in vips.into_iter().enumerate() {
                place_pods(&mut state, n, &pods, at(NOW));
                if is_local {
                    use_local_policy(&mut state, n);
                }
                if is_passthrough {
                    use_passthrough(&mut state, n);
                }
            }
            (0..nodes).filter(|n| preferred >> n & 1 == 1).for_each(|n| label(&mut state, n, "role", "edge"));
            let policy = state.objects.policies.get_mut("all").unwrap();
            (policy.preferred, policy.fail_back) = (vec![prefer(1, "role", "edge")], fail_back);
            (nodes, state)
        },
    )
}

/// Runs one election on every node, each with its own timers, and records the new leaders in the VIP Leases. Returns
/// the reason for each failover.
fn elect_all(state: &mut ClusterState, timers: &mut [Plan], seconds: u64) -> BTreeMap<IpAddr, Reason> {
    state.membership.heartbeats_mut().values_mut().for_each(|heartbeat| heartbeat.observed = at(seconds));
    let mut failovers = Vec::new();
    for (n, timers) in timers.iter_mut().enumerate() {
        become_node(state, n);
        let election = plan(state, at(seconds), &ElectionSettings::default(), timers);
        failovers.extend(election.vips.into_iter().filter(|(_, decision)| decision.take_over.is_ok()));
    }
    let mut reasons = BTreeMap::new();
    for (vip, decision) in failovers {
        assert_eq!(reasons.insert(vip, decision.reason), None, "two nodes take over {vip}");
        let lease = state.objects.vip_leases.get_mut(&vip).unwrap();
        (lease.holder, lease.term) = (decision.leader, decision.term);
    }
    reasons
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// The leaders must be stable after one election. With failback, which moves one VIP at a time, several elections
    /// are allowed.
    #[test]
    fn preferring_nodes_with_pods_does_not_make_vips_flap((nodes, mut state) in cluster_states()) {
        let mut timers = Vec::from_iter((0..nodes).map(|_| Plan::default()));
        let rounds = if state.objects.policies["all"].fail_back { 2 * state.objects.vip_leases.len() } else { 1 };
        for seconds in [NOW, NOW + 30] {
            prop_assert!((0..=rounds).any(|_| elect_all(&mut state, &mut timers, seconds).is_empty()));
        }
        prop_assert_eq!(elect_all(&mut state, &mut timers, NOW + 100), BTreeMap::new());
    }

    #[test]
    fn only_vips_of_failed_node_move_when_election_considers_pod_placement((nodes, mut state) in cluster_states()) {
        state.objects.policies.get_mut("all").unwrap().fail_back = false;
        let mut state = executed(&state, nodes);
        kill(&mut state, 1);
        for ip in successors(&state, nodes).keys() {
            prop_assert_eq!(state.objects.vip_leases[ip].holder.clone(), Some(node(1)));
        }
    }
}
