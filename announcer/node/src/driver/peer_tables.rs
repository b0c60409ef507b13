//! Exchanges Maglev table histories with the other nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use announcer_core::{
    forwarding::{
        Frontend,
        table_sync::{self, NodeTables, PeerTableView},
    },
    state::{ClusterState, Moment, NodeName},
};

use super::{Action, Agent, Platform};

/// How long a peer's Maglev tables may differ from this node's before they are reported as out of sync.
const OUT_OF_SYNC_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The current and previous Maglev tables of every node, including this node.
#[derive(Debug, Default)]
pub(super) struct PeerTables {
    by_node: BTreeMap<NodeName, Arc<NodeTables>>,
    /// Nodes whose Maglev tables differ from this node's, with the time when the difference was first seen.
    differing_since: BTreeMap<NodeName, Moment>,
}

impl PeerTables {
    /// Returns the nodes whose Maglev tables have differed from this node's for more than `time`.
    pub(super) fn differing_for(&self, time: Duration, now: Moment) -> impl Iterator<Item = &str> {
        self.differing_since.iter().filter(move |(_, since)| now.since(**since) > time).map(|(node, _)| &**node)
    }

    /// Whether `node` has sent its Maglev tables since this agent started.
    pub(super) fn has_received(&self, node: &str) -> bool {
        self.by_node.contains_key(node)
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

    /// Replaces the tables of all other nodes, and schedules a reconcile.
    pub(super) fn receive(
        &mut self,
        agent: &mut Agent<impl Platform>,
        tables: BTreeMap<NodeName, Arc<NodeTables>>,
        now: Moment,
    ) {
        let me = agent.settings.node_name.as_str();
        let known = self.by_node.iter().filter(|(node, _)| &***node != me).map(|(node, old)| (node, old.digest));
        // New tables are merged only after a delay: by then, this node has probably computed them itself.
        let due = now + table_sync::MERGE_AFTER;
        if known.eq(tables.iter().map(|(node, new)| (node, new.digest))) {
            // The tables accompany every update from a peer, and a busy cluster has one each second.
            agent.debounce.after_cooldown(due);
        } else {
            agent.debounce.no_later_than(due);
        }
        let own = std::mem::replace(&mut self.by_node, tables).remove_entry(me);
        self.by_node.extend(own);
        self.compare(me, now);
    }

    /// Returns the nodes whose Maglev tables have differed from this node's for more than 10 s.
    pub(super) fn out_of_sync(&self, now: Moment) -> BTreeSet<&str> {
        self.differing_for(OUT_OF_SYNC_GRACE_PERIOD, now).collect()
    }

    /// Sends the Maglev tables in this node's BPF maps to the other agents.
    pub(super) fn publish(&mut self, agent: &mut Agent<impl Platform>, now: Moment) {
        let (me, own) = (agent.settings.node_name.as_str(), Arc::clone(agent.maps.sync.published_tables()));
        let before = self.by_node.insert(me.into(), Arc::clone(&own));
        if before.as_ref() != Some(&own) {
            // Whether the peers' flow counts are complete depends on this node's tables too.
            agent.debounce.after_cooldown(now + table_sync::MERGE_AFTER);
            self.compare(me, now);
        }
        agent.perform(Action::PublishTables(own));
    }

    /// Returns the peers' Maglev tables for each frontend that has a published history.
    pub(super) fn by_frontend(
        &self,
        state: &ClusterState,
        datapath_timeout: Duration,
        now: Moment,
    ) -> BTreeMap<Frontend, PeerTableView> {
        if self.by_node.len() < 2 {
            return BTreeMap::new();
        }
        table_sync::view_of_peers(&self.by_node, &state.node_name, &nodes_with_flows(state, datapath_timeout, now))
    }
}

/// Returns the other nodes that may still have flows. A node is excluded if its heartbeat is so old that its
/// datapath must have stopped.
fn nodes_with_flows(state: &ClusterState, datapath_timeout: Duration, now: Moment) -> BTreeSet<NodeName> {
    let view_time = state.membership.view_time(now);
    let others = state.membership.heartbeats().iter().filter(|(node, _)| **node != state.node_name);
    others
        .filter(|(_, heartbeat)| view_time.since(heartbeat.observed) <= 2 * datapath_timeout)
        .map(|(node, _)| node.as_str().into())
        .collect()
}
