use std::sync::Arc;

use crate::state::{ClusterState, DatapathHealth, Heartbeat, Liveness, Moment, NodeReport, NodeUpdate, Peer, Peering};

fn peering(agent: Liveness, ready: bool) -> Peering {
    let node_update = NodeUpdate { report: NodeReport { ready, ..NodeReport::default() }, ..NodeUpdate::default() };
    let peer = Peer { agent, node_update: Some(Arc::new(node_update)), ..Peer::default() };
    Peering { error: None, peers: [("n2".to_owned(), peer)].into() }
}

#[test]
fn report_from_live_peer_takes_precedence_over_copy_in_heartbeat_lease() {
    let mut state = ClusterState::new("n1");
    state.membership.insert_heartbeat("n2".to_owned(), Heartbeat::default());
    assert!(state.apply_peers(peering(Liveness::Alive, true), Moment::default()).allocates());
    assert!(state.membership.heartbeats()["n2"].report.ready);
    assert!(!state.apply_peers(peering(Liveness::Alive, true), Moment::default()).reconciles());
    let change = state.apply_peers(peering(Liveness::Dead, false), Moment::default());
    assert!(change.reconciles() && change.allocation.is_none() && state.membership.heartbeats()["n2"].report.ready);
}

#[test]
fn leadership_claims_are_acknowledged_only_if_all_live_peers_are_connected() {
    let (mut state, now) = (ClusterState::new("n1"), Moment::default());
    assert!(state.membership.is_acknowledged_by_all(now), "there are no other nodes");
    state.membership.insert_heartbeat("n2".to_owned(), Heartbeat::default());
    assert!(state.membership.is_alive("n2", now) && !state.membership.is_acknowledged_by_all(now));
    state.apply_peers(peering(Liveness::Alive, true), now);
    assert!(state.membership.is_acknowledged_by_all(now));
    state.apply_peers(Peering { error: Some("no key".to_owned()), ..peering(Liveness::Alive, true) }, now);
    assert!(!state.membership.is_acknowledged_by_all(now));
}

#[test]
fn local_node_report_takes_precedence_over_copy_in_heartbeat_lease() {
    let mut state = ClusterState::new("n1");
    state.membership.insert_heartbeat("n1".to_owned(), Heartbeat::default());
    let leaving = NodeReport { leaving: true, ..NodeReport::default() };
    assert!(state.set_own_report(&leaving) && !state.set_own_report(&leaving));
    assert!(state.membership.heartbeats()["n1"].report.leaving);
    assert_eq!(state.membership.newest_report("n1", NodeReport::default()), leaving);
    assert_eq!(state.membership.newest_report("n2", NodeReport::default()), NodeReport::default());
}

#[test]
fn new_problem_needs_reconcile_only_if_node_is_not_ready() {
    for ready in [true, false] {
        let mut state = ClusterState::new("n1");
        state
            .membership
            .heartbeats_mut()
            .extend(["n1", "n2", "n3"].map(|node| (node.to_owned(), Heartbeat::default())));
        let mut report_everywhere = |omitted_problems| {
            let (report, now) = (NodeReport { ready, omitted_problems, ..NodeReport::default() }, Moment::default());
            let mut peering = peering(Liveness::Alive, ready);
            let node_update = NodeUpdate { report: report.clone(), ..NodeUpdate::default() };
            peering.peers.get_mut("n2").unwrap().node_update = Some(Arc::new(node_update));
            let watch = crate::state::event::Delivery::Watch;
            let changes = [
                state.set_own_report(&report),
                state.apply_peers(peering, now).reconciles(),
                state
                    .membership
                    .apply_heartbeat("n3", String::new(), String::new(), report.clone(), watch, now)
                    .reconciles(),
            ];
            assert!(state.membership.heartbeats().values().all(|heartbeat| heartbeat.report == report));
            changes
        };
        report_everywhere(1);
        assert_eq!(report_everywhere(2), [!ready; 3]);
    }
}

#[test]
fn node_considers_itself_isolated_for_one_minute_after_peers_stop_replying() {
    let mut state = ClusterState::new("n1");
    let at = |seconds| Moment(std::time::Duration::from_secs(seconds));
    let datapaths = |liveness| {
        ["n2", "n3"].map(|node| (node.to_owned(), DatapathHealth { liveness, ..DatapathHealth::default() })).into()
    };
    state.membership.insert_heartbeat("n2".to_owned(), Heartbeat { observed: at(100), ..Heartbeat::default() });
    state.membership.apply_datapaths(datapaths(Liveness::Unknown), at(0));
    assert!(!state.membership.is_isolated(at(1)), "no datapath has ever answered");
    state.membership.apply_datapaths(datapaths(Liveness::Alive), at(2));
    state.membership.apply_datapaths(datapaths(Liveness::Unknown), at(50));
    assert!(state.membership.is_isolated(at(51)));
    state.membership.apply_datapaths(datapaths(Liveness::Unknown), at(100));
    assert!(state.membership.is_isolated(at(109)) && !state.membership.is_isolated(at(110)));
    assert!(state.membership.reaches_no_datapath(at(110), |_| true));
}

#[test]
fn peer_datapath_failure_triggers_immediate_update_only_once() {
    let mut state = ClusterState::new("n1");
    let datapaths = |liveness| [("n2".to_owned(), DatapathHealth { liveness, ..DatapathHealth::default() })].into();
    assert!(!state.membership.apply_datapaths(datapaths(Liveness::Alive), Moment::default()).is_urgent());
    assert!(state.membership.apply_datapaths(datapaths(Liveness::Dead), Moment::default()).is_urgent());
    assert!(!state.membership.apply_datapaths(datapaths(Liveness::Dead), Moment::default()).reconciles());
}

#[test]
fn newer_of_direct_report_and_lease_wins() {
    // Each report is (agent's start, sequence number).
    for (agent, direct, lease, expected) in [
        (Liveness::Alive, (1, 5), (1, 6), (1, 6)),
        (Liveness::Alive, (1, 5), (1, 4), (1, 5)),
        (Liveness::Dead, (1, 5), (1, 6), (1, 6)),
        (Liveness::Dead, (1, 5), (1, 4), (1, 5)),
        // The agent has restarted, and the clock may have jumped back.
        (Liveness::Alive, (1, 1), (2, 9), (1, 1)),
        (Liveness::Dead, (2, 9), (1, 1), (1, 1)),
    ] {
        let report = |(started_at_ms, sequence)| NodeReport { started_at_ms, sequence, ..NodeReport::default() };
        let node_update = Some(Arc::new(NodeUpdate { report: report(direct), ..NodeUpdate::default() }));
        let peers = [("n2".to_owned(), Peer { agent, node_update, ..Peer::default() })].into();
        let peering = Peering { error: None, peers };
        let (mut state, now) = (ClusterState::new("n1"), Moment::default());
        state.apply_peers(peering.clone(), now);
        let watch = crate::state::event::Delivery::Watch;
        state.membership.apply_heartbeat("n2", String::new(), String::new(), report(lease), watch, now);
        assert_eq!(state.membership.report_of("n2"), Some(&report(expected)));
        // An event about any peer repeats the last direct report of each.
        state.apply_peers(peering, now);
        assert_eq!(state.membership.report_of("n2"), Some(&report(expected)));
    }
}
