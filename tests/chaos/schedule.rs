//! The faults that chaos tests inject, and the generation of random fault schedules.

use std::{fmt, ops::Range, time::Duration};

use announcer_core::names::{KIND_ALLOCATOR, KIND_NODE, KIND_VIP};

use super::services::Service;
use crate::{cluster::Carrier, kube::ApiFault, packets::random::Random};

/// The number of a node in the test cluster, starting at 1.
pub(super) type NodeNumber = u8;

/// Minimum duration at which a chaos test becomes a soak test, which also checks resource usage.
const MIN_SOAK: Duration = Duration::from_secs(600);
/// The node whose agent runs without interruption in a soak test, because a restart would hide a leak.
pub(super) const SOAKED_NODE: NodeNumber = 1;

/// Interval between bursts of faults. Faults are grouped in bursts so that they overlap, and so that the cluster has
/// time to recover in between.
const BURST_INTERVAL: Duration = Duration::from_secs(30);
/// Length of the window, in milliseconds, in which all faults of a burst start.
const BURST_LENGTH_MS: usize = 12_000;
/// The possible durations of a random fault, in milliseconds. They include values both below and above the agent's
/// timeouts.
const LENGTHS_MS: [u64; 12] = [100, 150, 200, 400, 1_000, 2_000, 3_500, 5_000, 9_000, 12_000, 16_000, 20_000];

/// A fault that stays in effect for the duration of its [`Episode`]. Any faults may overlap, even on the same node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The node's switch port drops all frames, while the link stays up.
    Gap(NodeNumber),
    CableOut(NodeNumber),
    /// A partial network partition: the two nodes cannot reach each other, but both can reach all other hosts.
    Split(NodeNumber, NodeNumber),
    /// The node's switch port drops frames at random, in both directions.
    Loss {
        node: NodeNumber,
        percent: u8,
    },
    /// The node loses power, and boots when the fault ends. Its pinned BPF objects, run directory and conntrack state
    /// are lost, as are the connections of its pods.
    PowerLoss(NodeNumber, Carrier),
    /// The agent is killed, and is restarted when the fault ends. If the node boots after a power loss while this fault
    /// is still active, the agent is not started at boot.
    AgentKilled {
        node: NodeNumber,
        empties_run_dir: bool,
    },
    /// The agent is paused with SIGSTOP.
    AgentStalled(NodeNumber),
    /// The API server is unavailable to the agents. The test can still change objects.
    ApiOutage(ApiFault),
    /// When the fault starts, all Leases whose `announcer.dev/kind` label has this value are deleted. They are deleted
    /// only once.
    LeasesDeleted(&'static str),
    /// The node's pod is removed from the Service's EndpointSlice, but keeps running.
    EndpointRemoved(Service, NodeNumber),
    /// The node's pod is added to the Service's EndpointSlice.
    EndpointAdded(Service, NodeNumber),
    /// An additional Service, `extra-<number>`, exists for the duration of the fault and needs an IP address.
    ExtraService(u8),
    /// The node has booted, but its agent is not ready yet. This fault is never scheduled; it is only recorded in the
    /// history.
    Booting(NodeNumber),
    /// The agent has started but is not ready yet. This fault is never scheduled; it is only recorded in the history.
    AgentStarting(NodeNumber),
}

impl Fault {
    /// Returns the node that this fault makes unreachable, if any.
    pub(super) fn unreachable_node(self) -> Option<NodeNumber> {
        match self {
            Self::Gap(node) | Self::CableOut(node) | Self::PowerLoss(node, _) | Self::Booting(node) => Some(node),
            _ => None,
        }
    }

    /// Returns the node whose agent is not working during this fault, if any. The node's datapath may still forward
    /// packets.
    pub(super) fn agentless_node(self) -> Option<NodeNumber> {
        match self {
            Self::AgentKilled { node, .. } | Self::AgentStalled(node) | Self::AgentStarting(node) => Some(node),
            _ => None,
        }
    }

    /// Whether this fault powers off `node`.
    pub(super) fn powers_off(self, node: NodeNumber) -> bool {
        matches!(self, Self::PowerLoss(off, _) if off == node)
    }

    fn random(random: &mut Random, nodes: u8) -> Self {
        let numbers: Vec<NodeNumber> = (1..=nodes).collect();
        let node = *random.of(&numbers);
        match random.below(20) {
            0..=3 => Self::Gap(node),
            4..=5 => Self::CableOut(node),
            6 => Self::Split(node, (node - 1 + *random.of(&numbers[..numbers.len() - 1])) % nodes + 1),
            7 => Self::Loss { node, percent: *random.of(&[5, 10, 30, 60]) },
            8..=9 => Self::PowerLoss(node, *random.of(&[Carrier::Lost, Carrier::Kept])),
            10..=12 => Self::AgentKilled { node, empties_run_dir: random.one_in(3) },
            13 => Self::AgentStalled(node),
            14 => Self::ApiOutage(*random.of(&[ApiFault::Refuses, ApiFault::Silent])),
            15 => Self::LeasesDeleted(random.of::<&str>(&[KIND_VIP, KIND_VIP, KIND_NODE, KIND_ALLOCATOR])),
            16..=18 => match *random.of(&Service::all(nodes)) {
                service if service.has_pod_on(node) => Self::EndpointRemoved(service, node),
                service => Self::EndpointAdded(service, node),
            },
            _ => Self::ExtraService(node),
        }
    }
}

