//! The oracles: what must hold in every run. `docs/concepts/failover.md` states the same bounds and exceptions for users.
//!
//! An oracle decides from the faults and the modelled cluster whether its bound applies, never from an agent's opinion.

mod cluster;
mod traffic;

use std::{collections::BTreeMap, fmt, net::IpAddr, time::Duration};

use announcer_core::forwarding::{Frontend, table_history::Table};

use crate::{
    generate::WARM_UP,
    lan::ROUTER,
    schedule::{Fault, NodeId},
    world::World,
};

/// Time within which traffic recovers from a fault.
const FAILOVER: Duration = Duration::from_millis(250);
/// The same after a split, or if an agent has just stopped or started.
const SLOW_FAILOVER: Duration = Duration::from_millis(2_500);
/// The same without probes: the heartbeat timeout, plus a second.
const KEYLESS_FAILOVER: Duration = Duration::from_secs(26);

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Oracle {
    /// A connection was reset or reached another pod, although its twin on a static route survives.
    ConnectionReset,
    /// A newest Maglev table changed without a change in Kubernetes.
    TableChanged,
    /// A new connection failed later than the failover time after a fault.
    NewFlowFailed,
    /// A connection's segment was not delivered, although its entry node reaches its pod's node.
    ConnectionStalled,
    /// A UDP flow or a sticky client did not return to its pod.
    BindingLost,
    /// A connection whose pod no longer has it was not reset.
    ResetMissing,
    /// After healing, a VIP does not have exactly one leader, a node is not Up, or the tables differ.
    NotConverged,
    /// Leaders changed more often than the faults justify.
    Flapping,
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

/// The history that the oracles need.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// When a fault last began or ended, or an operator changed an object.
    pub(crate) changed_at: Duration,
    /// When each node was last paused.
    pub(crate) paused_at: Vec<Duration>,
    /// When the recovery time of all past faults ends.
    recovered_at: Duration,
    /// When a node's agent last stopped or became ready.
    agent_changed_at: Duration,
    nodes: Vec<NodeHistory>,
    /// The node that each VIP's Lease last named.
    holders: BTreeMap<IpAddr, String>,
    moves: usize,
}

#[derive(Debug, Clone, Default)]
struct NodeHistory {
    /// Whether the agent runs and has programmed the maps.
    has_agent: bool,
    /// When the node was last healthy, and when it was last not. See [`World::is_healthy`].
    healthy_at: Duration,
    unhealthy_at: Duration,
    /// The resource version of the EndpointSlices that the node has, and when it last received a change.
    endpoints: (usize, Duration),
    newest_tables: BTreeMap<Frontend, Table>,
    /// The last trace line about the node's view.
    traced: String,
}

impl Observations {
    pub(crate) fn new(nodes: usize) -> Self {
        let (paused_at, nodes) = (vec![Duration::ZERO; nodes], vec![NodeHistory::default(); nodes]);
        Self { paused_at, nodes, recovered_at: WARM_UP / 2, ..Self::default() }
    }
}

impl World {
    /// Records a violation, which ends the run.
    pub(crate) fn violate(&mut self, oracle: Oracle, details: String) {
        if self.playback.oracle.is_none_or(|only| only == oracle) {
            self.violation.get_or_insert(Violation { oracle, at: self.now, details });
        }
    }

    /// Starts the recovery time of a fault that has begun or ended.
    pub(crate) fn on_fault_changed(&mut self, fault: Fault, begins: bool) {
        self.observe();
        self.observations.changed_at = self.now;
        let is_slow = match fault {
            Fault::Split(..) | Fault::OneWay(..) | Fault::SwitchOff | Fault::Loss(..) => true,
            // A returning node must be probed and, with BGP, connect to the router.
            Fault::Silence(_) | Fault::Unplug(_) | Fault::Pause(_) | Fault::PauseWithClockJump(_) => !begins,
            Fault::PowerLoss(_) => false,
            Fault::FilterEtherType => return self.allow_recovery(KEYLESS_FAILOVER),
            _ => return,
        };
        let has_agent_changed =
            self.now - self.observations.agent_changed_at < SLOW_FAILOVER && !matches!(fault, Fault::PowerLoss(_));
        let is_slow = is_slow || has_agent_changed || self.has_split();
        self.allow_recovery(if is_slow { SLOW_FAILOVER } else { FAILOVER });
    }

    fn allow_recovery(&mut self, time: Duration) {
        let time = if self.schedule.keyless { KEYLESS_FAILOVER } else { time };
        self.observations.recovered_at = self.observations.recovered_at.max(self.now + time);
    }

    /// Updates the nodes' histories.
    pub(crate) fn observe(&mut self) {
        for node in 0..self.nodes.len() {
            let has_agent = self.nodes[node].running_agent().is_some_and(|agent| agent.controller.is_programmed());
            let is_healthy = self.is_healthy(node);
            let is_recovering = self.now < self.observations.recovered_at;
            let is_impaired =
                (0..self.nodes.len()).any(|node| self.observations.nodes[node].unhealthy_at + FAILOVER > self.now);
            let history = &mut self.observations.nodes[node];
            *(if is_healthy { &mut history.healthy_at } else { &mut history.unhealthy_at }) = self.now;
            // An agent that stops together with its node is covered by that fault's recovery time.
            if std::mem::replace(&mut history.has_agent, has_agent) != has_agent
                && self.faults.reach_each_other(node, ROUTER)
            {
                self.observations.agent_changed_at = self.now;
                if is_recovering || is_impaired {
                    self.allow_recovery(SLOW_FAILOVER);
                }
            }
            if self.playback.is_traced {
                self.trace_view(node);
            }
        }
    }

    /// Whether the node's datapath runs and exchanges frames with the router and with every node that the router reaches.
    fn is_healthy(&self, node: NodeId) -> bool {
        let is_split = |fault| matches!(fault, Fault::Split(a, b) | Fault::OneWay(a, b) if a == node || b == node);
        self.is_reachable(node)
            && !self.faults.any(|fault| is_split(fault) || matches!(fault, Fault::Loss(n, _) if n == node))
    }

    /// Whether the node's datapath runs and exchanges frames with the router.
    fn is_reachable(&self, node: NodeId) -> bool {
        self.faults.reach_each_other(node, ROUTER) && self.nodes[node].is_forwarding(self.now)
    }

    fn has_split(&self) -> bool {
        self.faults.any(|fault| matches!(fault, Fault::Split(..) | Fault::OneWay(..)))
    }
}
