//! Tracks the other nodes' states, and whether this node may lack their Maglev tables.
//!
//! A node is *disturbed* when it may have missed changes that its peers know of: its agent exits, or resumes after a
//! stall or a long absence; it reaches no peer at all; or it cannot get or compute Maglev tables that its peers may
//! use. For a few seconds afterwards, its datapath resets no connection after a flow miss, and also searches the
//! fallback nodes for UDP flows.
//!
//! The datapath also counts as disturbed just after a boot, and after a peer has reported that this node is not Up.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use announcer_core::state::{ClusterState, Moment, NodeState};
use announcer_ebpf::abi::TABLES_SETTLE_MS;

use super::{Action, PeerTables, Platform};

/// Maximum time for nodes to converge on the same Maglev tables once they have the same Kubernetes objects. During this
/// time, the datapath tolerates different tables without help from the agent.
const TABLES_DELAY: Duration = Duration::from_millis(TABLES_SETTLE_MS);

#[derive(Debug, Default)]
pub(super) struct NodeStates {
    /// The last known health state of each other node.
    known: BTreeMap<String, NodeState>,
    /// The Suspect nodes whose agents had no connection to this agent at the time that the node stopped responding.
    /// Those nodes may use Maglev tables that this node has not received.
    unsynced: BTreeSet<String>,
}

impl NodeStates {
    /// Whether this node may be missing a Maglev table that another node has used to assign flows. A table is missing
    /// if this node has neither computed nor received it.
    pub(super) fn may_lack_tables(&self, state: &ClusterState, peer_tables: &PeerTables, now: Moment) -> bool {
        let is_view_current = state.membership.is_view_current_at(now);
        // Without the peer protocol, no tables ever arrive, and waiting for them would prevent all resets.
        let awaits_tables = |node: &str| state.membership.peering().error.is_none() && !peer_tables.has_received(node);
        let may_have_other_tables = |(node, known): (&String, &NodeState)| {
            known.is_responding() && !state.membership.is_connected(node) && (!is_view_current || awaits_tables(node))
        };
        self.reaches_no_peer(state, now)
            || state.membership.is_impaired(&state.node_name)
            || self.unsynced.iter().any(|node| !has_no_newer_endpoints(state, node, now))
            || self.known.iter().any(may_have_other_tables)
            || peer_tables.differing_for(TABLES_DELAY, now).any(|peer| state.membership.is_connected(peer))
    }

    /// Whether this node is cut off from all other nodes that may have flows.
    fn reaches_no_peer(&self, state: &ClusterState, now: Moment) -> bool {
        let may_be_ahead = |(node, known): (&String, &NodeState)| {
            *known == NodeState::Suspect && !has_no_newer_endpoints(state, node, now)
        };
        state.membership.is_isolated(now)
            || state.membership.own_report().is_some_and(|report| !report.ready)
            || self.known.iter().any(may_be_ahead) && !self.known.values().any(|known| known.is_responding())
    }

    /// Returns the Suspect nodes whose Maglev tables may be missing.
    pub(super) fn unsynced(&self) -> &BTreeSet<String> {
        &self.unsynced
    }

    /// Records the state of each node, and reports those that have changed. Returns whether any node has stopped or
    /// resumed responding.
    pub(super) fn update(&mut self, state: &ClusterState, platform: &mut impl Platform, now: Moment) -> bool {
        let mut states = state.node_states(now);
        states.remove(&state.node_name);
        if states == self.known {
            return false;
        }
        let before = std::mem::replace(&mut self.known, states);
        let mut has_reach_changed = false;
        for (node, to) in &self.known {
            let from = before.get(node).copied();
            if from != Some(*to) {
                has_reach_changed |= from.is_none_or(NodeState::is_responding) != to.is_responding();
                platform.perform(Action::ReportNodeState { node: node.clone(), from, to: *to }, state);
            }
        }
        let stays_unsynced = |node: &&String| {
            self.unsynced.contains(*node)
                || before.get(*node) != Some(&NodeState::Suspect) && !state.membership.is_connected(node)
        };
        let suspects = self.known.iter().filter(|(_, state)| **state == NodeState::Suspect);
        self.unsynced = suspects.map(|(node, _)| node).filter(stays_unsynced).cloned().collect();
        has_reach_changed
    }
}

/// Whether `node` cannot have received endpoints that this node lacks. That holds if this node's Lease watch works, and
/// shows that `node` has not reached the API server since this node listed the endpoints.
fn has_no_newer_endpoints(state: &ClusterState, node: &str, now: Moment) -> bool {
    state.membership.is_watch_confirmed(now)
        && state.membership.heartbeats().get(node).is_some_and(|other| other.is_only_listed)
}
