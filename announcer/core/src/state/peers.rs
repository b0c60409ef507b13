//! Tracks the announcements of peer agents and the probe results for their datapaths.

use std::{collections::BTreeMap, sync::Arc};

use super::{ClusterState, DatapathHealth, Liveness, Moment, NodeAnnouncement, NodeReport, Peering, event::ChangeSet};

impl ClusterState {
    /// Returns the datapath health of `node`, which is unknown if this node does not probe it. `agent_absent` is set
    /// only while the datapath is alive.
    #[must_use]
    pub fn datapath_of(&self, node: &str) -> DatapathHealth {
        let datapath = self.datapaths.get(node).copied().unwrap_or_default();
        DatapathHealth { agent_absent: datapath.agent_absent && datapath.liveness == Liveness::Alive, ..datapath }
    }

    /// Whether the agent on `node` is able to take over a VIP. Returns false only if the agent is known to be dead or
    /// stalled.
    #[must_use]
    pub fn is_agent_present(&self, node: &str) -> bool {
        let is_connected = || self.peering.peers.get(node).is_none_or(|peer| peer.agent != Liveness::Dead);
        node == self.node_name || is_connected() && !self.datapath_of(node).is_agent_silent
    }

    /// Whether the agents on all other live nodes receive this agent's state messages. If they do, they know this
    /// node's leadership claims without reading the Leases.
    #[must_use]
    pub fn is_acknowledged_by_all(&self, now: Moment) -> bool {
        let is_reached = |node: &String| self.peering.peers.get(node).is_some_and(|peer| peer.agent == Liveness::Alive);
        let mut others = self.heartbeats.keys().filter(|node| **node != self.node_name && self.is_alive(node, now));
        self.peering.error.is_none() && others.all(is_reached)
    }

    /// Returns the latest announcement from the agent on `node`. Returns `None` if the agent is not responding, because
    /// the announcement may then be stale.
    pub(super) fn announcement_of(&self, node: &str) -> Option<&Arc<NodeAnnouncement>> {
        self.peering.peers.get(node).filter(|peer| peer.agent == Liveness::Alive)?.announcement.as_ref()
    }

    /// Sets this node's report, and returns whether the change needs a reconcile. The report takes effect immediately,
    /// without waiting for the watch to deliver the updated heartbeat Lease.
    pub fn set_own_report(&mut self, report: &NodeReport) -> bool {
        let is_relevant = self.own_report.as_ref().is_none_or(|old| old.is_relevant_change(report));
        self.own_report = Some(report.clone());
        if let Some(own) = self.heartbeats.get_mut(&self.node_name) {
            own.report = report.clone();
        }
        if is_relevant {
            self.inputs.revisions.bump_cluster();
        }
        is_relevant
    }

    /// Returns the newest report of `node`. Prefers the report that the node's agent sent directly, and falls back to
    /// `from_lease`, which is the report in the node's heartbeat Lease.
    pub(super) fn newest_report(&self, node: &str, from_lease: NodeReport) -> NodeReport {
        let own = self.own_report.as_ref().filter(|_| node == self.node_name);
        let announced = || self.announcement_of(node).map(|announcement| &announcement.report);
        own.or_else(announced).cloned().unwrap_or(from_lease)
    }

