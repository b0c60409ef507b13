//! Nodes, the Leases of announcer's namespace, and what nodes report of themselves.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use ipnet::IpNet;

use super::{AdvertisedPrefix, DhcpLease, Family, Mac, Moment, ObjectName};
use crate::ipam::Classless;

#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct Node {
    pub uid: String,
    pub labels: BTreeMap<String, String>,
    pub addresses: Vec<IpAddr>,
    pub pod_cidrs: Vec<IpNet>,
    pub ready: bool,
    pub unschedulable: bool,
    /// The kubelet reports a shutdown of the machine.
    pub shutting_down: bool,
    pub deleting: bool,
    pub network_unavailable: bool,
    /// (key, effect).
    pub taints: Vec<(String, String)>,
}

/// The Lease of a VIP (`vip-10-25-150-222`). It records the VIP's Services and its leader.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct VipLease {
    pub resource_version: String,
    /// Services that use the address.
    pub services: BTreeSet<ObjectName>,
    /// For each Service that shares the address: a hash of the sharing key, consent and ports that it had when it got
    /// the address. If two Services can no longer share, the one that has changed since loses the address. Also of some that
    /// shared it before: they find it when they are made again.
    pub sharing_terms: BTreeMap<ObjectName, String>,
    /// `spec.holderIdentity`: the leading node.
    pub holder: Option<String>,
    /// `spec.leaseTransitions`: the term of the leader's claim.
    pub term: u64,
    /// A host outside the cluster that uses the address, as reported by the node that leads the VIP or is about to.
    pub conflict: Option<ConflictingHost>,
    /// Since when `services` are gone, in Unix seconds. None: the address is in use.
    #[serde(default)]
    pub released_at: Option<i64>,
    /// The DHCP lease of the address; None: no DHCP server gave it.
    #[serde(default)]
    pub dhcp: Option<DhcpLease>,
}

impl VipLease {
    /// Whether `other` differs at most in its leader, term and resource version.
    #[must_use]
    pub fn equals_except_leader(&self, other: &Self) -> bool {
        (&self.services, &self.sharing_terms, &self.conflict, &self.dhcp)
            == (&other.services, &other.sharing_terms, &other.conflict, &other.dhcp)
    }
}

/// A host outside the cluster that claims a VIP's address. JSON in annotation `announcer.dev/conflict` of the VIP's
/// Lease.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ConflictingHost {
    pub mac: Mac,
    /// The node that heard the host, and that node's link.
    pub node: String,
    pub link: String,
}

/// A node's heartbeat Lease (`node-<name>`), and when this agent last saw it change.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Heartbeat {
    pub resource_version: String,
    /// `spec.renewTime`, which changes with every heartbeat. It is another machine's clock, so only a change counts.
    pub renew_time: String,
    /// When this agent last saw `renew_time` change.
    pub observed: Moment,
    /// When this agent first saw the Lease. The heartbeat in it may have been old already.
    pub first_seen: Moment,
    pub report: NodeReport,
}

/// What a firewall at nodes' ports refuses of what nodes pass on to each other. Later ones have more reasons to name them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PortFirewall {
    /// There is no other node, or nothing to try it with.
    #[default]
    Unknown,
    /// Nothing is refused.
    Open,
    /// Datagrams between agents' ports, in which nodes would go round firewalls.
    Tunnels,
    /// Frames with the EtherTypes by which nodes probe each other and hand packets over.
    EtherTypes,
    /// Packets of connections that the firewall has not seen begin, or not whole.
    Connections,
    /// Packets with a client's address as source.
    Sources,
}

impl PortFirewall {
    /// Whether it refuses what nodes can send through tunnels instead.
    #[must_use]
    pub fn refuses(self) -> bool {
        self > Self::Tunnels
    }

    /// What is refused, for people.
    #[must_use]
    pub fn refused(self) -> &'static str {
        match self {
            Self::Unknown | Self::Open => "nothing",
            Self::Tunnels => "datagrams between agents",
            Self::EtherTypes => "frames with the EtherTypes 0x88B5 and 0x88B6",
            Self::Connections => "packets of connections of which they have not seen every part",
            Self::Sources => "packets with a client's address as source",
        }
    }
}

