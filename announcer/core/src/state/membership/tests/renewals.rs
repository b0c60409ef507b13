//! Tests of what the renewal of a heartbeat Lease proves, and when it needs a reconcile.

use crate::{
    names,
    state::{
        Lease, NodeReport, NodeState, StateEvent, WatchUpdate,
        fixtures::{Observer, VIP, alive, at, dead, report},
        timers::VIEW_GRACE,
    },
};

#[test]
fn renewal_needs_reconcile_only_if_it_is_late() {
    for (seconds, is_late) in [(10, false), (15, false), (16, true)] {
        let mut n1 = Observer::start();
        n1.now = at(1);
        assert!(n1.renew("n1", report(1)).allocates(), "the first renewal confirms the watch");
        n1.now = at(1 + seconds);
        assert_eq!(n1.renew("n1", report(1)).reconciles(), is_late, "after {seconds} s");
    }
}

#[test]
fn own_renewal_needs_reconcile_while_former_address_is_reserved() {
    let mut n1 = Observer::start();
    n1.state.set_own_report(&NodeReport { former_addresses: [(VIP, 600)].into(), ..report(1) });
    n1.now = at(10);
    assert!(n1.renew("n1", report(1)).allocates());
}

#[test]
fn newly_listed_node_needs_reconcile_before_it_has_state() {
    let mut n1 = Observer::start();
    let leases = [1, 2, 3].map(|n| {
        let (node, resource_version, renew_time) = (format!("n{n}"), String::new(), String::new());
        (names::node_lease(&node), Lease::Node { node, resource_version, renew_time, report: report(n) })
    });
    assert!(n1.apply(StateEvent::Leases(WatchUpdate::Replace(leases.into()))).allocates());
    assert_eq!(n1.state.node_state("n3", n1.now), None);
}

#[test]
fn deletion_and_recreation_of_heartbeat_lease_need_one_reconcile_each() {
    for (node, mac) in [("n1", 1), ("n2", 2)] {
        let mut n1 = Observer::start();
        let change = n1.delete_lease(names::node_lease(node));
        assert_eq!((change.allocates(), change.needs_heartbeat), (true, node == "n1"));
        assert!(!n1.delete_lease(names::node_lease(node)).reconciles());
        assert!(n1.renew(node, report(mac)).allocates());
    }
}

#[test]
fn missing_heartbeat_is_reported_only_for_node_that_answers_probes() {
    for (verdict, seconds, expected) in [(alive(), 25, &[][..]), (alive(), 26, &["n2"]), (dead(None, false), 26, &[])] {
        let mut n1 = Observer::start();
        n1.probe(verdict);
        n1.run_until(seconds);
        assert_eq!(Vec::from_iter(n1.state.membership.nodes_without_heartbeat(n1.now)), expected);
    }
}

#[test]
fn renewal_during_partition_does_not_prove_that_probes_are_filtered() {
    for (was_filtered, expected) in [(true, NodeState::Up), (false, NodeState::Suspect)] {
        let mut n1 = Observer::start();
        n1.probe(dead(Some(0), was_filtered));
        n1.run_until(5);
        n1.renew("n2", report(2));
        n1.probe(dead(Some(0), true));
        assert_eq!(n1.peer(), Some(expected));
    }
}

#[test]
fn relist_keeps_renewal_as_evidence_only_until_it_expires() {
    for (seconds, expected) in [(20, NodeState::Up), (40, NodeState::Suspect)] {
        let mut n1 = Observer::start();
        n1.probe(dead(Some(0), true));
        n1.run_until(5);
        n1.renew("n2", report(2));
        n1.run_until(seconds);
        n1.list(None);
        assert_eq!(n1.peer(), Some(expected));
    }
}

#[test]
fn stalled_watch_does_not_count_towards_age_of_suspicion() {
    let mut n1 = Observer::start();
    n1.run_until(30);
    // The suspicion began at 25 s. The timeouts are paused from 45 s to 55 s.
    n1.now = at(55);
    n1.renew("n1", report(1));
    assert_eq!(n1.state.membership.suspected_since("n2").map(|since| since.0.as_secs()), Some(35));
}

#[test]
fn repeated_lists_do_not_make_node_up() {
    let mut n1 = Observer::start();
    n1.run_until(5);
    n1.list(None);
    assert_eq!(n1.peer(), None);
}

#[test]
fn echo_of_own_heartbeat_does_not_restore_expired_reservation() {
    let mut n1 = Observer::start();
    n1.state.set_own_report(&report(1));
    n1.renew("n1", NodeReport { former_addresses: [(VIP, 600)].into(), ..report(1) });
    assert_eq!(n1.state.membership.own_report(), Some(&report(1)));
}

#[test]
fn node_suspected_just_as_watch_stalls_stays_suspect_when_it_resumes() {
    let mut n1 = Observer::start();
    n1.now.0 = n1.state.membership.heartbeats()["n2"].expiry().0 - VIEW_GRACE;
    n1.renew("n1", report(1));
    n1.now = at(100);
    assert_eq!(n1.peer(), Some(NodeState::Suspect));
    n1.renew("n1", report(1));
    assert_eq!(n1.peer(), Some(NodeState::Suspect));
}
