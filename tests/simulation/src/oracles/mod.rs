//! The oracles: checks of the invariants that must hold in every simulation run. `docs/internals/failover.md` states
//! the same time limits and exceptions for users.
//!
//! Whether an invariant applies is decided from the injected faults and the simulated cluster, never from an agent's
//! own view.

mod availability;
mod binding;
mod cluster;
mod egress;
mod health;
mod passthrough;
mod rates;
mod routes;
mod traffic;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    time::Duration,
};

use announcer_core::forwarding::{Frontend, table_history::MaglevTable};
use announcer_schedule::{Fault, NodeId, WARM_UP, Watch};

pub(crate) use self::binding::Binding;
use self::{availability::MIN_AVOIDED_LOSS, rates::Rates};
use crate::{bgp_peer, lan::ROUTER, world::World};

/// Maximum time for traffic to recover from a fault.
pub(crate) const FAILOVER: Duration = Duration::from_millis(250);
/// Maximum time for traffic to recover during a network partition. The two sides may disagree about the next leader,
/// which then takes over only after the first candidate's time slot of one second.
const SPLIT_FAILOVER: Duration = Duration::from_millis(3_500);
/// Maximum time for traffic to recover in the slower cases: after a network partition or frame loss, when a node
/// rejoins, or when an agent has just stopped or started.
const SLOW_FAILOVER: Duration = Duration::from_millis(2_500);
/// Maximum time for a node that reaches no peer and no gateway to serve the LAN from its own pods.
const SOLE_SURVIVOR_FAILOVER: Duration = Duration::from_secs(5);
/// Maximum time for traffic to avoid a node with packet loss, and to return to it afterwards.
const LOSS_RECOVERY: Duration = Duration::from_secs(10);
/// Maximum time for new flows to avoid a node that cannot reach the router: the hold time, and the gateway probes.
const GATEWAY_LOSS_RECOVERY: Duration = bgp_peer::HOLD_TIME.saturating_add(Duration::from_secs(4));
/// Time by which slow reconciles, and the cooldown after each, may extend a recovery.
const SLOW_RECONCILE_DELAY: Duration = Duration::from_secs(4);
/// Maximum time for traffic to recover when liveness probes are unavailable: the heartbeat timeout plus one second.
const KEYLESS_FAILOVER: Duration = Duration::from_secs(26);

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Oracle {
    /// A connection was reset or reached another pod, although it would have survived on a static route to its pod.
    ConnectionReset,
    /// A Service's current Maglev table changed without a change in Kubernetes.
    TableChanged,
    /// A new connection failed although the time allowed for failover had passed.
    NewFlowFailed,
    /// A TCP segment was not delivered, although the node that received it from the router can reach the pod's node.
    ConnectionStalled,
    /// A UDP flow or a client with session affinity did not return to its original pod.
    BindingLost,
    /// A pod's outgoing flow did not have the VIP as its source, or a response did not reach that pod.
    EgressFailed,
    /// A client received no RST for a connection that its pod has lost.
    ResetMissing,
    /// After all faults have ended, a VIP does not have exactly one leader, a node is not in the state Up, the
    /// nodes' Maglev tables differ, or a Lease is missing or has the wrong holder.
    NotConverged,
    /// Leaders changed more often than the faults justify.
    Flapping,
    /// Leader changes, API writes, gratuitous ARPs or BGP UPDATEs exceeded their rate limit.
    RateExceeded,
    /// After all faults have ended, a VIP has the wrong ECMP next hops, or a node still sends UPDATEs.
    RoutesWrong,
    /// A VIP in passthrough mode left a working leader, which resets its connections.
    PassthroughMoved,
    /// A VIP in passthrough mode stayed on a leader without an agent, although its Service changed or the datapath
    /// timeout is about to end.
    PassthroughStuck,
    /// No connection to a Service has succeeded for 30 s, and no agent reports the Service as unhealthy.
    OutageNotReported,
    /// After all faults have ended, an agent has a finding, or a Service is marked as unreachable.
    FalseFinding,
    /// The allocator took an IP from a Service of the schedule. No fault or edit gives it a reason to.
    AddressReleased,
    /// Nothing is pending in an agent, but planning all VIPs again would change its plan or its maps, or an IP
    /// allocation run that is not scheduled would plan a write.
    PlanOutdated,
    DuplicateAddress,
    TooManyHops,
    BusyLoop,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(crate) oracle: Oracle,
    pub(crate) at: Duration,
    details: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {} ms: {}", self.oracle, self.at.as_millis(), self.details)
    }
}

