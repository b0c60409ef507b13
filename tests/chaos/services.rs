//! The Services used in chaos tests. Each node runs one pod, so a node number also identifies a pod.

use super::schedule::NodeNumber;

/// A Service under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Service {
    /// A Service with a single pod, on the given node.
    Single(NodeNumber),
    /// A Service with a pod on every node.
    Everywhere,
    /// A Service with pods on nodes 2 and 3.
    Pair,
    /// A Service with a pod on every node and `sessionAffinity: ClientIP`.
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

    /// Whether the pod on `node` is an endpoint of this Service when no fault is active.
    pub(super) fn has_pod_on(self, node: NodeNumber) -> bool {
        match self {
            Self::Single(only) => node == only,
            Self::Pair => matches!(node, 2 | 3),
            Self::Everywhere | Self::Sticky => true,
        }
    }
}
