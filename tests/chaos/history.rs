//! The record of the faults, traffic and cluster state in one chaos test round. All times are relative to the start of
//! the traffic.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    ops::Range,
    time::Duration,
};

use announcer_schedule::{Fault, NodeId, ServiceSpec, Watch};

/// The number in a node's name, starting at 1. Each node runs one pod, so the number also identifies a pod.
pub(super) type NodeNumber = u8;
/// The index of a Service in the schedule.
pub(super) type Service = usize;

/// The end time of a period that is still in progress.
pub(super) const UNFINISHED: Duration = Duration::MAX;
/// Client request timeout. It is long enough for one SYN retransmission.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The BGP hold time. It is so long that the router's own timer cannot meet the deadline for a failover.
pub(super) const BGP_HOLD_TIME: Duration = Duration::from_secs(15);
/// Minimum percentage of lost frames at which the cluster must avoid a node.
const DETECTED_LOSS_PERCENT: usize = 20;

pub(super) fn node_number(node: NodeId) -> NodeNumber {
    node as NodeNumber + 1
}

pub(super) fn service_name(service: Service) -> String {
    format!("service-{service}")
}

/// Everything that was recorded during one round of a chaos test. The record is checked for violations afterwards.
#[derive(Debug, Default)]
pub(super) struct History {
    /// Number of nodes.
    pub(super) nodes: u8,
    /// The Services that have clients.
    pub(super) services: Vec<ServiceSpec>,
    /// Whether VIPs return to a preferred node after its fault.
    pub(super) fails_back: bool,
    /// Maximum number of leader changes, if the schedule sets one.
    pub(super) max_moves: Option<usize>,
    /// Samples of the VIP Leases, in chronological order.
    pub(super) leases: Vec<LeaseSample>,
    /// Number of write requests that the agents sent to the API server.
    pub(super) api_writes: u64,
    pub(super) endpoints: Vec<Endpoint>,
    /// The faults, with the times at which they were actually injected and removed.
    pub(super) episodes: Vec<Episode>,
    pub(super) traffic: Traffic,
    /// Samples of the Services' IP assignments. The first sample was taken before the first fault.
    pub(super) assignments: Vec<Assignment>,
    /// Each agent's view of the cluster at the end of the test, after the cluster has had time to recover.
    pub(super) views: Vec<View>,
    /// With BGP, the router's next hops for each Service at the end of the test. `None` in layer 2 mode.
    pub(super) next_hops: Option<Vec<BTreeSet<NodeNumber>>>,
    /// The usage samples of each resource, in chronological order. Empty unless the round is a soak test.
    pub(super) usage: BTreeMap<Resource, Vec<u64>>,
}

impl History {
    /// Returns the VIPs that need a leader: in layer 2 mode, those that the Services had before the first fault.
    pub(super) fn announced_vips(&self) -> Vec<IpAddr> {
        if self.next_hops.is_some() {
            return Vec::new();
        }
        self.assignments.iter().take(1).flat_map(|first| first.addresses.values().copied()).collect()
    }
}

/// What a fault, a boot or an agent's startup does to the cluster, as far as the oracles distinguish it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// The node forwards nothing, but keeps its flows.
    Unreachable(NodeNumber),
    PoweredOff(NodeNumber),
    /// The node's agent is not working. Its datapath may still forward packets.
    AgentAbsent(NodeNumber),
    /// Two nodes cannot reach each other, but both can reach all other hosts.
    Split,
    /// The LAN drops frames that any flow may need.
    Loss,
    /// The node loses enough frames that the cluster must avoid it.
    Lossy(NodeNumber),
    /// The node reaches its peers, but not the BGP router.
    RouterLost(NodeNumber),
    /// An agent's EndpointSlice watch delivers nothing, but new requests succeed.
    WatchStalled,
    /// A pod is added or removed.
    EndpointChange,
    /// Only the control plane or its objects are affected.
    ControlPlane,
}

impl Effect {
    pub(super) fn of(fault: Fault) -> Self {
        match fault {
            Fault::Silence(node) | Fault::Unplug(node) | Fault::PauseWithClockJump(node) => {
                Self::Unreachable(node_number(node))
            }
            Fault::PowerLoss(node) => Self::PoweredOff(node_number(node)),
            Fault::StopAgent(node)
            | Fault::ReplaceAgent(node)
            | Fault::UpgradeAgent(node)
            | Fault::StallAgent(node) => Self::AgentAbsent(node_number(node)),
            Fault::Split(..) | Fault::OneWay(..) => Self::Split,
            Fault::Loss(node, DETECTED_LOSS_PERCENT..) => Self::Lossy(node_number(node)),
            Fault::Loss(..) | Fault::FilterEtherType | Fault::MisrouteProbes | Fault::SwitchOff => Self::Loss,
            Fault::CutRouter(node) => Self::RouterLost(node_number(node)),
            Fault::StallWatch(_, Watch::EndpointSlices) => Self::WatchStalled,
            Fault::AddPod(..) | Fault::RemovePod(_) | Fault::EvictPods(..) => Self::EndpointChange,
            _ => Self::ControlPlane,
        }
    }

