use std::time::Duration;

use proptest::prelude::*;

use crate::{
    names,
    plan::Plan,
    state::{
        ChangeSet, DatapathHealth, Node, NodeReport,
        NodeState::{Down, Stale, Suspect, Up},
        NodeUpdate,
        fixtures::{Observer, alive, at, dead, report},
        node_state::OUT_OF_SERVICE_TAINT,
        timers::DOWN_AFTER,
    },
};

fn node_update(report: NodeReport) -> NodeUpdate {
    NodeUpdate { report, ..NodeUpdate::default() }
}

fn unready() -> NodeReport {
    NodeReport { ready: false, ..report(2) }
}

#[test]
fn node_counts_as_up_only_after_its_lease_renewal_is_observed() {
    let mut n1 = Observer::start();
    assert_eq!(n1.state.node_states(n1.now), [("n1".to_owned(), Up)].into());
    n1.run_until(25);
    assert!(n1.peer().is_none() && n1.state.membership.is_alive("n2", n1.now));
    n1.run_until(26);
    assert_eq!(n1.peer(), Some(Suspect));
    n1.list(None);
    assert_eq!(n1.peer(), None, "the renewal in the list may be old");
    n1.run_until(27);
    assert!(n1.renew("n2", report(2)).allocates());
    assert_eq!(n1.peer(), Some(Up));
    n1.run_until(40);
    n1.list(None);
    assert_eq!(n1.peer(), Some(Up), "a relist does not reset the node's state");
}

#[test]
fn node_that_answers_probes_is_marked_stale_if_its_agent_is_down_or_unready() {
    let mut n1 = Observer::start();
    n1.probe(alive());
    n1.run_until(100);
    assert_eq!(n1.peer(), Some(Up), "probes outweigh an expired heartbeat");
    n1.probe(DatapathHealth { agent_absence: Some(Default::default()), ..alive() });
    assert_eq!(n1.peer(), Some(Stale));
    n1.probe(alive());
    n1.renew("n2", unready());
    assert_eq!(n1.peer(), Some(Stale));
}

#[test]
fn node_that_fails_probes_is_suspect_despite_lease_renewals() {
    for silent_since in [None, Some(0)] {
        let mut n1 = Observer::start();
        n1.probe(dead(silent_since, false));
        n1.run_until(5);
        n1.renew("n2", report(2));
        n1.receive(Some(node_update(report(2))));
        assert_eq!((n1.peer(), n1.state.membership.suspected_since("n2")), (Some(Suspect), Some(at(0))));
    }
}

#[test]
fn node_whose_probes_are_filtered_is_up_after_it_renews_heartbeat_lease() {
    let mut n1 = Observer::start();
    n1.run_until(5);
    n1.probe(dead(Some(5), true));
    n1.renew("n2", report(2));
    assert_eq!(n1.peer(), Some(Suspect), "the renewal may have been in flight");
    n1.run_until(7);
    n1.list(None);
    n1.receive(Some(node_update(report(2))));
    assert_eq!(n1.peer(), Some(Suspect), "neither a list nor an update is a renewal");
    n1.receive(None);
    n1.run_until(8);
    n1.renew("n2", unready());
    assert_eq!(n1.peer(), Some(Suspect));
    n1.run_until(9);
    n1.renew("n2", report(2));
    assert_eq!(n1.peer(), Some(Suspect), "its agent does not respond, so this may be its last renewal");
    n1.run_until(19);
    n1.renew("n2", report(2));
    n1.run_until(44);
    assert_eq!(n1.peer(), Some(Up));
    n1.run_until(45);
    assert_eq!(n1.peer(), Some(Suspect));
}

#[test]
fn node_whose_probes_are_filtered_is_suspected_once_its_agent_stops_responding() {
    let mut n1 = Observer::start();
    n1.probe(dead(None, true));
    n1.run_until(15);
    n1.renew("n2", report(2));
    n1.run_until(30);
    n1.receive(None);
    assert_eq!((n1.peer(), n1.state.membership.suspected_since("n2")), (Some(Suspect), Some(at(30))));
}

#[test]
fn node_whose_probes_are_filtered_is_up_while_its_agent_responds() {
    let mut n1 = Observer::start();
    n1.probe(dead(None, true));
    n1.receive(Some(node_update(unready())));
    assert_eq!(n1.peer(), Some(Suspect));
    n1.receive(Some(node_update(report(2))));
    n1.run_until(100);
    assert_eq!(n1.peer(), Some(Up));
    n1.receive(None);
    assert_eq!((n1.peer(), n1.state.membership.suspected_since("n2")), (Some(Suspect), Some(at(100))));
}

