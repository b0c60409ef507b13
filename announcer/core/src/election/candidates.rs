//! Computes each VIP's candidates: the nodes that may be its leader, and the interfaces on which they would announce
//! it.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
    net::IpAddr,
    rc::Rc,
    sync::LazyLock,
};

use ipnet::IpNet;

use super::{
    ElectionSettings, Reason, agentless_leader,
    eligibility::{Ineligible, is_last_resort, may_lead},
    exposure::exposed_nodes,
    local_endpoints::serving_nodes,
    ranking::{Fitness, Needs, Ranking},
};
use crate::state::{
    AgentState, ClusterState, LinkReport, Moment, NamedService, NodeReport, Policy, ProxyState, Resolver, Service,
    VipLease, bgp_selection,
    link_pattern::LinkPattern,
    segments::{is_in_subnet, is_subnet},
};

/// The nodes that are eligible to be a VIP's leader.
#[derive(Debug, Default)]
pub(super) struct Candidates<'a> {
    pub(super) nodes: BTreeMap<&'a str, Candidate<'a>>,
    /// Whether a policy enables failback, which moves the VIP to its most preferred node even if its leader is healthy.
    pub(super) fail_back: bool,
    /// ID of the group of VIPs that have the same candidates. Load is balanced within each group.
    pub(super) load_group: usize,
}

impl<'a> Candidates<'a> {
    /// Returns the candidates that can take over a VIP: those whose agent is running, and whose service proxy
    /// is ready if the VIP needs it. Impaired nodes are left out if others remain.
    pub(super) fn successors(&self) -> impl Iterator<Item = &'a str> {
        let running = self.nodes.iter().filter(|(_, candidate)| candidate.agent.is_running());
        let best = running.clone().map(|(_, candidate)| candidate.fitness.faults()).min();
        running.filter(move |(_, candidate)| Some(candidate.fitness.faults()) == best).map(|(node, _)| *node)
    }
}

#[derive(Debug)]
pub(super) struct Candidate<'a> {
    /// The interfaces on which the node would announce the VIP.
    pub(super) links: BTreeSet<&'a str>,
    /// The sum of the node's preference weights in all matching policies.
    pub(super) preference: u32,
    /// A node whose agent is not running keeps its VIPs but takes over no others.
    pub(super) agent: AgentState,
    fitness: Fitness,
}

/// The inputs that determine a VIP's candidates.
#[derive(PartialEq, Eq, Hash)]
struct CacheKey<'a> {
    /// Indices of the policies that select a Service of the VIP.
    policies: Vec<usize>,
    /// Indices of the subnets that contain the VIP.
    networks: Vec<usize>,
    /// The nodes that can serve the VIP, or `None` for all. See [`serving_nodes`].
    serving: Option<BTreeSet<&'a str>>,
    /// Whether the VIP is in passthrough mode. Always false while that makes no difference.
    is_passthrough: bool,
    /// Whether the VIP belongs to a Cilium Gateway or Ingress. Always false while that makes no difference.
    is_gateway: bool,
    /// See [`agentless_leader::kept`].
    agentless_leader: Option<&'a str>,
}

/// Finds the candidates of each VIP, caching shared results for the duration of one election.
pub(super) struct CandidateIndex<'a> {
    state: &'a ClusterState,
    resolver: Resolver<'a>,
    /// The nodes that are [eligible](may_lead) for VIP leadership.
    eligible: BTreeSet<&'a str>,
    policies: Vec<CompiledPolicy<'a>>,
    /// The subnets of all reported interfaces.
    networks: Vec<IpNet>,
    settings: ElectionSettings,
    now: Moment,
    /// Whether any node is impaired or has a service proxy that is not ready.
    does_mode_matter: bool,
    cache: HashMap<CacheKey<'a>, Rc<Candidates<'a>>>,
    /// The ID of each group of VIPs within which load is balanced. The key lists the group's nodes, each with its name,
    /// its preference weight and whether it is currently eligible.
    ///
    /// The key includes ineligible nodes. Otherwise, two groups that differ in only one node would merge when that node
    /// fails.
    load_groups: HashMap<Vec<(&'a str, u32, bool)>, usize>,
}