    /// Returns the node that forwards nothing, if any.
    pub(super) fn unreachable_node(self) -> Option<NodeNumber> {
        match self {
            Self::Unreachable(node) | Self::PoweredOff(node) => Some(node),
            _ => None,
        }
    }

    /// Returns the node that is unreachable, loses frames or lacks a working agent, if any.
    pub(super) fn impaired_node(self) -> Option<NodeNumber> {
        match self {
            Self::AgentAbsent(node) | Self::Lossy(node) | Self::RouterLost(node) => Some(node),
            _ => self.unreachable_node(),
        }
    }
}

/// An effect and the period in which it lasted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Episode {
    pub(super) during: Range<Duration>,
    pub(super) effect: Effect,
}

impl fmt::Display for Episode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Range { start, end } = self.during;
        write!(f, "{:8.2} s to {:7.2} s  {:?}", start.as_secs_f64(), end.as_secs_f64(), self.effect)
    }
}

/// A period in which a Service's EndpointSlice listed the pod on a node.
#[derive(Debug, Clone)]
pub(super) struct Endpoint {
    pub(super) service: Service,
    pub(super) node: NodeNumber,
    pub(super) listed: Range<Duration>,
}

/// The requests and long-lived connections that the clients recorded.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// The requests of all clients. Each client's requests are in chronological order.
    pub(super) requests: Vec<Request>,
    pub(super) connections: Vec<Connection>,
}

/// One client request: either opening a TCP connection and reading the pod's first response, or sending a UDP datagram
/// and receiving its response.
#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    pub(super) sent: Duration,
    pub(super) service: Service,
    pub(super) client: Client,
    pub(super) outcome: Outcome,
}

/// The sender of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Client {
    /// A TCP client that may reach any pod.
    Tcp,
    /// A UDP client that starts a new flow for each request.
    NewUdp,
    /// A UDP client, identified by its fixed source port.
    Udp(u16),
    /// A TCP client of a Service with session affinity, identified by its source IP.
    Sticky(IpAddr),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The pod on this node responded.
    Answered(NodeNumber),
    /// The client received a TCP reset.
    Rejected,
    /// The request timed out, or an ICMP error arrived.
    Lost,
}

/// A long-lived TCP connection that exchanges messages with its pod.
#[derive(Debug, Clone)]
pub(super) struct Connection {
    pub(super) service: Service,
    /// The client's source port, which identifies the connection in a packet capture.
    pub(super) port: u16,
    /// The node that runs the connection's backend pod.
    pub(super) node: NodeNumber,
    pub(super) opened: Duration,
    /// The periods in which the client waited longer than [`REQUEST_TIMEOUT`] for a response, whether or not the
    /// response arrived in the end.
    pub(super) stalls: Vec<Range<Duration>>,
    /// The time at which the connection was reset or received incorrect data, or `None` if neither happened.
    pub(super) broken: Option<Duration>,
}

/// A snapshot of the load balancer IPs of all Services, keyed by Service name.
#[derive(Debug, Clone)]
pub(super) struct Assignment {
    pub(super) at: Duration,
    pub(super) addresses: BTreeMap<String, IpAddr>,
}

/// The holder and the term of a Service's VIP Lease at one time.
#[derive(Debug, Clone, Copy)]
pub(super) struct LeaseSample {
    pub(super) at: Duration,
    pub(super) service: Service,
    pub(super) holder: NodeNumber,
    pub(super) term: u64,
}

/// One agent's view of the cluster, from `announcer status` and `announcer vips`.
#[derive(Debug, Clone, Default)]
pub(super) struct View {
    pub(super) node: String,
    /// The nodes that the agent considers Up.
    pub(super) up: Vec<String>,
    /// The nodes whose Maglev tables differ from the agent's.
    pub(super) out_of_sync: Vec<String>,
    pub(super) leaders: BTreeMap<IpAddr, String>,
    /// The VIPs for which the node answers ARP.
    pub(super) announced: Vec<IpAddr>,
}

/// A resource whose usage must not keep growing during a soak test.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    /// The agent's resident anonymous memory, in KiB.
    MemoryKib,
    /// The number of the agent's open file descriptors.
    Descriptors,
    /// The number of entries in the named BPF map.
    MapEntries(String),
    Leases,
    Events,
}
