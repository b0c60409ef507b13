//! Selects Service endpoints for packets that the node generates or routes itself, such as VPN traffic.
//!
//! These packets bypass the datapath, so the node's own network stack must translate the VIP. kube-proxy normally does
//! that; without it, the agent uses nftables.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use super::{Backend, Frontend};
use crate::{
    stable_hash::{FNV_OFFSET_BASIS, finalise, fnv1a},
    state::{Forwarder, PortGroup, Protocol, ResolvedEndpoint, SourceFilter, VipServices},
};

/// Maximum number of endpoints per frontend in a node's nftables rules. Each node selects its own subset.
pub const MAX_ENDPOINTS: usize = 8;

/// The endpoints and source ranges of one Service port in the node's nftables rules, which handle locally generated or
/// routed packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeService {
    /// The endpoints that receive new connections. There are between 1 and [`MAX_ENDPOINTS`], and they may be on any
    /// node.
    pub endpoints: Vec<SocketAddr>,
    /// All endpoints that may keep their existing UDP flows, including endpoints that receive no new flows. Empty for
    /// TCP.
    pub serving: BTreeSet<SocketAddr>,
    /// The source ranges. `None` admits all clients.
    pub ranges: Option<SourceFilter>,
}

/// Returns those of a VIP's `frontends` that need nftables rules.
///
/// On a node with a tunnel interface, all Services need rules. On other nodes, only a VIP with `ipMode: Proxy` does,
/// because kube-proxy ignores it.
pub(super) fn node_services(
    on_vip: &VipServices<'_>,
    frontends: &BTreeMap<Frontend, Arc<Backend>>,
) -> Vec<(Frontend, NodeService)> {
    let (state, vip) = (on_vip.state(), on_vip.vip);
    let mut ingress = on_vip.services.iter().flat_map(|service| &service.spec.ingress);
    if state.host.tunnels.is_empty() && !ingress.any(|at| at.ip == vip && at.ip_mode.as_deref() == Some("Proxy")) {
        return Vec::new();
    }
    let mut rules = Vec::new();
    for service in &on_vip.services {
        for group in &service.groups {
            let subset = subset(&state.node_name, group);
            if subset.is_empty() {
                continue;
            }
            for port in &group.ports {
                let frontend = Frontend { vip, protocol: port.spec.protocol, port: port.spec.port };
                let Some(backend) = frontends.get(&frontend) else { continue };
                if backend.service != *service.name || !backend.is_translated(&frontend) {
                    continue;
                }
                let endpoints = subset.iter().filter_map(|endpoint| port.address_of(endpoint)).collect();
                let mut serving = BTreeSet::new();
                if frontend.protocol == Protocol::Udp {
                    let kept = group.endpoints.iter().filter(|one| one.keeps_flows(frontend.protocol, frontend.port));
                    serving = kept.filter_map(|endpoint| port.address_of(endpoint)).collect();
                }
                rules.push((frontend, NodeService { endpoints, serving, ranges: backend.ranges.clone() }));
            }
        }
    }
    rules
}

/// Selects the endpoints to which `node` sends new connections.
fn subset<'s>(node: &str, group: &PortGroup<'s>) -> Vec<ResolvedEndpoint<'s>> {
    let seed = fnv1a(FNV_OFFSET_BASIS, node.as_bytes());
    let mut endpoints: Vec<_> = group.accepting(Forwarder::Kernel).copied().collect();
    endpoints.sort_by_cached_key(|endpoint| match endpoint.ip {
        IpAddr::V4(ip) => finalise(fnv1a(seed, &ip.octets())),
        IpAddr::V6(ip) => finalise(fnv1a(seed, &ip.octets())),
    });
    endpoints.truncate(MAX_ENDPOINTS);
    endpoints
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        forwarding::tests::{VIP, cluster, endpoint, plan, web},
        state::{ClusterState, Endpoint, Ingress, Service},
    };

    /// Builds a cluster in which shop/web has `pods` pods and this node has a tunnel interface.
    fn with_pods(pods: u8, ready: impl Fn(u8) -> bool) -> ClusterState {
        let (mut state, _) = cluster();
        state.host.tunnels.insert("wg0".to_owned());
        state.objects.endpoints.insert(web(), (0..pods).map(|number| pod(number, ready(number))).collect());
        state
    }

    fn pod(number: u8, ready: bool) -> Endpoint {
        Endpoint { ready, terminating: !ready, ..endpoint("n2", &format!("10.244.2.{number}")) }
    }

    fn chosen(state: &ClusterState) -> Vec<SocketAddr> {
        let plan = plan(state, &cluster().1);
        plan.unions.node_services.values().flat_map(|service| service.endpoints.clone()).collect()
    }

    #[test]
    fn nftables_rules_are_needed_only_with_tunnel_interface_or_proxy_ip_mode() {
        let mut state = with_pods(2, |_| true);
        assert_eq!(chosen(&state).len(), 2);
        state.host.tunnels.clear();
        assert!(chosen(&state).is_empty());
        // Another Service's ipMode makes no difference.
        let other = Ingress { ip: [10, 25, 150, 9].into(), ip_mode: Some("Proxy".to_owned()) };
        let name = crate::state::ObjectName { name: "other".to_owned(), ..web() };
        state.objects.services.insert(name, Service { ingress: vec![other], ..Service::default() });
        assert!(chosen(&state).is_empty());
        let ingress = Ingress { ip: VIP, ip_mode: Some("Proxy".to_owned()) };
        state.objects.services.get_mut(&web()).unwrap().ingress.push(ingress);
        assert_eq!(chosen(&state).len(), 2);
    }

    #[test]
    fn terminating_pods_are_selected_only_without_ready_pods() {
        assert_eq!(chosen(&with_pods(3, |number| number == 1)), ["10.244.2.1:8080".parse().unwrap()]);
        assert_eq!(chosen(&with_pods(3, |_| false)).len(), 3);
        assert!(chosen(&with_pods(0, |_| true)).is_empty());
    }

    #[test]
    fn pod_that_is_still_serving_keeps_udp_flows_even_if_it_gets_no_new_flows() {
        // Pod 0 has stopped serving, pod 1 is terminating, and ten are ready.
        let mut state = with_pods(0, |_| true);
        state.objects.services.get_mut(&web()).unwrap().ports[0].protocol = Protocol::Udp;
        let mut endpoints: Vec<_> = (0..12).map(|number| pod(number, number > 1)).collect();
        endpoints.iter_mut().for_each(|endpoint| endpoint.protocol = Protocol::Udp);
        endpoints[0].serving = false;
        let addresses: Vec<_> = endpoints.iter().map(|endpoint| SocketAddr::new(endpoint.ip, endpoint.port)).collect();
        state.objects.endpoints.insert(web(), endpoints.into());
        // HTTP/3 flows also stay with pod 0.
        for (port, serving) in [(53, &addresses[1..]), (443, &addresses[..])] {
            state.objects.services.get_mut(&web()).unwrap().ports[0].port = port;
            let services = plan(&state, &cluster().1).unions.node_services;
            assert_eq!(services.values().next().unwrap().serving, serving.iter().copied().collect(), "port {port}");
        }
    }

    #[test]
    fn nodes_select_different_endpoint_subsets_when_nftables_limit_is_exceeded() {
        let mut state = with_pods(100, |_| true);
        let first = chosen(&state);
        assert_eq!(first.len(), MAX_ENDPOINTS);
        state.set_node_name("n3".to_owned());
        assert_ne!(first, chosen(&state));
    }
}
