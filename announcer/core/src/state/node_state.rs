//! The state of each node, derived from this node's probes, the node's heartbeat Lease and its Node object.
//!
//! Suspect is only a suspicion, and may cause only reversible actions: moving a VIP, steering new flows, dropping a
//! packet. Down is a fact, and allows resetting the connections that the node may have owned.
//!
//! | From | To | When |
//! | --- | --- | --- |
//! | (agent start) | no state | There is no probe verdict, and the heartbeat Lease has only been listed. |
//! | any | Up | The node *responds*, its agent is not absent, and it reports ready. |
//! | any | Stale | The node *responds*, but its agent has been absent for 30 s or it reports not ready. |
//! | no state, Up, Stale | Suspect | The node does not *respond*. Without a verdict, that takes 25 s. |
//! | Suspect | Down | After 60 s, if it does not answer probes and its Node is not Ready, or its last report says that it is leaving. |
//! | Suspect | Down | Immediately, if its Node is deleted or tainted out-of-service. |
//! | Down | Suspect | The Node no longer meets the condition for Down. |
//!
//! Whether a node *responds* depends on the failure detector's verdict:
//!
//! | Verdict | The node responds |
//! | --- | --- |
//! | Alive | always |
//! | none | for 25 s after each Lease renewal |
//! | Dead | never |
//! | Dead, but probes may be filtered | for 25 s after a renewal that is newer than the silence and reports ready; two such renewals if its agent has stopped responding |
//! | Dead, may be filtered, and it has never answered | as in the previous row, and while its agent is connected to this agent and reports ready |
//!
//! Timeouts that rely on the API server are paused while this node's watch is stalled; see
//! [`liveness`](super::liveness).

use std::{collections::BTreeMap, fmt, time::Duration};

use super::{ClusterState, Heartbeat, Kind, Liveness, Moment};

/// How long a node must be Suspect before it is declared Down, provided that its Node object is not Ready.
pub const DOWN_AFTER: Duration = Duration::from_secs(60);
/// Minimum time between a node's first unanswered probe and a Lease renewal for the renewal to prove that the node is
/// alive. An earlier renewal may already have been in flight when the node failed.
const RENEWAL_MARGIN: Duration = Duration::from_secs(1);
/// Taint that an administrator sets on a node that is known to be powered off.
pub const OUT_OF_SERVICE_TAINT: &str = "node.kubernetes.io/out-of-service";

/// A node's state, as seen by this node. Nodes may disagree about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The node forwards traffic with an up-to-date datapath.
    Up,
    /// The node forwards traffic, but its datapath may be outdated.
    Stale,
    /// The node does not respond, but may return with its flows intact.
    Suspect,
    /// The node does not respond, and Kubernetes confirms that it has failed or left.
    Down,
}

impl NodeState {
    /// Whether the node responds, that is, whether it is Up or Stale.
    #[must_use]
    pub fn is_responding(self) -> bool {
        matches!(self, Self::Up | Self::Stale)
    }

