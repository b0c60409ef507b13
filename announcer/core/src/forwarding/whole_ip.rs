//! Plans a Service's port ranges and egress: one wildcard frontend for each protocol, and the source IP of each pod.
//!
//! A pod with *egress* opens its connections from the VIP. Each is an *outgoing flow*, in which the remote host takes
//! the role of the client. In the datapath, egress is also the name of the tc hook.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use announcer_ebpf::abi::{ANY_PORT, MAX_OTHER_SUBNETS, MAX_POD_NODES};
use ipnet::IpNet;

use super::{
    Backend, Frontend,
    backends::{Agents, local_addresses, own_endpoints},
};
use crate::state::{
    ClusterState, Family, Forwarder, NamedService, NodeName, ObjectName, PortRanges, ResolvedEndpoint, Service,
    VipServices,
    segments::{is_link_local, is_subnet},
    whole_ip::{WholeIp, pod_nodes},
};

/// What all frontends of a VIP with port ranges or egress have in common.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WholeIpPlan {
    /// The ranges in which the wildcard frontends accept new flows.
    pub ranges: PortRanges,
    /// Whether a client's session affinity covers all ports.
    pub shares_affinity: bool,
    /// See [`announcer_ebpf::abi::ServiceEntry::pod_nodes`].
    pub pod_nodes: BTreeSet<NodeName>,
    pub egress: Option<Egress>,
}

/// The settings for the outgoing flows of a Service's pods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Egress {
    /// [`Service::created`]. A pod in several Services uses the IP of the oldest.
    pub created: i64,
    /// This node's connected subnets in the VIP's IP family that do not contain the VIP. Their hosts see the node's IP.
    ///
    /// Such a host gets the pod's packets directly, but would respond to the VIP through its router. A stateful router
    /// drops those responses, because it has not seen the first packet.
    pub other_subnets: Vec<IpNet>,
    /// Whether replies to the clients of node ports reach the datapath with the pod's IP. Cilium restores their source
    /// after the datapath, and kube-proxy before it.
    pub sees_node_port_replies: bool,
}

/// The source of one pod's outgoing flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EgressSource<'p> {
    pub vip: IpAddr,
    pub service: &'p ObjectName,
    pub settings: &'p Egress,
}

/// Returns the pods with egress among the endpoints of the `local` frontends, by pod IP.
#[must_use]
pub fn egress_sources<'p>(local: &[(&Frontend, &'p Backend)]) -> BTreeMap<IpAddr, EgressSource<'p>> {
    let mut sources = BTreeMap::new();
    for (frontend, backend) in local.iter().filter(|(frontend, _)| frontend.is_wildcard()) {
        let Some(settings) = backend.whole_ip.as_ref().and_then(|plan| plan.egress.as_ref()) else { continue };
        let new = EgressSource { vip: frontend.vip, service: &backend.service, settings };
        for pod in backend.local.keys() {
            let oldest = sources.entry(pod.ip()).or_insert(new);
            if (settings.created, new.service) < (oldest.settings.created, oldest.service) {
                *oldest = new;
            }
        }
    }
    sources
}

/// Adds a Service's wildcard frontends, if it has any, to the VIP's `frontends`, which must have its declared ports.
pub(super) fn add(
    frontends: &mut BTreeMap<Frontend, Arc<Backend>>,
    agents: &Agents,
    on_vip: &VipServices<'_>,
    named @ NamedService { name, service }: NamedService<'_>,
) {
    let (state, vip) = (on_vip.state(), on_vip.vip);
    let whole = WholeIp::of(on_vip.resolver, named, vip);
    let Some(whole) = whole.filter(|whole| whole.has_egress() || whole.open_ranges().is_some()) else { return };
    let shared = Arc::new(WholeIpPlan::new(state, &whole, service, vip));
    for declared in frontends.values_mut() {
        Arc::make_mut(declared).whole_ip = Some(Arc::clone(&shared));
    }
    let own = own_endpoints(&whole.pods, &state.node_name);
    for protocol in PortRanges::PROTOCOLS {
        if !whole.has_egress() && shared.ranges.of(protocol).next().is_none() {
            continue;
        }
        let frontend = Frontend { vip, protocol, port: ANY_PORT };
        let backend = Backend {
            service: name.clone(),
            weights: agents.weights(whole.pods.accepting(Forwarder::Datapath)),
            has_endpoints: whole.pods.endpoints.iter().any(ResolvedEndpoint::is_usable),
            local: local_addresses(frontend, &own, |pod| Some(SocketAddr::new(pod.ip, ANY_PORT))),
            affinity: service.affinity.filter(|_| shared.shares_affinity),
            ranges: service.source_filter(Family::of(vip)),
            node_port: None,
            passthrough: None,
            whole_ip: Some(Arc::clone(&shared)),
        };
        frontends.insert(frontend, Arc::new(backend));
    }
}

impl WholeIpPlan {
    fn new(state: &ClusterState, whole: &WholeIp<'_>, service: &Service, vip: IpAddr) -> Self {
        let egress = whole.has_egress().then(|| Egress {
            created: service.created,
            other_subnets: other_subnets(state, vip),
            sees_node_port_replies: state.objects.cilium.is_service_proxy() || !state.host.uses_kube_proxy,
        });
        let shares_affinity = service.affinity.is_some() && whole.open_ranges().is_some();
        let nodes = if shares_affinity || egress.is_some() { pod_nodes(&whole.pods) } else { BTreeSet::new() };
        let pod_nodes = nodes.into_iter().take(MAX_POD_NODES).map(NodeName::from).collect();
        Self { ranges: whole.open_ranges().cloned().unwrap_or_default(), shares_affinity, pod_nodes, egress }
    }
}

/// Returns [`Egress::other_subnets`].
fn other_subnets(state: &ClusterState, vip: IpAddr) -> Vec<IpNet> {
    let mut subnets: BTreeSet<IpNet> = state.host.links.values().flat_map(|link| state.networks_of(link)).collect();
    subnets.retain(|net| is_subnet(net) && !is_link_local(net.addr()));
    subnets.retain(|net| Family::of(net.addr()) == Family::of(vip) && !net.contains(&vip));
    subnets.into_iter().take(MAX_OTHER_SUBNETS).collect()
}
