//! Derives a Service's backends from its endpoints: each node's Maglev weight, and the pods on this node.
//!
//! Backends depend only on Kubernetes objects, never on the failure detector, so a suspected node failure changes no
//! Maglev table.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use super::{Backend, Frontend, local_proxy, maglev::Weights};
use crate::state::{
    ClusterState, Family, Forwarder, NodeName, Passthrough, PortGroup, ResolvedEndpoint, ResolvedService, VipServices,
    source_ranges::SourceRangeError,
};

/// The nodes that run announcer (those with a heartbeat Lease), whatever their state. All backends share these names.
#[derive(Debug)]
pub(super) struct Agents(BTreeSet<NodeName>);

impl Agents {
    pub(super) fn of(state: &ClusterState) -> Self {
        Self(state.membership.heartbeats().keys().map(|name| NodeName::from(name.as_str())).collect())
    }

    /// Returns the nodes that have any endpoint of `service`. Cilium's proxy runs on all nodes.
    pub(super) fn with_endpoints(&self, state: &ClusterState, service: &ResolvedService<'_>) -> BTreeSet<NodeName> {
        if service.spec.is_cilium_proxy() {
            return self.0.clone();
        }
        state
            .objects
            .endpoint_addresses(service.name)
            .filter_map(|(_, node)| self.0.get(node?.as_str()))
            .cloned()
            .collect()
    }

    /// Counts the endpoints on each node that runs announcer.
    pub(super) fn weights<'e>(&self, endpoints: impl Iterator<Item = &'e ResolvedEndpoint<'e>>) -> Weights {
        let nodes = endpoints.filter_map(|endpoint| self.0.get(endpoint.node?));
        nodes.map(|node| (node.clone(), 1)).collect()
    }
}

/// Returns the frontend and the backend of each port of a Service.
pub(super) fn of_ports(
    agents: &Agents,
    on_vip: &VipServices<'_>,
    resolved: &ResolvedService<'_>,
) -> Vec<(Frontend, Backend)> {
    let (state, vip, service) = (on_vip.state(), on_vip.vip, resolved.spec);
    let ranges = service.source_filter(Family::of(vip));
    let denies_all = service.source_range_errors().iter().any(SourceRangeError::denies_all);
    // In passthrough mode, an allow list in the spec is left to the proxy. kube-proxy admits more clients than the
    // datapath would: all those of an IP family without ranges, and all those of an external IP.
    let may_proxy_misread = service.may_proxy_misread_ranges();
    let mut backends = Vec::with_capacity(service.ports.len());
    for group in &resolved.groups {
        let passthrough = group.passthrough_in_datapath(denies_all);
        let is_envoy = passthrough.is_none() && group.is_envoy;
        let weights: Weights = if is_envoy {
            local_proxy::serving_nodes(state, vip).into_iter().map(|node| (NodeName::from(node), 1)).collect()
        } else {
            agents.weights(group.accepting(Forwarder::Datapath))
        };
        let has_endpoints = is_envoy || group.endpoints.iter().any(ResolvedEndpoint::is_usable);
        let own = match passthrough {
            // This node seems not to run announcer while its heartbeat Lease is missing. Removing its endpoints would
            // remove their flows.
            None | Some(Passthrough::NoAnnouncer) => own_endpoints(group, &state.node_name),
            Some(_) => Vec::new(),
        };
        for port in &group.ports {
            let frontend = Frontend { vip, protocol: port.spec.protocol, port: port.spec.port };
            let (local, node_port) = if is_envoy {
                // Replies from Envoy's node port have the node's address, so they cannot be confused with a flow's.
                ([((vip, port.spec.port).into(), weights.get(&state.node_name) > 0)].into(), None)
            } else {
                (local_addresses(frontend, &own, |endpoint| port.address_of(endpoint)), port.spec.node_port)
            };
            let backend = Backend {
                service: resolved.name.clone(),
                weights: weights.clone(),
                has_endpoints,
                local,
                affinity: service.affinity,
                ranges: if passthrough.is_none() || may_proxy_misread { ranges.clone() } else { None },
                node_port,
                passthrough,
                whole_ip: None,
            };
            backends.push((frontend, backend));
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
    frontend: Frontend,
    own: &[(ResolvedEndpoint<'_>, bool)],
    address_of: impl Fn(&ResolvedEndpoint<'_>) -> Option<SocketAddr>,
) -> BTreeMap<SocketAddr, bool> {
    let with_flows = own.iter().filter(|(endpoint, _)| endpoint.keeps_flows(frontend.protocol, frontend.port));
    with_flows.filter_map(|(endpoint, takes_new)| Some((address_of(endpoint)?, *takes_new))).collect()
}

/// Returns the backend that stands for all ports of a Service that is passed through because it is not admitted.
pub(super) fn without_entries(agents: &Agents, resolved: &ResolvedService<'_>) -> Backend {
    Backend {
        service: resolved.name.clone(),
        weights: agents.weights(resolved.groups.iter().flat_map(|group| group.accepting(Forwarder::Datapath))),
        has_endpoints: resolved.endpoints().any(ResolvedEndpoint::is_usable),
        local: BTreeMap::new(),
        affinity: None,
        ranges: None,
        node_port: None,
        passthrough: resolved.passthrough,
        whole_ip: None,
    }
}
