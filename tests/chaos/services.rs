//! The Services of a round. Each node runs one pod, so a node number also identifies a pod.

use super::schedule::NodeNumber;

/// A Service under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Service {
    /// Has a single pod, on this node.
    Single(NodeNumber),
    /// Has a pod on every node.
    Everywhere,
    /// Has pods on nodes 2 and 3.
    Pair,
    /// Has a pod on every node, and `sessionAffinity: ClientIP`.
    Sticky,
}

impl Service {
    /// Returns the Services of a cluster with this many nodes.
    pub(super) fn all(nodes: u8) -> Vec<Self> {
        (1..=nodes).map(Self::Single).chain([Self::Everywhere, Self::Pair, Self::Sticky]).collect()
    }

    pub(super) fn name(self) -> String {
        match self {
            Self::Single(node) => format!("single-n{node}"),
            Self::Everywhere => "everywhere".to_owned(),
            Self::Pair => "pair".to_owned(),
            Self::Sticky => "sticky".to_owned(),
        }
    }

    /// Whether the node's pod is an endpoint while no fault changes the endpoints.
    pub(super) fn has_pod_on(self, node: NodeNumber) -> bool {
        match self {
            Self::Single(only) => node == only,
            Self::Pair => matches!(node, 2 | 3),
            Self::Everywhere | Self::Sticky => true,
        }
    }
}
