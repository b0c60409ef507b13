//! Collects what BGP needs to know about the Services on one VIP. Nothing here depends on the nodes' health.

use std::collections::BTreeSet;

use super::med::Proximity;
use crate::{
    election::{Verdicts, local_endpoints::serving_nodes, ranking::Needs},
    forwarding::{Backend, VipFrontends},
    state::{
        AdvertisedServices, BgpAdvertisement, BgpPeerConfig, ClusterState, NodeName, NodeState, ObjectName, Service,
        TrafficPolicy, UnreachablePeers, VipServices, bgp_selection::selects,
    },
};

/// A VIP, paired with a Service that uses it and has endpoints.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ServedAddress {
    pub(super) name: ObjectName,
    /// The positions in [`all_entries`] of the entries that select the Service and the VIP.
    pub(super) entries: Vec<usize>,
    /// Whether the Service's status lists the VIP. Until then, the VIP may turn out to belong to another host.
    pub(crate) is_published: bool,
    is_local: bool,
    /// The nodes that host the Service's endpoints, whatever their state.
    pub(super) nodes: BTreeSet<NodeName>,
    /// The other nodes that have a usable endpoint, such as a draining one with open connections.
    draining_nodes: BTreeSet<NodeName>,
    /// Whether no endpoint is usable, so that `nodes` has the listed ones and a route only serves open connections.
    is_unready: bool,
    /// If set, only these nodes can serve the VIP, because the kernel on other nodes drops its packets.
    pub(super) only_by: Option<BTreeSet<NodeName>>,
    pub(super) needs: Needs,
}

/// Returns the entries of all BGPRouteAdvertisements, each with its object.
pub(super) fn all_entries(state: &ClusterState) -> impl Iterator<Item = (&BgpAdvertisement, &AdvertisedServices)> {
    let objects = state.objects.bgp.advertisements.values();
    objects.flat_map(|object| object.services.iter().map(move |entry| (object, entry)))
}

impl ServedAddress {
    /// Returns the Services for which a VIP may get a route.
    pub(crate) fn all(on_vip: &VipServices<'_>, frontends: &VipFrontends) -> Vec<Self> {
        let (state, vip, mut all) = (on_vip.state(), on_vip.vip, Vec::new());
        if all_entries(state).next().is_none() {
            return all;
        }
        let only_by = serving_nodes(on_vip);
        for service in &on_vip.services {
            let backends: Vec<_> = frontends.backends().filter(|backend| backend.service == *service.name).collect();
            let usable = endpoint_nodes(state, service.spec, &backends);
            let is_unready = usable.is_none();
            // A pod that fails its readiness probe may still serve its connections.
            let nodes = usable
                .unwrap_or_else(|| service.endpoints().filter_map(|one| one.agent_node).map(NodeName::from).collect());
            if backends.is_empty() || is_unready && nodes.is_empty() {
                continue;
            }
            let with_usable = service.endpoints().filter(|one| one.is_usable()).filter_map(|one| one.agent_node);
            let labels = service.spec.selectable_labels(service.name);
            let entries = all_entries(state).enumerate();
            let entries = entries.filter(|(_, (_, entry))| selects(state, entry, vip, service.spec, &labels));
            all.push(Self {
                name: service.name.clone(),
                entries: entries.map(|(position, _)| position).collect(),
                is_published: service.spec.publishes(vip),
                is_local: service.spec.traffic_policy == TrafficPolicy::Local,
                draining_nodes: with_usable.filter(|node| !nodes.contains(*node)).map(NodeName::from).collect(),
                nodes,
                is_unready,
                only_by: only_by.clone(),
                needs: Needs {
                    vip,
                    is_passthrough: frontends.is_passthrough(),
                    is_gateway: service.spec.is_cilium_proxy(),
                },
            });
        }
        all
    }

    /// Whether a peer with `config` may get a route. Without a MED, another cluster may advertise the same IP, and
    /// must get its clients while no endpoint is usable here.
    pub(super) fn is_offered_to(&self, config: &BgpPeerConfig) -> bool {
        !self.is_unready || config.sends_med && !self.needs.is_passthrough
    }

    /// Returns the position of the node `own_name` relative to the Service's endpoints.
    pub(super) fn proximity(&self, own_name: &str, verdicts: &Verdicts) -> Proximity {
        let responds = |node: &NodeName| verdicts.node(node).state.is_none_or(NodeState::is_responding);
        Proximity {
            reaches_endpoint: self.nodes.iter().chain(&self.draining_nodes).any(responds),
            has_local_endpoint: self.is_local.then(|| self.nodes.contains(own_name)),
        }
    }

    /// Whether `node` has the local endpoints that `entry` or the traffic policy requires.
    pub(super) fn has_required_endpoints(&self, node: &str, entry: &AdvertisedServices) -> bool {
        (!entry.only_with_endpoints || self.nodes.contains(node))
            && self.only_by.as_ref().is_none_or(|nodes| nodes.contains(node))
    }

    /// Whether the node that reported `reachability` reaches none of the endpoints, although other nodes reach one.
    pub(super) fn is_behind_partition(&self, reachability: &UnreachablePeers) -> bool {
        let UnreachablePeers { partitioned_from, suspects, .. } = reachability;
        partitioned_from.iter().any(|node| self.nodes.contains(node.as_str()))
            && self.nodes.iter().all(|node| partitioned_from.contains(&**node) || suspects.contains(&**node))
    }
}

/// Returns the nodes that host the endpoints of a Service's `backends`, or `None` if no endpoint is usable.
fn endpoint_nodes(state: &ClusterState, service: &Service, backends: &[&Backend]) -> Option<BTreeSet<NodeName>> {
    if service.is_cilium_proxy() {
        // The proxy on each node counts as a local endpoint, as in Cilium's own BGP control plane.
        return Some(state.membership.heartbeats().keys().map(|node| NodeName::from(node.as_str())).collect());
    }
    // A pod's outgoing connections need the route even while no pod is ready.
    let with_egress =
        backends.iter().find_map(|backend| backend.whole_ip.as_ref()).filter(|plan| plan.egress.is_some());
    if let Some(plan) = with_egress.filter(|plan| !plan.pod_nodes.is_empty()) {
        return Some(plan.pod_nodes.clone());
    }
    let is_served = backends.iter().any(|backend| backend.has_endpoints)
        || backends.iter().any(|backend| backend.passthrough.is_some())
            && state.objects.cilium.is_service_proxy()
            && service.may_use_other_clusters();
    // Most ports of a Service have the same weights.
    let distinct = backends.chunk_by(|a, b| a.weights == b.weights).map(|equal| &equal[0].weights);
    is_served.then(|| distinct.flat_map(|weights| weights.iter().map(|(node, _)| node.clone())).collect())
}
