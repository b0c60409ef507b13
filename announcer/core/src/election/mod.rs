//! Leader election: which node answers ARP and NDP for a VIP, and which node takes over in a failover.
//!
//! # The idea
//!
//! A vote needs a majority, and a Lease needs the API server. Both are slow, and either may be missing just when a node
//! fails. There is therefore no vote: every node runs `Elector::elect` on its own copy of the cluster state, and nodes
//! with the same state pick the same successor. That node acts first, and informs the others afterwards.
//!
//! The price is that nodes with different states may pick different successors. In `dsr` mode, two leaders are
//! harmless, because both forward a packet to the same pod, and the higher term soon ends the split brain. If each node
//! expects another to act, the candidates take turns. The remaining rules keep such disagreements rare and slow.
//!
//! # Terms
//!
//! | Term | Meaning |
//! | --- | --- |
//! | leader | The node that answers ARP and NDP for a VIP. |
//! | eligible | Describes a node that may be a leader at all; see [`eligibility::may_lead`]. |
//! | candidate | An eligible node that a policy selects for the VIP, and that has a working interface for it. |
//! | claim | A node's statement that it is the leader for a VIP in some term. It takes effect without the API server. |
//! | term | A counter for each VIP, which each new leader increases. The claim with the highest term wins. |
//! | VIP Lease, holder | The Lease that stores a claim, and the leader that it names. A newer claim overrides it. |
//! | release | A VIP Lease without a holder, written by a leader that stops without a successor. |
//! | turn | The time in which one candidate is expected to take over, before the next one does. |
//! | preempt | To take a VIP from a leader that is alive. A *failback* preempts for a node that a policy prefers. |
//! | partition | Two nodes cannot reach each other, although a third reaches both. The user docs call it a split. |
//! | allocator | The agent that assigns IPs. It is elected here too, but acts only once it holds its Lease. |
//!
//! [`membership`](crate::state::membership) defines a node's conditions, such as Suspect, impaired and isolated, and
//! [`timers`](crate::state::timers) has the durations.
//!
//! # Example: the leader loses power
//!
//! n1 is the leader for a `dsr` VIP in term 4. n2 and n3 have the Service's pods. n1 loses power, and n2 and n3 each
//! run steps 1 to 5:
//!
//! 1. The probes to n1 go unanswered for the detection time, while another peer answers. The failure detector
//!    (`ProbedPeer::update` in the node crate) reports n1 as dead, and `Membership::apply_datapaths` stores that
//!    verdict. It counts as a loss, so the driver reconciles immediately.
//! 2. `Membership::node_state` makes n1 Suspect, so that new flows avoid it. Nothing shows that n1 is only partitioned,
//!    so `Membership::may_be_alive` is false, and [`eligibility::may_lead`] rejects it. The `Verdicts` have changed, so
//!    each VIP is [planned](crate::plan) again.
//! 3. `CandidateIndex::candidates` finds the candidates n2 and n3.
//! 4. `VipInputsBuilder::of` looks for a reason to wait. There would be one if n1 had the only pod, or in passthrough
//!    mode.
//! 5. `assign` orders the candidates by preference, pods and rendezvous hash. Suppose that n2 is first.
//! 6. On n3, `Elector::check_take_over` returns [`Refusal::NotItsTurn`], and `FailoverBackoff` times n2's turn of
//!    1 s. On n2, it passes every check, and the [`VipDecision`] has term 5.
//! 7. On n2, the driver's `Leadership::claim` enters the claim in the local state. `Driver::reconcile` then writes the
//!    maps and sends gratuitous ARP, which restores the traffic. After that, it starts to write the claim to the VIP
//!    Lease, and sends the claim to the peers without waiting for that write.
//! 8. On n3, `Claims::adopt` accepts term 5 from n2's message or `Claims::leader` reads it from the Lease, whichever
//!    arrives first. The next election finds that the leader stays. Without either, n3 would claim the VIP after 1 s.
//!
//! Had n1 only lost its cable, it would return as the leader of term 4. n2 therefore keeps sending yield requests to
//! n1's datapath, which stops answering when it sees term 5, even without an agent. The VIP stays on n2, unless a
//! policy asks for failback.
//!
//! To find out why a node did not take over, set `ANNOUNCER_LOG=debug`, and look for its [`Refusal`] in the log.
//!
//! # Other situations
//!
//! A leader stays while it is a candidate. Faults and the placement of a VIP's endpoints modify that rule:
//!
//! | Situation | Rule | Module |
//! | --- | --- | --- |
//! | A Suspect leader has all usable endpoints | It keeps the VIP until it is Down. | `vip_inputs` |
//! | The leader of a passthrough VIP is Suspect, partitioned or without carrier | It keeps the VIP for 3 s. | `delays` |
//! | The leader of a passthrough VIP has no agent | It keeps the VIP until the Service changes, for most of the datapath timeout. | `agentless_leader` |
//! | A node's service proxy is not ready | It takes over no passthrough VIP if another node can. | `ranking` |
//! | A node reports that its interface for the VIP is isolated | It loses the VIP if another node's is connected, in passthrough mode after 3 s. | `ranking` |
//! | A node reports that it is impaired | It takes over no VIP, and keeps no `dsr` VIP, if another node can. | `ranking` |
//! | This node reaches no peer and no gateway | It announces the `dsr` VIPs of its own endpoints, without a claim. | `decide` |
//! | A partition separates a node from endpoints | It is not a candidate if another reaches more of them. | `reachability` |
//! | The traffic policy is `Local`, or one node has all ready endpoints | A node with a ready endpoint is preferred, and replaces a healthy leader after 30 s. | `placement`, `delays` |

