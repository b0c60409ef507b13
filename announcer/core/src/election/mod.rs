//! Leader election: which node answers ARP and NDP for a VIP, and which node takes over in a failover.
//!
//! A failover begins in the agent's `peers/probe`, which declares a node dead within 200 ms. [`plan`] then selects the
//! next leader, and the agent's `reconcile` applies the result: maps first, then gratuitous ARP, then the Lease.
//!
//! Every node computes the same leader from the same state, so there is no voting. [`plan`] determines each VIP's
//! leader and this node's actions.
//!
//! The VIP's holder remains the leader while it is eligible and within the load bound. Otherwise, the highest-ranked
//! candidate claims the VIP with the next term, notifies its peers, and records the claim in the VIP's Lease. The
//! former leader yields as soon as it sees the higher term from any source. A brief split brain is harmless, since both
//! leaders forward identically.

pub mod announceable;
mod assign;
mod candidates;
mod decide;
pub mod eligibility;
#[cfg(test)]
mod fixtures;
pub mod keyless_takeover;
pub(crate) mod local_endpoints;
#[cfg(test)]
mod preference_tests;
pub(crate) mod rendezvous;
mod takeover_backoff;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use self::{
    assign::{VipCandidates, assign},
    candidates::CandidateIndex,
    decide::Decisions,
    takeover_backoff::TakeoverBackoff,
};
use crate::state::{ClusterState, Link, Moment};

/// Leader election settings. They must be the same on every node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ElectionSettings {
    /// Maximum number of VIPs per node, as a percentage of an even share, rounded up.
    pub load_percent: u32,
    /// Whether Cilium's XDP load balancer sees frames before announcer does. With `externalTrafficPolicy: Local` it
    /// forwards only to local endpoints, so the leader must have one.
    pub cilium_first: bool,
}

impl Default for ElectionSettings {
    fn default() -> Self {
        Self { load_percent: 125, cilium_first: false }
    }
}

/// The result of an election, as seen by one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Election {
    /// The nodes whose datapath is alive. Such a node is included in Maglev tables only if it also reports that it is
    /// ready.
    pub alive: BTreeSet<String>,
    /// Whether this node holds the allocator Lease.
    pub is_allocator: bool,
    /// If set, this node acquires the allocator Lease with this election term.
    pub take_allocator: Option<u64>,
    /// Number of candidates, in rank order, that may take over as the allocator. 0 while the allocator renews its
    /// Lease. See [`ClusterState::allocator_turns`].
    pub allocator_turns: usize,
    /// One decision for each VIP that has a Lease.
    pub vips: BTreeMap<IpAddr, VipDecision>,
    /// For each IPv6 VIP that this node may have to announce, the local interfaces that must receive its Neighbor
    /// Solicitations.
    pub solicitation_links: BTreeMap<IpAddr, BTreeSet<String>>,
    /// When to rerun the election even if its inputs do not change.
    pub next_check: Option<Moment>,
}

/// The election result for one VIP, and this node's resulting actions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VipDecision {
    /// The current or incoming leader. `None` if no node announces the VIP.
    pub leader: Option<String>,
    /// The leader's election term. If `take_over` is set, this is the term of the new claim.
    pub term: u64,
    /// The local interfaces on which this node announces the VIP. Empty if another node is the leader.
    pub leader_links: BTreeSet<String>,
    /// Whether this node takes over the VIP. It then programs its datapath, sends gratuitous ARP, sends its claim to
    /// the other agents, and updates the Lease, in that order.
    pub take_over: bool,
    /// Whether this node must record its leadership in the VIP Lease.
    pub record: bool,
    /// Whether this node must clear the Lease's holder, because it is no longer the leader and has no successor.
    pub release: bool,
    pub reason: Reason,
}

impl VipDecision {
    /// Whether the VIP has no active leader, as far as this node knows.
    #[must_use]
    pub fn is_vacant(&self) -> bool {
        self.leader.is_none() || self.reason == Reason::Vacant
    }
}

/// The reason for a VIP's election result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// The current leader keeps the VIP.
    HolderStays,
    /// The VIP had no leader.
    Vacant,
    HolderDead,
    HolderIneligible,
    /// The former leader exceeded the per-node VIP limit.
    HolderOverloaded,
    /// The VIP returns to a preferred node.
    FailBack,
    /// No Service uses the VIP.
    NoService,
    /// No policy selects any Service that uses the VIP.
    NoPolicy,
    /// No eligible node can announce the VIP.
    NoCandidate,
}

impl Reason {
    /// Returns the value used in JSON output and metric labels.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::HolderStays => "holder_stays",
            Self::Vacant => "vacant",
            Self::HolderDead => "holder_dead",
            Self::HolderIneligible => "holder_ineligible",
            Self::HolderOverloaded => "holder_overloaded",
            Self::FailBack => "fail_back",
            Self::NoService => "no_service",
            Self::NoPolicy => "no_policy",
            Self::NoCandidate => "no_candidate",
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::HolderStays => "remains the leader",
            Self::Vacant => "the VIP had no leader",
            Self::HolderDead => "the former leader is dead",
            Self::HolderIneligible => "the former leader is no longer eligible",
            Self::HolderOverloaded => "the former leader had more than its share of VIPs",
            Self::FailBack => "failback to a preferred node",
            Self::NoService => "no Service uses the VIP",
            Self::NoPolicy => "no L2AnnouncementPolicy selects the Service",
            Self::NoCandidate => "no selected node can announce the VIP",
        })
    }
}

