//! The failure detector's configuration, which the agent always replaces as a whole.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use announcer_core::{
    forwarding::{Forwarding, OwnLink},
    state::{ClusterState, Link, Mac, NodeName, NodeState, Path, Reach},
};
use announcer_ebpf::packet::liveness::routed_term;

use super::frames::ClientPacket;
use crate::peers::addresses::is_reachable;

#[derive(Clone, Default, PartialEq, Eq)]
pub struct ProbeTargets {
    /// Keys that sign probes and replies, as in [`Runtime::peer_keys`](announcer_ebpf::abi::Runtime::peer_keys).
    ///
    /// The first non-zero key is used for signing, and all are accepted. If all keys are zero, probing is disabled and
    /// every peer's liveness is unknown.
    pub keys: [[u64; 2]; 2],
    /// The source and destination port of messages that are encapsulated in UDP.
    pub tunnel_port: u16,
    /// Whether messages to IPv4 nodes are encapsulated in UDP to pass a hypervisor firewall.
    pub uses_tunnels: bool,
    /// A sample of Service addresses, used as destinations for the packets that detect hypervisor firewalls.
    pub services: Vec<SocketAddr>,
    /// Whether any Service has egress, so that responses to ephemeral ports must pass a hypervisor firewall too.
    pub has_egress: bool,
    /// The SYN of a client whose handshake has stalled, with which to test for translation between the nodes.
    pub stalled_handshake: Option<ClientPacket>,
    /// The local interfaces that are up. One that reaches nodes through a router has a second entry for those nodes.
    pub links: BTreeMap<InterfaceId, OwnPort>,
    /// The other reachable nodes that run an agent, with their addresses by local interface.
    pub nodes: BTreeMap<NodeName, BTreeMap<InterfaceId, PeerAddress>>,
    /// The paths to verify for each node, each with the MTU of its interface in bytes.
    pub paths: BTreeMap<NodeName, BTreeMap<Path, u16>>,
    /// The nodes in [`Self::paths`] that are known to be running, even if none of their paths answers. Lost probes to
    /// them are the fault of the path.
    pub running: BTreeSet<NodeName>,
    /// The IP protocols with which requests to the current VIPs are tunnelled.
    pub tunnel_protocols: BTreeSet<u8>,
    /// The gateways on each local interface. A reply from one shows that the interface works.
    pub gateways: BTreeMap<InterfaceId, BTreeSet<IpAddr>>,
    /// Whether to check that a gateway answers, because all BGP sessions are down, or the node or one of its
    /// interfaces reaches no peer.
    pub checks_gateways: bool,
    /// The VIPs that this node has taken over. The failure detector sends requests to each VIP's previous leader until
    /// that node stops announcing the VIP.
    pub failovers: BTreeMap<IpAddr, Failover>,
    /// The state of every node as this agent sees it, including this node. Each state is keyed by one of the node's
    /// addresses.
    ///
    /// The states are sent to datapaths whose agent is not running. See [`Self::states_of`].
    pub states: BTreeMap<IpAddr, NodeState>,
}

impl ProbeTargets {
    /// Returns each node's state from a forwarding plan, keyed by node address, for use as [`Self::states`].
    ///
    /// If the plan has no routable address for a node, one from its heartbeat Lease or its Node object is the key.
    #[must_use]
    pub fn states_of(cluster: &ClusterState, plan: &Forwarding) -> BTreeMap<IpAddr, NodeState> {
        let mut states = BTreeMap::new();
        for (name, node) in &plan.nodes {
            let Some(state) = node.state else { continue };
            let planned = node.links.values().map(|reach| reach.address);
            let heartbeat = cluster.membership.heartbeats().get(&**name);
            let links = heartbeat.into_iter().flat_map(|heartbeat| &heartbeat.report.links);
            let reported = links.flat_map(|link| &link.addresses).map(|net| net.addr());
            let object = cluster.objects.nodes.get(&**name);
            let listed = object.into_iter().flat_map(|node| node.addresses.iter().copied());
            if let Some(address) = planned.chain(reported).chain(listed).find(|ip| is_reachable(*ip)) {
                states.insert(address, state);
            }
        }
        states
    }
}