pub(crate) mod additional_links;
mod agentless_leader;
pub mod announceable;
mod assign;
mod candidates;
#[cfg(test)]
mod cluster_fixture;
mod decide;
mod delays;
pub mod eligibility;
pub(crate) mod exposure;
#[cfg(test)]
pub(crate) mod fixtures;
pub mod keyless_failover;
pub(crate) mod local_endpoints;
mod placement;
mod policies;
mod profile;
pub(crate) mod ranking;
mod reachability;
pub(crate) mod rendezvous;
#[cfg(test)]
mod tests;
mod verdicts;
mod vip_inputs;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    time::Duration,
};

pub use self::verdicts::next_verdict_timeout;
pub(crate) use self::{
    decide::Elector, delays::VipTimers, policies::PolicyIndex, profile::VipProfile, verdicts::Verdicts,
};
use self::{delays::RateLimit, eligibility::Ineligible, reachability::ReachabilityTimers};
use crate::state::{ClusterState, Moment, NodeState, UnreachablePeers};

/// Leader election settings. They must be the same on every node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ElectionSettings {
    /// How long a node must be silent before it is Suspect.
    pub detection_time: Duration,
    /// How long a datapath keeps forwarding without its agent.
    pub datapath_timeout: Duration,
    /// Whether peers have other Services or endpoints than this node. Unlike the other fields, it differs between nodes.
    pub may_be_outdated: bool,
}

/// The result of an election, as seen by one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Election {
    /// The state (Up, Stale, Suspect or Down) of each node whose state is known. See [`ClusterState::node_state`].
    pub node_states: BTreeMap<String, NodeState>,
    /// Whether this node holds the allocator Lease.
    pub is_allocator: bool,
    /// Whether this node must acquire the allocator Lease.
    pub take_allocator: AllocatorClaim,
    /// Number of candidate nodes that may currently take over as the IP allocator, starting with the most preferred.
    ///
    /// The number is 0 while the current allocator renews its Lease. See [`ClusterState::allocator_turns`].
    pub allocator_turns: usize,
    /// One decision for each VIP that has a Lease.
    pub vips: BTreeMap<IpAddr, VipDecision>,
    /// The peers that this node cannot reach. The caller must publish them in the node's heartbeat report.
    pub reachability: UnreachablePeers,
}

/// The timers of the decisions that concern no VIP.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NodeTimers {
    allocator: RateLimit,
    reachability: ReachabilityTimers,
}

impl NodeTimers {
    /// Returns the first time after `now` at which a timer can change one of those decisions.
    pub(crate) fn next_end(&self, now: Moment) -> Option<Moment> {
        self.allocator.next_end(now).into_iter().chain(self.reachability.next_end(now)).min()
    }
}

impl Election {
    /// Returns the decisions of those of `vips` that have a Lease.
    pub fn of(&self, vips: &BTreeSet<IpAddr>) -> impl Iterator<Item = (&IpAddr, &VipDecision)> {
        vips.iter().filter_map(|vip| self.vips.get_key_value(vip))
    }

    /// Updates everything but the VIPs' decisions, and advances `timers`.
    pub(crate) fn update_nodes(
        &mut self,
        state: &ClusterState,
        settings: &ElectionSettings,
        timers: &mut NodeTimers,
        now: Moment,
    ) {
        let holder = state.objects.allocator_lease.as_ref().and_then(|lease| lease.holder.as_ref());
        self.node_states = state.node_states(now);
        // An allocator that is leaving continues until another node takes over.
        self.is_allocator = holder == Some(&state.node_name) && is_member(state, &state.node_name, now);
        self.allocator_turns = state.allocator_turns(now);
        self.take_allocator = claim_allocator(state, self.allocator_turns, &mut timers.allocator, now);
        self.reachability = timers.reachability.update(state, settings.detection_time, now);
    }
}

