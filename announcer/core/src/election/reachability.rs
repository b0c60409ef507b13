//! Detects partial partitions, in which two nodes cannot reach each other although a third node reaches both.
//!
//! One node cannot tell such a partition from a failure of its peer, so the nodes compare their reports:
//!
//! | A peer is listed in | When |
//! | --- | --- |
//! | [`UnreachablePeers::suspects`] | It has been unreachable for [`REPORT_DELAY`]. |
//! | [`UnreachablePeers::partitioned_from`] | It is Suspect, and for [`PARTITION_DELAY`] plus one detection time some other node that is Up and has a live agent has not listed it in `suspects`. |
//!
//! The second delay gives all nodes time to report a peer that has really failed, and gives this node time to notice
//! that a peer has recovered.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::verdicts::Verdicts;
use crate::state::{
    ClusterState, Moment, NodeName, NodeState, UnreachablePeers,
    timers::{PARTITION_DELAY, REPORT_DELAY},
};

/// Timers that delay listing each unreachable peer in this node's heartbeat report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ReachabilityTimers {
    suspects: BTreeMap<String, Moment>,
    partitioned_from: BTreeMap<String, Moment>,
}

impl ReachabilityTimers {
    /// Updates the timers, and returns the unreachable peers to list in this node's heartbeat report.
    pub(super) fn update(&mut self, state: &ClusterState, detection_time: Duration, now: Moment) -> UnreachablePeers {
        let old = std::mem::take(self);
        for peer in state.membership.heartbeats().keys().filter(|node| **node != state.node_name) {
            let node_state = state.node_state(peer, now);
            // A peer that is Up only because it renews its Lease is listed too: this node is no witness for it.
            let is_silent = state.membership.has_dead_verdict(peer);
            if is_silent || matches!(node_state, Some(NodeState::Suspect | NodeState::Down)) {
                let due = old.suspects.get(peer).copied().unwrap_or(now + REPORT_DELAY);
                self.suspects.insert(peer.clone(), due);
            }
            if is_silent && node_state == Some(NodeState::Suspect) && has_witness(state, peer, now) {
                let due = now + PARTITION_DELAY + detection_time;
                self.partitioned_from.insert(peer.clone(), old.partitioned_from.get(peer).copied().unwrap_or(due));
            }
        }
        UnreachablePeers {
            suspects: listed(&self.suspects, now),
            partitioned_from: listed(&self.partitioned_from, now),
        }
    }

    /// Returns the next time at which an unreachable peer is due to be listed in this node's heartbeat report.
    pub(super) fn next_end(&self, now: Moment) -> Option<Moment> {
        self.suspects.values().chain(self.partitioned_from.values()).copied().filter(|due| *due > now).min()
    }
}

/// Returns the peers whose timer has ended, as far as they fit into a report.
fn listed(timers: &BTreeMap<String, Moment>, now: Moment) -> BTreeSet<String> {
    let ended = timers.iter().filter(|(_, end)| **end <= now);
    ended.take(UnreachablePeers::MAX_NODES).map(|(peer, _)| peer.clone()).collect()
}

/// Whether a third node states in its heartbeat report that it can reach `peer`. That node must be Up, and its agent
/// must be running.
fn has_witness(state: &ClusterState, peer: &str, now: Moment) -> bool {
    state.membership.heartbeats().iter().any(|(node, heartbeat)| {
        node != peer
            && state.membership.is_connected(node)
            && state.node_state(node, now) == Some(NodeState::Up)
            && state.membership.agent_state(node).is_running()
            && heartbeat.report.reachability.may_reach(peer)
    })
}

/// The partial network partitions (pairs of nodes that cannot reach each other) listed in the nodes' heartbeat reports.
pub(super) struct Partitions<'a> {
    verdicts: &'a Verdicts,
    /// Pairs of nodes that cannot reach each other. Each pair is stored in both orders.
    ///
    /// It is enough for one of the two nodes to report the partition. If the API server is unavailable, neither node
    /// receives the other's report.
    pairs: BTreeSet<(&'a str, &'a str)>,
}

impl<'a> Partitions<'a> {
    pub(super) fn new(verdicts: &'a Verdicts) -> Self {
        let mut pairs = BTreeSet::new();
        for (node, verdict) in verdicts.nodes.iter().filter(|(_, verdict)| verdict.agent.is_running()) {
            for peer in &verdict.reachability.partitioned_from {
                pairs.extend([(node.as_str(), peer.as_str()), (peer.as_str(), node.as_str())]);
            }
        }
        Self { verdicts, pairs }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pairs.is_empty()
    }

    /// Whether a partition separates `node` from at least one of `targets`.
    pub(super) fn separate(&self, node: &str, targets: &BTreeSet<NodeName>) -> bool {
        targets.iter().any(|target| self.pairs.contains(&(node, &**target)))
    }

    /// Counts the nodes in `targets` that `node` may be able to reach, according to the heartbeat reports.
    pub(super) fn count_reached(&self, node: &str, targets: &BTreeSet<NodeName>) -> usize {
        let reachability = &self.verdicts.node(node).reachability;
        let is_reached =
            |target: &str| target == node || reachability.may_reach(target) && !self.pairs.contains(&(node, target));
        targets.iter().filter(|target| is_reached(target)).count()
    }
}
