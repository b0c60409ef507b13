//! Decides whether a Service gets the port ranges and the egress that its annotations request. The forwarding plan,
//! health and `explain` all use the result. See `docs/design/whole-ip.md`.

use std::{collections::BTreeSet, net::IpAddr};

use announcer_ebpf::abi::MAX_POD_NODES;

use crate::names;
use crate::state::{
    ClusterState, Family, NamedService, Passthrough, PortGroup, PortRanges, ResolvedService, Resolver, Service,
    limits::Limit, pool_selection::belongs_to, port_ranges::PortRangeError,
};

/// How a Service uses the undeclared ports of one VIP.
#[derive(Debug)]
pub struct WholeIp<'s> {
    /// The port ranges, which are empty if the Service requests none.
    pub ranges: Result<PortRanges, Refusal>,
    /// Whether the VIP is the source of the pods' outgoing connections.
    pub egress: Result<bool, Refusal>,
    /// The endpoints of all declared ports, ready or not, sorted by IP and without duplicates. If the Service requests
    /// egress, those without a port are included. The group has no ports.
    pub pods: PortGroup<'s>,
}

/// Why an annotation has no effect. `Display` gives the cause and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(transparent)]
    Ranges(#[from] PortRangeError),
    #[error("the value must be \"true\" or \"false\"")]
    NotBoolean,
    #[error("the Service is in passthrough mode ({0}); use dsr mode, or remove the annotation")]
    Passthrough(Passthrough),
    #[error("Cilium's Envoy serves the Service from the host network; remove the annotation")]
    CiliumProxy,
    #[error("{0} is shared with another Service; remove the sharing key, so that this Service has its own IP")]
    SharedIp(IpAddr),
    #[error("endpoint {0} is a node's IP, whose other ports belong to the node; run the pods without hostNetwork")]
    NodeEndpoint(IpAddr),
    #[error("only a load balancer IP can be the source, and not an external IP; set spec.type to LoadBalancer")]
    NotLoadBalancer,
    #[error("pool {0} does not allow egress; set spec.allowEgress in the LoadBalancerIPPool, or request another pool")]
    Pool(String),
    #[error("{0} was not allocated from a LoadBalancerIPPool; use an IP from one that sets spec.allowEgress")]
    NoPool(IpAddr),
    #[error("the source ranges would drop the replies of other hosts; replace them with a NetworkPolicy")]
    SourceRanges,
    #[error("the Service has pods on more than {MAX_POD_NODES} nodes; restrict them to fewer nodes")]
    TooManyNodes,
    #[error("{0}, and the annotation counts as two; remove ports from spec.ports, or delete other Services")]
    NoRoom(Limit),
}

impl Service {
    /// Whether the Service has [`names::PORTS_ANNOTATION`] or [`names::EGRESS_ANNOTATION`], valid or not.
    #[must_use]
    pub fn requests_whole_ip(&self) -> bool {
        self.annotations.contains_key(names::PORTS_ANNOTATION) || self.requests_egress() != Ok(false)
    }

    /// Parses [`names::EGRESS_ANNOTATION`]. Case is ignored.
    pub(crate) fn requests_egress(&self) -> Result<bool, Refusal> {
        match self.annotations.get(names::EGRESS_ANNOTATION).map_or("", |text| text.trim()) {
            text if text.eq_ignore_ascii_case("true") => Ok(true),
            text if text.is_empty() || text.eq_ignore_ascii_case("false") => Ok(false),
            _ => Err(Refusal::NotBoolean),
        }
    }
}

