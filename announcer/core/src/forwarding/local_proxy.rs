//! Selects the nodes that receive new connections to Cilium's Gateways and Ingresses.
//!
//! Cilium runs their proxy, Envoy, on every node, as a *node-local proxy*. Each node therefore counts as having one
//! endpoint, whose address is the VIP itself, and Maglev tables, flows and handovers apply as they do for pods.

use std::net::IpAddr;

use crate::state::{ClusterState, NodeReport, ProxyState};

/// The state of a node's proxy. A better state sorts first, and earlier fields take precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_outside_subnet: bool,
    is_node_unready: bool,
    lacks_cilium: bool,
    is_envoy_down: bool,
    cilium: ProxyState,
    is_leaving: bool,
}

/// Returns the nodes that take new connections to `vip`: those whose proxy is in the best state.
///
/// The states are compared between nodes, so a wrong verdict on all nodes causes no outage. Like the readiness of a
/// pod, the result does not depend on the failure detector.
pub(crate) fn serving_nodes(state: &ClusterState, vip: IpAddr) -> Vec<&str> {
    let reports = || state.membership.reports();
    let is_ready = |node: &str| state.objects.nodes.get(node).is_some_and(|node| node.ready);
    // If the check succeeds on no node, a node without a result is no better than the others.
    let has_envoy = reports().any(|(node, report)| is_ready(node) && report.is_envoy_ready == Some(true));
    let rank = |(node, report): (&str, &NodeReport)| Rank {
        is_outside_subnet: !report.links.iter().any(|link| link.is_on_link(vip)),
        is_node_unready: !is_ready(node),
        lacks_cilium: report.lacks_cilium_for(vip),
        is_envoy_down: has_envoy && report.is_envoy_ready == Some(false),
        cilium: report.proxy,
        is_leaving: report.leaving,
    };
    let best = reports().map(rank).min();
    reports().filter(|node| Some(rank(*node)) == best).map(|(node, _)| node).collect()
}