    /// Returns the value used in JSON output and metric labels.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Stale => "stale",
            Self::Suspect => "suspect",
            Self::Down => "down",
        }
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl ClusterState {
    /// Returns the state of `node`, or `None` if there is no evidence yet or the node does not run announcer. This node
    /// itself is always Up or Stale.
    #[must_use]
    pub fn node_state(&self, node: &str, now: Moment) -> Option<NodeState> {
        let heartbeat = self.heartbeats.get(node)?;
        if let Some(since) = self.suspected_since(node).filter(|since| *since <= now) {
            let is_down = self.down_at(node, since).is_some_and(|at| at <= now);
            return Some(if is_down { NodeState::Down } else { NodeState::Suspect });
        }
        let datapath = self.datapath_of(node);
        if heartbeat.is_only_listed && datapath.liveness == Liveness::Unknown && node != self.node_name {
            return None;
        }
        Some(if heartbeat.report.ready && !datapath.agent_absent { NodeState::Up } else { NodeState::Stale })
    }

    /// Returns the [state](Self::node_state) of every node that has one.
    #[must_use]
    pub fn node_states(&self, now: Moment) -> BTreeMap<String, NodeState> {
        self.heartbeats.keys().filter_map(|node| Some((node.clone(), self.node_state(node, now)?))).collect()
    }

    /// Whether `node` runs announcer and is neither Suspect nor Down. A node whose state is still unknown counts as
    /// alive, so that it keeps its VIPs. A live node is not necessarily eligible as a leader.
    #[must_use]
    pub fn is_alive(&self, node: &str, now: Moment) -> bool {
        self.heartbeats.contains_key(node) && self.node_state(node, now).is_none_or(NodeState::is_responding)
    }

    /// Returns when `node` became Suspect, on this agent's clock.
    ///
    /// The result can be in the future. If the heartbeat Lease is the only evidence that the node is alive, the result
    /// is the time at which the node will become Suspect unless it renews the Lease. Returns `None` if the node is not
    /// Suspect and no such timeout is pending.
    #[must_use]
    pub fn suspected_since(&self, node: &str) -> Option<Moment> {
        let heartbeat = self.heartbeats.get(node).filter(|_| node != self.node_name)?;
        let datapath = self.datapath_of(node);
        let expiry = || Some(heartbeat.expiry()).filter(|at| self.is_view_current_at(*at));
        match datapath.liveness {
            Liveness::Alive => None,
            Liveness::Unknown => expiry(),
            Liveness::Dead if self.responds_through_agent(node) => None,
            Liveness::Dead => {
                let verdict = self.dead_since.get(node).copied().or(datapath.silent_since).unwrap_or_default();
                if self.is_renewed_despite_silence(node, heartbeat) {
                    expiry().map(|at| at.max(verdict))
                } else {
                    Some(verdict)
                }
            }
        }
    }

    /// Returns the times at which a timeout changes the state of `node`, unless an event arrives first. The times may
    /// be in the past.
    pub(super) fn state_deadlines(&self, node: &str) -> impl Iterator<Item = Moment> {
        let since = self.suspected_since(node);
        since.into_iter().chain(since.and_then(|since| self.down_at(node, since)))
    }

    /// Whether `node` counts as responding even though its datapath has never answered a probe.
    ///
    /// This is the case if a firewall may be dropping the probes, and the node's agent reports directly to this agent
    /// that it is ready.
    pub(super) fn responds_through_agent(&self, node: &str) -> bool {
        let datapath = self.datapath_of(node);
        datapath.may_be_filtered
            && datapath.silent_since.is_none()
            && self.announcement_of(node).is_some_and(|announcement| announcement.report.ready)
    }

    /// Returns when `node`, which became Suspect at `since`, is declared Down. Returns `None` if Kubernetes does not
    /// confirm the failure.
    fn down_at(&self, node: &str, since: Moment) -> Option<Moment> {
        let object = self.nodes.get(node);
        let is_out_of_service =
            object.is_some_and(|object| object.taints.iter().any(|(key, _)| key == OUT_OF_SERVICE_TAINT));
        if is_out_of_service || self.is_node_deleted(node) {
            return Some(since);
        }
        let is_leaving = self.heartbeats.get(node).is_some_and(|heartbeat| heartbeat.report.leaving);
        // Without probes, an expired Lease and a NotReady Node may both mean only that the node lost the API server.
        let is_silent = self.datapath_of(node).liveness == Liveness::Dead;
        let is_confirmed = is_leaving || is_silent && object.is_some_and(|object| !object.ready);
        // Behind a stalled watch, the Node may have become Ready again.
        Some(Moment(since.0 + DOWN_AFTER)).filter(|at| is_confirmed && self.is_view_current_at(*at))
    }

    /// Whether the Node object is deleted or being deleted. False until the Nodes have been listed.
    pub(super) fn is_node_deleted(&self, node: &str) -> bool {
        self.nodes.get(node).map_or(self.inputs.listed_kinds.contains(&Kind::Nodes), |object| object.deleting)
    }

    /// Whether `node` has renewed its heartbeat Lease since it stopped answering probes. Such a renewal indicates that
    /// the node's datapath works and that a firewall drops the probes.
    fn is_renewed_despite_silence(&self, node: &str, heartbeat: &Heartbeat) -> bool {
        let datapath = self.datapath_of(node);
        let is_newer =
            |renewed: Moment| datapath.silent_since.is_none_or(|since| renewed.since(since) >= RENEWAL_MARGIN);
        // A watch that resumes delivers old renewals. If the agent does not respond either, or a new agent has not sent
        // its report yet, it takes a second renewal to show that the first was not from before a reboot.
        let has_lost_agent = self.peering.peers.get(node).is_some_and(|peer| peer.agent != Liveness::Unknown)
            && self.announcement_of(node).is_none();
        let is_confirmed = !has_lost_agent || heartbeat.renewed_before.is_some_and(is_newer);
        datapath.may_be_filtered && heartbeat.report.ready && heartbeat.renewed.is_some_and(is_newer) && is_confirmed
    }
}

#[cfg(test)]
mod tests;
