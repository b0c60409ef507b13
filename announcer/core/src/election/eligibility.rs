//! Whether a node may lead VIPs at all, and whether only as a last resort.

use std::fmt;

use crate::state::{ClusterState, LinkReport, Moment, Node, NodeReport, Policy, link_pattern::LinkPattern};

/// Label that excludes a node from load balancing where others can do it (KEP-1143). kubeadm and Talos put it on every
/// control plane node, so it cannot forbid: in a cluster of control planes nobody would be left.
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// Taint of a node that an administrator knows to be powered off.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// Taints by which the node controller marks nodes whose kubelet does not report. They do not count here: announcer
/// finds out by itself whether a node's datapath works.
const IGNORED_TAINTS: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];

/// Why a node may not lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ineligible {
    /// Its datapath is dead.
    Dead,
    /// Its datapath works, but its agent has been away for long.
    AgentAbsent,
    /// Its datapath is not programmed yet.
    NotReady,
    /// Its agent is about to stop for good.
    Leaving,
    /// The cluster has no such node, or the node is being deleted.
    Gone,
    OutOfService,
    NetworkUnavailable,
}

impl fmt::Display for Ineligible {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Dead => "does not answer",
            Self::AgentAbsent => "its agent has been away for more than 30 s",
            Self::NotReady => "its datapath is not ready; `announcer status` there says why",
            Self::Leaving => "its agent is being shut down",
            Self::Gone => "its Node object is gone or being deleted",
            Self::OutOfService => "has taint node.kubernetes.io/out-of-service",
            Self::NetworkUnavailable => "its condition NetworkUnavailable is true: its CNI is not ready",
        })
    }
}

impl Ineligible {
    /// Whether the node must stop leading even if no other node can take over, because an administrator or a controller
    /// wants that.
    pub(super) fn must_stop(self) -> bool {
        match self {
            Self::Dead | Self::AgentAbsent | Self::NotReady | Self::Leaving => false,
            Self::Gone | Self::OutOfService | Self::NetworkUnavailable => true,
        }
    }
}

/// Checks whether `node` may lead, and returns its report. A cordon does not matter, and neither does condition Ready
/// as long as the node is alive.
///
/// # Errors
/// Why the node may not lead.
pub fn may_lead<'a>(state: &'a ClusterState, node: &str, now: Moment) -> Result<&'a NodeReport, Ineligible> {
    let object = state.nodes.get(node).filter(|object| !object.deleting).ok_or(Ineligible::Gone)?;
    unusable(object).map_or(Ok(()), Err)?;
    let heartbeat = state.heartbeats.get(node).filter(|_| state.may_be_alive(node, now)).ok_or(Ineligible::Dead)?;
    match &heartbeat.report {
        _ if state.datapath_of(node).agent_absent => Err(Ineligible::AgentAbsent),
        report if report.leaving => Err(Ineligible::Leaving),
        report if !report.ready => Err(Ineligible::NotReady),
        report => Ok(report),
    }
}

/// How many nodes can lead VIPs by `policy`: it selects them, they [may lead](may_lead), and a link that it allows is up.
#[must_use]
pub fn count_nodes(state: &ClusterState, policy: &Policy, now: Moment) -> usize {
    let patterns: Vec<LinkPattern> =
        policy.interfaces.iter().filter_map(|text| LinkPattern::parse(text).ok()).collect();
    let is_usable = |link: &LinkReport| {
        link.up && (policy.interfaces.is_empty() || patterns.iter().any(|pattern| pattern.matches(&link.name)))
    };
    let selected = state.nodes.iter().filter(|(_, node)| policy.node_selector.matches(&node.labels));
    selected
        .filter(|(name, _)| may_lead(state, name, now).is_ok_and(|report| report.links.iter().any(is_usable)))
        .count()
}

/// What in the Node object says that the node cannot carry traffic.
#[must_use]
pub fn unusable(node: &Node) -> Option<Ineligible> {
    if node.network_unavailable {
        return Some(Ineligible::NetworkUnavailable);
    }
    node.taints.iter().any(|(key, _)| key == OUT_OF_SERVICE).then_some(Ineligible::OutOfService)
}

/// Whether the node leads only where no other node can: somebody asks to keep load balancing, or all pods, away from it.
/// A policy that chooses the node by name or label overrules that.
#[must_use]
pub(super) fn is_last_resort(node: &Node) -> bool {
    // Any value of the label counts, also "false".
    node.labels.contains_key(EXCLUDE_LABEL)
        || node.taints.iter().any(|(key, effect)| effect == "NoExecute" && !IGNORED_TAINTS.contains(&key.as_str()))
}