/// The election result for one VIP, and this node's resulting actions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VipDecision {
    /// The current or incoming leader. `None` if no node announces the VIP.
    pub leader: Option<String>,
    /// The leader's election term. If this node takes over, this is the term of the new claim.
    pub term: u64,
    /// The local interfaces on which this node announces the VIP. Empty if another node is the leader.
    pub leader_links: BTreeSet<String>,
    /// The interfaces on which the datapath stays the leader for a `dsr` VIP, although none of them has carrier. The
    /// peers may not know of the outage, and the agent may be absent when it ends.
    pub unplugged_links: BTreeSet<String>,
    /// The interfaces on which this node would announce the VIP if it did not withhold it.
    pub withheld_links: BTreeSet<String>,
    /// The interfaces that must receive the Neighbor Solicitations for an IPv6 VIP that this node may have to announce.
    pub solicitation_links: BTreeSet<String>,
    /// `Ok` if this node takes over the VIP, and otherwise the reason that it does not. A node that takes over programs
    /// its datapath, sends gratuitous ARP, and then both updates the Lease and sends its claim to the other agents.
    pub take_over: Result<(), Refusal>,
    /// Whether this node must record its leadership in the VIP Lease.
    pub record: bool,
    /// Whether this node must clear the Lease's holder, because it is no longer the leader and has no successor.
    pub release: bool,
    pub reason: Reason,
}

impl Default for VipDecision {
    /// Returns the decision for a VIP that no Service uses.
    fn default() -> Self {
        Self {
            leader: None,
            term: 0,
            leader_links: BTreeSet::new(),
            unplugged_links: BTreeSet::new(),
            withheld_links: BTreeSet::new(),
            solicitation_links: BTreeSet::new(),
            take_over: Err(Refusal::NoSuccessor),
            record: false,
            release: false,
            reason: Reason::NoService,
        }
    }
}

impl VipDecision {
    /// Leaves a VIP that this node would announce without a leader, because another host may be using the address.
    pub(crate) fn withhold(&mut self, profile: &VipProfile) {
        self.withheld_links = std::mem::take(&mut self.leader_links);
        (self.leader, self.term) = (None, profile.term);
        (self.take_over, self.record) = (Err(Refusal::AddressConflict), false);
    }

    /// Whether this node is elected to announce the VIP, but does not because of a possible address conflict.
    #[must_use]
    pub fn is_withheld(&self) -> bool {
        !self.withheld_links.is_empty()
    }

    /// Returns the interfaces on which this node is elected to announce the VIP, even if it withholds it.
    #[must_use]
    pub fn elected_links(&self) -> &BTreeSet<String> {
        if self.is_withheld() { &self.withheld_links } else { &self.leader_links }
    }

    /// Whether the VIP has no active leader, as far as this node knows.
    #[must_use]
    pub fn is_vacant(&self) -> bool {
        self.leader.is_none() || self.reason == Reason::Vacant
    }
}

/// The reason that this node does not take over a VIP.
///
/// A [`Reason`] says why the VIP moves or stays, and is the same on all nodes that have the same state. A refusal is
/// about this node alone. The agent logs each change of it at debug level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// Another host may be using the VIP.
    AddressConflict,
    /// No node can take over. The decision's [`Reason`] says why.
    NoSuccessor,
    /// The leader is Suspect, but no other node has a usable endpoint.
    LeaderHasAllEndpoints,
    /// The VIP is in passthrough mode, and its leader's fault has lasted for less than 3 s.
    PassthroughDelay,
    /// The leader, which may be this node, has no reason to give up the VIP.
    LeaderStays,
    /// This node may not be the leader for any VIP.
    Ineligible(Ineligible),
    /// No policy selects this node with a working interface, it lacks a required local endpoint, or it has a drawback
    /// that another node does not have. See the modules `candidates` and `ranking`.
    NotCandidate,
    /// Another candidate ranks higher, or this node's turn has passed.
    NotItsTurn,
    /// This node reaches no peer, although one of them seems to be running.
    Isolated,
    /// The leader or another candidate would reach the VIP's endpoints at least as well.
    ReachesTooFewEndpoints,
    /// The leader is alive, and this node's watches may have missed changes.
    MayBeOutdated,
    /// The leader is alive and has only just taken over, perhaps because of a change that this node has not seen yet.
    RecentFailover,
    /// The leader is alive, and this node reports that it is impaired, or that its interface for the VIP is isolated.
    OwnFault,
    /// The leader is alive, and still reports this node as unreachable, so it would take the VIP back.
    SuspectedByLeader,
    /// VIPs fail back one at a time, and a Lease does not record this node's previous claim yet.
    FailBackInProgress,
    /// This node has taken over the VIP too often.
    RateLimited,
}

