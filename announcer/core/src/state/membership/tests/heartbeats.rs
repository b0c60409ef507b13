use crate::{
    names,
    state::{
        NodeReport, NodeState,
        fixtures::{Observer, alive, dead, report},
    },
};

/// Returns the agent on n1 just after it has seen n2's heartbeat Lease deleted. The datapath of n2 still answers
/// probes.
fn after_deletion(last_report: NodeReport) -> Observer {
    let mut n1 = Observer::start();
    n1.probe(alive());
    n1.renew("n2", last_report);
    assert!(!n1.delete_lease(names::node_lease("n2")).is_urgent());
    n1
}

#[test]
fn node_with_deleted_heartbeat_lease_is_forgotten_only_after_tcp_timeout() {
    let mut n1 = after_deletion(report(2));
    n1.run_until(600);
    assert_eq!(n1.peer(), Some(NodeState::Up));
    n1.probe(dead(Some(600), false));
    n1.run_until(1_599);
    assert_eq!(n1.peer(), Some(NodeState::Suspect));
    n1.run_until(1_600);
    assert!(!n1.state.membership.contains("n2"));
}

#[test]
fn recreating_heartbeat_lease_cancels_removal_of_node() {
    let mut n1 = after_deletion(report(2));
    n1.renew("n2", report(2));
    n1.probe(dead(Some(0), false));
    n1.run_until(2_000);
    assert_eq!(n1.peer(), Some(NodeState::Suspect));
}

#[test]
fn node_is_forgotten_once_heartbeat_lease_and_node_object_are_deleted() {
    let mut n1 = after_deletion(report(2));
    assert!(n1.set_node(None).allocates() && !n1.state.membership.contains("n2"));
}

#[test]
fn deleted_heartbeat_lease_is_forgotten_when_node_rejoins_under_new_name() {
    let mut n1 = after_deletion(report(2));
    assert!(!n1.renew("other", report(3)).is_urgent());
    assert!(n1.renew("renamed", report(2)).is_urgent() && !n1.state.membership.contains("n2"));
}

#[test]
fn uninstalled_node_is_forgotten_once_its_datapath_stops_responding() {
    let mut n1 = after_deletion(NodeReport { leaving: true, ..report(2) });
    assert!(n1.probe(dead(Some(0), true)).allocates() && !n1.state.membership.contains("n2"));
}
