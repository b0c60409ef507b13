//! Selects the nodes that receive new connections to Cilium's Gateways and Ingresses.
//!
//! Cilium runs their proxy, Envoy, on every node, as a *node-local proxy*. Each node therefore counts as having one
//! endpoint, whose address is the VIP itself, and Maglev tables, flows and handovers apply as they do for pods.

use std::{collections::BTreeMap, net::IpAddr};

use crate::state::{ClusterState, NodeName, NodeReport, ProxyState};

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

/// The [`serving_nodes`] of each VIP that has a node-local proxy.
#[derive(Debug, Default, PartialEq)]
pub(super) struct ProxyNodes(BTreeMap<IpAddr, Vec<NodeName>>);

impl ProxyNodes {
    pub(super) fn of(state: &ClusterState) -> Self {
        let gateways = state.objects.services.iter().filter(|(_, service)| service.is_cilium_proxy());
        let vips = state.served_vip_leases_of(&gateways.map(|(name, _)| name).collect()).into_keys();
        Self(vips.map(|vip| (vip, serving_nodes(state, vip).into_iter().map(NodeName::from).collect())).collect())
    }

    pub(super) fn serving(&self, vip: IpAddr) -> impl Iterator<Item = &NodeName> {
        self.0.get(&vip).into_iter().flatten()
    }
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
