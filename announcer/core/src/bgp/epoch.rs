//! The route epoch: a counter with which the surviving nodes displace the routes of a failed node.
//!
//! A higher epoch means a lower [MED](super::med). Each node reports its epoch, and follows two rules:
//!
//! 1. When a peer fails, the node moves past the last epoch that the peer may have advertised, and reports the peer as
//!    *displaced*.
//! 2. It adopts the highest epoch that a peer reports, so that all working nodes are ECMP next hops again. It does not
//!    adopt that of a working peer that displaces it, because that peer would not react to a further failure.
//!
//! For example, n1, n2 and n3 are in epoch 5, and n1 loses power. Both n2 and n3 move to epoch 6, whichever detects the
//! failure first. The router still has the routes of n1 from epoch 5, but no longer uses them. When n1 is Up again,
//! it adopts epoch 6. A mistaken suspicion therefore corrects itself, and no timer has to undo anything.
//!
//! The first rule applies once for each failure. Two nodes that suspect each other, but still read each other's Leases,
//! would otherwise raise the epoch forever.

use std::collections::{BTreeMap, BTreeSet};

use super::{clusters_of, med::MAX_EPOCH};
use crate::state::{ClusterState, Moment, NodeState, UnreachablePeers};

/// This node's route epoch, and the failures that it already reflects.
#[derive(Debug, Default)]
pub struct RouteEpoch {
    value: u32,
    /// When `value` last changed.
    changed_at: Moment,
    failures: BTreeMap<String, Failure>,
}

/// Why the router should stop using a peer. A more serious failure sorts last, and counts as a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Failure {
    /// The peer forwards, but is Stale or impaired, or its agent has stopped.
    Degraded,
    /// The peer is Suspect or Down.
    Unreachable,
}

impl RouteEpoch {
    /// Returns the current epoch.
    #[must_use]
    pub fn get(&self) -> u32 {
        self.value
    }

    /// Returns the peers for [`NodeReport::displaced_nodes`](crate::state::NodeReport::displaced_nodes).
    #[must_use]
    pub fn displaced_nodes(&self) -> BTreeSet<String> {
        self.failures.keys().take(UnreachablePeers::MAX_NODES).cloned().collect()
    }

    /// Whether the router may still have the routes of a peer that forwards nothing.
    #[must_use]
    pub fn has_unreachable_peer(&self) -> bool {
        self.failures.values().any(|failure| *failure == Failure::Unreachable)
    }

    /// Applies both rules to the current state. A restarted agent finds its previous epoch in its own heartbeat.
    pub fn update(&mut self, state: &ClusterState, now: Moment) {
        // This node may be the one that has failed. It must not keep up with the nodes that displace it.
        if state.membership.may_be_sole_survivor(now) {
            return;
        }
        let mut next = self.value;
        let mut failures = BTreeMap::new();
        for (node, heartbeat) in state.membership.heartbeats() {
            let report = &heartbeat.report;
            // No agent reports a higher epoch. Adopting such a value would leave no room for a failover.
            let reported = if report.route_epoch > MAX_EPOCH { 0 } else { report.route_epoch };
            let failure = failure_of(state, node, now);
            if failure.is_some() || !report.displaced_nodes.contains(&state.node_name) {
                next = next.max(reported);
            }
            let Some(failure) = failure else { continue };
            if self.failures.get(node).is_none_or(|known| *known < failure) {
                next = next.max(self.last_advertised_by(state, node, reported) + 1);
            }
            failures.insert(node.clone(), failure);
        }
        self.failures = failures;
        let next = next.min(MAX_EPOCH);
        if next != self.value {
            (self.value, self.changed_at) = (next, now);
        }
    }

    /// Returns the highest epoch that a failed `node` may have advertised.
    ///
    /// Its last report may have been lost with it. If this node's epoch is older than the failure, the failed node may
    /// therefore have reached that epoch too.
    fn last_advertised_by(&self, state: &ClusterState, node: &str, reported: u32) -> u32 {
        let silent_since = state.membership.datapath_of(node).silent_since;
        if silent_since.is_some_and(|since| self.changed_at <= since) { reported.max(self.value) } else { reported }
    }
}

/// Returns the failure of `node`, or `None` if it works, is this node, or has no BGP peers.
fn failure_of(state: &ClusterState, node: &str, now: Moment) -> Option<Failure> {
    if node == state.node_name {
        return None;
    }
    let failure = match state.node_state(node, now) {
        Some(NodeState::Suspect | NodeState::Down) => Failure::Unreachable,
        Some(NodeState::Stale) => Failure::Degraded,
        _ if state.membership.is_impaired(node) => Failure::Degraded,
        // Only the peer's datapath is evidence. An agent that does not answer may mean that this node is cut off.
        _ if state.membership.datapath_of(node).is_agent_silent => Failure::Degraded,
        Some(NodeState::Up) | None => return None,
    };
    let has_peers = clusters_of(state, state.objects.nodes.get(node)?).any(|(_, cluster)| !cluster.peers.is_empty());
    has_peers.then_some(failure)
}
