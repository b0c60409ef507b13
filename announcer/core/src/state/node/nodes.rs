//! Nodes, the Leases in announcer's namespace, and node reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use ipnet::IpNet;

use crate::problem::{Object, Problem, ProblemKind};
use crate::state::{
    AdvertisedPrefix, Classless, Connectivity, DhcpLease, FailedPath, FailingHandshakes, Family, ForwardingSettings,
    LoneClient, Mac, Moment, ObjectName, ProxyState, lost_endpoints::LostEndpoints, service_versions::Digests,
    timers::HEARTBEAT_TIMEOUT,
};

#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct Node {
    pub uid: String,
    pub labels: BTreeMap<String, String>,
    pub addresses: Vec<IpAddr>,
    pub pod_cidrs: Vec<IpNet>,
    pub ready: bool,
    pub unschedulable: bool,
    /// Whether the kubelet reports that the node is shutting down.
    pub shutting_down: bool,
    pub deleting: bool,
    pub network_unavailable: bool,
    /// Whether the Node has a `projectcalico.org/` annotation.
    pub has_calico: bool,
    /// The node's taints, as (key, effect) pairs.
    pub taints: Vec<(String, String)>,
}

/// The Lease of a VIP (`vip-10-25-150-222`). It records the VIP's Services and its leader.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct VipLease {
    pub resource_version: String,
    /// Services that use the address.
    pub services: BTreeSet<ObjectName>,
    /// For each Service that shares the address, a hash of its sharing settings and ports at allocation time.
    ///
    /// If two Services can no longer share the address, the hashes show which Service was edited. That Service loses
    /// the address. The entry for a deleted Service may be retained, so that the Service gets the address back when it
    /// is re-created.
    pub sharing_terms: BTreeMap<ObjectName, String>,
    /// The Lease's `spec.holderIdentity`. It lags behind a failover; [`crate::state::ClusterState::leader`] gives the
    /// leader.
    pub holder: Option<String>,
    /// The leader's election term (`spec.leaseTransitions`).
    pub term: u64,
    /// A host outside the cluster that also uses this address. It is reported by the VIP's leader, or by the node that
    /// is about to become the leader.
    pub conflict: Option<ConflictingHost>,
    /// When the address was released, in Unix seconds. `None` while it is in use.
    pub released_at: Option<i64>,
    /// The address's DHCP lease, if it came from a DHCP server.
    pub dhcp: Option<DhcpLease>,
    /// The JSON record of the last failover. Only views read it, so snapshots omit it.
    #[serde(skip)]
    pub last_failover: Option<Arc<str>>,
}

impl VipLease {
    /// Whether the two Leases are equal, ignoring the leader, election term, last failover and resource version.
    #[must_use]
    pub fn equals_except_leader(&self, other: &Self) -> bool {
        (&self.services, &self.sharing_terms, &self.conflict, &self.dhcp)
            == (&other.services, &other.sharing_terms, &other.conflict, &other.dhcp)
    }
}

/// A host outside the cluster that uses a VIP's address. Stored as JSON in the VIP Lease's `announcer.dev/conflict`
/// annotation.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct ConflictingHost {
    pub mac: Mac,
    /// The node that detected the conflict. `link` names the interface on which it was detected.
    pub node: String,
    pub link: String,
}

/// A node's heartbeat Lease (`node-<name>`), and when this agent last saw it change.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Heartbeat {
    pub resource_version: String,
    /// The Lease's `spec.renewTime`. It comes from another node's clock, so it is only checked for changes and never
    /// compared with local time.
    pub renew_time: String,
    /// The start of the heartbeat timeout: when this agent last saw `renew_time` change, or when its watch resumed.
    pub observed: Moment,
    /// When this agent last received a renewal in a watch event. List responses do not count, because they may contain
    /// an old renewal.
    pub renewed: Option<Moment>,
    /// When this agent received an earlier renewal than the one in `renewed`.
    ///
    /// A renewal is recorded here only if the next one arrived at least half a heartbeat interval later. This gap shows
    /// that the two renewals were not delivered in one batch by a delayed watch.
    pub renewed_before: Option<Moment>,
    /// Whether this agent has seen the current heartbeat only in a list response. Unlike a watch event, a list does not
    /// prove that the node is alive.
    pub is_only_listed: bool,
    /// When this agent saw the Lease deleted. `None` while the Lease exists.
    pub deleted_at: Option<Moment>,
    /// When this agent first saw the Lease. The heartbeat may already have been stale at that time.
    pub first_seen: Moment,
    pub report: NodeReport,
}