/// Whether this node takes over as the IP allocator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AllocatorClaim {
    /// It does, in this term.
    Term(u64),
    Refused(Refusal),
}

impl Default for AllocatorClaim {
    fn default() -> Self {
        Self::Refused(Refusal::NoSuccessor)
    }
}

/// The reason for a VIP's election result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Reason {
    /// The current leader keeps the VIP.
    LeaderStays,
    /// The VIP had no leader.
    Vacant,
    /// The leader is unresponsive, but keeps the VIP for now. Either it hosts all of the VIP's endpoints, or kube-proxy
    /// or Cilium forwards the VIP's traffic and a failover would reset the connections.
    LeaderSuspect,
    LeaderDead,
    LeaderIneligible,
    /// The former leader is alive, but another node reaches more of the VIP's endpoints.
    LeaderPartitioned,
    /// The VIP fails back to a node that its policy prefers.
    FailBack,
    /// The VIP moves to a node that has a ready endpoint.
    LocalEndpoint,
    /// This node reaches no peer and no gateway. It announces the VIP for its own endpoints without claiming it.
    SoleSurvivor,
    /// No Service uses the VIP.
    NoService,
    /// No `L2AnnouncementPolicy` selects any Service that uses the VIP.
    NoPolicy,
    /// No eligible node can announce the VIP.
    NoCandidate,
}

impl Reason {
    /// Returns the value used in JSON output and metric labels.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LeaderStays => "the current leader keeps the VIP",
            Self::Vacant => "the VIP had no leader",
            Self::LeaderSuspect => {
                "the leader is unreachable but keeps the VIP: either it hosts all endpoints, or kube-proxy or \
                 Cilium forwards the traffic, in which case failover happens only after 3 s"
            }
            Self::LeaderDead => "the former leader stopped responding",
            Self::LeaderIneligible => "the former leader is no longer eligible to announce the VIP",
            Self::LeaderPartitioned => "the former leader cannot reach the nodes that host the Service's endpoints",
            Self::FailBack => "the VIP failed back to a preferred node",
            Self::LocalEndpoint => "the former leader hosts no ready endpoint of the Service",
            Self::SoleSurvivor => "no other node is reachable, so this node serves the VIP from its own endpoints",
            Self::NoService => "no Service uses the VIP",
            Self::NoPolicy => "no L2AnnouncementPolicy selects the Service",
            Self::NoCandidate => "no node can announce the VIP; see the Service's Announced condition",
        })
    }
}

/// Whether `node` may be alive and has a Node object that is not being deleted.
fn is_member(state: &ClusterState, node: &str, now: Moment) -> bool {
    state.membership.may_be_alive(node, now) && state.objects.nodes.get(node).is_some_and(|object| !object.deleting)
}

/// Whether `node` is eligible to be the allocator.
fn may_allocate(state: &ClusterState, node: &str, now: Moment) -> bool {
    is_member(state, node, now)
        && state.membership.report_of(node).is_some_and(|report| !report.leaving)
        && !state.membership.agent_state(node).is_absent()
}

/// Decides whether this node takes over as the allocator. `turns` is the result of [`ClusterState::allocator_turns`].
fn claim_allocator(state: &ClusterState, turns: usize, rate_limit: &mut RateLimit, now: Moment) -> AllocatorClaim {
    let lease = state.objects.allocator_lease.as_ref();
    let (holder, term) = (lease.and_then(|lease| lease.holder.as_deref()), lease.map_or(0, |lease| lease.term));
    rate_limit.observe(term, now);
    if turns == 0 && holder.is_some_and(|holder| may_allocate(state, holder, now)) {
        return AllocatorClaim::Refused(Refusal::LeaderStays);
    }
    let nodes = state.membership.heartbeats().keys().map(String::as_str);
    let mut candidates: Vec<&str> =
        nodes.filter(|node| holder != Some(*node) && may_allocate(state, node, now)).collect();
    candidates.sort_unstable_by_key(|node| rendezvous::allocator_rank(node));
    candidates.truncate(turns.max(1));
    if !candidates.contains(&state.node_name.as_str()) {
        return AllocatorClaim::Refused(Refusal::NotItsTurn);
    }
    let suspected_since =
        holder.and_then(|holder| state.membership.suspected_since(holder)).filter(|since| *since <= now);
    match rate_limit.after_claim(term, suspected_since, now) {
        Ok(after) => *rate_limit = after,
        Err(refusal) => return AllocatorClaim::Refused(refusal),
    }
    AllocatorClaim::Term(term.saturating_add(1))
}
