//! Derives the frontends of one VIP from its Services.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use super::{
    Backend, Frontend, ServiceRefusal, Vip,
    addresses::{may_serve_at, reserved_addresses},
    backends::{self, Agents},
    connectivity, may_receive,
    node_services::{NodeService, node_services},
    whole_ip,
};
use crate::{
    election::VipDecision,
    health_check_node_port::{HealthCheck, health_checks},
    state::{ClusterState, NodeName, ObjectName, ResolvedService, Sharing, VipServices, admission::Fallback},
};

/// One VIP's part of the [forwarding plan](super::Forwarding). Nothing in it depends on the VIP's leader.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct VipFrontends {
    /// The VIP's entry while it has no leader. `None` if no Service may use the VIP.
    entry: Option<Vip>,
    pub(super) services: BTreeMap<Frontend, Arc<Backend>>,
    pub(super) over_limit: Vec<Arc<Backend>>,
    /// The nodes that have any endpoint of each served Service, ready or not.
    endpoint_nodes: Vec<(ObjectName, BTreeSet<NodeName>)>,
    pub(super) refused: Vec<ServiceRefusal>,
    /// The names of the interfaces on which packets to the VIP can arrive.
    pub(super) entry_links: Vec<String>,
    pub(super) node_services: Vec<(Frontend, NodeService)>,
    pub(super) health_checks: Vec<(u16, HealthCheck)>,
}

impl VipFrontends {
    /// Returns the VIP's entry for the result of an election.
    pub(crate) fn entry(&self, decision: &VipDecision) -> Option<Vip> {
        let vacant = self.entry.as_ref()?;
        Some(Vip {
            leader_links: &decision.leader_links | &decision.unplugged_links,
            term: decision.term,
            leader: decision.leader.as_deref().map(NodeName::from),
            check_conflict: decision.is_withheld(),
            pass_requests: vacant.pass_requests && decision.is_vacant(),
            ..vacant.clone()
        })
    }

    /// Returns the frontends whose Service has an endpoint on one of `nodes`.
    pub(crate) fn with_endpoints_on(&self, nodes: &BTreeSet<String>) -> Vec<Frontend> {
        let mut frontends = Vec::new();
        for (service, with_endpoints) in &self.endpoint_nodes {
            if nodes.iter().any(|node| with_endpoints.contains(node.as_str())) {
                let of_service = self.services.iter().filter(|(_, backend)| backend.service == *service);
                frontends.extend(of_service.map(|(frontend, _)| *frontend));
            }
        }
        frontends
    }

    /// See [`Vip::passthrough`].
    pub(crate) fn is_passthrough(&self) -> bool {
        self.entry.as_ref().is_some_and(|entry| entry.passthrough)
    }

    /// Returns the backends of the Services that are served, with or without map entries.
    pub(crate) fn backends(&self) -> impl Iterator<Item = &Backend> {
        self.services.values().chain(&self.over_limit).map(Arc::as_ref)
    }
}

/// What the frontends of all VIPs are derived from, in addition to their Services.
#[derive(Debug)]
pub(crate) struct FrontendResolver {
    agents: Agents,
    reserved: BTreeMap<IpAddr, String>,
}

impl FrontendResolver {
    pub(crate) fn new(state: &ClusterState) -> Self {
        Self { agents: Agents::of(state), reserved: reserved_addresses(state) }
    }

    /// Returns the frontends of a VIP. Nodes with the same cluster state compute the same Maglev weights, and leave the
    /// same Services to kube-proxy or Cilium.
    pub(crate) fn resolve(&self, on_vip: &VipServices<'_>) -> VipFrontends {
        let (state, vip) = (on_vip.state(), on_vip.vip);
        let entry_links = state.host.links.values().filter(|link| may_receive(state, link, vip));
        let mut frontends = VipFrontends {
            entry_links: entry_links.map(|link| link.name.clone()).collect(),
            health_checks: health_checks(on_vip),
            ..VipFrontends::default()
        };
        let services = by_precedence(on_vip);
        if services.is_empty() {
            return frontends;
        }
        if let Some(owner) = self.reserved.get(&vip) {
            for service in services {
                let (owner, service) = (owner.clone(), service.name.clone());
                frontends.refused.push(ServiceRefusal::NotForServices { vip, owner, service });
            }
            return frontends;
        }
        let on_link = state.on_link_interface(vip).filter(|link| connectivity::is_working(state, link));
        let mut entry = Vip {
            link: on_link.map(|link| link.name.clone()),
            is_taken: state.is_taken(vip),
            pass_requests: state.objects.cilium.announces,
            ..Vip::default()
        };
        let mut is_closed = false;
        for service in services.into_iter().filter(|_| !entry.is_taken) {
            match state.admission.over_limit_at(service.spec, vip) {
                None => entry.passthrough |= self.serve(&mut frontends, on_vip, service),
                Some(over) if over.fallback == Fallback::Closed => is_closed = true,
                Some(_) => {
                    frontends.over_limit.push(Arc::new(backends::without_entries(&self.agents, service)));
                    entry.passthrough = true;
                }
            }
        }
        // The closed Service's ports have no entries, so passing unknown ports to the kernel would open them.
        entry.passthrough &= !is_closed;
        frontends.entry = Some(entry);
        frontends.node_services = node_services(on_vip, &frontends.services);
        frontends
    }

    /// Adds a Service's ports to `frontends`. Returns whether kube-proxy or Cilium forwards any of these ports.
    fn serve(&self, frontends: &mut VipFrontends, on_vip: &VipServices<'_>, service: &ResolvedService<'_>) -> bool {
        let name = service.name;
        let errors = service.spec.source_range_errors().into_iter();
        frontends.refused.extend(errors.map(|error| ServiceRefusal::SourceRanges { service: name.clone(), error }));
        let mut is_passthrough = false;
        for (frontend, backend) in backends::of_ports(&self.agents, on_vip, service) {
            is_passthrough |= backend.passthrough.is_some();
            if let Some(first) = frontends.services.get(&frontend) {
                let Frontend { vip, protocol, port } = frontend;
                let (service, first) = (name.clone(), first.service.clone());
                frontends.refused.push(ServiceRefusal::PortTaken { vip, port, protocol, service, first });
                continue;
            }
            frontends.services.insert(frontend, Arc::new(backend));
        }
        frontends.endpoint_nodes.push((name.clone(), self.agents.with_endpoints(on_vip.state(), service)));
        whole_ip::add(&mut frontends.services, &self.agents, on_vip, service.named());
        is_passthrough
    }
}

/// Returns the Services that may use a VIP, in the order in which they get its ports.
///
/// If two Services use the same port, the one that was modified after allocation will lose the VIP. Until then, the
/// other Service gets the port.
fn by_precedence<'v, 's>(on_vip: &'v VipServices<'s>) -> Vec<&'v ResolvedService<'s>> {
    let may_serve = |one: &&ResolvedService<'_>| may_serve_at(on_vip.state(), one.name, one.spec, on_vip.vip);
    let mut services: Vec<_> = on_vip.services.iter().filter(may_serve).collect();
    services.sort_by_cached_key(|one| !Sharing::is_unchanged(on_vip.lease, one.name, one.spec));
    services
}