/// The default policy, used when no L2AnnouncementPolicy exists: any node may announce the load balancer IPs of any
/// Service, except those that are [routed](CandidateIndex::is_routed).
static ANNOUNCE_ALL: LazyLock<Policy> = LazyLock::new(|| Policy { load_balancer_ips: true, ..Policy::default() });

pub(super) struct CompiledPolicy<'a> {
    policy: &'a Policy,
    /// Interface name patterns. Invalid patterns are omitted and match nothing; the policy's status reports them.
    interfaces: Vec<LinkPattern>,
}

impl<'a> CompiledPolicy<'a> {
    pub(super) fn new(policy: &'a Policy) -> Self {
        Self { policy, interfaces: policy.interfaces.iter().filter_map(|text| LinkPattern::parse(text).ok()).collect() }
    }

    /// Whether the policy selects a Service, and announces the kind of IP that `vip` is for it.
    fn selects(&self, NamedService { name, service }: NamedService<'_>, vip: IpAddr) -> bool {
        let Policy { external_ips, load_balancer_ips, service_selector, .. } = self.policy;
        let is_external_ip = service.external_ips.contains(&vip);
        let is_load_balancer_ip = !is_external_ip || service.has_ingress_ip(vip);
        let is_announced = (*external_ips && is_external_ip) || (*load_balancer_ips && is_load_balancer_ip);
        // Most policies have no selector, and building the labels is slow.
        is_announced && (service_selector.is_empty() || service_selector.matches(&service.selectable_labels(name)))
    }

    pub(super) fn allows_link(&self, link: &str) -> bool {
        self.policy.interfaces.is_empty() || self.interfaces.iter().any(|pattern| pattern.matches(link))
    }
}

/// Returns the interfaces in `report` on which one of `policies` allows announcing `vip`.
fn allowed_links<'r>(
    report: &'r NodeReport,
    policies: &[&CompiledPolicy<'_>],
    vip: IpAddr,
    is_off_link: bool,
) -> impl Iterator<Item = &'r LinkReport> {
    report.links.iter().filter(move |link| {
        (is_off_link || link.is_on_link(vip)) && policies.iter().any(|policy| policy.allows_link(&link.name))
    })
}

/// The reason that a node is not a candidate for a VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    Ineligible(Ineligible),
    /// The policies that select the Service do not select the node.
    NotSelected,
    /// No interface is both in the VIP's subnet and allowed by a policy's `interfaces`.
    NoLink,
    LinkDown,
    /// Cilium's node annotations on the Service do not select the node.
    NotExposed,
    /// The Service requires a local endpoint, and the node has none. See [`serving_nodes`].
    NoEndpoint,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ineligible(reason) => reason.fmt(f),
            Self::NotSelected => f.write_str(
                "node is not selected by any L2AnnouncementPolicy; change the policy's nodeSelector or the node's \
                 labels",
            ),
            Self::NoLink => f.write_str(
                "no L2AnnouncementPolicy selects an interface of this node in the VIP's subnet; check the policy's \
                 spec.interfaces",
            ),
            Self::LinkDown => f.write_str("interface is down, or the datapath is not attached to it"),
            Self::NotExposed => f.write_str(
                "node is not selected by the Service's service.cilium.io/node or node-selector annotation; change the \
                 annotation or the node's labels",
            ),
            Self::NoEndpoint => {
                f.write_str("node has no ready endpoint for the Service, and externalTrafficPolicy is Local")
            }
        }
    }
}

