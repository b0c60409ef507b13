//! Exchanges Maglev table histories with the other nodes, and sends them this node's report and leadership claims.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use announcer_core::{
    forwarding::{
        Frontend,
        table_sync::{self, NodeTables, PeerTableView, TableFingerprints},
    },
    state::{Kind, Liveness, Moment, NodeAnnouncement, NodeName, NodeReport},
};

use super::tick::Agent;
use crate::{
    datapath,
    peers::{self, Handle},
};

/// Maximum time that a node without pinned maps waits for its peers' Maglev tables at startup. It receives no new flows
/// while it waits.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a peer's Maglev tables may differ from this node's before they are reported as out of sync.
const OUT_OF_SYNC_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The Maglev table histories of all nodes, including this node.
#[derive(Debug)]
pub(super) struct PeerTables {
    pub(super) handle: Handle,
    fingerprints: TableFingerprints,
    by_node: BTreeMap<NodeName, Arc<NodeTables>>,
    /// Nodes whose Maglev tables differ from this node's, with the time when the difference was first seen.
    differing_since: BTreeMap<NodeName, Moment>,
    /// Whether the initial Maglev table sync with the peers has completed or timed out.
    is_synced: bool,
}

impl PeerTables {
    /// Creates the table sync state. If `adopted` is true, the pinned maps already contain the Maglev tables, so no
    /// initial sync is needed.
    pub(super) fn new(handle: Handle, adopted: bool) -> Self {
        Self {
            handle,
            fingerprints: TableFingerprints::default(),
            by_node: BTreeMap::new(),
            differing_since: BTreeMap::new(),
            is_synced: adopted,
        }
    }

    /// Returns the nodes whose Maglev tables have differed from this node's for longer than
    /// [`OUT_OF_SYNC_GRACE_PERIOD`].
    pub(super) fn differing(&self, now: Moment) -> BTreeSet<&str> {
        let differing = self.differing_since.iter().filter(|(_, since)| now.since(**since) > OUT_OF_SYNC_GRACE_PERIOD);
        differing.map(|(node, _)| &**node).collect()
    }

    fn compare(&mut self, me: &str, now: Moment) {
        let own_digest = self.by_node.get(me).map(|own| own.digest);
        self.differing_since = self
            .by_node
            .iter()
            .filter(|(_, tables)| Some(tables.digest) != own_digest)
            .map(|(node, _)| (node.clone(), self.differing_since.get(node).copied().unwrap_or(now)))
            .collect();
    }
}

impl Agent {
    /// Sends the Maglev table histories in this node's BPF maps to the peers.
    pub(super) fn publish_tables(&mut self, now: Moment) {
        let own = NodeTables::of(self.datapath.histories(), &mut self.peer_tables.fingerprints);
        self.peer_tables.handle.publish_tables(own.clone());
        self.peer_tables.by_node.insert(self.settings.node_name.as_str().into(), Arc::new(own));
        self.peer_tables.compare(&self.settings.node_name, now);
        if self.state.inputs.listed_kinds.contains(&Kind::Leases) {
            self.peer_tables.handle.set_addresses(peers::addresses::of(&self.state));
        }
    }

    /// Reloads the peers' Maglev tables after they have changed, and schedules a reconcile.
    pub(super) fn on_peer_tables(&mut self) {
        let now = self.clock.now();
        let me = NodeName::from(self.settings.node_name.as_str());
        let own = self.peer_tables.by_node.remove(&me);
        self.peer_tables.by_node = self.peer_tables.handle.peer_tables();
        self.peer_tables.by_node.extend(own.map(|own| (me, own)));
        self.peer_tables.compare(&self.settings.node_name, now);
        // New tables are merged only after a delay: by then, this node has probably computed them itself.
        self.debounce.no_later_than(if self.peer_tables.is_synced {
            Moment(now.0 + table_sync::MERGE_AFTER)
        } else {
            now
        });
    }

    /// Returns the peers' Maglev tables for each frontend, as input to the forwarding plan.
    pub(super) fn view_of_peers(&self, now: Moment) -> BTreeMap<Frontend, PeerTableView> {
        if self.peer_tables.by_node.len() < 2 {
            return BTreeMap::new();
        }
        table_sync::view_of_peers(&self.peer_tables.by_node, &self.settings.node_name, &self.nodes_with_flows(now))
    }

    /// Returns whether there are superseded Maglev tables that no node needs any more.
    pub(super) fn has_unneeded_tables(&self, now: Moment) -> bool {
        let (by_node, me) = (&self.peer_tables.by_node, &self.settings.node_name);
        by_node.len() > 1 && table_sync::is_any_unneeded(by_node, me, &self.nodes_with_flows(now), datapath::ticks())
    }

    /// Returns the other nodes that may still have flows. A node is excluded if its heartbeat is so old that its
    /// datapath must have stopped.
    fn nodes_with_flows(&self, now: Moment) -> BTreeSet<NodeName> {
        let judgement_time = self.state.judgement_time(now);
        let others = self.state.heartbeats.iter().filter(|(node, _)| **node != self.settings.node_name);
        others
            .filter(|(_, heartbeat)| judgement_time.since(heartbeat.observed) <= 2 * self.settings.hold_time)
            .map(|(node, _)| node.as_str().into())
            .collect()
    }

    /// Returns whether the initial Maglev table sync is complete. Until then, this node must not receive new flows,
    /// because it could not forward packets of existing flows to their previous backend node.
    pub(super) fn has_peer_tables(&self) -> bool {
        self.peer_tables.is_synced
    }

    /// Checks whether the initial Maglev table sync has completed or timed out. Returns true only on the call that ends
    /// the wait.
    pub(super) fn await_peer_tables(&mut self, now: Moment) -> bool {
        if self.peer_tables.is_synced || !self.is_programmed {
            return false;
        }
        let me = &self.settings.node_name;
        let has_peers_tables = self.peer_tables.by_node.iter().any(|(node, tables)| **node != **me && tables.complete);
        let is_alone = !self.state.heartbeats.keys().any(|node| node != me && self.state.is_alive(node, now));
        let cannot_talk = self.state.peering.error.is_some();
        let is_timed_out = self.programmed_at.is_some_and(|at| now.since(at) >= SYNC_TIMEOUT);
        self.peer_tables.is_synced = has_peers_tables || is_alone || cannot_talk || is_timed_out;
        self.peer_tables.is_synced
    }

    /// Records this node's leadership claims in the local state, so that they apply even if the Leases cannot be
    /// written.
    pub(super) fn record_own_claims(&mut self, now: Moment) {
        let me = &self.settings.node_name;
        for (vip, decision) in self.election.vips.iter().filter(|(_, decision)| decision.record) {
            self.state.observe_claim(*vip, me, decision.term, now);
        }
    }

    /// Sends this node's report and leadership claims to the peers.
    pub(super) fn publish_announcement(&self, report: &NodeReport) {
        let own = self.state.unrecorded_leaders.iter().filter(|(_, leader)| leader.node == self.settings.node_name);
        let claims = own.map(|(vip, leader)| (*vip, leader.term)).collect();
        self.peer_tables.handle.publish_announcement(&NodeAnnouncement { report: report.clone(), claims });
    }

    /// Number of peers whose agents are responding.
    pub(super) fn peers_alive(&self) -> usize {
        self.state.peering.peers.values().filter(|peer| peer.agent == Liveness::Alive).count()
    }
}