impl Heartbeat {
    /// Returns the first moment at which the heartbeat is older than [`HEARTBEAT_TIMEOUT`].
    pub(in crate::state) fn expiry(&self) -> Moment {
        self.observed + HEARTBEAT_TIMEOUT + Duration::from_millis(1)
    }
}

/// The kind of node-to-node traffic that a hypervisor firewall drops. If the firewall drops several kinds, the variant
/// that is declared last in this enum is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum HypervisorFirewall {
    /// Firewall detection has not run, for example because there is no other node.
    #[default]
    Unknown,
    /// No traffic is dropped.
    Open,
    /// The firewall drops UDP datagrams between agents, which tunnels depend on.
    Tunnels,
    /// The firewall drops frames with announcer's own EtherTypes.
    EtherTypes,
    /// The firewall drops packets that conntrack marks as invalid because it has seen only part of the connection.
    Connections,
    /// The firewall drops packets that have a client's source IP (anti-spoofing).
    Sources,
    /// The hypervisor changes the source port of forwarded packets. Reports carry this result in
    /// [`NodeReport::has_seen_translation`].
    Translation,
}

impl HypervisorFirewall {
    /// Whether the firewall drops a kind of traffic that it would let through if the traffic were encapsulated in UDP.
    #[must_use]
    pub fn refuses(self) -> bool {
        self > Self::Tunnels
    }

    /// Returns a description of the traffic that the firewall drops, for use in messages.
    #[must_use]
    pub fn refused(self) -> &'static str {
        match self {
            Self::Unknown | Self::Open => "nothing",
            Self::Tunnels => "UDP datagrams between agents",
            Self::EtherTypes => "frames with the EtherTypes 0x88B5 and 0x88B6",
            Self::Connections => "packets of asymmetrically routed connections",
            Self::Sources => "packets with a client's source IP",
            Self::Translation => "forwarded connections, by translating their source ports",
        }
    }
}