impl<'a> CandidateIndex<'a> {
    pub(super) fn new(resolver: Resolver<'a>, now: Moment, settings: &ElectionSettings) -> Self {
        let state = resolver.state();
        let eligible = state
            .membership
            .heartbeats()
            .keys()
            .map(String::as_str)
            .filter(|node| may_lead(state, node, now).is_ok())
            .collect();
        // Without any policy, a pool is enough to get a VIP announced. The first policy replaces this default.
        let any_policy = state.objects.policies.is_empty().then_some(&*ANNOUNCE_ALL);
        let policies = state
            .objects
            .policies
            .values()
            .chain(any_policy)
            .filter(|policy| policy.load_balancer_ips || policy.external_ips)
            .map(CompiledPolicy::new)
            .collect();
        // No report lists an interface that has just been selected, but its VIPs must not be probed on another one.
        let additional = state.host.additional_links.iter().filter_map(|name| state.host.links.get(name));
        let networks: BTreeSet<IpNet> = state
            .membership
            .all_links()
            .flat_map(LinkReport::networks)
            .chain(additional.flat_map(|link| state.networks_of(link)))
            .filter(is_subnet)
            .collect();
        Self {
            state,
            resolver,
            eligible,
            policies,
            networks: networks.into_iter().collect(),
            settings: settings.clone(),
            now,
            does_mode_matter: state.membership.heartbeats().iter().any(|(node, heartbeat)| {
                state.proxy_of(node) != ProxyState::Ready
                    || !heartbeat.report.links_without_cilium.is_empty()
                    || state.membership.is_impaired(node)
            }),
            cache: HashMap::new(),
            load_groups: HashMap::new(),
        }
    }

