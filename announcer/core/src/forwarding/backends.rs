//! Derives a Service's backends from its endpoints: each node's Maglev weight, and the pods on this node.
//!
//! Backends depend only on Kubernetes objects, never on the failure detector, so a suspected node failure changes no
//! Maglev table.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use super::{Backend, Frontend, addresses::PodRanges, local_proxy::ProxyNodes, maglev::Weights};
use crate::state::{
    ClusterState, Family, Forwarder, ForwardingSettings, NamedService, NodeName, ObjectName, Passthrough, PortGroup,
    Protocol, ResolvedEndpoint, Resolver, source_ranges::SourceRangeError,
};

/// Everything that a Service's backends depend on, apart from the Service and its endpoints. If it changes, all cached
/// backends are discarded.
#[derive(Debug, Default, PartialEq)]
pub(super) struct NodeRoles {
    pub(super) me: String,
    /// The nodes that run announcer (those with a heartbeat Lease), whatever their state.
    with_announcer: BTreeSet<NodeName>,
    /// The names of all cluster nodes.
    nodes: BTreeSet<String>,
    pub(super) pod_ranges: PodRanges,
    /// Whether Cilium's XDP program runs before announcer. See [`Resolver::is_cilium_first`].
    pub(super) cilium_first: bool,
    forwarding: ForwardingSettings,
    cilium_proxy_name: Option<String>,
    envoys: ProxyNodes,
}

impl NodeRoles {
    pub(super) fn new(resolver: Resolver<'_>) -> Self {
        let state = resolver.state();
        Self {
            me: state.node_name.clone(),
            with_announcer: state.membership.heartbeats().keys().map(|name| NodeName::from(name.as_str())).collect(),
            nodes: state.objects.nodes.keys().cloned().collect(),
            pod_ranges: PodRanges::of(state),
            cilium_first: resolver.is_cilium_first(),
            forwarding: state.forwarding_settings(),
            cilium_proxy_name: state.objects.cilium.proxy_name.clone(),
            envoys: ProxyNodes::of(state),
        }
    }

    /// Counts the endpoints on each node that runs announcer.
    pub(super) fn weights<'e>(&self, endpoints: impl Iterator<Item = &'e ResolvedEndpoint<'e>>) -> Weights {
        let nodes = endpoints.filter_map(|endpoint| self.with_announcer.get(endpoint.node?));
        nodes.map(|node| (node.clone(), 1)).collect()
    }
}

/// The protocol, number and backend of a Service port.
type PortBackend = (Protocol, u16, Arc<Backend>);

/// Cached backends derived from one Service and its endpoints.
#[derive(Debug, Default)]
pub(super) struct CachedBackends {
    /// The Service revision from which the backends were computed.
    pub(super) revision: Option<u64>,
    /// Pod IPs that are outside every node's pod CIDR.
    pub(super) pods_outside_ranges: Vec<IpAddr>,
    /// For each address family, one backend for each Service port. The key includes the VIP only if that is the
    /// endpoint of a node-local proxy.
    families: BTreeMap<(Family, Option<IpAddr>), Vec<PortBackend>>,
}

impl CachedBackends {
    pub(super) fn new(revision: Option<u64>, roles: &NodeRoles, state: &ClusterState, name: &ObjectName) -> Self {
        let is_pod = |(_, node): &(IpAddr, Option<&String>)| node.is_some_and(|node| roles.nodes.contains(node));
        let pods = state.objects.endpoint_addresses(name).filter(is_pod).map(|(ip, _)| ip);
        Self {
            revision,
            pods_outside_ranges: pods.filter(|address| !roles.pod_ranges.contains(*address)).collect(),
            families: BTreeMap::new(),
        }
    }

    /// Returns the frontend and the backend of each Service port on `vip`.
    pub(super) fn backends(
        &mut self,
        roles: &NodeRoles,
        state: &ClusterState,
        named: NamedService<'_>,
        vip: IpAddr,
    ) -> impl Iterator<Item = (Frontend, &Arc<Backend>)> {
        let key = (Family::of(vip), named.service.is_cilium_proxy().then_some(vip));
        let ports = self.families.entry(key).or_insert_with(|| backends(roles, state, named, vip));
        ports.iter().map(move |(protocol, port, backend)| (Frontend { vip, protocol: *protocol, port: *port }, backend))
    }
}

