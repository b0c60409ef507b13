//! Tests of the reason that a node gives for not taking over a VIP.

use crate::{
    election::{
        ElectionSettings, Refusal,
        eligibility::Ineligible,
        fixtures::{NodeCount, Vip, at, become_node, node, place_pods, report, state, use_passthrough, vip, vip_lease},
        tests::{NOW, claims::before_failback, decision, kill, plan, plan_at, timers::declare_dead},
    },
    plan::Plan,
    state::{
        ClusterState, DatapathHealth, Liveness, NodeReport, StateEvent,
        event::{Lease, WatchUpdate},
    },
};

/// Returns n0's result for the first VIP.
fn take_over(state: &ClusterState) -> Result<(), Refusal> {
    decision(state, 0).take_over
}

fn report_mut(state: &mut ClusterState, n: usize) -> &mut NodeReport {
    &mut state.membership.heartbeats_mut().get_mut(&node(n)).unwrap().report
}

#[test]
fn only_first_candidate_replaces_failed_leader() {
    let mut state = state(NodeCount(3), &[Vip::with_leader(0)], at(NOW));
    assert_eq!(take_over(&state), Err(Refusal::LeaderStays));
    kill(&mut state, 0);
    let results = [1, 2].map(|n| {
        become_node(&mut state, n);
        take_over(&state)
    });
    assert!(results.contains(&Ok(())) && results.contains(&Err(Refusal::NotItsTurn)), "{results:?}");
}

#[test]
fn refusal_distinguishes_ineligible_node_from_missing_candidate() {
    let mut state = state(NodeCount(2), &[Vip::without_leader()], at(NOW));
    report_mut(&mut state, 0).links[0].up = false;
    assert_eq!(take_over(&state), Err(Refusal::NotCandidate));
    report_mut(&mut state, 0).ready = false;
    assert_eq!(take_over(&state), Err(Refusal::Ineligible(Ineligible::NotReady)));
    report_mut(&mut state, 1).ready = false;
    assert_eq!(take_over(&state), Err(Refusal::NoSuccessor));
}

#[test]
fn suspect_leader_keeps_vip_for_its_endpoints_or_for_passthrough_delay() {
    let mut state = state(NodeCount(2), &[Vip::with_leader(1)], at(NOW));
    declare_dead(&mut state, &[1]);
    place_pods(&mut state, 0, &[1], at(NOW));
    assert_eq!(take_over(&state), Err(Refusal::LeaderHasAllEndpoints));
    place_pods(&mut state, 0, &[0, 1], at(NOW));
    assert_eq!(take_over(&state), Ok(()));
    use_passthrough(&mut state, 0);
    assert_eq!(take_over(&state), Err(Refusal::PassthroughDelay));
}

#[test]
fn isolated_node_takes_no_vip() {
    let mut state = state(NodeCount(2), &[Vip::without_leader()], at(NOW));
    report_mut(&mut state, 1).ready = false;
    for (liveness, result) in [(Liveness::Alive, Ok(())), (Liveness::Unknown, Err(Refusal::Isolated))] {
        let health = DatapathHealth { liveness, ..DatapathHealth::default() };
        state.apply(StateEvent::Datapaths([(node(1), health)].into()), at(NOW));
        assert_eq!(take_over(&state), result);
    }
}

#[test]
fn node_that_reaches_no_endpoint_lets_its_turn_pass() {
    // The leader n1 and the pod's node n2 are unreachable, but n3 reports no fault. n0 has one of the two turns.
    let mut state = state(NodeCount(4), &[Vip::with_leader(1)], at(NOW));
    place_pods(&mut state, 0, &[2], at(NOW));
    declare_dead(&mut state, &[1, 2]);
    let mut timers = Plan::default();
    let results = [NOW, NOW + 1]
        .map(|now| plan(&state, at(now), &ElectionSettings::default(), &mut timers).vips[&vip(0)].take_over);
    assert!(results.contains(&Err(Refusal::ReachesTooFewEndpoints)), "{results:?}");
    assert!(results.contains(&Err(Refusal::NotItsTurn)), "{results:?}");
}

#[test]
fn each_obstacle_to_preemption_has_its_own_refusal() {
    let mut state = before_failback();
    assert_eq!(take_over(&state), Ok(()));
    assert_eq!(decision(&state, 1).take_over, Err(Refusal::FailBackInProgress));

    report_mut(&mut state, 1).reachability.suspects.insert(node(0));
    assert_eq!(take_over(&state), Err(Refusal::SuspectedByLeader));

    state.objects.vip_leases.insert(vip(0), vip_lease(0, Some(0), 1));
    state.observe_claim(vip(0), &node(1), 2, at(NOW));
    assert_eq!(take_over(&state), Err(Refusal::RecentFailover));

    // This node's own heartbeat is overdue.
    assert_eq!(plan_at(&state, NOW + 16).vips[&vip(0)].take_over, Err(Refusal::MayBeOutdated));
}

#[test]
fn impaired_node_does_not_preempt_live_leader() {
    // The leader is excluded by its Node object, which its report does not show.
    let mut state = state(NodeCount(2), &[Vip::with_leader(1)], at(NOW));
    state.objects.nodes.get_mut(&node(1)).unwrap().network_unavailable = true;
    assert_eq!(take_over(&state), Ok(()));
    state.set_own_report(&NodeReport { is_outdated: true, ..report(0) });
    assert_eq!(take_over(&state), Err(Refusal::OwnFault));
}

#[test]
fn fifth_claim_in_a_row_is_rate_limited() {
    let mut state = state(NodeCount(1), &[Vip::without_leader()], at(NOW));
    let mut timers = Plan::default();
    let results = [0, 1, 2, 3, 4].map(|term| {
        state.objects.vip_leases.insert(vip(0), vip_lease(0, None, term));
        plan(&state, at(NOW), &ElectionSettings::default(), &mut timers).vips[&vip(0)].take_over
    });
    assert_eq!(results, [Ok(()), Ok(()), Ok(()), Ok(()), Err(Refusal::RateLimited)]);
}

#[test]
fn election_is_repeated_when_awaited_failover_is_no_longer_recent() {
    let mut state = before_failback();
    state.objects.vip_leases.insert(vip(0), vip_lease(0, Some(0), 1));
    state.apply(StateEvent::LeaderClaimed { vip: vip(0), node: node(1), term: 2 }, at(NOW));
    let mut plan = Plan::default();
    plan.reconcile(&mut state, at(NOW));
    assert_eq!(plan.election().vips[&vip(0)].take_over, Err(Refusal::RecentFailover));

    // The Lease records the claim, which changes no decision.
    let lease = Lease::Vip { ip: vip(0), lease: vip_lease(0, Some(1), 2) };
    let recorded = StateEvent::Leases(WatchUpdate::Apply(String::new(), lease));
    assert!(state.apply(recorded, at(NOW)).reconciles());
    plan.reconcile(&mut state, at(NOW));
    assert_eq!(plan.election().vips[&vip(0)].take_over, Err(Refusal::RecentFailover));

    state.apply(StateEvent::Leases(WatchUpdate::Delete("other".to_owned())), at(NOW + 1));
    assert!(state.pending.vips.contains(&vip(0)));
    plan.reconcile(&mut state, at(NOW + 1));
    assert_ne!(plan.election().vips[&vip(0)].take_over, Err(Refusal::RecentFailover));
}
