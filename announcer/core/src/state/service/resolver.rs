//! Resolves a Service: the forwarding mode of each port, the reason for that mode, and the port's endpoints. The
//! election, the forwarding plan, BGP, health and all views use the result.
//!
//! These differences between them are intended:
//!
//! | Difference | Named by |
//! | --- | --- |
//! | A node observes whether Cilium's XDP program runs first. Cluster-wide results use Cilium's settings. | [`Resolver::on_node`] |
//! | The datapath reaches only nodes that run announcer. The kernel reaches every endpoint. | [`Forwarder`] |
//! | `migrate` runs before any agent, so it ignores where the endpoints are. | [`Resolver::predicted_modes`] |
//! | The election ignores the mode of some Services without endpoints. | [`ResolvedService::needs_service_proxy`] |
//! | The datapath drops the packets of a Service that denies all clients, even in passthrough mode. | [`PortGroup::passthrough_in_datapath`] |

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use crate::state::{
    CiliumXdp, ClusterState, Family, NamedService, ObjectName, Passthrough, Protocol, Readiness, Service, ServicePort,
    VipLease, admission::OverLimit, service_endpoints::Member,
};

/// The address of the placeholder endpoint that Cilium creates for a Gateway or Ingress.
const CILIUM_PLACEHOLDER: Ipv4Addr = Ipv4Addr::new(192, 192, 192, 192);

/// The UDP port on which clients expect HTTP/3 by default (RFC 9114 section 3.1).
const HTTP3_PORT: u16 = 443;

/// Resolves the Services of a cluster state. It caches nothing.
#[derive(Debug, Clone, Copy)]
pub struct Resolver<'s> {
    state: &'s ClusterState,
    cilium_first: bool,
}

/// A Service, with the mode and the endpoints of each port.
#[derive(Debug)]
pub struct ResolvedService<'s> {
    pub name: &'s ObjectName,
    pub spec: &'s Service,
    /// Why all ports are in passthrough mode, whatever their protocols and endpoints.
    pub passthrough: Option<Passthrough>,
    /// Each port is in one group. A Service that is not admitted has a single group with all endpoints, because those
    /// of each port may be unknown.
    pub groups: Vec<PortGroup<'s>>,
}

/// A VIP, with its resolved Services.
#[derive(Debug)]
pub struct VipServices<'s> {
    pub resolver: Resolver<'s>,
    pub vip: IpAddr,
    pub lease: &'s VipLease,
    /// The Services that the Lease lists and that exist, oldest first.
    pub services: Vec<ResolvedService<'s>>,
}

/// Ports with the same mode and endpoints. Most Services have one group for each protocol.
#[derive(Debug)]
pub struct PortGroup<'s> {
    pub ports: Vec<ResolvedPort<'s>>,
    /// Why kube-proxy or Cilium forwards the traffic, or `None` in `dsr` mode.
    pub passthrough: Option<Passthrough>,
    /// Whether Cilium's Envoy terminates the connections on whichever node receives them.
    ///
    /// This is true for the TCP ports of a Cilium Gateway or Ingress, except those of a TCPRoute. Since Cilium 1.20,
    /// such a port has the route's pods as endpoints, and Cilium load-balances it like any other Service.
    pub is_envoy: bool,
    pub endpoints: Vec<ResolvedEndpoint<'s>>,
}

#[derive(Debug, Clone, Copy)]
pub struct ResolvedPort<'s> {
    pub spec: &'s ServicePort,
    targets: &'s [u16],
}

#[derive(Debug, Clone, Copy)]
pub struct ResolvedEndpoint<'s> {
    pub ip: IpAddr,
    /// `None` if the endpoint is outside the cluster.
    pub node: Option<&'s str>,
    /// The same as `node` if that node runs announcer, whatever its state. Otherwise `None`.
    pub agent_node: Option<&'s str>,
    /// The pod's name. An agent knows it only for endpoints on its own node.
    pub pod: Option<&'s str>,
    pub readiness: Readiness,
    target: usize,
}

/// The component that selects the endpoint of a new flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Forwarder {
    /// Ready endpoints on nodes without announcer do not keep the datapath from using draining ones.
    Datapath,
    /// kube-proxy, Cilium, or announcer's nftables rules.
    Kernel,
}

impl<'s> Resolver<'s> {
    /// Returns the resolver for results that apply to the whole cluster.
    #[must_use]
    pub fn new(state: &'s ClusterState) -> Self {
        Self::assuming(state, state.objects.cilium.xdp == CiliumXdp::Used)
    }

