//! Restricts a VIP to nodes with local endpoints, where `externalTrafficPolicy: Local` requires it.

use std::collections::BTreeSet;

use super::exposure::exposed_nodes;
use crate::state::{NodeName, TrafficPolicy, VipServices};

/// Returns the nodes that can serve a VIP, or `None` if any node can.
///
/// If kube-proxy or Cilium forwards a Service with `externalTrafficPolicy: Local`, they drop its packets on nodes that
/// have no local endpoint. A node can therefore serve the VIP only if it has a serving endpoint for each such Service.
/// If no node has all of them, older Services take precedence.
///
/// For a Cilium Gateway, only TCPRoutes and UDPRoutes have endpoints on specific nodes. If none of those endpoints is
/// serving, any node can serve the Gateway's other listeners.
///
/// Cilium's node annotations restrict the nodes further. See [`exposed_nodes`].
pub(crate) fn serving_nodes(on_vip: &VipServices<'_>) -> Option<BTreeSet<NodeName>> {
    let exposed = exposed_nodes(on_vip.resolver, on_vip.lease);
    let nodes = match (with_local_endpoints(on_vip), exposed) {
        (Some(nodes), Some(exposed)) => &nodes & &exposed,
        (nodes, exposed) => nodes.or(exposed)?,
    };
    Some(nodes.into_iter().map(NodeName::from).collect())
}

fn with_local_endpoints<'s>(on_vip: &VipServices<'s>) -> Option<BTreeSet<&'s str>> {
    let mut nodes = BTreeSet::new();
    let mut is_one_served_anywhere = on_vip.services.is_empty();
    for service in &on_vip.services {
        // Endpoints outside the cluster are equally reachable from all nodes.
        let is_outside = service.endpoints().next().is_some() && service.endpoints().all(|one| one.node.is_none());
        if service.spec.traffic_policy != TrafficPolicy::Local || is_outside || !service.needs_service_proxy() {
            is_one_served_anywhere = true;
            continue;
        }
        is_one_served_anywhere |= service.spec.is_cilium_proxy();
        // With this policy, a node uses its draining endpoints even if other nodes have ready ones.
        let usable = service.endpoints().filter(|endpoint| endpoint.is_usable());
        nodes = narrow(nodes, usable.filter_map(|endpoint| endpoint.agent_node).collect());
    }
    if nodes.is_empty() && is_one_served_anywhere {
        return None;
    }
    Some(nodes)
}

/// Returns the intersection of two sets of nodes. If the intersection is empty, returns `older`, or `newer` if `older`
/// is also empty.
pub(super) fn narrow<'a>(older: BTreeSet<&'a str>, newer: BTreeSet<&'a str>) -> BTreeSet<&'a str> {
    let both = &older & &newer;
    [both, older, newer].into_iter().find(|nodes| !nodes.is_empty()).unwrap_or_default()
}