    /// Returns the candidate nodes for `vip`. The set may be empty.
    ///
    /// # Errors
    /// Fails if no Service uses the VIP, or if no policy selects any of its Services.
    pub(super) fn candidates(&mut self, vip: IpAddr, lease: &VipLease) -> Result<Rc<Candidates<'a>>, Reason> {
        let mut services = lease.services.iter().filter_map(|name| self.state.objects.services.get(name));
        let key = CacheKey {
            is_gateway: self.does_mode_matter && services.any(Service::is_cilium_proxy),
            policies: self.policies_of(vip, lease)?,
            networks: self.networks_of(vip),
            serving: serving_nodes(self.resolver, vip, lease),
            agentless_leader: agentless_leader::kept(self.resolver, (vip, lease), &self.settings, self.now),
            is_passthrough: self.does_mode_matter && self.resolver.is_passthrough_vip(vip, lease),
        };
        if let Some(cached) = self.cache.get(&key) {
            return Ok(Rc::clone(cached));
        }
        let mut candidates = Candidates {
            fail_back: key.policies.iter().any(|index| self.policies[*index].policy.fail_back),
            ..Candidates::default()
        };
        let needs = Needs { vip, is_passthrough: key.is_passthrough, is_gateway: key.is_gateway };
        let mut preferences = Vec::new();
        for (node, heartbeat) in self.state.membership.heartbeats() {
            let Some(object) = self.state.objects.nodes.get(node) else { continue };
            if key.serving.as_ref().is_some_and(|serving| !serving.contains(node.as_str())) {
                continue;
            }
            let selecting: Vec<&CompiledPolicy<'_>> = key
                .policies
                .iter()
                .map(|index| &self.policies[*index])
                .filter(|compiled| compiled.policy.node_selector.matches(&object.labels))
                .collect();
            let mut allowed = allowed_links(&heartbeat.report, &selecting, vip, key.networks.is_empty()).peekable();
            if allowed.peek().is_none() {
                continue;
            }
            let preference = selecting.iter().map(|compiled| compiled.policy.preference_of(&object.labels)).sum();
            let links: BTreeSet<&str> = allowed
                .filter(|link| link.up && (self.eligible.contains(node.as_str()) || key.agentless_leader == Some(node)))
                .map(|link| link.name.as_str())
                // The local interface state is more current than this node's report.
                .filter(|name| *node != self.state.node_name || self.own_link_up(name))
                .collect();
            preferences.push((node.as_str(), preference));
            if !links.is_empty() {
                let selectors = selecting.iter().map(|compiled| &compiled.policy.node_selector);
                let connectivity = links.iter().map(|link| heartbeat.report.connectivity_of(link)).min();
                let fitness = Fitness::of(self.state, node, needs, is_last_resort(object, selectors))
                    .as_leader(connectivity.unwrap_or_default());
                let agent = self.state.membership.agent_state(node);
                candidates.nodes.insert(node, Candidate { links, preference, agent, fitness });
            }
        }
        let ranking = Ranking::of(candidates.nodes.values().map(|candidate| candidate.fitness), needs);
        candidates.nodes.retain(|_, candidate| ranking.admits(candidate.fitness));
        let group_nodes = preferences
            .into_iter()
            .map(|(node, preference)| (node, preference, candidates.nodes.contains_key(node)))
            .collect();
        let next_group = self.load_groups.len();
        candidates.load_group = *self.load_groups.entry(group_nodes).or_insert(next_group);
        let candidates = Rc::new(candidates);
        self.cache.insert(key, Rc::clone(&candidates));
        Ok(candidates)
    }

    /// Returns, for each node, the reason that it is not a candidate for `vip`, sorted by node name. The list is empty
    /// if no policy selects the VIP.
    pub(super) fn obstacles(&self, vip: IpAddr, lease: &VipLease, now: Moment) -> Vec<(&'a str, Obstacle)> {
        let Ok(policies) = self.policies_of(vip, lease) else { return Vec::new() };
        let is_off_link = self.is_off_link(vip);
        let serving = serving_nodes(self.resolver, vip, lease);
        let exposed = exposed_nodes(self.resolver, lease);
        let mut obstacles = Vec::new();
        for (node, heartbeat) in self.state.membership.heartbeats() {
            let node = node.as_str();
            let labels = self.state.objects.nodes.get(node).map(|object| &object.labels);
            let selecting: Vec<&CompiledPolicy<'_>> = policies
                .iter()
                .map(|index| &self.policies[*index])
                .filter(|compiled| labels.is_none_or(|labels| compiled.policy.node_selector.matches(labels)))
                .collect();
            let obstacle = if let Err(reason) = may_lead(self.state, node, now) {
                Obstacle::Ineligible(reason)
            } else if selecting.is_empty() {
                Obstacle::NotSelected
            } else if allowed_links(&heartbeat.report, &selecting, vip, is_off_link).next().is_none() {
                Obstacle::NoLink
            } else if exposed.as_ref().is_some_and(|exposed| !exposed.contains(node)) {
                Obstacle::NotExposed
            } else if serving.as_ref().is_some_and(|serving| !serving.contains(node)) {
                Obstacle::NoEndpoint
            } else {
                Obstacle::LinkDown
            };
            obstacles.push((node, obstacle));
        }
        obstacles
    }

    /// Returns the local interfaces on which policies allow announcing `vip`. Ignores this node's eligibility, because
    /// a leader must keep answering until another node takes over.
    pub(super) fn own_links(&self, vip: IpAddr, lease: &VipLease) -> BTreeSet<String> {
        self.allowed_links(vip, lease, true)
    }

    /// Returns the interfaces that would be among [`Self::own_links`] if they had carrier.
    pub(super) fn unplugged_links(&self, vip: IpAddr, lease: &VipLease) -> BTreeSet<String> {
        self.allowed_links(vip, lease, false)
    }

    fn allowed_links(&self, vip: IpAddr, lease: &VipLease, is_up: bool) -> BTreeSet<String> {
        let Ok(policies) = self.policies_of(vip, lease) else { return BTreeSet::new() };
        let is_off_link = self.is_off_link(vip);
        self.state
            .host
            .links
            .values()
            .filter(|link| link.up == is_up && link.attached.is_some())
            .filter(|link| is_off_link || self.state.is_on_link(link, vip))
            .filter(|link| policies.iter().any(|index| self.policies[*index].allows_link(&link.name)))
            .map(|link| link.name.clone())
            .collect()
    }

    /// Returns the interface patterns of each policy that selects `vip`.
    pub(super) fn link_patterns(&self, vip: IpAddr, lease: &VipLease) -> Vec<&[LinkPattern]> {
        let policies = self.policies_of(vip, lease).unwrap_or_default();
        policies.into_iter().map(|index| self.policies[index].interfaces.as_slice()).collect()
    }

    /// Whether any policy selects both `node` and a Service that uses `vip`.
    pub(super) fn selects_node(&self, vip: IpAddr, lease: &VipLease, node: &str) -> bool {
        let Some(object) = self.state.objects.nodes.get(node) else { return false };
        self.policies_of(vip, lease).is_ok_and(|policies| {
            policies.iter().any(|index| self.policies[*index].policy.node_selector.matches(&object.labels))
        })
    }

    /// Whether `node` reports that it can announce `vip`. If the node has no heartbeat Lease, and therefore no report,
    /// returns true: its claim to be the leader is accepted as evidence.
    pub(super) fn reports_it_can_lead(&self, node: &str, vip: IpAddr) -> bool {
        let membership = &self.state.membership;
        let Some(heartbeat) = membership.heartbeats().get(node) else { return true };
        let report = &heartbeat.report;
        if !report.ready || report.leaving || membership.is_impaired(node) || membership.agent_state(node).is_absent() {
            return false;
        }
        let is_off_link = self.is_off_link(vip);
        report.links.iter().any(|link| report.is_working(link) && (is_off_link || link.is_on_link(vip)))
    }

    fn own_link_up(&self, name: &str) -> bool {
        self.state.host.links.get(name).is_some_and(|link| link.up && link.attached.is_some())
    }

    /// Returns the indices of the policies that select a Service that uses `vip`.
    fn policies_of(&self, vip: IpAddr, lease: &VipLease) -> Result<Vec<usize>, Reason> {
        let services: Vec<_> =
            lease.services.iter().filter_map(|name| self.state.objects.named_service(name)).collect();
        if services.is_empty() {
            return Err(Reason::NoService);
        }
        if self.state.objects.policies.is_empty() && self.is_routed(vip, lease) {
            return Err(Reason::NoPolicy);
        }
        let mut selecting = Vec::new();
        for (index, compiled) in self.policies.iter().enumerate() {
            if services.iter().any(|named| compiled.selects(*named, vip))
                && compiled.policy.pools.contains(self.state, vip)
            {
                selecting.push(index);
            }
        }
        if selecting.is_empty() { Err(Reason::NoPolicy) } else { Ok(selecting) }
    }

    /// Whether `vip` is outside every node's subnets and selected for BGP, so that no client resolves it by ARP or NDP.
    fn is_routed(&self, vip: IpAddr, lease: &VipLease) -> bool {
        let state = self.state;
        if !self.is_off_link(vip) {
            return false;
        }
        if bgp_selection::is_selected(state, vip, &lease.services) {
            return true;
        }
        // An agent can hold its first election before it has listed the BGP objects.
        !state.objects.knows_bgp()
            && state.leader(vip).node.is_none()
            && state.membership.heartbeats().values().any(|heartbeat| !heartbeat.report.bgp_sessions.is_empty())
    }

    /// Returns the indices of the subnets that contain `vip`.
    fn networks_of(&self, vip: IpAddr) -> Vec<usize> {
        (0..self.networks.len()).filter(|index| is_in_subnet(&self.networks[*index], vip)).collect()
    }

    /// Whether `vip` is on-link on no node. It is then routed to the LAN, and any interface may announce it.
    fn is_off_link(&self, vip: IpAddr) -> bool {
        !self.networks.iter().any(|net| is_in_subnet(net, vip))
    }
}