/// A fault and the period in which it is active, relative to the start of the test round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Episode {
    pub(super) during: Range<Duration>,
    pub(super) fault: Fault,
}

impl Episode {
    /// Creates an episode in which `fault` is active during the given range of seconds.
    pub(super) fn new(seconds: Range<f64>, fault: Fault) -> Self {
        Self { during: Duration::from_secs_f64(seconds.start)..Duration::from_secs_f64(seconds.end), fault }
    }
}

impl fmt::Display for Episode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Range { start, end } = self.during;
        write!(f, "{:8.2} s to {:7.2} s  {:?}", start.as_secs_f64(), end.as_secs_f64(), self.fault)
    }
}

/// The plan of a chaos test: the cluster's configuration and the faults to inject into it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Schedule {
    /// Number of nodes.
    pub(super) nodes: u8,
    /// The node that is the leader of every VIP at the start, or `None` to let the election choose.
    pub(super) leader: Option<NodeNumber>,
    pub(super) is_soak: bool,
    pub(super) episodes: Vec<Episode>,
}

impl Schedule {
    /// Generates a random fault schedule from `seed`. All faults end within `duration`.
    pub(super) fn random(seed: u64, duration: Duration) -> Self {
        // `Random` ignores the lowest bit of its seed, so consecutive seeds select the stream instead.
        let mut random = Random::new(0, seed);
        let nodes = *random.of(&[3, 4, 5]);
        let leader = *random.of(&[None, None, Some(1), Some(2)]);
        let is_soak = duration >= MIN_SOAK;
        let mut episodes = Vec::new();
        for burst in (0..).map(|number| BURST_INTERVAL * number).take_while(|burst| *burst < duration) {
            for _ in 0..4 + random.below(4) {
                let start = burst + Duration::from_millis(random.below(BURST_LENGTH_MS) as u64);
                let end = start + Duration::from_millis(*random.of(&LENGTHS_MS));
                let fault = Fault::random(&mut random, nodes);
                episodes.push(Episode { during: start..end, fault });
                if let Fault::PowerLoss(node, _) = fault
                    && random.one_in(2)
                {
                    let agent_start = end + Duration::from_millis(*random.of(&LENGTHS_MS));
                    let fault = Fault::AgentKilled { node, empties_run_dir: false };
                    episodes.push(Episode { during: start..agent_start, fault });
                }
            }
        }
        let stops_soaked_agent =
            |fault: Fault| fault.powers_off(SOAKED_NODE) || fault.agentless_node() == Some(SOAKED_NODE);
        episodes.retain(|episode| episode.during.start < duration && !(is_soak && stops_soaked_agent(episode.fault)));
        episodes.iter_mut().for_each(|episode| episode.during.end = episode.during.end.min(duration));
        episodes.sort_by_key(|episode| episode.during.start);
        Self { nodes, leader, is_soak, episodes }
    }

    /// Returns the time at which the last fault ends.
    pub(super) fn length(&self) -> Duration {
        self.episodes.iter().map(|episode| episode.during.end).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THREE_MINUTES: Duration = Duration::from_secs(180);

    #[test]
    fn same_seed_gives_same_fault_schedule() {
        for seed in 0..20 {
            assert_eq!(Schedule::random(seed, THREE_MINUTES), Schedule::random(seed, THREE_MINUTES));
            assert_ne!(Schedule::random(seed, THREE_MINUTES), Schedule::random(seed + 1, THREE_MINUTES));
        }
    }

    #[test]
    fn random_fault_schedules_are_valid_and_fit_requested_duration() {
        for schedule in (0..100).map(|seed| Schedule::random(seed, THREE_MINUTES)) {
            assert!(schedule.length() <= THREE_MINUTES);
            for episode in &schedule.episodes {
                assert!(!episode.during.is_empty());
                if let Fault::Split(one, other) = episode.fault {
                    assert!(one != other && (1..=schedule.nodes).contains(&other), "{episode}");
                }
            }
        }
    }

    #[test]
    fn soak_test_never_stops_agent_whose_resource_usage_is_measured() {
        let stops_agent = |duration| {
            let mut faults = Schedule::random(1, duration).episodes.into_iter().map(|episode| episode.fault);
            faults.any(|fault| fault.powers_off(SOAKED_NODE) || fault.agentless_node() == Some(SOAKED_NODE))
        };
        assert!(stops_agent(MIN_SOAK - Duration::from_secs(1)));
        assert!(!stops_agent(MIN_SOAK));
    }
}
