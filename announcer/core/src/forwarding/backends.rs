//! Derives a Service's backends from its endpoints: the nodes' weights and this node's pods.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use super::{
    Backend, ForwardingNode,
    addresses::PodRanges,
    kernel_path::{KernelPath, KernelPaths},
};
use crate::{
    election::Election,
    state::{
        ClusterState, Endpoint, Family, NodeName, ObjectName, Protocol, Service, ServicePort,
        source_ranges::SourceRangeError,
    },
};

/// The node information needed to compute a Service's backends, such as which nodes run announcer and may receive
/// flows.
#[derive(Debug, Default, PartialEq)]
pub(super) struct NodeRoles {
    me: String,
    /// The nodes that run announcer (those with a heartbeat Lease), including dead ones.
    with_announcer: BTreeMap<NodeName, Eligibility>,
    /// The names of all cluster nodes.
    nodes: BTreeSet<String>,
    pub(super) pod_ranges: PodRanges,
    /// Whether Cilium's XDP program runs before announcer. See [`super::DatapathOptions::cilium_first`].
    cilium_first: bool,
}

/// Whether a node may be included in Maglev tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Eligibility {
    /// The node is dead, not ready, or unreachable on every interface.
    None,
    /// The node's agent is down and its datapath may be outdated. Used only if no `Full` node has a ready endpoint.
    LastResort,
    Full,
}

impl NodeRoles {
    pub(super) fn new(
        state: &ClusterState,
        election: &Election,
        nodes: &BTreeMap<NodeName, ForwardingNode>,
        pod_ranges: PodRanges,
        cilium_first: bool,
    ) -> Self {
        let eligibility = |name: &str, node: &ForwardingNode| {
            let ready = state.heartbeats.get(name).is_some_and(|heartbeat| heartbeat.report.ready);
            match election.alive.contains(name) && ready && !node.links.is_empty() {
                true if state.datapath_of(name).agent_absent => Eligibility::LastResort,
                true => Eligibility::Full,
                false => Eligibility::None,
            }
        };
        Self {
            me: state.node_name.clone(),
            with_announcer: nodes.iter().map(|(name, node)| (name.clone(), eligibility(name, node))).collect(),
            nodes: state.nodes.keys().cloned().collect(),
            pod_ranges,
            cilium_first,
        }
    }

    /// Returns the endpoint's node and its eligibility, if the node runs announcer.
    fn node(&self, endpoint: &Endpoint) -> Option<(&NodeName, Eligibility)> {
        let (name, eligibility) = self.with_announcer.get_key_value(endpoint.node.as_deref()?)?;
        Some((name, *eligibility))
    }

    /// Returns whether these endpoints require the kernel path: `Some(Some(reason))` if so, `Some(None)` if the
    /// datapath can serve them, and `None` if there are no endpoints.
    fn path(&self, endpoints: &[Endpoint], family: Family) -> Option<Option<KernelPath>> {
        let mut of_family = endpoints.iter().filter(|endpoint| Family::of(endpoint.ip) == family).peekable();
        of_family.peek()?;
        if self.cilium_first {
            return Some(Some(KernelPath::CiliumFirst));
        }
        let mut why = KernelPath::NoNode;
        for endpoint in of_family {
            if self.node(endpoint).is_some() {
                return Some(None);
            }
            if endpoint.node.is_some() {
                why = KernelPath::NoAnnouncer;
            }
        }
        Some(Some(why))
    }
}

/// Cached backends derived from one Service and its endpoints.
#[derive(Debug, Default)]
pub(super) struct CachedBackends {
    /// The Service revision from which the backends were computed.
    pub(super) revision: Option<u64>,
    /// Pod IPs that are outside every node's pod CIDR.
    pub(super) pods_outside_ranges: Vec<IpAddr>,
    families: BTreeMap<Family, FamilyBackends>,
}

/// A Service's backends for one address family.
#[derive(Debug)]
struct FamilyBackends {
    wanted_path: Option<Option<KernelPath>>,
    path: Option<KernelPath>,
    /// One backend for each Service port, in port order.
    backends: Vec<Arc<Backend>>,
}

impl CachedBackends {
    pub(super) fn new(revision: Option<u64>, roles: &NodeRoles, endpoints: &[Endpoint]) -> Self {
        let is_pod = |endpoint: &&Endpoint| endpoint.node.as_ref().is_some_and(|node| roles.nodes.contains(node));
        let pods = endpoints.iter().filter(is_pod).map(|endpoint| endpoint.ip);
        Self {
            revision,
            pods_outside_ranges: pods.filter(|address| !roles.pod_ranges.contains(*address)).collect(),
            families: BTreeMap::new(),
        }
    }