/// Caches the election result until its inputs change, and tracks how long this node has waited for other nodes to take
/// over VIPs.
#[derive(Debug, Default)]
pub struct ElectionCache {
    /// Inputs of the last election: the cluster revision, the local interfaces, and the settings. Interfaces are
    /// compared separately, because attaching the datapath does not change the revision.
    inputs: Option<(u64, BTreeMap<String, Link>, ElectionSettings)>,
    takeover_backoff: TakeoverBackoff,
}

impl ElectionCache {
    /// Updates `election` by calling [`plan`] if the inputs have changed or a timer has expired. `election` must be the
    /// result of the previous call.
    pub fn update(&mut self, election: &mut Election, state: &ClusterState, now: Moment, settings: &ElectionSettings) {
        let revision = state.inputs.revisions.cluster_revision();
        let is_unchanged = |(last_revision, links, last_settings): &(u64, _, _)| {
            *last_revision == revision
                && revision != 0
                && *links == state.links
                && last_settings == settings
                && election.allocator_turns == state.allocator_turns(now)
        };
        if self.inputs.as_ref().is_some_and(is_unchanged) && election.next_check.is_some_and(|at| now < at) {
            return;
        }
        *election = plan(state, now, settings, &self.takeover_backoff);
        self.takeover_backoff.update(election, state, now);
        election.next_check = [election.next_check, self.takeover_backoff.next_end(now)].into_iter().flatten().min();
        self.inputs = Some((revision, state.links.clone(), settings.clone()));
    }
}

/// Elects the leader of each VIP. Deterministic: nodes with the same state get the same result. `state` must be
/// [complete](ClusterState::is_complete).
#[must_use]
pub fn plan(state: &ClusterState, now: Moment, settings: &ElectionSettings, backoff: &TakeoverBackoff) -> Election {
    let mut index = CandidateIndex::new(state, now, settings);
    let mut with_candidates = Vec::new();
    let mut without_candidates = BTreeMap::new();
    for (vip, lease) in &state.vip_leases {
        match index.candidates(*vip, lease) {
            Ok(candidates) if candidates.nodes.is_empty() => {
                without_candidates.insert(*vip, Reason::NoCandidate);
            }
            Err(reason) => {
                without_candidates.insert(*vip, reason);
            }
            Ok(candidates) => {
                let holder = state.leader(*vip).0.and_then(|holder| candidates.nodes.get_key_value(holder));
                let (holder, turns_passed) = (holder.map(|(node, _)| *node), backoff.turns_passed(*vip, now));
                with_candidates.push(VipCandidates { vip: *vip, holder, turns_passed, candidates });
            }
        }
    }
    let assignments = assign(&with_candidates, settings.load_percent);
    let mut decisions = Decisions::new(state, now, &index);
    let mut vips = BTreeMap::new();
    for candidates in &with_candidates {
        let vip = candidates.vip;
        match (state.vip_leases.get(&vip), assignments.get(&vip)) {
            (Some(lease), Some(assignment)) => {
                vips.insert(vip, decisions.with_candidates(candidates, *assignment, lease));
            }
            _ => {
                without_candidates.insert(vip, Reason::NoCandidate);
            }
        }
    }
    for (vip, reason) in without_candidates {
        if let Some(lease) = state.vip_leases.get(&vip) {
            vips.insert(vip, decisions.without_successor(vip, lease, reason));
        }
    }
    let is_alive = |node: &&String| state.is_alive(node, now) && is_member(state, node, now);
    let alive = state.heartbeats.keys().filter(is_alive).cloned().collect();
    let allocator_turns = state.allocator_turns(now);
    let (is_allocator, take_allocator) = elect_allocator(state, allocator_turns, now);
    let solicitation_links = state
        .vip_leases
        .iter()
        .filter(|(vip, lease)| vip.is_ipv6() && index.selects_node(**vip, lease, &state.node_name))
        .map(|(vip, lease)| (*vip, index.own_links(*vip, lease)))
        .filter(|(_, links)| !links.is_empty())
        .collect();
    let next_check = state.next_liveness_deadline(now);
    Election { alive, is_allocator, take_allocator, allocator_turns, vips, solicitation_links, next_check }
}

/// Whether `node` belongs to the cluster and is alive.
fn is_member(state: &ClusterState, node: &str, now: Moment) -> bool {
    state.may_be_alive(node, now) && state.nodes.get(node).is_some_and(|object| !object.deleting)
}

/// Returns whether this node is the allocator and, if it should take over that role, the new election term. `turns` is
/// the result of [`ClusterState::allocator_turns`].
fn elect_allocator(state: &ClusterState, turns: usize, now: Moment) -> (bool, Option<u64>) {
    let is_eligible = |node: &str| {
        let stays = state.heartbeats.get(node).is_some_and(|heartbeat| !heartbeat.report.leaving);
        is_member(state, node, now) && stays && !state.datapath_of(node).agent_absent
    };
    let holder = state.ipam_lease.as_ref().and_then(|lease| lease.holder.as_deref());
    if let Some(holder) = holder.filter(|holder| turns == 0 && is_eligible(holder)) {
        return (holder == state.node_name, None);
    }
    let is_candidate = |node: &&str| is_eligible(node) && (turns == 0 || holder != Some(node));
    let mut candidates: Vec<&str> = state.heartbeats.keys().map(String::as_str).filter(is_candidate).collect();
    candidates.sort_unstable_by_key(|node| rendezvous::allocator_rank(node));
    let term = state.ipam_lease.as_ref().map_or(0, |lease| lease.term).saturating_add(1);
    // An allocator that is leaving continues until another node takes over.
    (
        holder == Some(state.node_name.as_str()) && is_member(state, &state.node_name, now),
        candidates.iter().take(turns.max(1)).any(|node| *node == state.node_name).then_some(term),
    )
}
