//! Which nodes may attract traffic for a VIP, as its leader or as a BGP next hop, and which only as a last resort.

use std::fmt;

use super::policies::CompiledPolicy;
use crate::state::{ClusterState, Moment, Node, NodeReport, Policy, Selector, node_state::OUT_OF_SERVICE_TAINT};

/// The label that excludes a node from load balancing (KEP-1143).
///
/// A node with this label is still used as a last resort. kubeadm and Talos set the label on all control plane nodes,
/// and a cluster may have no other nodes.
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// Taints that the node controller sets when a kubelet stops reporting. Ignored, because announcer monitors datapaths
/// directly.
const IGNORED_TAINTS: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];

/// The reason that a node cannot be a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ineligible {
    /// The node is Suspect or Down.
    Dead,
    /// The datapath works, but the agent has been down for more than 30 s.
    AgentAbsent,
    /// The datapath is not programmed yet.
    NotReady,
    /// The agent is shutting down permanently.
    Leaving,
    /// The Node object does not exist or is being deleted.
    Gone,
    OutOfService,
    NetworkUnavailable,
}

impl fmt::Display for Ineligible {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Dead => "node is unreachable",
            Self::AgentAbsent => "agent has been down for more than 30 s",
            Self::NotReady => "datapath is not ready; run `kubectl announcer status`",
            Self::Leaving => "agent is shutting down",
            Self::Gone => "Node object is missing or being deleted",
            Self::OutOfService => "node has the taint node.kubernetes.io/out-of-service",
            Self::NetworkUnavailable => "node condition NetworkUnavailable is True (the CNI is not ready)",
        })
    }
}

impl Ineligible {
    /// Whether the node must give up its VIPs even without a successor, because an administrator or controller has
    /// excluded it.
    pub(crate) fn must_stop(self) -> bool {
        match self {
            Self::Dead | Self::AgentAbsent | Self::NotReady | Self::Leaving => false,
            Self::Gone | Self::OutOfService | Self::NetworkUnavailable => true,
        }
    }
}

/// Checks whether `node` is eligible to be a leader, and returns its report if it is.
///
/// Cordoning a node does not affect its eligibility. While the node is alive, neither does its Ready condition.
///
/// # Errors
/// Returns the reason if the node is ineligible.
pub fn may_lead<'a>(state: &'a ClusterState, node: &str, now: Moment) -> Result<&'a NodeReport, Ineligible> {
    let object = state.objects.nodes.get(node).filter(|object| !object.deleting).ok_or(Ineligible::Gone)?;
    if let Some(reason) = unusable(object) {
        return Err(reason);
    }
    let report = state.membership.report_of(node).ok_or(Ineligible::Dead)?;
    if !state.membership.may_be_alive(node, now) {
        Err(Ineligible::Dead)
    } else if state.membership.agent_state(node).is_absent() {
        Err(Ineligible::AgentAbsent)
    } else if report.leaving {
        Err(Ineligible::Leaving)
    } else if report.ready {
        Ok(report)
    } else {
        Err(Ineligible::NotReady)
    }
}

/// Counts the [eligible](may_lead) nodes that `policy` selects and on which at least one of the policy's interfaces is
/// up.
#[must_use]
pub fn count_nodes(state: &ClusterState, policy: &Policy, now: Moment) -> usize {
    let compiled = CompiledPolicy::new(policy);
    let selected = state.objects.nodes.iter().filter(|(_, node)| policy.node_selector.matches(&node.labels));
    let reports = selected.filter_map(|(name, _)| may_lead(state, name, now).ok());
    reports.filter(|report| report.links.iter().any(|link| link.up && compiled.allows_link(&link.name))).count()
}

/// Returns the condition or taint that marks the node as unable to carry traffic, if any.
#[must_use]
pub fn unusable(node: &Node) -> Option<Ineligible> {
    if node.network_unavailable {
        return Some(Ineligible::NetworkUnavailable);
    }
    node.taints.iter().any(|(key, _)| key == OUT_OF_SERVICE_TAINT).then_some(Ineligible::OutOfService)
}

/// Whether the node may announce or advertise a VIP only if [no other node is available](super::ranking), because it
/// has the `exclude-from-external-load-balancers` label or a `NoExecute` taint.
///
/// `selectors` are the node selectors of the applicable L2AnnouncementPolicies or BGPClusterConfigs. One that selects
/// the node explicitly overrides the label and the taints.
#[must_use]
pub(crate) fn is_last_resort<'s>(node: &Node, mut selectors: impl Iterator<Item = &'s Selector>) -> bool {
    // The label's value is ignored, even if it is "false".
    let is_excluded = node.labels.contains_key(EXCLUDE_LABEL)
        || node.taints.iter().any(|(key, effect)| effect == "NoExecute" && !IGNORED_TAINTS.contains(&key.as_str()));
    is_excluded && !selectors.any(|selector| !selector.is_empty() && selector.matches(&node.labels))
}
