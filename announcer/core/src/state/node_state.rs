//! The states of a node. [`membership`](super::membership) decides them, and has the table of all conditions.

/// Taint that an administrator sets on a node that is known to be powered off.
pub const OUT_OF_SERVICE_TAINT: &str = "node.kubernetes.io/out-of-service";

/// A node's state, as seen by this node. Nodes may disagree about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(strum::Display, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum NodeState {
    /// The node forwards traffic with an up-to-date datapath.
    Up,
    /// The node forwards traffic, but its datapath may be outdated.
    Stale,
    /// The node does not respond or loses frames, but may return with its flows intact.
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
        self.into()
    }
}

/// The state of a node's agent, as seen by this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentState {
    /// Nothing shows that the agent has stopped.
    Running,
    /// The agent does not answer its peers, or has missed a heartbeat in its datapath. Its node keeps its VIPs, but takes
    /// over no others.
    Unresponsive,
    /// The datapath has had no agent for [`AGENT_ABSENT_AFTER`](super::timers::AGENT_ABSENT_AFTER). The node is Stale, and
    /// loses its VIPs.
    Absent,
}

impl AgentState {
    #[must_use]
    pub fn is_running(self) -> bool {
        self == Self::Running
    }

    #[must_use]
    pub fn is_absent(self) -> bool {
        self == Self::Absent
    }
}
