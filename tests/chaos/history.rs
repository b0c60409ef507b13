//! The record of the faults, traffic and cluster state in one chaos test round. All times are relative to the start of
//! the traffic.

use std::{collections::BTreeMap, net::IpAddr, ops::Range, time::Duration};

use super::{
    schedule::{Episode, NodeNumber},
    services::Service,
};

/// Client request timeout. It is long enough for one SYN retransmission.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Everything that was recorded during one round of a chaos test. The record is checked for violations afterwards.
#[derive(Debug, Default)]
pub(super) struct History {
    /// Number of nodes.
    pub(super) nodes: u8,
    /// The faults, with the times at which they were actually injected and removed.
    pub(super) episodes: Vec<Episode>,
    pub(super) traffic: Traffic,
    /// Samples of the Services' IP assignments. The first sample was taken before the first fault.
    pub(super) assignments: Vec<Assignment>,
    /// Each agent's view of the cluster at the end of the test, after the cluster has had time to recover.
    pub(super) views: Vec<View>,
    /// The usage samples of each resource, in chronological order. Empty unless the round is a soak test.
    pub(super) usage: BTreeMap<Resource, Vec<u64>>,
}

impl History {
    /// Returns the VIPs that the Services had before the first fault.
    pub(super) fn vips(&self) -> Vec<IpAddr> {
        self.assignments.iter().take(1).flat_map(|first| first.addresses.values().copied()).collect()
    }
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