fn backends(
    roles: &NodeRoles,
    state: &ClusterState,
    NamedService { name, service }: NamedService<'_>,
    vip: IpAddr,
) -> Vec<PortBackend> {
    let ranges = service.source_filter(Family::of(vip));
    let denies_all = service.source_range_errors().iter().any(SourceRangeError::denies_all);
    // In passthrough mode, an allow list in the spec is left to the proxy. kube-proxy admits more clients than the
    // datapath would: all those of an IP family without ranges, and all those of an external IP.
    let may_proxy_misread = service.may_proxy_misread_ranges();
    let mut backends = Vec::with_capacity(service.ports.len());
    for group in Resolver::assuming(state, roles.cilium_first).resolve(name, service, Some(vip)).groups {
        let passthrough = group.passthrough_in_datapath(denies_all);
        let is_envoy = passthrough.is_none() && group.is_envoy;
        let weights: Weights = if is_envoy {
            roles.envoys.serving(vip).map(|node| (node.clone(), 1)).collect()
        } else {
            roles.weights(group.accepting(Forwarder::Datapath))
        };
        let has_endpoints = is_envoy || group.endpoints.iter().any(ResolvedEndpoint::is_usable);
        let own = match passthrough {
            // This node seems not to run announcer while its heartbeat Lease is missing. Removing its endpoints would
            // remove their flows.
            None | Some(Passthrough::NoAnnouncer) => own_endpoints(&group, &roles.me),
            Some(_) => Vec::new(),
        };
        for port in &group.ports {
            let (local, node_port) = if is_envoy {
                // Replies from Envoy's node port have the node's address, so they cannot be confused with a flow's.
                ([((vip, port.spec.port).into(), weights.get(&roles.me) > 0)].into(), None)
            } else {
                (local_addresses(port.spec.protocol, &own, |endpoint| port.address_of(endpoint)), port.spec.node_port)
            };
            let backend = Backend {
                service: name.clone(),
                weights: weights.clone(),
                has_endpoints,
                local,
                affinity: service.affinity,
                ranges: if passthrough.is_none() || may_proxy_misread { ranges.clone() } else { None },
                node_port,
                passthrough,
                whole_ip: None,
            };
            backends.push((port.spec.protocol, port.spec.port, Arc::new(backend)));
        }
    }
    backends
}

/// Returns the endpoints on the node `me`, each with whether it accepts new flows.
pub(super) fn own_endpoints<'s>(group: &PortGroup<'s>, me: &str) -> Vec<(ResolvedEndpoint<'s>, bool)> {
    let uses_draining = group.uses_draining(Forwarder::Datapath);
    let own = group.endpoints.iter().filter(|endpoint| endpoint.node == Some(me));
    own.map(|endpoint| (*endpoint, endpoint.accepts_new_flows(uses_draining))).collect()
}

/// Returns the [`Backend::local`] of one port.
pub(super) fn local_addresses(
    protocol: Protocol,
    own: &[(ResolvedEndpoint<'_>, bool)],
    address_of: impl Fn(&ResolvedEndpoint<'_>) -> Option<SocketAddr>,
) -> BTreeMap<SocketAddr, bool> {
    // A UDP client cannot tell that its pod has stopped serving, so its flow must end, as with kube-proxy.
    let with_flows = own.iter().filter(|(endpoint, _)| protocol != Protocol::Udp || endpoint.is_usable());
    with_flows.filter_map(|(endpoint, takes_new)| Some((address_of(endpoint)?, *takes_new))).collect()
}

/// Returns the backend that stands for all ports of a Service that is passed through because it is not admitted.
pub(super) fn without_entries(
    roles: &NodeRoles,
    state: &ClusterState,
    NamedService { name, service }: NamedService<'_>,
    vip: IpAddr,
) -> Backend {
    let resolved = Resolver::assuming(state, roles.cilium_first).resolve(name, service, Some(vip));
    Backend {
        service: name.clone(),
        weights: roles.weights(resolved.groups.iter().flat_map(|group| group.accepting(Forwarder::Datapath))),
        has_endpoints: resolved.endpoints().any(ResolvedEndpoint::is_usable),
        local: BTreeMap::new(),
        affinity: None,
        ranges: None,
        node_port: None,
        passthrough: resolved.passthrough,
        whole_ip: None,
    }
}