/// A node's status report.
///
/// Stored as JSON in the annotation `announcer.dev/node` of its heartbeat Lease, and sent in updates to peers.
/// Fields must not be skipped, because the snapshot's binary format is not self-describing.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeReport {
    /// Version of the agent.
    pub version: String,
    /// When the agent started, in Unix milliseconds. It only identifies the process, because the clock may jump.
    pub started_at_ms: u64,
    /// Increases with each change of this agent's report.
    pub sequence: u64,
    /// Whether the agent has programmed the datapath. Other nodes consider the node Up only if this is true.
    pub ready: bool,
    /// Whether the agent is shutting down permanently. If so, other nodes take over its VIPs, and it does not become
    /// the leader for any new VIP.
    pub leaving: bool,
    pub links: Vec<LinkReport>,
    /// Next hops of the node's default routes.
    pub gateways: Vec<IpAddr>,
    /// The IP families in which the node has a default route.
    pub routed_families: BTreeSet<Family>,
    /// Up to 16 routable addresses of the interfaces that are not in `links`, such as a pod bridge or a VPN.
    pub other_addresses: BTreeSet<IpAddr>,
    /// Addresses that were recently removed from `links`, and may be floating IPs on their way to another node. Each
    /// maps to the time at which the node stops reporting it, in Unix seconds of the node's own clock.
    pub former_addresses: BTreeMap<IpAddr, i64>,
    /// Whether this agent assigns IPs to Services without a `loadBalancerClass` when it is the IP allocator.
    pub classless: Classless,
    /// The `loadBalancerClass` values of the Services to which this agent assigns IPs when it is the IP allocator.
    pub classes: Vec<String>,
    /// Whether this agent also uses Cilium's pools and policies.
    pub cilium_objects: bool,
    /// The agent's default forwarding mode, and whether it is enforced.
    pub forwarding: ForwardingSettings,
    /// Whether kube-proxy or Cilium on the node is ready for the traffic of passthrough VIPs.
    pub proxy: ProxyState,
    /// Whether kube-proxy's health endpoint on the node has reported success and is still open, or the node is booting
    /// and expects it to.
    pub uses_kube_proxy: bool,
    /// Whether Cilium's Envoy on the node reports itself as ready, or accepts a connection to a Gateway. `None` until the
    /// agent has checked, and if Envoy runs inside Cilium's agent.
    pub is_envoy_ready: Option<bool>,
    /// The names of the `links` that lack Cilium's program, although Cilium replaces kube-proxy.
    pub links_without_cilium: BTreeSet<String>,
    /// The node's most important problems, errors first.
    #[serde(deserialize_with = "crate::problem::deserialize_readable")]
    pub problems: Vec<Problem>,
    /// Number of problems omitted from `problems` to keep the report small.
    pub omitted_problems: usize,
    /// At most one failing port for each Service. Clients can cause these entries, so only health reads them.
    pub failing_handshakes: Vec<FailingHandshakes>,
    /// The node's lone failing clients, and its responses to those of other nodes. Only health reads them.
    pub lone_clients: BTreeSet<LoneClient>,
    /// The losses of endpoints that the node knows of, for the plugin and restarted agents. Only health reads them.
    pub lost_endpoints: LostEndpoints,
    /// The result of the node's test for a hypervisor firewall that drops traffic between nodes.
    pub hypervisor_firewall: HypervisorFirewall,
    /// Whether a probe of this node has ever shown that a hypervisor translates forwarded packets.
    pub has_seen_translation: bool,
    /// Whether this node uses tunnels to reach other nodes on its L2 segment.
    pub tunnels: bool,
    /// Whether the kernel can decapsulate IPv6 packets from the IPv4 UDP tunnels that are used behind hypervisor
    /// firewalls. Requires Linux 6.4 or later.
    pub supports_ipv6_decap: bool,
    /// What the peers must know about this node's paths to them.
    pub paths: ReportedPaths,
    /// Up to 16 of the failed paths to backend nodes. Only health reads them.
    pub failed_paths: Vec<FailedPath>,
    /// The connectivity of each interface in `links`, by name, unless it is unknown.
    pub connectivity: BTreeMap<String, Connectivity>,
    /// The state of each configured BGP session, by name.
    pub bgp_sessions: BTreeMap<String, ReportedSession>,
    /// The sessions in `bgp_sessions` that are down because another BGP speaker on the node has a session with the peer.
    pub bgp_waiting_sessions: BTreeSet<String>,
    /// Whether a session's first connection attempt has not finished. Its state in `bgp_sessions` is then that of the
    /// previous agent, whose routes the router may have removed.
    pub is_bgp_connecting: bool,
    /// The statistics of each Established session. They are added when the Lease is written, so that a route change
    /// causes neither a write nor an update to peers.
    pub bgp_statistics: BTreeMap<String, SessionStatistics>,
    /// The BGP sessions that cannot carry some of the node's routes, each with the affected address family.
    pub bgp_missing_families: BTreeMap<String, Family>,
    /// Whether BFD is enabled but no peer sends BFD packets.
    pub is_bfd_unused: bool,
    /// The node's [route epoch](crate::bgp::RouteEpoch).
    pub route_epoch: u32,
    /// Up to [`UnreachablePeers::MAX_NODES`] peers that the node considers failed, and that must not adopt its route epoch.
    pub displaced_nodes: BTreeSet<String>,
    /// Whether all of the node's BGP sessions are down, and no gateway answers its ARP or NDP probes.
    pub has_lost_gateway: bool,
    /// Whether the node loses more than about 10 % of its frames.
    pub has_packet_loss: bool,
    /// Whether the node's Services or endpoints differ from its peers', and it has not been able to list them again.
    pub is_outdated: bool,
    pub reachability: UnreachablePeers,
    /// The nodes that this node has declared dead, for readers that have only the API server. Unlike
    /// [`UnreachablePeers::suspects`], it omits nodes that are alive behind a firewall or a partition.
    pub dead_nodes: BTreeSet<String>,
}

/// The paths of a node that work only if the peer at the other end adapts to them.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReportedPaths {
    /// The peers in the node's own subnets that only IP-in-IP reaches. They must try a tunnel too.
    pub tunnelled: BTreeSet<String>,
    /// The peers to which the node forwards packets from another interface. They must return the replies through it.
    pub detoured: BTreeSet<String>,
}

