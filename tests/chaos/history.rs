//! What happened in a round. All times are measured from the start of the traffic.

use std::{collections::BTreeMap, net::IpAddr, ops::Range, time::Duration};

use super::{
    schedule::{Episode, NodeNumber},
    services::Service,
};

/// Time after which a client gives up a request. It allows one retransmission of a SYN.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The record of one chaos test round, which is checked for violations.
#[derive(Debug, Default)]
pub(super) struct History {
    /// Number of nodes.
    pub(super) nodes: u8,
    /// The faults, with the times at which they were actually injected and removed.
    pub(super) episodes: Vec<Episode>,
    pub(super) traffic: Traffic,
    /// The Services' IP addresses, starting with the assignment before the first fault.
    pub(super) assignments: Vec<Assignment>,
    /// Each agent's view at the end, after the cluster has had time to heal.
    pub(super) views: Vec<View>,
    /// The samples of each resource, in order. Empty unless the round is a soak test.
    pub(super) usage: BTreeMap<Resource, Vec<u64>>,
}

impl History {
    /// Returns the VIPs that the Services had before the first fault.
    pub(super) fn vips(&self) -> Vec<IpAddr> {
        self.assignments.iter().take(1).flat_map(|first| first.addresses.values().copied()).collect()
    }
}

/// What the clients saw.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// The requests of each client are in order.
    pub(super) requests: Vec<Request>,
    pub(super) connections: Vec<Connection>,
}

/// A new TCP connection up to the pod's first response, or a UDP datagram and its response.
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
    /// The UDP flow with this source port.
    Udp(u16),
    /// The TCP client with this source IP, of a Service with session affinity.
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
    /// The client's port, by which a packet capture identifies the connection.
    pub(super) port: u16,
    /// The node of the connection's pod.
    pub(super) node: NodeNumber,
    pub(super) opened: Duration,
    /// The exchanges that took longer than [`REQUEST_TIMEOUT`], including one that never completed.
    pub(super) stalls: Vec<Range<Duration>>,
    /// When the connection was reset, or received wrong data.
    pub(super) broken: Option<Duration>,
}

/// The load balancer IPs of all Services at one time, by Service name.
#[derive(Debug, Clone)]
pub(super) struct Assignment {
    pub(super) at: Duration,
    pub(super) addresses: BTreeMap<String, IpAddr>,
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

/// A quantity that must not grow in a soak test.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    /// The agent's resident anonymous memory, in KiB.
    MemoryKib,
    /// The agent's open file descriptors.
    Descriptors,
    /// The entries in the named BPF map.
    MapEntries(String),
    Leases,
    Events,
}