    /// Returns one backend for each Service port, in port order, for the given address family.
    pub(super) fn backends(
        &mut self,
        roles: &NodeRoles,
        name: &ObjectName,
        service: &Service,
        endpoints: &[Endpoint],
        family: Family,
        paths: &mut KernelPaths,
    ) -> &[Arc<Backend>] {
        let cached = self.families.remove(&family);
        let wanted_path = cached.as_ref().map_or_else(|| roles.path(endpoints, family), |cached| cached.wanted_path);
        // The datapath cannot serve Cilium's proxy, so delaying the change would only prolong an outage.
        let path = service.is_cilium_proxy().then_some(KernelPath::CiliumProxy);
        let path = path.or_else(|| paths.decide(name, family, wanted_path));
        let current = cached.filter(|cached| cached.path == path).unwrap_or_else(|| FamilyBackends {
            wanted_path,
            path,
            backends: backends(roles, name, service, endpoints, family, path),
        });
        &self.families.entry(family).or_insert(current).backends
    }
}

fn backends(
    roles: &NodeRoles,
    name: &ObjectName,
    service: &Service,
    endpoints: &[Endpoint],
    family: Family,
    path: Option<KernelPath>,
) -> Vec<Arc<Backend>> {
    let mut by_port = BTreeMap::<(&str, Protocol), Vec<&Endpoint>>::new();
    for endpoint in endpoints.iter().filter(|endpoint| Family::of(endpoint.ip) == family) {
        by_port.entry((&endpoint.port_name, endpoint.protocol)).or_default().push(endpoint);
    }
    let ranges = service.admitted_ranges(family);
    // Cilium would read a mistyped deny list as an allow list, so the datapath must drop these packets itself.
    let path = path.filter(|_| !service.source_range_errors().iter().any(SourceRangeError::denies_all));
    let backend = |port: &ServicePort| {
        let endpoints = by_port.get(&(port.name.as_str(), port.protocol)).map(Vec::as_slice).unwrap_or_default();
        let (weights, local) = count_endpoints(roles, service, endpoints);
        Arc::new(Backend {
            service: name.clone(),
            weights: weights.into_iter().map(|(node, endpoints)| (node.clone(), endpoints)).collect(),
            has_endpoints: endpoints.iter().any(|endpoint| is_usable(service, endpoint)),
            local,
            affinity: service.affinity,
            ranges: ranges.clone(),
            node_port: port.node_port,
            kernel_path: if port.protocol == Protocol::Sctp { Some(KernelPath::Sctp) } else { path },
        })
    };
    service.ports.iter().map(backend).collect()
}

/// Whether an endpoint can accept new flows: it is ready, or it is terminating and still serving (KEP-1669).
fn is_usable(service: &Service, endpoint: &Endpoint) -> bool {
    endpoint.ready || service.publish_not_ready || endpoint.serving && endpoint.terminating
}

/// Returns the number of endpoints on each node that accept new flows. Also returns this node's endpoints, each with a
/// flag that is set if it accepts new flows.
fn count_endpoints<'r>(
    roles: &'r NodeRoles,
    service: &Service,
    endpoints: &[&Endpoint],
) -> (BTreeMap<&'r NodeName, u32>, BTreeMap<SocketAddr, bool>) {
    let ready = |endpoint: &Endpoint| endpoint.ready || service.publish_not_ready;
    let is_ready_on = |wanted: Eligibility| {
        let is_on = |endpoint| roles.node(endpoint).is_some_and(|(_, eligibility)| eligibility == wanted);
        endpoints.iter().any(|endpoint| ready(endpoint) && is_on(endpoint))
    };
    let ready_on_eligible = is_ready_on(Eligibility::Full);
    let any_ready = ready_on_eligible || is_ready_on(Eligibility::LastResort);
    let node = |endpoint: &Endpoint| {
        let (name, eligibility) = roles.node(endpoint)?;
        (eligibility == Eligibility::Full || eligibility == Eligibility::LastResort && !ready_on_eligible)
            .then_some(name)
    };
    let takes_new = |endpoint: &Endpoint| ready(endpoint) || !any_ready && is_usable(service, endpoint);
    let mut weights = BTreeMap::<&NodeName, u32>::new();
    let mut local = BTreeMap::<SocketAddr, bool>::new();
    for endpoint in endpoints {
        if takes_new(endpoint)
            && let Some(node) = node(endpoint)
        {
            *weights.entry(node).or_default() += 1;
        }
        if endpoint.node.as_ref() == Some(&roles.me) {
            *local.entry(SocketAddr::new(endpoint.ip, endpoint.port)).or_default() |= takes_new(endpoint);
        }
    }
    (weights, local)
}