/// The history of a simulation run that the invariant checks need.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// The last time at which a fault began or ended, or a Kubernetes object was edited.
    pub(crate) changed_at: Duration,
    /// The last time at which a fault began or ended.
    fault_changed_at: Duration,
    /// When each node was last paused.
    pub(crate) paused_at: Vec<Duration>,
    /// The time by which traffic must have recovered from all faults so far.
    recovered_at: Duration,
    /// The last time at which any node's agent stopped or became ready.
    agent_changed_at: Duration,
    /// The last time at which a fault with random frame loss was active, or `None` if there has been none.
    lossy_at: Option<Duration>,
    /// The pairs of nodes that are partitioned from each other, or that may not have detected the end of a partition
    /// yet. The value is the last time at which the two nodes could not reach each other.
    splits: BTreeMap<(NodeId, NodeId), Duration>,
    nodes: Vec<NodeHistory>,
    /// The most recent holder of each VIP's Lease, used to count leader changes.
    holders: BTreeMap<IpAddr, String>,
    moves: usize,
    /// For each VIP, the node from which an announcement last took it, and when.
    taken_from: BTreeMap<IpAddr, (NodeId, Duration)>,
    pub(crate) rates: Rates,
    /// The last time at which probes were filtered or misrouted.
    probes_blocked_at: Duration,
    /// For each Service, the last time at which it had no VIP.
    pending_at: BTreeMap<usize, Duration>,
    /// For each Service whose last new connection failed, the time since which all of them have failed.
    failing_since: BTreeMap<usize, Duration>,
    /// The last time at which the agents reported every lasting outage.
    outages_reported_at: Duration,
    /// The VIPs that had two leaders at the last check.
    overlapping: BTreeSet<IpAddr>,
}

#[derive(Debug, Clone, Default)]
struct NodeHistory {
    /// Whether the node's agent is running and has programmed the BPF maps.
    has_agent: bool,
    /// The last time at which the node's agent was not running or had not programmed the BPF maps yet.
    agentless_at: Duration,
    /// The last time at which the node's agent was running and had programmed the BPF maps.
    agent_at: Duration,
    /// The last time at which the node lost frames at random, or could not have noticed the end of that loss.
    lossy_at: Option<Duration>,
    /// The last time at which the node was drained or excluded by a label.
    excluded_at: Duration,
    /// The last time at which the node may have failed to answer probes.
    unresponsive_at: Duration,
    /// The last time at which the node was unable to write its maps.
    maps_failed_at: Duration,
    /// The last time at which the node lacked the clients' network or the API server.
    uninformed_at: Duration,
    /// The last time at which the node was healthy, as defined by [`World::is_healthy`].
    healthy_at: Duration,
    unhealthy_at: Duration,
    /// When the node's last outage began.
    failed_at: Duration,
    /// For each Service, the last time at which the node lacked its current endpoints.
    outdated_at: BTreeMap<usize, Duration>,
    /// For each Service whose current endpoints the node lacks, the time of the first change that it has missed.
    outdated_since: BTreeMap<usize, Duration>,
    newest_tables: BTreeMap<Frontend, MaglevTable>,
    /// The last trace line printed for the node's view of its peers, VIPs and Maglev tables.
    traced: String,
}

impl Observations {
    pub(crate) fn new(nodes: usize) -> Self {
        let (paused_at, nodes) = (vec![Duration::ZERO; nodes], vec![NodeHistory::default(); nodes]);
        Self { paused_at, nodes, recovered_at: WARM_UP / 2, ..Self::default() }
    }
}

impl World {
    /// Records an invariant violation, which ends the simulation run.
    pub(crate) fn violate(&mut self, oracle: Oracle, details: String) {
        if self.playback.oracle.is_none_or(|only| only == oracle) {
            self.violation.get_or_insert(Violation { oracle, at: self.now, details });
        }
    }

