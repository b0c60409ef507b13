//! Election tests for unresponsive leaders, and for partial network partitions in which a third node reaches both
//! sides.

use proptest::prelude::*;

use crate::{
    election::{
        Reason,
        cluster_fixture::{Cluster, Failover},
        fixtures::{NodeCount, Vip, at, endpoint, node, place_pods, set_endpoints, state, use_passthrough, vip},
        tests::{NOW, kill, successors},
    },
    state::{Endpoint, UnreachablePeers},
};

fn moves(failovers: &[Failover]) -> Vec<(usize, u128)> {
    failovers.iter().map(|failover| (failover.vip, failover.after_ms)).collect()
}

#[test]
fn unresponsive_leader_hosting_all_endpoints_keeps_vip_until_declared_down() {
    let mut cluster =
        Cluster::new(NodeCount(3), &[Vip::with_leader(0).and_pods_on(&[0, 0]), Vip::with_leader(0).and_pods_on(&[])]);
    cluster.power_off(0);
    assert_eq!(moves(&cluster.run(70_000)), [(1, 0)], "only the Service without endpoints fails over");
    let decision = &cluster.elections[1].vips[&vip(0)];
    assert_eq!((decision.reason, decision.leader.clone()), (Reason::LeaderSuspect, Some(node(0))));
    cluster.edit(|state, _| state.objects.nodes.get_mut(&node(0)).unwrap().ready = false);
    assert_eq!(moves(&cluster.run(15_000)).len(), 1);
}

#[test]
fn unresponsive_leader_loses_vip_when_another_node_gets_usable_endpoint() {
    let mut cluster = Cluster::new(NodeCount(3), &[Vip::with_leader(0).and_pods_on(&[0])]);
    cluster.power_off(0);
    let with = |other: Endpoint| {
        move |state: &mut _, now| set_endpoints(state, 0, vec![endpoint(Some(0), true), other.clone()], now)
    };
    cluster.edit(with(endpoint(Some(2), false)));
    assert_eq!(cluster.run(5_000), []);
    cluster.edit(with(Endpoint { serving: true, terminating: true, ..endpoint(Some(2), false) }));
    assert_eq!(moves(&cluster.run(5_000)), [(0, 0)]);
}

#[test]
fn vip_forwarded_by_kube_proxy_fails_over_only_after_three_seconds() {
    let mut cluster = Cluster::new(NodeCount(3), &[Vip::with_leader(0).and_pods_on(&[1, 2])]);
    cluster.edit(|state, _| use_passthrough(state, 0));
    cluster.power_off(0);
    assert_eq!(cluster.run(2_900), []);
    cluster.heal();
    assert_eq!(cluster.run(1_000), []);
    cluster.power_off(0);
    let failovers = cluster.run(10_000);
    assert_eq!(moves(&failovers), [(0, 3_000)]);
    // The failover backoff has not started yet, so the first candidate is the same as without the delay.
    let mut undelayed = Cluster::new(NodeCount(3), &[Vip::with_leader(0).and_pods_on(&[1, 2])]);
    undelayed.power_off(0);
    assert_eq!(undelayed.run(100)[0].by, failovers[0].by);
}

#[test]
fn vip_forwarded_by_kube_proxy_stays_on_leader_that_briefly_loses_carrier() {
    let mut cluster = Cluster::new(NodeCount(3), &[Vip::with_leader(0).and_pods_on(&[1, 2])]);
    cluster.edit(|state, _| use_passthrough(state, 0));
    cluster.without_carrier.insert(0);
    assert_eq!(cluster.run(2_800), []);
    cluster.without_carrier.clear();
    assert_eq!(cluster.run(5_000), []);
    cluster.without_carrier.insert(0);
    assert_eq!(cluster.run(3_500).len(), 1);
}

#[test]
fn unplugged_second_nic_does_not_use_up_passthrough_failover_delay() {
    let mut cluster = Cluster::new(NodeCount(3), &[Vip::with_leader(0).and_pods_on(&[1, 2])]);
    cluster.edit(|state, _| use_passthrough(state, 0));
    cluster.with_unplugged_nic.insert(0);
    assert_eq!(cluster.run(5_000), []);
    cluster.power_off(0);
    assert_eq!(moves(&cluster.run(4_000)), [(0, 3_000)]);
}

#[test]
fn passthrough_failover_delay_continues_when_kind_of_fault_changes() {
    let mut cluster = Cluster::new(NodeCount(3), &[Vip::with_leader(0).and_pods_on(&[1, 2])]);
    cluster.edit(|state, _| use_passthrough(state, 0));
    cluster.without_carrier.insert(0);
    assert_eq!(cluster.run(2_000), []);
    cluster.power_off(0);
    assert_eq!(cluster.run(900), []);
    assert_eq!(cluster.run(300).len(), 1);
}

#[test]
fn vip_forwarded_by_kube_proxy_fails_over_when_heartbeat_lease_expires() {
    let mut state = state(NodeCount(2), &[Vip::with_leader(1)], at(NOW));
    use_passthrough(&mut state, 0);
    place_pods(&mut state, 0, &[0], at(NOW));
    kill(&mut state, 1);
    assert_eq!(successors(&state, 2)[&vip(0)], [node(0)]);
}