    /// Returns the resolver for a node's own plans, which follow [`crate::state::Host::cilium_first`].
    #[must_use]
    pub fn on_node(state: &'s ClusterState) -> Self {
        Self::assuming(state, state.host.cilium_first)
    }

    fn assuming(state: &'s ClusterState, cilium_first: bool) -> Self {
        Self { state, cilium_first }
    }

    pub(crate) fn state(self) -> &'s ClusterState {
        self.state
    }

    /// Resolves a Service for one of its VIPs, with the endpoints of that IP family. If `vip` is `None`, the endpoints
    /// of both families count.
    #[must_use]
    pub fn resolve(self, name: &'s ObjectName, spec: &'s Service, vip: Option<IpAddr>) -> ResolvedService<'s> {
        let over_limit = match vip {
            Some(vip) => self.state.admission.over_limit_at(spec, vip),
            None => self.state.admission.over_limit(spec),
        };
        let passthrough = self.service_mode(spec, over_limit);
        let stored = self.state.objects.endpoints.get(name);
        let sets = stored.map(|stored| stored.sets.as_slice()).unwrap_or_default();
        if over_limit.is_some() {
            let ports = spec.ports.iter().map(|spec| ResolvedPort { spec, targets: &[] }).collect();
            let endpoints = self.resolve_members(spec, sets.iter().flatten(), vip);
            let groups = vec![PortGroup { ports, passthrough, is_envoy: false, endpoints }];
            return ResolvedService { name, spec, passthrough, groups };
        }
        let mut by_set = BTreeMap::<_, Vec<_>>::new();
        for spec in &spec.ports {
            let listed = stored.and_then(|stored| stored.port(&spec.name, spec.protocol));
            let targets = listed.map(|port| port.targets.as_slice()).unwrap_or_default();
            by_set
                .entry((spec.protocol, listed.map(|port| port.set)))
                .or_default()
                .push(ResolvedPort { spec, targets });
        }
        let mut groups = Vec::with_capacity(by_set.len());
        for ((protocol, set), ports) in by_set {
            let endpoints = set.map(|set| self.resolve_members(spec, &sets[set], vip)).unwrap_or_default();
            let is_envoy = is_envoy_port(spec, protocol, &endpoints);
            let passthrough = passthrough.or_else(|| port_mode(spec, protocol, &endpoints));
            groups.push(PortGroup { ports, passthrough, is_envoy, endpoints });
        }
        ResolvedService { name, spec, passthrough, groups }
    }

    /// Returns [`ResolvedService::passthrough`] without visiting the ports.
    #[must_use]
    pub fn passthrough(self, service: &Service) -> Option<Passthrough> {
        self.service_mode(service, self.state.admission.over_limit(service))
    }

    /// Returns the [`PortGroup::passthrough`] of each group of a Service's ports. Empty if the Service does not exist.
    #[must_use]
    pub fn port_modes(self, name: &ObjectName) -> Vec<Option<Passthrough>> {
        let Some(service) = self.state.objects.services.get(name) else { return Vec::new() };
        self.resolve(name, service, None).groups.iter().map(|group| group.passthrough).collect()
    }

    /// Like [`Self::port_modes`], for a cluster in which announcer does not run yet. The Service's endpoints are assumed
    /// to be on nodes that will run it. `over_limit` is the predicted result of admission.
    #[must_use]
    pub fn predicted_modes(self, service: &Service, over_limit: Option<OverLimit>) -> Vec<Option<Passthrough>> {
        if let Some(reason) = self.service_mode(service, over_limit) {
            return vec![Some(reason)];
        }
        service.ports.iter().map(|port| port_mode(service, port.protocol, &[])).collect()
    }

    /// Resolves the Services that use `vip`.
    #[must_use]
    pub fn services_on(self, vip: IpAddr, lease: &'s VipLease) -> VipServices<'s> {
        let named = lease.services.iter().filter_map(|name| self.state.objects.named_service(name));
        let mut services: Vec<_> = named.map(|named| self.resolve(named.name, named.service, Some(vip))).collect();
        services.sort_by_key(|service| service.spec.created);
        VipServices { resolver: self, vip, lease, services }
    }

    /// Whether kube-proxy or Cilium, rather than the datapath, forwards the Service's traffic.
    pub(crate) fn is_passed_through(self, named: NamedService<'s>) -> bool {
        let resolved = self.resolve(named.name, named.service, None);
        resolved.passthrough.is_some() || resolved.needs_service_proxy()
    }

    /// Whether any Service on `vip` [needs a service proxy](ResolvedService::needs_service_proxy).
    #[must_use]
    pub fn is_passthrough_vip(self, vip: IpAddr, lease: &VipLease) -> bool {
        self.services_on(vip, lease).is_passthrough()
    }

    /// Returns all endpoints of a Service, even those of ports that it does not have. An endpoint may occur more than
    /// once.
    #[must_use]
    pub fn endpoints(self, name: &ObjectName) -> Vec<ResolvedEndpoint<'s>> {
        match (self.state.objects.services.get(name), self.state.objects.endpoints.get(name)) {
            (Some(service), Some(stored)) => self.resolve_members(service, stored.sets.iter().flatten(), None),
            _ => Vec::new(),
        }
    }

    /// Returns the endpoints in the IP family of `vip` that have no port. They accept no flows, so none is ready.
    pub(in crate::state) fn portless(
        self,
        name: &ObjectName,
        service: &Service,
        vip: IpAddr,
    ) -> Vec<ResolvedEndpoint<'s>> {
        let members = self.state.objects.endpoints.get(name).into_iter().flat_map(|stored| &stored.portless);
        let mut endpoints = self.resolve_members(service, members, Some(vip));
        for endpoint in &mut endpoints {
            endpoint.readiness = Readiness::NotReady;
        }
        endpoints
    }

    fn service_mode(self, service: &Service, over_limit: Option<OverLimit>) -> Option<Passthrough> {
        let chosen =
            self.state.forwarding_settings().passthrough(service, self.state.objects.cilium.proxy_name.as_deref());
        chosen
            .or(over_limit.map(|over| Passthrough::OverLimit(over.limit)))
            .or(self.cilium_first.then_some(Passthrough::CiliumFirst))
    }

    fn resolve_members(
        self,
        service: &Service,
        members: impl IntoIterator<Item = &'s Member>,
        vip: Option<IpAddr>,
    ) -> Vec<ResolvedEndpoint<'s>> {
        let mut endpoints = Vec::new();
        for Member { endpoint, target } in members {
            if vip.is_some_and(|vip| Family::of(vip) != Family::of(endpoint.ip)) {
                continue;
            }
            let node = endpoint.node.as_deref();
            endpoints.push(ResolvedEndpoint {
                ip: endpoint.ip,
                node,
                agent_node: node.filter(|node| self.state.membership.contains(node)),
                pod: endpoint.pod.as_deref(),
                readiness: endpoint.conditions.readiness(service),
                target: *target,
            });
        }
        endpoints
    }
}

