//! Classifies source addresses as belonging to pods, BFD routers or nodes.
//!
//! If an address is in several classes, nodes take precedence over routers, and routers over pods. Pods come last
//! because any tenant can put any address into an EndpointSlice.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use announcer_ebpf::abi::{MAX_SOURCES, SourceKind};
use ipnet::IpNet;

use super::{Forwarding, ForwardingNode, Source, addresses::PodRanges, candidate_paths};
use crate::state::{ClusterState, ObjectName};

/// Maximum number of one namespace's pod IPs outside the pod CIDRs that the datapath recognizes.
const MAX_POD_SOURCES_PER_NAMESPACE: usize = MAX_SOURCES as usize / 4;

const POD: Source = Source { kind: SourceKind::Pod, node: None };

/// The contributions to [`Forwarding::sources`].
#[derive(Debug, Default)]
pub(crate) struct Sources {
    /// The pod CIDRs, the routers and the nodes' addresses.
    of_nodes: BTreeMap<IpNet, Source>,
    /// The pod IPs outside every pod CIDR, for the Services of any type that have some.
    pods: BTreeMap<ObjectName, BTreeSet<IpAddr>>,
}

impl Sources {
    /// Updates the sources in `plan`, whose nodes must be current. Only the pods of `services` are looked up again.
    pub(crate) fn update(&mut self, plan: &mut Forwarding, state: &ClusterState, services: &BTreeSet<ObjectName>) {
        let ranges = PodRanges::of(state);
        let of_nodes = of_nodes(state, plan, &ranges);
        let mut has_changed = of_nodes != self.of_nodes;
        self.of_nodes = of_nodes;
        for name in services {
            let pods = pods_outside(state, name, &ranges);
            has_changed |= self.pods.remove(name).unwrap_or_default() != pods;
            if !pods.is_empty() {
                self.pods.insert(name.clone(), pods);
            }
        }
        if !has_changed {
            return;
        }
        let mut by_namespace = BTreeMap::<&str, BTreeSet<IpAddr>>::new();
        for (name, pods) in &self.pods {
            by_namespace.entry(&name.namespace).or_default().extend(pods);
        }
        let pods = by_namespace.into_values().flat_map(|pods| pods.into_iter().take(MAX_POD_SOURCES_PER_NAMESPACE));
        plan.sources = pods.map(|address| (IpNet::from(address), POD)).collect();
        plan.sources.extend(self.of_nodes.clone());
    }
}

fn pods_outside(state: &ClusterState, service: &ObjectName, ranges: &PodRanges) -> BTreeSet<IpAddr> {
    let is_on_node = |node: Option<&String>| node.is_some_and(|node| state.objects.nodes.contains_key(node));
    let pods = state.objects.endpoint_addresses(service).filter(|(_, node)| is_on_node(*node)).map(|(ip, _)| ip);
    // A gateway that counted as a pod would end the egress of every namespace.
    pods.filter(|ip| !ranges.contains(*ip) && !state.host.gateways.contains(ip)).collect()
}

fn of_nodes(state: &ClusterState, plan: &Forwarding, ranges: &PodRanges) -> BTreeMap<IpNet, Source> {
    let mut sources: BTreeMap<_, _> = ranges.iter().map(|range| (range, POD)).collect();
    let routers = plan.bfd_routers.iter().flatten();
    sources.extend(routers.map(|router| (IpNet::from(*router), Source { kind: SourceKind::Router, node: None })));
    let mut add = |name: &str, address: IpAddr, kind| {
        let node = plan.nodes.get_key_value(name).map(|(name, _)| name.clone());
        sources.insert(address.into(), Source { kind, node });
    };
    for (name, node) in &state.objects.nodes {
        node.addresses.iter().for_each(|address| add(name, *address, SourceKind::Node));
    }
    for (name, heartbeat) in state.membership.heartbeats() {
        let is_routed = plan.nodes.get(name.as_str()).is_some_and(ForwardingNode::is_routed_neighbour);
        for link in &heartbeat.report.links {
            let is_neighbour = candidate_paths::is_neighbour(state, link) && !is_routed;
            let kind = if is_neighbour { SourceKind::Neighbour } else { SourceKind::Node };
            link.addresses.iter().for_each(|net| add(name, net.addr(), kind));
        }
    }
    sources
}