    /// Extends the deadline by which traffic must recover, because a fault has begun or ended.
    pub(crate) fn on_fault_changed(&mut self, fault: Fault, begins: bool) {
        self.observe();
        self.observations.changed_at = self.now;
        self.observations.fault_changed_at = self.now;
        self.observations.rates.count_fault();
        let is_outage = matches!(
            fault,
            Fault::Silence(_)
                | Fault::Unplug(_)
                | Fault::Pause(_)
                | Fault::PauseWithClockJump(_)
                | Fault::SwitchOff
                | Fault::Loss(..)
        );
        if self.has_unwitnessed_failure() || !begins && is_outage && self.has_unobserved_failure() {
            return self.allow_recovery(KEYLESS_FAILOVER);
        }
        let is_slow = match fault {
            Fault::Split(..) | Fault::OneWay(..) | Fault::SwitchOff | Fault::RouterDown => true,
            Fault::Loss(..) => return self.allow_recovery(LOSS_RECOVERY),
            // A returning node must be probed and, with BGP, connect to the router.
            Fault::Silence(_) | Fault::Unplug(_) | Fault::Pause(_) | Fault::PauseWithClockJump(_) => !begins,
            Fault::PowerLoss(_) => false,
            Fault::CutRouter(_) if begins => return self.allow_recovery(GATEWAY_LOSS_RECOVERY),
            Fault::CutRouter(_) => true,
            // The router has removed the node's routes, and the agent must reconnect.
            Fault::StallAgent(node)
                if !begins && self.schedule.bgp && !self.router.bgp.is_within_hold_time(node, self.now) =>
            {
                true
            }
            Fault::FilterEtherType | Fault::MisrouteProbes => return self.allow_recovery(KEYLESS_FAILOVER),
            // Without probes, failover depends on the API server.
            Fault::ApiDown | Fault::ApiHang | Fault::CutApi(_) | Fault::StallWatch(..) | Fault::DelayWatch(..)
                if self.schedule.keyless =>
            {
                true
            }
            _ => return,
        };
        if self.has_split() {
            return self.allow_recovery(SPLIT_FAILOVER);
        }
        let has_agent_changed = self.now - self.observations.agent_changed_at < SLOW_FAILOVER;
        let is_slow = is_slow || has_agent_changed;
        self.allow_recovery(if is_slow { SLOW_FAILOVER } else { FAILOVER });
    }

    fn allow_recovery(&mut self, time: Duration) {
        let mut time = if self.schedule.keyless { KEYLESS_FAILOVER } else { time };
        if self.lossy_nodes().next().is_some() {
            time = time.max(LOSS_RECOVERY);
        }
        if self.lacks_witness() {
            time = time.max(SOLE_SURVIVOR_FAILOVER);
        }
        if self.schedule.bgp {
            time += bgp_peer::INSTALL_DELAY;
        }
        time += self.reconcile_delay();
        self.observations.recovered_at = self.observations.recovered_at.max(self.now + time);
    }

    fn reconcile_delay(&self) -> Duration {
        if self.faults.any(|fault| matches!(fault, Fault::SlowReconcile(_))) {
            SLOW_RECONCILE_DELAY
        } else {
            Duration::ZERO
        }
    }

    /// Whether neither the router nor a second node can show a node that its own interface works.
    fn lacks_witness(&self) -> bool {
        self.faults.has(Fault::RouterDown) && (0..self.nodes.len()).filter(|node| self.is_reachable(*node)).count() < 2
    }

    /// Returns the nodes that lose frames at random, or may not have noticed the end of that loss yet.
    fn lossy_nodes(&self) -> impl Iterator<Item = NodeId> {
        (0..self.nodes.len()).filter(|node| self.is_lossy(*node))
    }

    fn is_lossy(&self, node: NodeId) -> bool {
        self.observations.nodes[node].lossy_at.is_some_and(|at| self.now - at < LOSS_RECOVERY)
    }

    fn are_probes_blocked(&self) -> bool {
        self.faults.has(Fault::FilterEtherType) || self.faults.has(Fault::MisrouteProbes)
    }

