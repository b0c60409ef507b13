//! Tests of the timers that carry over from one election to the next.

use std::time::Duration;

use crate::{
    election::{
        Election, ElectionSettings, Reason, Verdicts,
        fixtures::{NodeCount, Vip, at, become_node, node, place_pods, report, service, state, use_passthrough, vip},
        tests::{NOW, decision, kill, plan},
    },
    plan::Plan,
    state::{
        ClusterState, ConflictingHost, DatapathHealth, LinkReport, Liveness, Mac, Moment, Peer, StateEvent,
        TrafficPolicy,
    },
};

/// Runs the election `seconds` after [`NOW`], with all heartbeats renewed.
fn elect(state: &mut ClusterState, timers: &mut Plan, seconds: u64) -> Election {
    state.membership.heartbeats_mut().values_mut().for_each(|heartbeat| heartbeat.observed = at(NOW + seconds));
    plan(state, at(NOW + seconds), &ElectionSettings::default(), timers)
}

/// Runs [`elect`], and returns when the next election is due.
fn next_check(state: &mut ClusterState, timers: &mut Plan, seconds: u64) -> Option<Moment> {
    elect(state, timers, seconds);
    timers.next_check(state, &ElectionSettings::default(), at(NOW + seconds))
}

/// Returns the second in which this node takes over the first VIP, if it does within a minute after `start`.
fn failover_time(state: &mut ClusterState, timers: &mut Plan, start: u64) -> Option<u64> {
    (start..start + 60).find(|seconds| elect(state, timers, *seconds).vips[&vip(0)].take_over.is_ok())
}

/// Returns the sorted times at which the first three nodes would take over if no other node did.
fn turns(state: &mut ClusterState) -> [Option<u64>; 3] {
    let mut times = [0, 1, 2].map(|n| {
        become_node(state, n);
        failover_time(state, &mut Plan::default(), 0)
    });
    times.sort_unstable();
    times
}

/// Makes the failure detector declare the nodes in `dead` dead at [`NOW`], and all others alive.
pub(super) fn declare_dead(state: &mut ClusterState, dead: &[usize]) {
    let verdicts = (1..state.objects.nodes.len()).map(|n| {
        let liveness = if dead.contains(&n) { Liveness::Dead } else { Liveness::Alive };
        (node(n), DatapathHealth { liveness, ..Default::default() })
    });
    state.apply(StateEvent::Datapaths(verdicts.collect()), at(NOW));
}

/// Puts the first Service in passthrough mode, with pods on two nodes, so that neither is preferred.
fn pass_through(state: &mut ClusterState) {
    use_passthrough(state, 0);
    place_pods(state, 0, &[0, 1], at(NOW));
}

fn links(state: &mut ClusterState, n: usize) -> &mut Vec<LinkReport> {
    &mut state.membership.heartbeats_mut().get_mut(&node(n)).unwrap().report.links
}

#[test]
fn candidates_take_turns_unless_vip_has_address_conflict() {
    let mut state = state(NodeCount(3), &[Vip::without_leader()], at(NOW));
    assert_eq!(turns(&mut state), [Some(0), Some(1), Some(3)]);
    let host = ConflictingHost { mac: Mac([2; 6]), node: node(0), link: "eth0".to_owned() };
    state.objects.vip_leases.get_mut(&vip(0)).unwrap().conflict = Some(host);
    assert_eq!(turns(&mut state), [None, None, Some(0)]);
}

#[test]
fn turns_for_passthrough_vip_begin_after_failover_delay() {
    let mut state = state(NodeCount(4), &[Vip::with_leader(3)], at(NOW));
    pass_through(&mut state);
    links(&mut state, 3)[0].up = false;
    assert_eq!(turns(&mut state), [Some(3), Some(4), Some(6)]);
}

#[test]
fn only_carrier_loss_in_vip_subnet_delays_passthrough_failover() {
    for (is_lan_up, is_other_up, seconds) in [(true, true, 0), (true, false, 0), (false, true, 3)] {
        let mut state = state(NodeCount(2), &[Vip::with_leader(1)], at(NOW));
        pass_through(&mut state);
        state.objects.nodes.get_mut(&node(1)).unwrap().network_unavailable = true;
        let (links, addresses) = (links(&mut state, 1), vec!["10.1.0.1/24".parse().unwrap()]);
        links[0].up = is_lan_up;
        links.push(LinkReport { name: "eth1".to_owned(), addresses, up: is_other_up, ..links[0].clone() });
        assert_eq!(failover_time(&mut state, &mut Plan::default(), 0), Some(seconds));
    }
}

/// Returns clusters in which n0 takes over after the relocation delay or the failover delay, each with that delay.
fn delayed_moves() -> [(ClusterState, u64); 2] {
    let (mut relocation, mut failover) =
        (state(NodeCount(2), &[Vip::with_leader(1)], at(NOW)), state(NodeCount(2), &[Vip::with_leader(1)], at(NOW)));
    place_pods(&mut relocation, 0, &[0], at(NOW));
    pass_through(&mut failover);
    links(&mut failover, 1)[0].up = false;
    [(relocation, 30), (failover, 3)]
}