/// What a node reports of itself. JSON in annotation `announcer.dev/node` of its heartbeat Lease, and in its
/// announcements to peers; in the snapshot's binary form no field may be left out.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeReport {
    /// Version of the agent.
    pub version: String,
    /// The datapath is programmed, so the node can get rows of Maglev tables.
    pub ready: bool,
    /// The agent is about to stop for good: other nodes take over its VIPs, and it takes over none.
    pub leaving: bool,
    pub links: Vec<LinkReport>,
    /// Next hops of the node's default routes.
    pub gateways: Vec<IpAddr>,
    /// Which Services without a `loadBalancerClass` this agent serves when it is the allocator.
    pub classless: Classless,
    /// The values of `loadBalancerClass` that this agent serves when it is the allocator.
    pub classes: Vec<String>,
    /// Whether this agent also uses Cilium's pools and policies.
    pub cilium_objects: bool,
    /// What is wrong on the node, each with its remedy.
    pub problems: Vec<String>,
    /// What firewalls between this node and others do with what nodes pass on to each other.
    pub port_firewall: PortFirewall,
    /// This node reaches the others of its segment through tunnels.
    pub tunnels: bool,
    /// The node's kernel can take IPv6 packets out of the IPv4 tunnels in which nodes behind such firewalls send them (Linux 6.4).
    pub takes_v6_by_udp: bool,
    /// BGP sessions that this node is to have, by name. None: there is one; else why not.
    pub bgp_sessions: BTreeMap<String, Option<String>>,
    /// Those of them that cannot carry this node's routes of an IP family.
    pub bgp_missing_families: BTreeMap<String, Family>,
    /// This node is to answer BFD, and no router asks.
    pub is_bfd_unused: bool,
}

/// One of a node's served links, as the node reports it.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LinkReport {
    pub name: String,
    /// As text: `02:00:00:00:00:01`.
    pub mac: Mac,
    /// Addresses with their prefixes.
    pub addresses: Vec<IpNet>,
    /// The link is up and has a carrier, and the programs are attached.
    pub up: bool,
    /// Bytes of the largest IP packet. 0: the node's version does not report it.
    #[serde(default)]
    pub mtu: u32,
    /// What routers advertise there. The node may have no address with such a prefix.
    #[serde(default)]
    pub prefixes: Vec<AdvertisedPrefix>,
}

impl LinkReport {
    /// The networks that the link is in.
    pub fn networks(&self) -> impl Iterator<Item = IpNet> {
        let advertised = self.prefixes.iter().map(|prefix| prefix.net.into());
        self.addresses.iter().map(IpNet::trunc).chain(advertised)
    }
}

/// The other nodes' agents, with which this one exchanges announcements.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Peering {
    /// Why the agents cannot talk to each other, and what to do about it. None: they can.
    pub error: Option<String>,
    pub peers: BTreeMap<String, Peer>,
}

/// Another node's agent.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Peer {
    pub agent: Liveness,
    /// The address from which the agent answered.
    pub address: Option<SocketAddr>,
    /// The agent's latest announcement.
    pub announcement: Option<Arc<NodeAnnouncement>>,
}

/// What an agent announces to its peers. It travels as JSON, so that different versions understand each other.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct NodeAnnouncement {
    /// The report that also goes to the heartbeat Lease. Peers get it sooner.
    pub report: NodeReport,
    /// VIPs that the node leads by a claim that their Leases may not record yet, with the claim's term.
    pub claims: BTreeMap<IpAddr, u64>,
    /// Asks for all connections to the other nodes' pods; see [`crate::forwarding::earlier_leads`]. Each question has another number.
    pub asks_for_connections: Option<i64>,
}

/// Another node's datapath, as its programs answer this node's probes. It keeps working without its agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DatapathHealth {
    pub liveness: Liveness,
    /// The programs report that their agent has been away for long. They keep working with their last state.
    pub agent_absent: bool,
    /// Of a dead one: when the first probe was sent that it did not answer.
    pub silent_since: Option<Moment>,
}

/// A leader known from a claim, not from the VIP's Lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnrecordedLeader {
    pub node: String,
    pub term: u64,
    /// When this agent learned of the claim.
    pub announced_at: Moment,
    /// The node's agent is alive but no longer announces the claim: it was restarted, and goes by the Lease. So does
    /// this node.
    pub disowned: bool,
}

/// Whether an agent or a datapath answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Liveness {
    /// It has never answered, or this node cannot judge now. Its silence proves nothing.
    #[default]
    Unknown,
    Alive,
    Dead,
}

/// The Lease (`allocator`) of the node that assigns addresses.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct AllocatorLease {
    pub resource_version: String,
    pub holder: Option<String>,
    pub term: u64,
    /// `spec.renewTime`, which changes while the holder can write. None: its version does not renew the Lease.
    #[serde(default)]
    pub renew_time: Option<String>,
}