/// Returns [`PortGroup::is_envoy`].
fn is_envoy_port(service: &Service, protocol: Protocol, endpoints: &[ResolvedEndpoint<'_>]) -> bool {
    service.is_cilium_proxy()
        && protocol == Protocol::Tcp
        && endpoints.iter().all(|endpoint| endpoint.ip == CILIUM_PLACEHOLDER)
}

/// Returns why the datapath cannot serve a port of a Service in `dsr` mode, or `None` if it can.
fn port_mode(service: &Service, protocol: Protocol, endpoints: &[ResolvedEndpoint<'_>]) -> Option<Passthrough> {
    if protocol == Protocol::Sctp {
        return Some(Passthrough::Sctp);
    }
    if service.is_cilium_proxy() {
        return if is_envoy_port(service, protocol, endpoints) { None } else { Some(Passthrough::CiliumRoute) };
    }
    // If no endpoint is usable, all of them count, because they may still have connections.
    let has_usable = endpoints.iter().any(ResolvedEndpoint::is_usable);
    let mut counted = endpoints.iter().filter(|endpoint| !has_usable || endpoint.is_usable());
    if endpoints.is_empty() || counted.any(|endpoint| endpoint.agent_node.is_some()) {
        None
    } else if endpoints.iter().any(|endpoint| endpoint.node.is_some()) {
        Some(Passthrough::NoAnnouncer)
    } else {
        Some(Passthrough::NoNode)
    }
}

impl<'s> VipServices<'s> {
    pub(crate) fn state(&self) -> &'s ClusterState {
        self.resolver.state
    }

    /// See [`Resolver::is_passthrough_vip`].
    pub(crate) fn is_passthrough(&self) -> bool {
        self.services.iter().any(ResolvedService::needs_service_proxy)
    }
}

impl<'s> ResolvedService<'s> {
    pub(crate) fn named(&self) -> NamedService<'s> {
        NamedService { name: self.name, service: self.spec }
    }

    /// Returns the endpoints of all ports. An endpoint may occur more than once.
    pub fn endpoints(&self) -> impl Iterator<Item = &ResolvedEndpoint<'s>> {
        self.groups.iter().flat_map(|group| &group.endpoints)
    }

    /// Returns the endpoints that get the new flows of any port from external clients.
    pub fn accepting(&self) -> impl Iterator<Item = &ResolvedEndpoint<'s>> {
        self.groups.iter().flat_map(|group| group.accepting(group.forwarder()))
    }

    /// Whether the VIP's leader needs kube-proxy or Cilium, because any port is in passthrough mode.
    ///
    /// SCTP and Cilium's XDP program do not count while the Service has nothing to forward to. Its VIP then stays
    /// announced, as in `dsr` mode.
    #[must_use]
    pub fn needs_service_proxy(&self) -> bool {
        let has_backends = self.spec.is_cilium_proxy() || self.endpoints().next().is_some();
        let mut reasons = self.groups.iter().filter_map(|group| group.passthrough).chain(self.passthrough);
        reasons.any(|reason| has_backends || !matches!(reason, Passthrough::Sctp | Passthrough::CiliumFirst))
    }
}

