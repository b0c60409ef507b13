//! Restricts a VIP to nodes with local endpoints, where `externalTrafficPolicy: Local` requires it.

use std::{collections::BTreeSet, net::IpAddr};

use super::exposure::exposed_nodes;
use crate::state::{Resolver, TrafficPolicy, VipLease};

/// Returns the nodes that can serve `vip`, or `None` if any node can.
///
/// If kube-proxy or Cilium forwards a Service with `externalTrafficPolicy: Local`, they drop its packets on nodes that
/// have no local endpoint. A node can therefore serve the VIP only if it has a serving endpoint for each such Service.
/// If no node has all of them, older Services take precedence.
///
/// For a Cilium Gateway, only TCPRoutes and UDPRoutes have endpoints on specific nodes. If none of those endpoints is
/// serving, any node can serve the Gateway's other listeners.
///
/// Cilium's node annotations restrict the nodes further. See [`exposed_nodes`].
pub(crate) fn serving_nodes<'a>(resolver: Resolver<'a>, vip: IpAddr, lease: &VipLease) -> Option<BTreeSet<&'a str>> {
    let state = resolver.state();
    let exposed = exposed_nodes(resolver, lease);
    let mut services = lease.services.iter().filter_map(|name| state.objects.services.get(name));
    if services.all(|service| service.traffic_policy != TrafficPolicy::Local) {
        return exposed;
    }
    let mut nodes = BTreeSet::new();
    let mut is_one_served_anywhere = false;
    for service in resolver.services_on(vip, lease) {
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
        return exposed;
    }
    if let Some(exposed) = exposed {
        nodes.retain(|node| exposed.contains(node));
    }
    Some(nodes)
}

/// Returns the intersection of two sets of nodes. If the intersection is empty, returns `older`, or `newer` if `older`
/// is also empty.
pub(super) fn narrow<'a>(older: BTreeSet<&'a str>, newer: BTreeSet<&'a str>) -> BTreeSet<&'a str> {
    let both = &older & &newer;
    [both, older, newer].into_iter().find(|nodes| !nodes.is_empty()).unwrap_or_default()
}