/// The statistics of an Established BGP session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SessionStatistics {
    /// Number of prefixes advertised to the peer.
    pub routes: usize,
    /// When the session became Established, in Unix seconds of the node's clock.
    pub established_at: i64,
}

/// The state of a BGP session in a node's report. It is serialized as the error message, or as null.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(from = "Option<String>", into = "Option<String>")]
pub enum ReportedSession {
    Established,
    /// The session is down, with the cause and its remedy.
    Down(String),
}

impl From<Option<String>> for ReportedSession {
    fn from(error: Option<String>) -> Self {
        error.map_or(Self::Established, Self::Down)
    }
}

impl From<ReportedSession> for Option<String> {
    fn from(session: ReportedSession) -> Self {
        match session {
            ReportedSession::Established => None,
            ReportedSession::Down(error) => Some(error),
        }
    }
}

/// The peers that a node cannot reach. Leader election uses this to keep each VIP on a node that can reach the
/// Service's endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct UnreachablePeers {
    /// The peers that have been unreachable for at least one second.
    pub suspects: BTreeSet<String>,
    /// The peers that this node cannot reach but another node can. They are alive, and separated from this node by a
    /// partial network partition.
    pub partitioned_from: BTreeSet<String>,
}

impl UnreachablePeers {
    /// Maximum number of nodes in each list.
    pub const MAX_NODES: usize = 16;

    /// Whether the reporting node may be able to reach `node`. Always false if the list of unreachable peers has
    /// reached its maximum length, because `node` may have been left out of the list.
    #[must_use]
    pub fn may_reach(&self, node: &str) -> bool {
        self.suspects.len() < Self::MAX_NODES && !self.suspects.contains(node)
    }
}

impl NodeReport {
    /// Whether replacing this report with `new` can change an election, a forwarding plan or an allocation.
    ///
    /// The problems and statistics of a ready node whose interfaces are all up cannot. They may change every few
    /// seconds, which would otherwise cause a reconcile and an allocation run each time.
    pub(in crate::state) fn is_relevant_change(&self, new: &Self) -> bool {
        let without_problems = |report: &Self| Self {
            sequence: 0,
            problems: Vec::new(),
            omitted_problems: 0,
            failed_paths: Vec::new(),
            failing_handshakes: Vec::new(),
            bgp_statistics: BTreeMap::new(),
            lone_clients: BTreeSet::new(),
            lost_endpoints: LostEndpoints::default(),
            ..report.clone()
        };
        let is_working = self.ready && self.links.iter().all(|link| link.up);
        self != new && (!is_working || without_problems(self) != without_problems(new))
    }

    /// Whether one agent made both reports, and this one later. The reports of different agents have no known order.
    pub(in crate::state) fn is_newer_than(&self, other: &Self) -> bool {
        self.started_at_ms == other.started_at_ms && self.sequence > other.sequence
    }

    /// Whether the node has BGP sessions, and all of them are down.
    #[must_use]
    pub fn has_lost_sessions(&self) -> bool {
        !self.bgp_sessions.is_empty() && !self.has_established_session()
    }

    /// Whether any of the node's BGP sessions is Established.
    #[must_use]
    pub fn has_established_session(&self) -> bool {
        self.bgp_sessions.values().any(|session| *session == ReportedSession::Established)
    }

    /// Returns the connectivity of the interface with the name `link`.
    #[must_use]
    pub fn connectivity_of(&self, link: &str) -> Connectivity {
        self.connectivity.get(link).copied().unwrap_or_default()
    }

    /// Whether `link` is up, and not isolated.
    pub(crate) fn is_working(&self, link: &LinkReport) -> bool {
        link.up && self.connectivity_of(&link.name) != Connectivity::Isolated
    }

    /// Whether Cilium's program is missing from all interfaces on which packets for `vip` can arrive.
    #[must_use]
    pub fn lacks_cilium_for(&self, vip: IpAddr) -> bool {
        if self.links_without_cilium.is_empty() {
            return false;
        }
        let is_routed = !self.links.iter().any(|link| link.is_on_link(vip));
        let mut receiving = self.links.iter().filter(|link| is_routed || link.is_on_link(vip));
        receiving.all(|link| self.links_without_cilium.contains(&link.name))
    }

    /// Whether the report lists a problem of this kind for `object`.
    #[must_use]
    pub fn has_problem(&self, kind: ProblemKind, object: &Object) -> bool {
        self.problems.iter().any(|problem| problem.kind == kind && problem.object == *object)
    }
}