impl fmt::Debug for ProbeTargets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProbeTargets")
            .field("keys", &self.keys.iter().filter(|key| **key != [0; 2]).count())
            .field("tunnel_port", &self.tunnel_port)
            .field("uses_tunnels", &self.uses_tunnels)
            .field("services", &self.services)
            .field("has_egress", &self.has_egress)
            .field("stalled_handshake", &self.stalled_handshake)
            .field("links", &self.links)
            .field("nodes", &self.nodes)
            .field("paths", &self.paths)
            .field("running", &self.running)
            .field("tunnel_protocols", &self.tunnel_protocols)
            .field("gateways", &self.gateways)
            .field("failovers", &self.failovers)
            .field("states", &self.states)
            .finish()
    }
}

/// A VIP that this node has taken over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failover {
    /// The previous leader.
    pub from: NodeName,
    /// The election term of this node's claim.
    pub term: u64,
}

/// A local interface, together with the group of peers that are probed through it.
///
/// An interface can reach some peers directly and others through a router. A reply from a neighbour or a gateway does
/// not show that the router forwards packets, so each group needs its own witnesses, and counts as a separate
/// interface.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct InterfaceId {
    pub name: String,
    /// Whether the peers are reached through a router.
    pub is_routed: bool,
}

impl InterfaceId {
    /// Identifies the interface `name` for the peers and gateways on its own L2 segment.
    #[must_use]
    pub fn direct(name: &str) -> Self {
        Self { name: name.to_owned(), is_routed: false }
    }

    /// Identifies the interface `name` for the peers that it reaches through a router.
    #[must_use]
    pub fn routed(name: &str) -> Self {
        Self { name: name.to_owned(), is_routed: true }
    }
}

/// The index and addresses of a local interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnPort {
    pub index: u32,
    pub mac: Mac,
    pub ipv4: Option<Ipv4Addr>,
    /// The source address of IPv6 tunnels.
    pub ipv6: Option<IpAddr>,
    pub link_local: Option<Ipv6Addr>,
}

impl From<&Link> for OwnPort {
    fn from(link: &Link) -> Self {
        let ipv6 = OwnLink::from(link).v6;
        Self { index: link.index, mac: link.mac, ipv4: link.ipv4(), ipv6, link_local: link.link_local() }
    }
}

impl OwnPort {
    /// Whether both describe the same device, even if its IP addresses have changed.
    #[must_use]
    pub fn is_same_device(&self, other: &Self) -> bool {
        self.index == other.index && self.mac == other.mac
    }

    /// Returns the source address of packets to `peer`, or `None` if the interface has none in that family.
    pub(super) fn source_for(&self, peer: IpAddr) -> Option<IpAddr> {
        if peer.is_ipv4() { self.ipv4.map(IpAddr::V4) } else { self.ipv6 }
    }
}

/// A peer's addresses, as seen from one local interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerAddress {
    /// MAC of the peer, or of the router through which it is reached.
    pub mac: Mac,
    /// An address of the node itself, for which its kernel answers ARP or Neighbor Solicitations. `::` if its
    /// interface has none.
    pub ip: IpAddr,
    /// Whether the peer is on another L2 segment.
    pub is_routed: bool,
}

impl From<&Reach> for PeerAddress {
    fn from(reach: &Reach) -> Self {
        Self { mac: reach.mac, ip: reach.address, is_routed: reach.remote }
    }
}

impl PeerAddress {
    /// Returns the value of [`LivenessMessage::term`](announcer_ebpf::packet::liveness::LivenessMessage::term) in
    /// probes to this peer.
    pub(super) fn term(&self) -> u64 {
        if self.is_routed { routed_term(self.ip.into()) } else { 0 }
    }
}