    pub(super) fn apply_peers(&mut self, peering: Peering, now: Moment) -> ChangeSet {
        let liveness = |peering: &Peering| -> Vec<_> {
            peering.peers.iter().map(|(node, peer)| (node.clone(), peer.agent)).collect()
        };
        let mut change = ChangeSet { peers: liveness(&self.peering) != liveness(&peering), ..ChangeSet::default() };
        let before = (self.node_states(now), self.relayed_claims());
        // Losing a node's agent can make the node Suspect. That suspicion begins now, not at the earlier verdict.
        let responding: Vec<String> = self.dead_since.keys().filter(|node| self.is_alive(node, now)).cloned().collect();
        self.dead_since.extend(responding.into_iter().map(|node| (node, now)));
        self.peering = peering;
        let nodes: Vec<String> = self.peering.peers.keys().cloned().collect();
        for node in nodes {
            let Some(announcement) = self.announcement_of(&node).cloned() else { continue };
            let heartbeat = self.heartbeats.get_mut(&node);
            if let Some(heartbeat) = heartbeat.filter(|heartbeat| heartbeat.report != announcement.report) {
                change.heartbeats |= heartbeat.report.is_relevant_change(&announcement.report);
                heartbeat.report = announcement.report.clone();
            }
            for (vip, term) in &announcement.claims {
                change.vip_leases |= self.observe_claim(*vip, &node, *term, now);
            }
            for (vip, (leader, term)) in &announcement.relayed_claims {
                change.vip_leases |= self.adopt_claim(*vip, leader, *term, now);
            }
        }
        self.prune_unrecorded_leaders(now);
        change.peers |= before != (self.node_states(now), self.relayed_claims());
        change
    }