impl<'s> WholeIp<'s> {
    /// Evaluates a Service's annotations for one of its VIPs. Returns `None` if it has none of them.
    #[must_use]
    pub fn of(resolver: Resolver<'s>, NamedService { name, service }: NamedService<'s>, vip: IpAddr) -> Option<Self> {
        if !service.requests_whole_ip() {
            return None;
        }
        let (state, resolved) = (resolver.state(), resolver.resolve(name, service, Some(vip)));
        let mut endpoints: Vec<_> = resolved.endpoints().copied().collect();
        if service.requests_egress() == Ok(true) {
            endpoints.extend(resolver.portless(name, service, vip));
        }
        endpoints.sort_by_key(|endpoint| (endpoint.ip, !endpoint.is_ready()));
        endpoints.dedup_by_key(|endpoint| endpoint.ip);
        let pods = PortGroup { ports: Vec::new(), passthrough: None, is_envoy: false, endpoints };

        let supported = check_service(state, &resolved, &pods, vip);
        let text = service.annotations.get(names::PORTS_ANNOTATION).map_or("", String::as_str);
        let ranges = match text.parse::<PortRanges>() {
            Ok(ranges) if !ranges.is_empty() => supported.clone().map(|()| ranges),
            other => other.map_err(Refusal::from),
        };
        let egress = match service.requests_egress() {
            Ok(true) => supported.and_then(|()| check_egress(state, service, &pods, vip)),
            other => other,
        };
        Some(Self { ranges, egress, pods })
    }

    /// Returns the port ranges if any are in effect.
    #[must_use]
    pub fn open_ranges(&self) -> Option<&PortRanges> {
        self.ranges.as_ref().ok().filter(|ranges| !ranges.is_empty())
    }

    /// Whether egress is in effect.
    #[must_use]
    pub fn has_egress(&self) -> bool {
        self.egress == Ok(true)
    }
}

/// Returns the nodes that run announcer and any of `pods`.
pub(crate) fn pod_nodes<'s>(pods: &PortGroup<'s>) -> BTreeSet<&'s str> {
    pods.endpoints.iter().filter_map(|pod| pod.agent_node).collect()
}

/// Checks what both features require.
fn check_service(
    state: &ClusterState,
    service: &ResolvedService<'_>,
    pods: &PortGroup<'_>,
    vip: IpAddr,
) -> Result<(), Refusal> {
    if service.spec.is_cilium_proxy() {
        return Err(Refusal::CiliumProxy);
    }
    let mut modes = service.groups.iter().filter_map(|group| group.passthrough);
    if let Some(reason) = modes.find(|reason| *reason != Passthrough::Sctp) {
        return Err(Refusal::Passthrough(reason));
    }
    if let Some(limit) = state.admission.limit_for_wildcards(service.spec) {
        return Err(Refusal::NoRoom(limit));
    }
    if state.objects.served_vip_lease(vip).is_some_and(|lease| lease.services.len() > 1) {
        return Err(Refusal::SharedIp(vip));
    }
    let published = state.objects.nodes.keys().flat_map(|node| state.addresses_of_node(node));
    let others = state.membership.heartbeats().values().flat_map(|heartbeat| &heartbeat.report.other_addresses);
    // A report can omit addresses, so each node also checks all of its own.
    let mut of_nodes = published.chain(others.chain(&state.host.addresses).copied());
    let endpoint = of_nodes.find(|ip| pods.endpoints.binary_search_by_key(ip, |pod| pod.ip).is_ok());
    endpoint.map_or(Ok(()), |ip| Err(Refusal::NodeEndpoint(ip)))
}

/// Checks what only egress requires. Returns false if another VIP is the source: that is the first of its IP family in
/// the Service's status, where it appears only after duplicate address detection.
fn check_egress(state: &ClusterState, service: &Service, pods: &PortGroup<'_>, vip: IpAddr) -> Result<bool, Refusal> {
    if !service.load_balancer {
        return Err(Refusal::NotLoadBalancer);
    }
    if service.ingress_ips().find(|ip| Family::of(*ip) == Family::of(vip)) != Some(vip) {
        return Ok(false);
    }
    // If pools overlap, the oldest one allocates. Cilium's pools have no such setting.
    let pools = state.objects.pools.iter().filter(|(name, pool)| belongs_to(state, vip, name, pool));
    match pools.min_by_key(|(_, pool)| pool.created).filter(|(name, _)| names::cilium_name(name).is_none()) {
        None => Err(Refusal::NoPool(vip)),
        Some((name, pool)) if !pool.allow_egress => Err(Refusal::Pool(name.clone())),
        Some(_) if service.source_filter(Family::of(vip)).is_some() => Err(Refusal::SourceRanges),
        Some(_) if pod_nodes(pods).len() > MAX_POD_NODES => Err(Refusal::TooManyNodes),
        Some(_) => Ok(true),
    }
}