    /// Records each node's current health and agent state for the invariant checks.
    pub(crate) fn observe(&mut self) {
        if self.faults.any(|fault| matches!(fault, Fault::Loss(..))) || self.are_probes_blocked() {
            self.observations.lossy_at = Some(self.now);
        }
        if self.are_probes_blocked() {
            self.observations.probes_blocked_at = self.now;
        }
        self.observe_splits();
        for node in 0..self.nodes.len() {
            let has_agent = self.nodes[node].running_agent().is_some_and(|agent| agent.driver.is_programmed())
                && !self.faults.has(Fault::FailMapWrites(node));
            if self.faults.loss_percent(node) > 0 || self.is_lossy(node) && !self.is_reachable(node) {
                self.observations.nodes[node].lossy_at = Some(self.now);
            }
            if self.faults.has(Fault::FailMapWrites(node)) {
                self.observations.nodes[node].maps_failed_at = self.now;
            }
            // An agent that has missed the end of an exclusion keeps acting on it.
            let may_seem_excluded = self.faults.has_late_watch(Watch::Nodes)
                && self.now - self.observations.nodes[node].excluded_at < FAILOVER;
            if self.faults.has(Fault::Drain(node)) || self.faults.has(Fault::Exclude(node)) || may_seem_excluded {
                self.observations.nodes[node].excluded_at = self.now;
            }
            if !self.is_reachable(node) || self.is_split(node) || self.faults.loss_percent(node) >= MIN_AVOIDED_LOSS {
                self.observations.nodes[node].unresponsive_at = self.now;
            }
            self.observe_endpoints(node);
            let is_healthy = self.is_healthy(node);
            let is_recovering = self.now < self.observations.recovered_at;
            let is_impaired =
                (0..self.nodes.len()).any(|node| self.observations.nodes[node].unhealthy_at + FAILOVER > self.now);
            let is_uninformed = self.is_uninformed(node);
            let history = &mut self.observations.nodes[node];
            if is_uninformed {
                history.uninformed_at = self.now;
            }
            *(if has_agent { &mut history.agent_at } else { &mut history.agentless_at }) = self.now;
            if !is_healthy {
                history.failed_at = history.healthy_at;
            }
            *(if is_healthy { &mut history.healthy_at } else { &mut history.unhealthy_at }) = self.now;
            // An agent that stops together with its node is covered by that fault's recovery time.
            if std::mem::replace(&mut history.has_agent, has_agent) != has_agent
                && self.faults.reach_each_other(node, ROUTER)
            {
                self.observations.agent_changed_at = self.now;
                // The BGP speaker may have to reconnect after an outage during its absence.
                let needs_session = self.schedule.bgp && has_agent && self.router.bgp.has_no_routes();
                if is_recovering || is_impaired || needs_session {
                    self.allow_recovery(SLOW_FAILOVER);
                }
            }
            if self.playback.is_traced {
                self.trace_view(node);
            }
        }
    }

    /// Updates the set of partitioned node pairs. A pair stays in the set until both nodes have had time to notice that
    /// the partition has ended.
    fn observe_splits(&mut self) {
        let mut splits = std::mem::take(&mut self.observations.splits);
        for fault in &self.faults.0 {
            if let Fault::Split(a, b) | Fault::OneWay(a, b) = *fault {
                splits.insert((a, b), self.now);
            }
        }
        splits.retain(|&(a, b), apart_at| {
            if !self.is_reachable(a) || !self.is_reachable(b) {
                *apart_at = self.now;
            }
            self.now - *apart_at < SLOW_FAILOVER
        });
        self.observations.splits = splits;
    }

    /// Whether two nodes are partitioned from each other, one of them has failed, and no third node can report the
    /// failure.
    ///
    /// The surviving node then detects the failure only when the failed node's heartbeat Lease expires.
    fn has_unwitnessed_failure(&self) -> bool {
        self.observations.splits.keys().any(|&(a, b)| {
            let is_witness =
                |node| node != a && node != b && self.is_reachable(node) && self.observations.nodes[node].has_agent;
            let has_failed = !self.is_reachable(a) || !self.is_reachable(b);
            has_failed && !(0..self.nodes.len()).any(is_witness)
        })
    }

    /// Whether the node's datapath runs and exchanges frames with the router, and no partition or frame loss affects
    /// the node.
    fn is_healthy(&self, node: NodeId) -> bool {
        self.is_reachable(node) && !self.is_split(node) && !self.is_lossy(node)
    }

    fn is_split(&self, node: NodeId) -> bool {
        self.faults.any(|fault| matches!(fault, Fault::Split(a, b) | Fault::OneWay(a, b) if a == node || b == node))
    }

    /// Whether the node's datapath is running and can exchange frames with the router.
    fn is_reachable(&self, node: NodeId) -> bool {
        self.faults.reach_each_other(node, ROUTER) && self.nodes[node].is_forwarding(self.now)
    }

    /// Whether a node has failed without any reachable node being able to confirm the failure.
    ///
    /// This is the case if the reachable nodes do not form a majority, and each of them has had an outage of its own
    /// since the node failed. These nodes receive the failed node's last Lease updates late, and cannot distinguish its
    /// failure from a network partition.
    fn has_unobserved_failure(&self) -> bool {
        let nodes = &self.observations.nodes;
        let (reachable, failed): (Vec<_>, Vec<_>) = (0..nodes.len()).partition(|node| self.is_reachable(*node));
        let is_unobserved =
            |node: &NodeId| reachable.iter().all(|other| nodes[*other].unhealthy_at > nodes[*node].failed_at);
        !reachable.is_empty() && reachable.len() <= failed.len() && failed.iter().any(is_unobserved)
    }

    fn has_split(&self) -> bool {
        self.faults.any(|fault| matches!(fault, Fault::Split(..) | Fault::OneWay(..)))
    }
}
