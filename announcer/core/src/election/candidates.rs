//! Computes each VIP's candidates: the nodes that may be its leader, and the interfaces on which they would announce
//! it.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
    net::IpAddr,
    rc::Rc,
    sync::Arc,
};

use super::{
    Reason, VipProfile, agentless_leader,
    eligibility::{Ineligible, is_last_resort},
    exposure::exposed_nodes,
    policies::{PolicyIndex, Selection},
    ranking::{Fitness, Needs, Ranking},
    verdicts::Verdicts,
};
use crate::state::{AgentState, NodeName, VipServices};

/// The nodes that are eligible to be a VIP's leader.
#[derive(Debug, Default)]
pub(super) struct Candidates<'a> {
    pub(super) nodes: BTreeMap<&'a str, Candidate<'a>>,
    /// Whether a policy enables failback, which moves the VIP to its most preferred node even if its leader is healthy.
    pub(super) fail_back: bool,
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
struct CacheKey {
    selection: Arc<Selection>,
    /// See [`agentless_leader::kept`].
    agentless_leader: Option<NodeName>,
}

/// Finds the candidates of VIPs. Those with the same inputs share one result.
pub(super) struct CandidateIndex<'a> {
    pub(super) policies: PolicyIndex<'a>,
    pub(super) verdicts: Arc<Verdicts>,
    cache: RefCell<HashMap<CacheKey, Rc<Candidates<'a>>>>,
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
    /// The Service requires a local endpoint, and the node has none.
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
                 spec.interfaces. If the agents do not use that interface, such as a second bridge, add it with \
                 --interface",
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
    pub(super) fn new(policies: PolicyIndex<'a>, verdicts: Arc<Verdicts>) -> Self {
        Self { policies, verdicts, cache: RefCell::default() }
    }

    /// Returns the candidate nodes for a VIP. There is at least one.
    ///
    /// # Errors
    /// Returns the reason that there is none.
    pub(super) fn candidates(&self, profile: &VipProfile) -> Result<Rc<Candidates<'a>>, Reason> {
        let agentless_leader = agentless_leader::kept(profile, &self.verdicts).cloned();
        let key = CacheKey { selection: profile.selection.clone()?, agentless_leader };
        let mut cache = self.cache.borrow_mut();
        let candidates = cache.entry(key).or_insert_with_key(|key| Rc::new(self.find(profile.vip, key)));
        if candidates.nodes.is_empty() { Err(Reason::NoCandidate) } else { Ok(Rc::clone(candidates)) }
    }

    fn find(&self, vip: IpAddr, CacheKey { selection, agentless_leader }: &CacheKey) -> Candidates<'a> {
        let state = self.policies.state;
        let needs = Needs { vip, is_passthrough: selection.is_passthrough, is_gateway: selection.is_gateway };
        let mut nodes = BTreeMap::new();
        for (node, report) in state.membership.reports().filter(|(node, _)| selection.can_be_served_by(node)) {
            let verdict = self.verdicts.node(node);
            let Some(object) = state.objects.nodes.get(node) else { continue };
            if verdict.eligibility.is_err() && agentless_leader.as_deref() != Some(node) {
                continue;
            }
            let links: BTreeSet<&str> = self
                .policies
                .allowed_links(vip, selection, node)
                .filter(|link| link.up)
                .map(|link| link.name.as_str())
                // The local interface state is more current than this node's report.
                .filter(|name| node != state.node_name || self.is_own_link_up(name))
                .collect();
            let Some(connectivity) = links.iter().map(|link| report.connectivity_of(link)).min() else { continue };
            let policies = || self.policies.of_node(selection, node).map(|compiled| compiled.policy);
            let preference = policies().map(|policy| policy.preference_of(&object.labels)).sum();
            let is_last_resort = is_last_resort(object, policies().map(|policy| &policy.node_selector));
            let fitness = Fitness::of(report, verdict, needs, is_last_resort).as_leader(connectivity);
            nodes.insert(node, Candidate { links, preference, agent: verdict.agent, fitness });
        }
        let ranking = Ranking::of(nodes.values().map(|candidate| candidate.fitness), needs);
        nodes.retain(|_, candidate| ranking.admits(candidate.fitness));
        Candidates { nodes, fail_back: self.policies.of_vip(selection).any(|compiled| compiled.policy.fail_back) }
    }

    /// Returns, for each node, the reason that it is not a candidate for a VIP, sorted by node name. The list is empty
    /// if no policy selects the VIP.
    pub(super) fn obstacles(&self, on_vip: &VipServices<'_>) -> Vec<(&'a str, Obstacle)> {
        let Ok(selection) = self.policies.select(on_vip) else { return Vec::new() };
        let exposed = exposed_nodes(on_vip.resolver, on_vip.lease);
        let mut obstacles = Vec::new();
        for (node, _) in self.policies.state.membership.reports() {
            let obstacle = if let Err(reason) = self.verdicts.node(node).eligibility {
                Obstacle::Ineligible(reason)
            } else if self.policies.of_node(&selection, node).next().is_none() {
                Obstacle::NotSelected
            } else if self.policies.allowed_links(on_vip.vip, &selection, node).next().is_none() {
                Obstacle::NoLink
            } else if exposed.as_ref().is_some_and(|exposed| !exposed.contains(node)) {
                Obstacle::NotExposed
            } else if !selection.can_be_served_by(node) {
                Obstacle::NoEndpoint
            } else {
                Obstacle::LinkDown
            };
            obstacles.push((node, obstacle));
        }
        obstacles
    }

    fn is_own_link_up(&self, name: &str) -> bool {
        self.policies.state.host.links.get(name).is_some_and(|link| link.up && link.attached.is_some())
    }
}
