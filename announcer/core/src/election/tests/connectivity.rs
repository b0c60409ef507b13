//! Tests of the election when an interface has carrier, but reaches no other host.

use crate::{
    election::{
        ElectionSettings,
        fixtures::{NodeCount, Vip, at, node, place_pods, state, use_passthrough, vip},
        tests::{NOW, decision, kill, plan, plan_at, successors},
    },
    plan::Plan,
    state::{
        ClusterState,
        Connectivity::{self, Connected, Isolated, Unknown},
        DatapathHealth, LinkReport, NodeReport,
    },
};

fn report(state: &mut ClusterState, n: usize) -> &mut NodeReport {
    &mut state.membership.heartbeats_mut().get_mut(&node(n)).unwrap().report
}

/// Returns a cluster with one node for each connectivity of `eth0`, in which n1 is the leader for `vips` VIPs.
fn cluster(of_eth0: &[Connectivity], vips: usize) -> ClusterState {
    let mut state = state(NodeCount(of_eth0.len()), &vec![Vip::with_leader(1); vips], at(NOW));
    for (n, connectivity) in of_eth0.iter().enumerate() {
        report(&mut state, n).connectivity.insert("eth0".to_owned(), *connectivity);
    }
    state
}

#[test]
fn isolated_leader_loses_vip_only_if_another_node_is_connected() {
    assert_eq!(successors(&cluster(&[Isolated, Isolated, Connected], 1), 3)[&vip(0)], [node(2)]);
    assert!(successors(&cluster(&[Isolated, Isolated, Unknown], 1), 3).is_empty());
    assert!(successors(&cluster(&[Connected, Unknown, Connected], 1), 3).is_empty());
}

#[test]
fn isolated_leader_loses_vip_without_api_server() {
    // At that time, this node's own heartbeat is overdue.
    assert!(plan_at(&cluster(&[Connected, Isolated], 1), NOW + 16).vips[&vip(0)].take_over.is_ok());
}

#[test]
fn isolated_node_takes_over_if_no_other_node_can() {
    let mut state = cluster(&[Isolated, Connected], 1);
    kill(&mut state, 1);
    assert!(decision(&state, 0).take_over.is_ok());
}

#[test]
fn only_interfaces_in_subnet_of_vip_count() {
    let other_subnet = vec!["198.51.100.2/24".parse().unwrap()];
    for (of_eth0, of_eth1, moves) in [(Connected, Isolated, false), (Isolated, Connected, true)] {
        let mut state = cluster(&[Connected, of_eth0], 1);
        let leader = report(&mut state, 1);
        let eth1 = LinkReport { name: "eth1".to_owned(), addresses: other_subnet.clone(), ..leader.links[0].clone() };
        leader.links.push(eth1);
        leader.connectivity.insert("eth1".to_owned(), of_eth1);
        assert_eq!(decision(&state, 0).take_over.is_ok(), moves);
    }
}

#[test]
fn isolated_node_starts_no_failback_from_leader_whose_agent_restarts() {
    for (own, takes_over) in [(Connected, true), (Isolated, false)] {
        let mut state = cluster(&[own, Connected], 8);
        state.objects.policies.get_mut("all").unwrap().fail_back = true;
        let restarting = DatapathHealth { is_agent_silent: true, ..DatapathHealth::default() };
        state.membership.datapaths_mut().insert(node(1), restarting);
        assert_eq!(plan_at(&state, NOW).vips.values().any(|decision| decision.take_over.is_ok()), takes_over);
    }
}

#[test]
fn isolated_leader_keeps_passthrough_vip_for_three_seconds() {
    let mut state = cluster(&[Connected, Isolated], 1);
    use_passthrough(&mut state, 0);
    place_pods(&mut state, 0, &[0, 1], at(NOW));
    let mut timers = Plan::default();
    for (seconds, takes_over) in [(0, false), (2, false), (3, true)] {
        let election = plan(&state, at(NOW + seconds), &ElectionSettings::default(), &mut timers);
        assert_eq!(election.vips[&vip(0)].take_over.is_ok(), takes_over, "after {seconds} s");
    }
}
