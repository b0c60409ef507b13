//! Reduces the evidence about the nodes' health to verdicts.
//!
//! The evidence changes with every heartbeat, and what it means changes as time passes. The verdicts change only when
//! an election or a route may have to, so equal verdicts mean that no VIP needs a new plan.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
    time::Duration,
};

use super::{
    ElectionSettings, agentless_leader,
    eligibility::{Ineligible, may_lead},
};
use crate::state::{
    AgentState, ClusterState, Liveness, Moment, NodeReport, NodeState, ProxyState, ReportedSession, UnreachablePeers,
    timers::PASSTHROUGH_FAILOVER_DELAY,
};

/// How long a node may be starting before its state is reported as the reason why a VIP is not announced.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How long a node may be Suspect before that is reported as the reason why a VIP is not announced.
const SUSPECT_GRACE_PERIOD: Duration = Duration::from_secs(4);

/// What this node currently concludes about itself and its peers. [`membership`](crate::state::membership) defines the
/// conditions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Verdicts {
    pub(crate) nodes: BTreeMap<String, NodeVerdict>,
    pub(super) is_isolated: bool,
    pub(super) may_be_sole_survivor: bool,
    pub(super) is_view_current: bool,
    /// Whether this node's watches may have missed changes.
    pub(super) may_be_outdated: bool,
    pub(crate) is_watch_confirmed: bool,
    /// Whether this node reaches no other host.
    ///
    /// Only a reply ends a Dead verdict. A node that loses the network just after its peers have fallen silent
    /// therefore keeps its verdicts, and notices the loss only because its gateways stop answering too.
    pub(super) is_cut_off: bool,
    pub(super) lost_all_peers_at: Option<Moment>,
    pub(super) rejoined_at: Moment,
    /// Whether a node is starting, is leaving or has only just failed, so that a VIP without a candidate may soon have
    /// one.
    pub(super) is_settling: bool,
}

/// The verdicts on one node, and the parts of its report that change with other nodes' failures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeVerdict {
    pub(crate) state: Option<NodeState>,
    pub(crate) eligibility: Result<(), Ineligible>,
    pub(crate) agent: AgentState,
    pub(super) proxy: ProxyState,
    pub(super) answers_probes: bool,
    pub(super) is_alive: bool,
    pub(super) may_be_alive: bool,
    pub(super) is_impaired: bool,
    /// When the node became Suspect. `None` while it is alive.
    pub(super) suspected_since: Option<Moment>,
    /// See [`silent_since`].
    pub(super) silent_since: Option<Moment>,
    /// Whether the node has been silent for less than the failover delay of a passthrough VIP.
    pub(crate) is_briefly_suspect: bool,
    /// See [`agentless_leader::absent_since`].
    pub(super) agentless_since: Option<Moment>,
    pub(crate) reachability: UnreachablePeers,
    /// The names of the node's Established BGP sessions.
    pub(crate) sessions: BTreeSet<String>,
    pub(crate) is_bgp_connecting: bool,
}

impl Verdicts {
    pub(crate) fn of(state: &ClusterState, settings: &ElectionSettings, now: Moment) -> Self {
        let membership = &state.membership;
        let verdict = |node: &String| (node.clone(), NodeVerdict::of(state, node, settings, now));
        let is_settling = |node: &String| {
            may_lead(state, node, now) == Err(Ineligible::Leaving)
                || grace_end(state, node, now).is_some_and(|end| now < end)
        };
        Self {
            nodes: membership.known_nodes().map(verdict).collect(),
            is_isolated: membership.is_isolated(now),
            may_be_sole_survivor: membership.may_be_sole_survivor(now),
            is_view_current: membership.is_view_current_at(now),
            may_be_outdated: settings.may_be_outdated || !membership.is_view_current_at(now),
            is_watch_confirmed: membership.is_watch_confirmed(now),
            is_cut_off: membership.may_be_isolated(now) && state.host.has_lost_gateway(),
            lost_all_peers_at: membership.lost_all_peers_at(),
            rejoined_at: membership.rejoined_at(),
            is_settling: membership.heartbeats().keys().any(is_settling),
        }
    }

    /// Returns the verdicts on the node `name`, which need not exist.
    pub(crate) fn node(&self, name: &str) -> &NodeVerdict {
        static GONE: LazyLock<NodeVerdict> = LazyLock::new(|| {
            NodeVerdict::of(&ClusterState::default(), "gone", &ElectionSettings::default(), Moment::default())
        });
        self.nodes.get(name).unwrap_or(&GONE)
    }
}

impl NodeVerdict {
    fn of(state: &ClusterState, node: &str, settings: &ElectionSettings, now: Moment) -> Self {
        let (membership, unreported) = (&state.membership, NodeReport::default());
        let report = membership.report_of(node).unwrap_or(&unreported);
        let established = report.bgp_sessions.iter().filter(|(_, session)| **session == ReportedSession::Established);
        let silent_since = silent_since(state, node, now);
        Self {
            state: state.node_state(node, now),
            eligibility: may_lead(state, node, now).map(drop),
            agent: membership.agent_state(node),
            proxy: state.proxy_of(node),
            answers_probes: membership.datapath_of(node).liveness == Liveness::Alive,
            is_alive: membership.is_alive(node, now),
            may_be_alive: membership.may_be_alive(node, now),
            is_impaired: membership.is_impaired(node),
            suspected_since: membership.suspected_since(node).filter(|since| *since <= now),
            silent_since,
            is_briefly_suspect: silent_since.is_some_and(|since| now < since + PASSTHROUGH_FAILOVER_DELAY),
            agentless_since: agentless_leader::absent_since(state, node, settings, now),
            reachability: report.reachability.clone(),
            sessions: established.map(|(name, _)| name.clone()).collect(),
            is_bgp_connecting: report.is_bgp_connecting,
        }
    }
}

/// Returns the first time after `now` at which a timeout can change a verdict, or whose turn it is to become the
/// allocator.
#[must_use]
pub fn next_verdict_timeout(state: &ClusterState, settings: &ElectionSettings, now: Moment) -> Option<Moment> {
    let of_node = |node: &String| {
        let end_of_brief_suspicion = silent_since(state, node, now).map(|since| since + PASSTHROUGH_FAILOVER_DELAY);
        [end_of_brief_suspicion, grace_end(state, node, now), agentless_leader::deadline(state, node, settings)]
    };
    let of_nodes = state.membership.heartbeats().keys().flat_map(of_node);
    of_nodes
        .chain([state.next_liveness_timeout(now), state.next_allocator_turn(now)])
        .flatten()
        .filter(|at| now < *at)
        .min()
}

/// Returns since when `node` has been Suspect because it does not answer probes. An expired heartbeat does not count,
/// because it takes much longer than the failover delay.
fn silent_since(state: &ClusterState, node: &str, now: Moment) -> Option<Moment> {
    if !state.membership.has_dead_verdict(node) || state.node_state(node, now) != Some(NodeState::Suspect) {
        return None;
    }
    state.membership.suspected_since(node)
}

/// Returns until when `node`, which is starting or has failed, is expected to become eligible.
fn grace_end(state: &ClusterState, node: &str, now: Moment) -> Option<Moment> {
    match may_lead(state, node, now) {
        Err(Ineligible::NotReady) => Some(state.membership.heartbeats().get(node)?.first_seen + STARTUP_GRACE_PERIOD),
        // The node may recover from a link flap. Its Lease is no evidence, because it may use another interface.
        Err(Ineligible::Dead) => Some(state.membership.suspected_since(node)? + SUSPECT_GRACE_PERIOD),
        _ => None,
    }
}