#[test]
fn delay_restarts_after_vip_had_no_lease_or_no_candidate() {
    let interruptions: [fn(&mut ClusterState); 2] =
        [|state| state.objects.vip_leases.clear(), |state| state.objects.nodes.clear()];
    for interrupt in interruptions {
        for (mut state, delay) in delayed_moves() {
            let (mut timers, mut interrupted) = (Plan::default(), state.clone());
            interrupt(&mut interrupted);
            elect(&mut state, &mut timers, 0);
            elect(&mut interrupted, &mut timers, 1);
            assert_eq!(failover_time(&mut state, &mut timers, 2), Some(2 + delay));
        }
    }
}

#[test]
fn end_of_delay_schedules_exactly_one_election() {
    for (mut state, delay) in delayed_moves() {
        let mut timers = Plan::default();
        elect(&mut state, &mut timers, 0);
        assert_eq!(next_check(&mut state, &mut timers, delay - 1), Some(at(NOW + delay)));
        assert!(next_check(&mut state, &mut timers, delay) > Some(at(NOW + delay)));
    }
}

#[test]
fn vip_does_not_move_to_its_pod_while_watch_is_stalled() {
    let [(state, delay), _] = delayed_moves();
    let mut timers = Plan::default();
    for seconds in [NOW, NOW + delay] {
        let election = plan(&state, at(seconds), &ElectionSettings::default(), &mut timers);
        assert_eq!(election.vips[&vip(0)], decision(&state, 0));
    }
}

#[test]
fn election_reruns_when_suspicion_is_reported_and_when_no_longer_brief() {
    let (mut state, mut timers) = (state(NodeCount(3), &[], at(NOW)), Plan::default());
    declare_dead(&mut state, &[1]);
    assert_eq!(next_check(&mut state, &mut timers, 0), Some(at(NOW + 1)));
    assert_eq!(next_check(&mut state, &mut timers, 1), Some(at(NOW + 3)));
    let is_brief = |seconds, n| {
        Verdicts::of(&state, &ElectionSettings::default(), at(NOW + seconds)).node(&node(n)).is_briefly_suspect
    };
    assert_eq!([0, 1, 2].map(|n| is_brief(2, n)), [false, true, false]);
    assert_eq!([0, 1, 2].map(|n| is_brief(3, n)), [false; 3]);
}

#[test]
fn failback_does_not_return_vip_to_candidate_that_missed_its_turn() {
    let mut state = state(NodeCount(3), &[Vip::without_leader()], at(NOW));
    state.objects.policies.get_mut("all").unwrap().fail_back = true;
    assert_eq!(turns(&mut state), [Some(0), Some(1), Some(3)]);
}

#[test]
fn vip_does_not_move_between_nodes_that_have_its_pods() {
    let mut state = state(NodeCount(3), &[Vip::with_leader(1)], at(NOW));
    state.objects.services.get_mut(&service(0)).unwrap().traffic_policy = TrafficPolicy::Local;
    place_pods(&mut state, 0, &[0, 1], at(NOW));
    assert_eq!(turns(&mut state), [None; 3]);
}

#[test]
fn suspect_node_remains_leader_during_passthrough_failover_delay() {
    let mut state = state(NodeCount(2), &[Vip::with_leader(1)], at(NOW));
    pass_through(&mut state);
    declare_dead(&mut state, &[1]);
    let decision = decision(&state, 0);
    assert_eq!((decision.leader, decision.reason), (Some(node(1)), Reason::LeaderSuspect));
}

#[test]
fn node_that_reaches_no_endpoint_skips_its_turn() {
    let (mut state, mut own) = (state(NodeCount(4), &[Vip::with_leader(1)], at(NOW)), report(0));
    place_pods(&mut state, 0, &[2], at(NOW));
    declare_dead(&mut state, &[1, 2]);
    own.reachability.suspects = [node(1), node(2)].into();
    state.set_own_report(&own);
    assert_eq!(failover_time(&mut state, &mut Plan::default(), 0), None);
}

#[test]
fn peer_with_expired_heartbeat_is_reported_after_one_second() {
    let (mut state, mut timers) = (state(NodeCount(2), &[], at(NOW)), Plan::default());
    kill(&mut state, 1);
    let suspects = |seconds| plan(&state, at(seconds), &ElectionSettings::default(), &mut timers).reachability.suspects;
    assert_eq!([NOW, NOW + 1].map(suspects), [[].into(), [node(1)].into()]);
}

#[test]
fn detection_time_delays_report_of_partition() {
    let (mut state, mut timers) = (state(NodeCount(3), &[], at(NOW)), Plan::default());
    declare_dead(&mut state, &[1]);
    state.membership.peering_mut().peers.insert(node(2), Peer { agent: Liveness::Alive, ..Default::default() });
    let settings = ElectionSettings { detection_time: Duration::from_secs(5), ..Default::default() };
    let reported =
        |seconds| plan(&state, at(NOW + seconds), &settings, &mut timers).reachability.partitioned_from.len();
    assert_eq!([0, 6, 7].map(reported), [0, 0, 1]);
}
