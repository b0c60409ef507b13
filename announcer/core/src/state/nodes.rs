//! Nodes, the Leases in announcer's namespace, and node reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use ipnet::IpNet;

use super::{AdvertisedPrefix, DhcpLease, Family, Mac, Moment, ObjectName};
use crate::ipam::Classless;
use crate::problem::{Object, Problem, ProblemKind};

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
    /// For each Service that shares the address, a hash of its sharing key, consent and ports at the time of
    /// allocation. If two Services become incompatible, the one that changed loses the address. Some former sharers are
    /// kept too, so that they get the address back when re-created.
    pub sharing_terms: BTreeMap<ObjectName, String>,
    /// `spec.holderIdentity`: the leading node.
    pub holder: Option<String>,
    /// `spec.leaseTransitions`: the term of the leader's claim.
    pub term: u64,
    /// A host outside the cluster that uses the address, as reported by the node that leads the VIP or is about to.
    pub conflict: Option<ConflictingHost>,
    /// When the address was released, in Unix seconds. `None` while it is in use.
    #[serde(default)]
    pub released_at: Option<i64>,
    /// The address's DHCP lease, if it came from a DHCP server.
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
    /// The node that detected the conflict, on its interface `link`.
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

/// The kind of node-to-node traffic that a hypervisor firewall drops. Later variants take precedence in reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum HypervisorFirewall {
    /// Not tested: there is no other node, or nothing to test with.
    #[default]
    Unknown,
    /// Nothing is dropped.
    Open,
    /// UDP datagrams between the agents' ports, which tunnels use.
    Tunnels,
    /// Frames with the EtherTypes used for probes and handovers.
    EtherTypes,
    /// Packets that conntrack considers invalid because it has not seen the whole connection.
    Connections,
    /// Packets with a client's source IP (anti-spoofing).
    Sources,
}

impl HypervisorFirewall {
    /// Whether the firewall drops traffic that a tunnel could carry instead.
    #[must_use]
    pub fn refuses(self) -> bool {
        self > Self::Tunnels
    }

    /// Describes the dropped traffic, for messages.
    #[must_use]
    pub fn refused(self) -> &'static str {
        match self {
            Self::Unknown | Self::Open => "nothing",
            Self::Tunnels => "UDP datagrams between agents",
            Self::EtherTypes => "frames with the EtherTypes 0x88B5 and 0x88B6",
            Self::Connections => "packets of connections that it sees only in part",
            Self::Sources => "packets with a client's source IP",
        }
    }
}

/// A node's status report. Stored as JSON in the annotation `announcer.dev/node` of its heartbeat Lease, and sent in
/// announcements to peers. Fields must not be skipped, because the snapshot's binary format is not self-describing.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeReport {
    /// Version of the agent.
    pub version: String,
    /// The datapath is programmed, so the node can get rows of Maglev tables.
    pub ready: bool,
    /// The agent is shutting down permanently: other nodes take over its VIPs, and it takes over none.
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
    /// The node's most important problems, errors first. The JSON key is not `problems`, because older agents expect
    /// strings there and would discard the whole report during a rolling upgrade.
    #[serde(rename = "nodeProblems", deserialize_with = "crate::problem::deserialize_lenient")]
    pub problems: Vec<Problem>,
    /// Number of problems omitted from `problems` to keep the report small.
    pub omitted_problems: usize,
    /// The result of the node's hypervisor firewall test.
    #[serde(rename = "portFirewall")]
    pub hypervisor_firewall: HypervisorFirewall,
    /// This node reaches the others of its segment through tunnels.
    pub tunnels: bool,
    /// Whether the kernel can decapsulate IPv6 packets from the IPv4 UDP tunnels used behind hypervisor firewalls
    /// (Linux 6.4).
    pub takes_v6_by_udp: bool,
    /// The node's configured BGP sessions, by name: `None` if Established, otherwise the error.
    pub bgp_sessions: BTreeMap<String, Option<String>>,
    /// The sessions that cannot carry the node's routes of an address family.
    pub bgp_missing_families: BTreeMap<String, Family>,
    /// Whether BFD is enabled but no peer sends BFD packets.
    pub is_bfd_unused: bool,
}

impl NodeReport {
    /// Whether the report lists a problem of this kind for `object`.
    #[must_use]
    pub fn has_problem(&self, kind: ProblemKind, object: &Object) -> bool {
        self.problems.iter().any(|problem| problem.kind == kind && problem.object == *object)
    }
}

/// A served interface in a node's report.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LinkReport {
    pub name: String,
    /// The MAC address, serialized as `02:00:00:00:00:01`.
    pub mac: Mac,
    /// Addresses with their prefixes.
    pub addresses: Vec<IpNet>,
    /// Whether the interface is up, has carrier, and has the datapath attached.
    pub up: bool,
    /// The MTU in bytes. 0 if the node's version does not report it.
    #[serde(default)]
    pub mtu: u32,
    /// Prefixes from Router Advertisements on the interface. The node need not have an address in them.
    #[serde(default)]
    pub prefixes: Vec<AdvertisedPrefix>,
}

impl LinkReport {
    /// Returns the interface's subnets, including advertised prefixes.
    pub fn networks(&self) -> impl Iterator<Item = IpNet> {
        let advertised = self.prefixes.iter().map(|prefix| prefix.net.into());
        self.addresses.iter().map(IpNet::trunc).chain(advertised)
    }
}

/// The other nodes' agents, with which this one exchanges announcements.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Peering {
    /// Why the peer protocol is unavailable, and the remedy. `None` if it works.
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
}

/// The health of another node's datapath, according to this node's probes. A datapath keeps working without its agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DatapathHealth {
    pub liveness: Liveness,
    /// The datapath reports that its agent has been down for a long time. It keeps forwarding with its last state.
    pub agent_absent: bool,
    /// For a dead datapath, when the first unanswered probe was sent.
    pub silent_since: Option<Moment>,
}

/// A leader known from a claim, not from the VIP's Lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnrecordedLeader {
    pub node: String,
    pub term: u64,
    /// When this agent learned of the claim.
    pub announced_at: Moment,
    /// The node's agent is alive but no longer announces the claim, because it restarted. Both nodes then follow the
    /// Lease.
    pub disowned: bool,
}

/// Whether an agent or a datapath answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Liveness {
    /// The peer has never answered, or this node cannot tell at the moment. Missing replies are not evidence of
    /// failure.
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
