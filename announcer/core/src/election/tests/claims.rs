//! Tests of when a node claims a VIP, and when it records the claim in the Lease.

use crate::{
    election::{
        fixtures::{NodeCount, Vip, at, node, report, state, vip, vip_lease},
        tests::{
            NOW, decision, kill, plan_at,
            preference::{label, prefer},
        },
    },
    state::{ClusterState, LinkReport, NodeReport},
};

#[test]
fn vip_is_vacant_until_first_claim() {
    let state = state(NodeCount(2), &[Vip::without_leader(), Vip::with_leader(1)], at(NOW));
    assert_eq!([0, 1].map(|n| decision(&state, n).is_vacant()), [true, false]);
}

#[test]
fn leader_records_claim_until_lease_has_its_name_and_term() {
    // The leader stays, waits for its successor, or has no successor.
    for (nodes, leaving) in [(2, false), (2, true), (1, true)] {
        for (holder, term, must_record) in [(1, 1, true), (0, 1, true), (0, 2, false), (1, 3, false)] {
            let mut state = state(NodeCount(nodes), &[Vip::without_leader()], at(NOW));
            state.set_own_report(&NodeReport { leaving, ..report(0) });
            state.observe_claim(vip(0), &node(0), 2, at(NOW));
            state.objects.vip_leases.insert(vip(0), vip_lease(0, Some(holder), term));
            let decision = decision(&state, 0);
            assert_eq!((decision.record, decision.release), (must_record, false), "n{holder}, {term}: {decision:?}");
        }
    }
}

#[test]
fn dead_leader_without_successor_is_not_shown_as_leader() {
    let mut state = state(NodeCount(2), &[Vip::with_leader(1)], at(NOW));
    state.set_own_report(&NodeReport { ready: false, ..report(0) });
    kill(&mut state, 1);
    assert_eq!(decision(&state, 0).leader, None);
}

/// Returns a cluster in which n1 is the leader for two VIPs that should fail back to n0.
pub(super) fn before_failback() -> ClusterState {
    let mut state = state(NodeCount(2), &[Vip::with_leader(1); 2], at(NOW));
    label(&mut state, 0, "role", "edge");
    let policy = state.objects.policies.get_mut("all").unwrap();
    (policy.preferred, policy.fail_back) = (vec![prefer(1, "role", "edge")], true);
    state
}

#[test]
fn next_failback_waits_until_lease_records_previous_one() {
    let mut state = before_failback();
    let taken = |state: &ClusterState| [0, 1].map(|n| decision(state, n).take_over.is_ok());
    assert_eq!(taken(&state), [true, false]);
    state.observe_claim(vip(0), &node(0), 2, at(NOW));
    assert_eq!(taken(&state), [false, false]);
    state.objects.vip_leases.insert(vip(0), vip_lease(0, Some(0), 2));
    assert_eq!(taken(&state), [false, true]);
}

#[test]
fn node_that_may_be_behind_preempts_only_leader_that_reports_fault() {
    let mut after_failover = before_failback();
    after_failover.objects.vip_leases.insert(vip(0), vip_lease(0, Some(0), 1));
    after_failover.observe_claim(vip(0), &node(1), 2, at(NOW));
    let link = || report(1).links.remove(0);
    // In the second state, this node's own heartbeat is overdue.
    for (mut state, now) in [(after_failover, NOW), (before_failback(), NOW + 16)] {
        for (report, is_preempted) in [
            (report(1), false),
            (NodeReport { ready: false, ..report(1) }, true),
            (NodeReport { leaving: true, ..report(1) }, true),
            (NodeReport { links: vec![LinkReport { up: false, ..link() }], ..report(1) }, true),
            (NodeReport { links: vec![LinkReport { addresses: Vec::new(), ..link() }], ..report(1) }, true),
        ] {
            state.membership.heartbeats_mut().get_mut(&node(1)).unwrap().report = report.clone();
            assert_eq!(plan_at(&state, now).vips[&vip(0)].take_over.is_ok(), is_preempted, "at {now} s: {report:?}");
        }
    }
}