impl<'s> PortGroup<'s> {
    /// Returns the component that forwards the traffic of external clients.
    #[must_use]
    pub fn forwarder(&self) -> Forwarder {
        if self.passthrough.is_some() { Forwarder::Kernel } else { Forwarder::Datapath }
    }

    /// Whether draining endpoints get new flows, because `forwarder` reaches no ready one.
    #[must_use]
    pub fn uses_draining(&self, forwarder: Forwarder) -> bool {
        let mut ready = self.endpoints.iter().filter(|endpoint| endpoint.is_ready());
        !ready.any(|endpoint| forwarder == Forwarder::Kernel || endpoint.agent_node.is_some())
    }

    /// Returns the endpoints that accept new flows.
    pub fn accepting(&self, forwarder: Forwarder) -> impl Iterator<Item = &ResolvedEndpoint<'s>> {
        let uses_draining = self.uses_draining(forwarder);
        self.endpoints.iter().filter(move |endpoint| endpoint.accepts_new_flows(uses_draining))
    }

    /// Returns the mode to program. `denies_all` is whether the Service's source ranges are so invalid that they deny
    /// all clients.
    ///
    /// Cilium would read a mistyped deny list as an allow list, so the datapath must drop these packets itself. It does
    /// not look up SCTP ports.
    #[must_use]
    pub fn passthrough_in_datapath(&self, denies_all: bool) -> Option<Passthrough> {
        if denies_all && self.ports.iter().all(|port| port.spec.protocol != Protocol::Sctp) {
            return None;
        }
        self.passthrough
    }
}

impl ResolvedPort<'_> {
    /// Returns the address on which an endpoint of this port's group listens, or `None` if the Service is not admitted.
    #[must_use]
    pub fn address_of(&self, endpoint: &ResolvedEndpoint<'_>) -> Option<SocketAddr> {
        Some(SocketAddr::new(endpoint.ip, *self.targets.get(endpoint.target)?))
    }
}

impl ResolvedEndpoint<'_> {
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.readiness == Readiness::Ready
    }

    /// Whether the endpoint is ready or draining.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        matches!(self.readiness, Readiness::Ready | Readiness::Draining)
    }

    /// Whether the endpoint accepts new flows, given [`PortGroup::uses_draining`].
    #[must_use]
    pub fn accepts_new_flows(&self, uses_draining: bool) -> bool {
        if uses_draining { self.is_usable() } else { self.is_ready() }
    }

    /// Whether the endpoint keeps its existing flows to the Service's port `port`.
    ///
    /// A UDP client cannot tell that its pod has stopped serving, so its flow must move, as with kube-proxy. HTTP/3 is
    /// the exception: a QUIC connection cannot continue on another pod, and a terminating gateway fails its readiness
    /// probe while it finishes its requests.
    #[must_use]
    pub fn keeps_flows(&self, protocol: Protocol, port: u16) -> bool {
        protocol != Protocol::Udp || self.is_usable() || (port == HTTP3_PORT && self.is_terminating())
    }

    /// Whether the endpoint is draining or stopped.
    #[must_use]
    pub fn is_terminating(&self) -> bool {
        matches!(self.readiness, Readiness::Draining | Readiness::Stopped)
    }
}
