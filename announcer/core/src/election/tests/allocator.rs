//! Tests of the failover of the allocator role.

use crate::{
    election::{
        AllocatorClaim,
        fixtures::{NodeCount, at, become_node, node, state},
        tests::{NOW, plan_at},
    },
    state::{AllocatorLease, ClusterState},
};

/// Returns a cluster of three nodes, in which `holder` last renewed the allocator Lease `age_secs` ago.
fn held_by(holder: usize, age_secs: u64) -> ClusterState {
    let mut state = state(NodeCount(3), &[], at(NOW));
    state.objects.allocator_lease = Some(AllocatorLease { holder: Some(node(holder)), ..Default::default() });
    state.membership.on_allocator_renewed(at(NOW - age_secs));
    state
}

/// Returns the nodes that act as the allocator, and the number of nodes that try to take over.
fn roles(mut state: ClusterState) -> (Vec<usize>, usize) {
    let elections = [0, 1, 2].map(|n| {
        become_node(&mut state, n);
        plan_at(&state, NOW)
    });
    let successors =
        elections.iter().filter(|election| matches!(election.take_allocator, AllocatorClaim::Term(_))).count();
    ((0..3).filter(|n| elections[*n].is_allocator).collect(), successors)
}

#[test]
fn overdue_allocator_gets_one_more_successor_every_ten_seconds() {
    for holder in 0..3 {
        for (age_secs, successors) in [(19, 0), (20, 1), (30, 2)] {
            assert_eq!(roles(held_by(holder, age_secs)), (vec![holder], successors), "after {age_secs} s");
        }
    }
}

#[test]
fn leaving_allocator_continues_until_replaced() {
    let mut state = held_by(1, 0);
    state.membership.heartbeats_mut().get_mut(&node(1)).unwrap().report.leaving = true;
    assert_eq!(roles(state), (vec![1], 1));
}

#[test]
fn allocator_stops_when_its_node_is_deleted() {
    let mut state = held_by(1, 0);
    state.objects.nodes.get_mut(&node(1)).unwrap().deleting = true;
    assert_eq!(roles(state), (vec![], 1));
}