/// An interface that announcer uses, as listed in a node's report.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LinkReport {
    pub name: String,
    /// The MAC address, serialized as `02:00:00:00:00:01`.
    pub mac: Mac,
    /// The interface's IP addresses, with prefix lengths.
    pub addresses: Vec<IpNet>,
    /// Whether the interface is up, has carrier, and has the datapath attached.
    pub up: bool,
    /// The MTU in bytes.
    pub mtu: u32,
    /// Prefixes from Router Advertisements on the interface. The node need not have an address in them.
    pub prefixes: Vec<AdvertisedPrefix>,
}

impl LinkReport {
    /// Returns the prefixes of the interface's addresses, and its advertised prefixes.
    /// To place a VIP, use `is_on_link`.
    pub fn networks(&self) -> impl Iterator<Item = IpNet> {
        let advertised = self.prefixes.iter().map(|prefix| prefix.net.into());
        self.addresses.iter().map(IpNet::trunc).chain(advertised)
    }
}

/// The state of the peer agents on the other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Peering {
    /// The error message if the peer protocol is unavailable, or `None` if it works.
    pub error: Option<String>,
    pub peers: BTreeMap<String, Peer>,
}

/// The state of another node's agent, as seen by this agent.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Peer {
    pub agent: Liveness,
    /// The address from which the agent answered.
    pub address: Option<SocketAddr>,
    /// The agent's latest update.
    pub node_update: Option<Arc<NodeUpdate>>,
}

/// The state that an agent sends to its peers. It is encoded as JSON for compatibility between versions.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct NodeUpdate {
    /// The node's report. It is also written to the heartbeat Lease, but reaches peers sooner this way.
    pub report: NodeReport,
    /// The node's VIP leadership claims that may not be recorded in a Lease yet, as a map from VIP to election term.
    pub claims: BTreeMap<IpAddr, u64>,
    /// Other nodes' leadership claims that no Lease records yet, as a map from VIP to (leader, election term).
    ///
    /// Agents relay these claims so that a restarted agent can recover its own claims, and so that a partitioned node
    /// can learn the claims of nodes that it cannot reach.
    pub relayed_claims: BTreeMap<IpAddr, (String, u64)>,
    /// Recent digests of the node's Services, endpoints and configuration. `None` before its initial sync.
    pub digests: Option<Digests>,
}

/// The health of another node's datapath, according to this node's probes. A datapath keeps working without its agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DatapathHealth {
    pub liveness: Liveness,
    /// Set if the datapath reports that its agent has been down for an extended time. The datapath keeps forwarding
    /// with its last state.
    pub agent_absence: Option<AgentAbsence>,
    /// Whether the datapath reports that its agent has missed a periodic liveness update. Such an agent may be stalled,
    /// and cannot take over VIPs.
    pub is_agent_silent: bool,
    /// The send time of the first probe after the datapath's last reply. `None` unless it is now declared dead. If it
    /// has never answered this agent, the time at which its kernel returned from an outage, if any.
    pub silent_since: Option<Moment>,
    /// Whether a firewall may be dropping the probes. True if the peer's kernel answers although its datapath does not,
    /// or if the peer is reached through a router.
    pub may_be_filtered: bool,
}

/// The absence of another node's agent. It may have begun before this agent's clock did.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AgentAbsence {
    pub noticed_at: Moment,
    /// How long the agent had been absent at `noticed_at`.
    pub lasted: Duration,
}

impl AgentAbsence {
    /// Returns when the agent has been absent for `time`, or the start of this agent's clock if that is later.
    #[must_use]
    pub fn after(self, time: Duration) -> Moment {
        self.noticed_at + time - self.lasted
    }
}

/// A VIP leader that is known from a leadership claim rather than from the VIP's Lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    pub node: String,
    pub term: u64,
    /// When this agent learned of the claim.
    pub received_at: Moment,
}

/// The liveness of a peer agent or datapath.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Liveness {
    /// The peer has never answered, or this node cannot currently determine whether the peer is alive. In this state,
    /// missing replies do not indicate a failure.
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
    /// The Lease's `spec.renewTime`, which changes as long as the holder can write to the API server. `None` if the
    /// field is not set.
    pub renew_time: Option<String>,
}
