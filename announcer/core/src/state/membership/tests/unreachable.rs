//! Tests of nodes that do not answer probes, but may be running.

use crate::state::{
    DatapathHealth, Liveness, NodeUpdate, Peer, Peering, StateEvent,
    fixtures::{Observer, VIP, alive, at, dead, report},
};

/// Returns the agent on n1, after n2 has claimed a VIP although n1 had declared it dead.
fn after_claim() -> Observer {
    let mut n1 = Observer::start();
    n1.probe(dead(Some(0), false));
    n1.state.observe_claim(VIP, "n2", 1, n1.now);
    n1
}

fn may_be_alive(n1: &Observer) -> bool {
    n1.state.membership.may_be_alive("n2", n1.now)
}

#[test]
fn claim_shows_dead_node_alive_until_its_heartbeat_expires() {
    let mut n1 = after_claim();
    n1.probe(dead(Some(0), false));
    n1.run_until(25);
    assert!(n1.renew("n1", report(1)).allocates() && may_be_alive(&n1));
    n1.now = n1.state.next_liveness_timeout(n1.now).unwrap();
    assert!(n1.now < at(26) && !may_be_alive(&n1));
}

#[test]
fn claims_before_failure_do_not_show_node_alive() {
    let mut n1 = after_claim();
    n1.probe(alive());
    n1.state.observe_claim([192, 0, 2, 2].into(), "n2", 1, n1.now);
    n1.probe(dead(Some(0), false));
    assert!(!may_be_alive(&n1));
}

#[test]
fn suspicion_of_strict_majority_outweighs_claim() {
    for (nodes, suspecting, is_majority) in [(6, 2, false), (6, 3, false), (6, 4, true), (5, 3, true)] {
        let (mut n1, mut peering) = (after_claim(), Peering::default());
        for n in 3..=nodes {
            let mut update = NodeUpdate { report: report(n), ..Default::default() };
            update.report.reachability.suspects.extend((n < 3 + suspecting).then(|| "n2".to_owned()));
            let peer = Peer { agent: Liveness::Alive, node_update: Some(update.into()), ..Default::default() };
            peering.peers.insert(format!("n{n}"), peer);
            n1.renew(&format!("n{n}"), report(n));
        }
        n1.apply(StateEvent::Peers(peering));
        assert_eq!(may_be_alive(&n1), !is_majority, "{suspecting} of {nodes}");
    }
}

/// Returns the agent on n1, `seconds` after n2 stopped answering without a verdict. n2 has just renewed its Lease.
fn after_silence(seconds: u64) -> Observer {
    let mut n1 = Observer::start();
    n1.probe(alive());
    n1.probe(DatapathHealth::default());
    n1.run_until(seconds);
    n1.renew("n2", report(2));
    n1
}

#[test]
fn blocked_probes_are_reported_only_if_silent_peer_keeps_renewing() {
    let is_reported = |n1: &Observer| n1.state.membership.reaches_no_datapath(n1.now, |_| true);
    assert_eq!([35, 36].map(|seconds| is_reported(&after_silence(seconds))), [false, true]);
    let mut n1 = after_silence(36);
    n1.run_until(62);
    assert!(!is_reported(&n1), "the heartbeat has expired");
    n1.probe(alive());
    assert!(!is_reported(&n1));
}

#[test]
fn end_of_isolation_schedules_exactly_one_election() {
    let n1 = after_silence(55);
    assert_eq!(n1.state.next_liveness_timeout(n1.now), Some(at(60)));
    assert!(n1.state.next_liveness_timeout(at(60)) > Some(at(60)));
}

#[test]
fn isolation_ends_when_heartbeat_of_silent_peer_expires() {
    let mut n1 = after_silence(1);
    assert!(n1.state.membership.is_isolated(n1.now));
    n1.run_until(27);
    assert!(!n1.state.membership.is_isolated(n1.now));
}

#[test]
fn node_is_not_isolated_while_one_peer_answers() {
    let mut n1 = after_silence(1);
    n1.apply(StateEvent::Datapaths([("n2".to_owned(), DatapathHealth::default()), ("n3".to_owned(), alive())].into()));
    assert!(!n1.state.membership.is_isolated(n1.now));
}

#[test]
fn dead_peer_need_not_acknowledge_claims() {
    let mut n1 = Observer::start();
    n1.probe(dead(Some(0), false));
    assert!(n1.state.membership.is_acknowledged_by_all(n1.now));
}