#[test]
fn unresponsive_node_is_declared_down_only_if_not_ready_or_leaving() {
    for (ready, leaving, expected) in [(true, false, Suspect), (false, false, Down), (true, true, Down)] {
        let mut n1 = Observer::start();
        n1.renew("n2", NodeReport { leaving, ..report(2) });
        n1.probe(alive());
        n1.set_node(Some(Node { ready, ..Node::default() }));
        n1.run_until(100);
        // The minute starts at the verdict, because this node may have been isolated until then.
        n1.probe(dead(Some(1), false));
        n1.run_until(130);
        n1.probe(dead(Some(1), true));
        n1.run_until(159);
        assert_eq!(n1.peer(), Some(Suspect));
        n1.run_until(160);
        assert_eq!(n1.peer(), Some(expected));
    }
}

#[test]
fn deleted_or_out_of_service_node_is_down_as_soon_as_unresponsive() {
    let taints = vec![(OUT_OF_SERVICE_TAINT.to_owned(), "NoExecute".to_owned())];
    let ready = Node { ready: true, ..Node::default() };
    for node in [None, Some(Node { deleting: true, ..ready.clone() }), Some(Node { taints, ..ready })] {
        let mut n1 = Observer::start();
        n1.probe(alive());
        n1.set_node(node);
        assert_eq!(n1.peer(), Some(Up));
        n1.probe(dead(Some(0), false));
        assert_eq!(n1.peer(), Some(Down));
    }
}

#[test]
fn no_node_is_declared_down_while_api_watch_is_stalled() {
    let mut n1 = Observer::start();
    n1.set_node(Some(Node::default()));
    n1.probe(dead(Some(0), false));
    n1.now = at(3_600);
    assert_eq!(n1.peer(), Some(Suspect));
}

#[derive(Debug, Clone)]
enum Step {
    Wait(u64),
    RenewOwn,
    RenewPeer(bool),
    List,
    DeleteLease,
    Probe(DatapathHealth),
    Announce(Option<bool>),
    SetNodeReady(bool),
}

fn any_step() -> impl Strategy<Value = Step> {
    let health = (proptest::option::of(0..60_u64), any::<bool>()).prop_map(|(since, filtered)| dead(since, filtered));
    prop_oneof![
        6 => (1..14_u64).prop_map(Step::Wait),
        6 => Just(Step::RenewOwn),
        1 => any::<bool>().prop_map(Step::RenewPeer),
        1 => prop_oneof![Just(Step::List), Just(Step::DeleteLease)],
        1 => prop_oneof![Just(alive()), Just(DatapathHealth::default()), health].prop_map(Step::Probe),
        1 => any::<Option<bool>>().prop_map(Step::Announce),
        1 => any::<bool>().prop_map(Step::SetNodeReady),
    ]
}

impl Step {
    fn run(self, n1: &mut Observer) -> ChangeSet {
        let peer_report = |ready| NodeReport { ready, ..report(2) };
        match self {
            Self::Wait(seconds) => {
                n1.now.0 += Duration::from_secs(seconds);
                ChangeSet::NONE
            }
            Self::RenewOwn => n1.renew("n1", report(1)),
            Self::RenewPeer(ready) => n1.renew("n2", peer_report(ready)),
            Self::List => n1.list(None),
            Self::DeleteLease => n1.delete_lease(names::node_lease("n2")),
            Self::Probe(health) => n1.probe(health),
            Self::Announce(ready) => n1.receive(ready.map(|ready| node_update(peer_report(ready)))),
            Self::SetNodeReady(ready) => n1.set_node(Some(Node { ready, ..Node::default() })),
        }
    }
}

proptest! {
    #[test]
    fn election_is_updated_on_every_node_state_change(
        steps in prop::collection::vec(any_step(), 0..80),
    ) {
        let (mut n1, mut plan) = (Observer::start(), Plan::default());
        for step in steps {
            let (before, deadline) = (n1.peer(), n1.state.next_liveness_timeout(n1.now));
            let change = step.run(&mut n1);
            prop_assert!(n1.peer() == before || change.reconciles() || deadline.is_some_and(|at| at <= n1.now));
            plan.reconcile(&mut n1.state, n1.now);
            prop_assert_eq!(&plan.election().node_states, &n1.state.node_states(n1.now));
        }
    }

    #[test]
    fn node_is_declared_down_no_sooner_than_one_minute_after_last_response(steps in prop::collection::vec(any_step(), 0..80)) {
        let (mut n1, mut responded) = (Observer::start(), at(0));
        for step in steps {
            step.run(&mut n1);
            match n1.peer() {
                Some(Up | Stale) => responded = n1.now,
                Some(Down) => prop_assert!(n1.now.since(responded) >= DOWN_AFTER && !n1.state.objects.nodes["n2"].ready),
                Some(Suspect) | None => {}
            }
        }
    }
}