#[test]
fn partition_is_reported_only_if_third_node_reaches_unresponsive_peer() {
    let mut cluster = Cluster::new(NodeCount(4), &[]);
    cluster.split(0, 1);
    cluster.power_off(3);
    cluster.run(1_000);
    assert_eq!(cluster.elections[0].reachability, UnreachablePeers::default());
    cluster.run(1_000);
    let expected = UnreachablePeers { suspects: [node(1), node(3)].into(), partitioned_from: [node(1)].into() };
    assert_eq!(cluster.elections[0].reachability, expected);
    cluster.heal();
    cluster.run(50);
    assert_eq!(cluster.elections[0].reachability, UnreachablePeers::default());
}

#[test]
fn mass_node_failure_is_not_mistaken_for_network_partition() {
    let nodes = UnreachablePeers::MAX_NODES + 4;
    let mut cluster = Cluster::new(NodeCount(nodes), &[]);
    (2..nodes).for_each(|n| cluster.power_off(n));
    cluster.run(4_000);
    let UnreachablePeers { suspects, partitioned_from } = &cluster.elections[0].reachability;
    assert_eq!((suspects.len(), partitioned_from.len()), (UnreachablePeers::MAX_NODES, 0));
}

#[test]
fn failover_prefers_node_that_can_reach_service_endpoints() {
    // Nodes 1 and 2 swap roles, so that each of them ranks first in one round.
    for (blind, other) in [(1, 2), (2, 1)] {
        let mut cluster = Cluster::new(NodeCount(5), &[Vip::with_leader(0).and_pods_on(&[3, 4])]);
        cluster.edit(|state, _| {
            [3, 4].into_iter().for_each(|n| state.objects.nodes.get_mut(&node(n)).unwrap().network_unavailable = true)
        });
        cluster.split(blind, 3);
        cluster.split(blind, 4);
        cluster.power_off(0);
        let successors: Vec<usize> = cluster.run(5_000).iter().map(|failover| failover.by).collect();
        assert_eq!(successors, [other]);
    }
}

#[test]
fn vip_fails_over_when_no_candidate_reaches_its_endpoints() {
    let mut cluster = Cluster::new(NodeCount(4), &[Vip::with_leader(0).and_pods_on(&[1])]);
    cluster.power_off(0);
    cluster.power_off(1);
    cluster.run(1_500);
    assert_eq!(cluster.announcers(0).len(), 1);
}

#[test]
fn vip_forwarded_by_kube_proxy_moves_only_if_leader_is_cut_off_from_all_endpoints() {
    let mut cluster =
        Cluster::new(NodeCount(3), &[Vip::with_leader(0).and_pods_on(&[1]), Vip::with_leader(0).and_pods_on(&[1, 2])]);
    cluster.edit(|state, _| (0..2).for_each(|n| use_passthrough(state, n)));
    cluster.split(0, 1);
    assert_eq!(cluster.run(2_700), []);
    cluster.run(10_000);
    assert_eq!([cluster.announcers(0), cluster.announcers(1)], [[1], [0]]);
}

/// Generates a node count from three to five and, for each VIP, a random leader and the nodes that host its pods.
fn clusters() -> impl Strategy<Value = (usize, Vec<(usize, Vec<usize>)>)> {
    (3..6_usize).prop_flat_map(|nodes| {
        (Just(nodes), prop::collection::vec((0..nodes, prop::collection::vec(0..nodes, 1..4)), 1..6))
    })
}

/// Builds a test cluster from a node count and each VIP's leader and pods, and runs it until the VIPs are balanced.
fn balanced(nodes: usize, vips: &[(usize, Vec<usize>)]) -> Cluster {
    let vips: Vec<_> = vips.iter().map(|(leader, pods)| Vip::with_leader(*leader).and_pods_on(pods)).collect();
    let mut cluster = Cluster::new(NodeCount(nodes), &vips);
    cluster.run(500);
    cluster
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn during_partition_vip_converges_to_one_node_that_reaches_endpoints(
        (nodes, vips) in clusters(),
        has_api_server: bool
    ) {
        let mut cluster = balanced(nodes, &vips);
        cluster.has_api_server = has_api_server;
        if !has_api_server {
            cluster.now.0 += std::time::Duration::from_secs(16);
        }
        cluster.split(0, 1);
        // The failure detector uses the rest of the 2.5 s.
        cluster.run(2_100);
        for (n, (_, pods)) in vips.iter().enumerate() {
            let announcers = cluster.announcers(n);
            let reaches = |leader: usize| pods.iter().all(|pod| !cluster.unreachable.contains(&(leader, *pod)));
            prop_assert!(matches!(announcers[..], [leader] if reaches(leader)), "VIP {}: {:?}", n, announcers);
        }
        prop_assert_eq!(cluster.run(5_000), []);
    }

    /// The surviving nodes detect the failure, and later the recovery, at different times. They must not mistake this
    /// for a network partition.
    #[test]
    fn node_failure_does_not_move_vips_of_healthy_nodes((nodes, vips) in clusters(), skew_ms in 0..170_u64) {
        let mut cluster = balanced(nodes, &vips);
        let own: Vec<usize> = (0..vips.len()).filter(|n| cluster.announcers(*n) == [0]).collect();
        cluster.off.insert(0);
        let mut failovers = Vec::new();
        for observer in 1..nodes {
            cluster.unreachable.insert((observer, 0));
            failovers.extend(cluster.run(skew_ms));
        }
        failovers.extend(cluster.run(4_000));
        prop_assert!(failovers.iter().all(|failover| own.contains(&failover.vip)), "{:?}", failovers);
        cluster.off.clear();
        for observer in 1..nodes {
            cluster.unreachable.remove(&(observer, 0));
            cluster.run(skew_ms);
            prop_assert!(cluster.elections.iter().all(|election| election.reachability.partitioned_from.is_empty()));
        }
    }
}