    pub(super) fn apply_datapaths(&mut self, datapaths: BTreeMap<String, DatapathHealth>, now: Moment) -> ChangeSet {
        let was_dead = |node: &String| self.datapath_of(node).liveness == Liveness::Dead;
        let loss = datapaths.iter().any(|(node, datapath)| datapath.liveness == Liveness::Dead && !was_dead(node));
        let changed = self.datapaths != datapaths;
        // The start of the silence would be too early: this node may have been isolated for most of it.
        let since = |node: &String| self.suspected_since(node).map_or(now, |since| since.min(now));
        let dead = datapaths.iter().filter(|(_, datapath)| datapath.liveness == Liveness::Dead);
        self.dead_since = dead.map(|(node, _)| (node.clone(), since(node))).collect();
        let has_answered =
            |node: &String| self.silent_datapaths.contains(node) || self.datapath_of(node).liveness == Liveness::Alive;
        let silent =
            datapaths.iter().filter(|(node, datapath)| datapath.liveness != Liveness::Alive && has_answered(node));
        self.silent_datapaths = silent.map(|(node, _)| node.clone()).collect();
        for (node, heartbeat) in &mut self.heartbeats {
            let was_unreachable = |old: &DatapathHealth| old.liveness == Liveness::Dead && !old.may_be_filtered;
            if self.datapaths.get(node).is_some_and(was_unreachable) {
                // The node may have renewed its Lease during a partition and rebooted since. If its kernel answers
                // again, only a later renewal shows that its datapath works.
                (heartbeat.renewed, heartbeat.renewed_before) = (None, None);
            }
        }
        self.datapaths = datapaths;
        let is_silent = !self.silent_datapaths.is_empty()
            && self.datapaths.values().all(|datapath| datapath.liveness != Liveness::Alive);
        self.silent_since = is_silent.then(|| self.silent_since.unwrap_or(now));
        let datapaths = &self.datapaths;
        self.alive_but_unreachable
            .retain(|node| datapaths.get(node).is_none_or(|datapath| datapath.liveness == Liveness::Dead));
        ChangeSet { peers: changed, loss, ..ChangeSet::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Heartbeat, Peer};

    fn peering(agent: Liveness, ready: bool) -> Peering {
        let announcement =
            NodeAnnouncement { report: NodeReport { ready, ..NodeReport::default() }, ..NodeAnnouncement::default() };
        let peer = Peer { agent, announcement: Some(Arc::new(announcement)), ..Peer::default() };
        Peering { error: None, peers: [("n2".to_owned(), peer)].into() }
    }

    #[test]
    fn report_from_live_peer_takes_precedence_over_copy_in_heartbeat_lease() {
        let mut state = ClusterState::new("n1");
        state.heartbeats.insert("n2".to_owned(), Heartbeat::default());
        assert!(state.apply_peers(peering(Liveness::Alive, true), Moment::default()).heartbeats);
        assert!(state.heartbeats["n2"].report.ready);
        assert!(!state.apply_peers(peering(Liveness::Alive, true), Moment::default()).any());
        let change = state.apply_peers(peering(Liveness::Dead, false), Moment::default());
        assert!(change.peers && !change.heartbeats && state.heartbeats["n2"].report.ready);
    }

    #[test]
    fn leadership_claims_are_acknowledged_only_if_all_live_peers_are_connected() {
        let (mut state, now) = (ClusterState::new("n1"), Moment::default());
        assert!(state.is_acknowledged_by_all(now), "there are no other nodes");
        state.heartbeats.insert("n2".to_owned(), Heartbeat::default());
        assert!(state.is_alive("n2", now) && !state.is_acknowledged_by_all(now));
        state.apply_peers(peering(Liveness::Alive, true), now);
        assert!(state.is_acknowledged_by_all(now));
        state.apply_peers(Peering { error: Some("no key".to_owned()), ..peering(Liveness::Alive, true) }, now);
        assert!(!state.is_acknowledged_by_all(now));
    }

    #[test]
    fn local_node_report_takes_precedence_over_copy_in_heartbeat_lease() {
        let mut state = ClusterState::new("n1");
        state.heartbeats.insert("n1".to_owned(), Heartbeat::default());
        let leaving = NodeReport { leaving: true, ..NodeReport::default() };
        assert!(state.set_own_report(&leaving) && !state.set_own_report(&leaving));
        assert!(state.heartbeats["n1"].report.leaving);
        assert_eq!(state.newest_report("n1", NodeReport::default()), leaving);
        assert_eq!(state.newest_report("n2", NodeReport::default()), NodeReport::default());
    }

    #[test]
    fn new_problem_needs_reconcile_only_if_node_is_not_ready() {
        for ready in [true, false] {
            let mut state = ClusterState::new("n1");
            state.heartbeats.extend(["n1", "n2", "n3"].map(|node| (node.to_owned(), Heartbeat::default())));
            let mut report_everywhere = |omitted_problems| {
                let (report, now) =
                    (NodeReport { ready, omitted_problems, ..NodeReport::default() }, Moment::default());
                let mut peering = peering(Liveness::Alive, ready);
                let announcement = NodeAnnouncement { report: report.clone(), ..NodeAnnouncement::default() };
                peering.peers.get_mut("n2").unwrap().announcement = Some(Arc::new(announcement));
                let lease = (String::new(), String::new(), report.clone());
                let changes = [
                    state.set_own_report(&report),
                    state.apply_peers(peering, now).any(),
                    state.apply_heartbeat("n3", lease, crate::state::event::Delivery::Watch, now).any(),
                ];
                assert!(state.heartbeats.values().all(|heartbeat| heartbeat.report == report));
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
        state.heartbeats.insert("n2".to_owned(), Heartbeat { observed: at(100), ..Heartbeat::default() });
        state.apply_datapaths(datapaths(Liveness::Unknown), at(0));
        assert!(!state.is_cut_off(at(1)), "no datapath has ever answered");
        state.apply_datapaths(datapaths(Liveness::Alive), at(2));
        state.apply_datapaths(datapaths(Liveness::Unknown), at(50));
        assert!(state.is_cut_off(at(51)));
        state.apply_datapaths(datapaths(Liveness::Unknown), at(100));
        assert!(state.is_cut_off(at(109)) && !state.is_cut_off(at(110)));
        assert!(state.reaches_no_datapath(at(110), |_| true));
    }

    #[test]
    fn peer_datapath_failure_triggers_immediate_update_only_once() {
        let mut state = ClusterState::new("n1");
        let datapaths = |liveness| [("n2".to_owned(), DatapathHealth { liveness, ..DatapathHealth::default() })].into();
        assert!(!state.apply_datapaths(datapaths(Liveness::Alive), Moment::default()).loss);
        assert!(state.apply_datapaths(datapaths(Liveness::Dead), Moment::default()).loss);
        assert!(!state.apply_datapaths(datapaths(Liveness::Dead), Moment::default()).any());
    }
}
