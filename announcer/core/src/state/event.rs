//! The events by which watchers report changes of the cluster, the peers and this node.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, Ipv6Addr},
    ops::BitOrAssign,
};

use super::{
    AdvertisedPrefix, AllocatorLease, BgpAdvertisement, BgpClusterConfig, BgpPeerConfig, CiliumSettings,
    DatapathHealth, DhcpAnswer, Endpoint, Link, Mac, Node, NodeReport, ObjectName, Peering, Policy, Pool, PortFirewall,
    Service, VipLease, snapshot::Snapshot,
};

/// One change, as a watcher reports it.
#[derive(Debug, Clone, PartialEq)]
pub enum StateEvent {
    Services(WatchUpdate<ObjectName, Service>),
    /// By the slice's own name. A Service's endpoints may be spread over several slices.
    EndpointSlices(WatchUpdate<ObjectName, SliceEndpoints>),
    Nodes(WatchUpdate<String, Node>),
    Pools(WatchUpdate<String, Pool>),
    Policies(WatchUpdate<String, Policy>),
    /// Cilium's pools, by names with the prefix [`CILIUM_PREFIX`](crate::names::CILIUM_PREFIX).
    CiliumPools(WatchUpdate<String, Pool>),
    /// Cilium's policies, by names with the same prefix.
    CiliumPolicies(WatchUpdate<String, Policy>),
    BgpClusterConfigs(WatchUpdate<String, BgpClusterConfig>),
    BgpPeerConfigs(WatchUpdate<String, BgpPeerConfig>),
    BgpAdvertisements(WatchUpdate<String, BgpAdvertisement>),
    /// Cilium's objects about BGP, by names with the same prefix.
    CiliumBgpClusterConfigs(WatchUpdate<String, BgpClusterConfig>),
    CiliumBgpPeerConfigs(WatchUpdate<String, BgpPeerConfig>),
    CiliumBgpAdvertisements(WatchUpdate<String, BgpAdvertisement>),
    /// Leases of announcer's own namespace, by name.
    Leases(WatchUpdate<String, Lease>),
    /// UID of namespace kube-system.
    Cluster(String),
    /// Addresses at which this agent reaches the API server.
    ApiServer(BTreeSet<IpAddr>),
    /// All links and addresses of this node.
    Links(LinkTable),
    Cilium(CiliumSettings),
    /// What DHCP servers have said to the allocator's clients, by their hardware addresses.
    Dhcp(BTreeMap<Mac, DhcpAnswer>),
    /// All prefixes that routers advertise on this node's links, by the link's index.
    Prefixes(BTreeMap<u32, Vec<AdvertisedPrefix>>),
    /// The router that advertises itself on each of this node's links, by the link's index.
    Routers(BTreeMap<u32, Ipv6Addr>),
    /// All peers' agents.
    Peers(Peering),
    /// The datapaths of all nodes that are probed.
    Datapaths(BTreeMap<String, DatapathHealth>),
    /// What a trial between this node and others has shown.
    PortFirewall(PortFirewall),
    /// `node` claims to lead `vip` with `term`. Its programs said so when they were asked, or its claim made the
    /// programs of this node yield.
    LeaderClaimed {
        vip: IpAddr,
        node: String,
        term: u64,
    },
    /// What an earlier run of the agent knew. It does not replace what has been listed since.
    Restored(Box<Snapshot>),
    /// A watch fails (the text says why, and what to do), or works again (None). What it delivered before stays valid.
    WatchError(Kind, Option<String>),
}

impl StateEvent {
    /// The kind of object that the event lists. None for events that list nothing.
    pub(super) fn kind(&self) -> Option<Kind> {
        Some(match self {
            Self::Services(_) => Kind::Services,
            Self::EndpointSlices(_) => Kind::EndpointSlices,
            Self::Nodes(_) => Kind::Nodes,
            Self::Pools(_) => Kind::Pools,
            Self::Policies(_) => Kind::Policies,
            Self::CiliumPools(_) => Kind::CiliumPools,
            Self::CiliumPolicies(_) => Kind::CiliumPolicies,
            Self::BgpClusterConfigs(_) => Kind::BgpClusterConfigs,
            Self::BgpPeerConfigs(_) => Kind::BgpPeerConfigs,
            Self::BgpAdvertisements(_) => Kind::BgpAdvertisements,
            Self::CiliumBgpClusterConfigs(_) => Kind::CiliumBgpClusterConfigs,
            Self::CiliumBgpPeerConfigs(_) => Kind::CiliumBgpPeerConfigs,
            Self::CiliumBgpAdvertisements(_) => Kind::CiliumBgpAdvertisements,
            Self::Leases(_) => Kind::Leases,
            Self::Cluster(_) => Kind::Cluster,
            Self::Links(_) => Kind::Links,
            _ => return None,
        })
    }

    /// Whether the event comes from the API server, and so proves that this node receives its watches.
    pub(super) fn is_from_api(&self) -> bool {
        self.kind().is_some_and(|kind| kind != Kind::Links)
    }
}

/// A change of the objects of one kind.
#[derive(Debug, Clone, PartialEq)]
pub enum WatchUpdate<K, V> {
    /// The complete list, at the start and whenever the watch had to start over. Objects that are not in it are gone.
    Replace(Vec<(K, V)>),
    Apply(K, V),
    Delete(K),
}

impl<K: Clone, V> WatchUpdate<K, V> {
    /// The names of the objects in this update.
    pub(super) fn names(&self) -> Vec<K> {
        match self {
            Self::Replace(list) => list.iter().map(|(name, _)| name.clone()).collect(),
            Self::Apply(name, _) | Self::Delete(name) => vec![name.clone()],
        }
    }
}

/// The kinds of watched objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    Services,
    EndpointSlices,
    Nodes,
    Pools,
    Policies,
    CiliumPools,
    CiliumPolicies,
    BgpClusterConfigs,
    BgpPeerConfigs,
    BgpAdvertisements,
    CiliumBgpClusterConfigs,
    CiliumBgpPeerConfigs,
    CiliumBgpAdvertisements,
    Leases,
    Cluster,
    Links,
}

impl Kind {
    /// A [`ClusterState`](super::ClusterState) is complete once it has the first list of each of these.
    pub const ALL: [Self; 10] = [
        Self::Services,
        Self::EndpointSlices,
        Self::Nodes,
        Self::Pools,
        Self::Policies,
        Self::CiliumPools,
        Self::CiliumPolicies,
        Self::Leases,
        Self::Cluster,
        Self::Links,
    ];

    /// Those about BGP, which nothing else waits for.
    pub const BGP: [Self; 6] = [
        Self::BgpClusterConfigs,
        Self::BgpPeerConfigs,
        Self::BgpAdvertisements,
        Self::CiliumBgpClusterConfigs,
        Self::CiliumBgpPeerConfigs,
        Self::CiliumBgpAdvertisements,
    ];

    /// The resource's name as kubectl accepts it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Services => "services",
            Self::EndpointSlices => "endpointslices.discovery.k8s.io",
            Self::Nodes => "nodes",
            Self::Pools => "loadbalancerippools.announcer.dev",
            Self::Policies => "l2announcementpolicies.announcer.dev",
            Self::CiliumPools => "ciliumloadbalancerippools.cilium.io",
            Self::CiliumPolicies => "ciliuml2announcementpolicies.cilium.io",
            Self::BgpClusterConfigs => "bgpclusterconfigs.announcer.dev",
            Self::BgpPeerConfigs => "bgppeerconfigs.announcer.dev",
            Self::BgpAdvertisements => "bgpserviceadvertisements.announcer.dev",
            Self::CiliumBgpClusterConfigs => "ciliumbgpclusterconfigs.cilium.io",
            Self::CiliumBgpPeerConfigs => "ciliumbgppeerconfigs.cilium.io",
            Self::CiliumBgpAdvertisements => "ciliumbgpadvertisements.cilium.io",
            Self::Leases => "leases.coordination.k8s.io",
            Self::Cluster => "namespace kube-system",
            Self::Links => "links",
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The endpoints of one EndpointSlice.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SliceEndpoints {
    /// From label `kubernetes.io/service-name`.
    pub service: ObjectName,
    pub endpoints: Vec<Endpoint>,
}

/// A Lease of announcer's namespace. Label `announcer.dev/kind` tells which.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Lease {
    Vip {
        ip: IpAddr,
        lease: VipLease,
    },
    /// A node's heartbeat.
    Node {
        node: String,
        resource_version: String,
        /// Changes with every heartbeat; see [`Heartbeat::renew_time`](super::Heartbeat::renew_time).
        renew_time: String,
        report: NodeReport,
    },
    Allocator(AllocatorLease),
}

/// This node's links, addresses and default routes, read together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkTable {
    /// The links that the settings select. `attached` is None here: the netlink watcher does not know it.
    pub links: BTreeMap<String, Link>,
    /// Addresses of all links of the node.
    pub addresses: BTreeSet<IpAddr>,
    /// Those that other machines can reach, by the name of their link.
    pub link_addresses: BTreeMap<String, Vec<IpAddr>>,
    /// Next hops of the default routes.
    pub gateways: BTreeSet<IpAddr>,
    /// Other Ethernet links of this node that are up and have an address, by name.
    pub other_links: BTreeMap<String, Link>,
    /// Links that carry IP packets alone, are up and have an address, such as WireGuard's: others' packets may come by
    /// them.
    pub tunnels: BTreeSet<String>,
    /// The gateways with a known MAC, by the name of the served link that leads to them.
    pub next_hops: BTreeMap<String, BTreeMap<IpAddr, Mac>>,
}

/// What an event changed. `|=` joins the changes of several events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "a set of flags, each read by its name")]
pub struct ChangeSet {
    pub services: bool,
    /// A Service, pool or policy was created or deleted, or more than its status changed.
    pub specs: bool,
    pub endpoints: bool,
    /// Something can no longer be used: an endpoint is gone or no longer ready, a Service, node or VIP is gone, a link
    /// is down, a datapath is dead. Apply this at once; other changes may be debounced.
    pub loss: bool,
    pub nodes: bool,
    pub pools: bool,
    pub policies: bool,
    /// An object about BGP.
    pub bgp: bool,
    pub vip_leases: bool,
    /// A VIP's Lease was created or deleted, or more than its leader changed.
    pub vip_users: bool,
    /// A heartbeat Lease was created or deleted, its report changed, or a heartbeat came after a gap. A regular
    /// heartbeat is no change.
    pub heartbeats: bool,
    /// This node's own heartbeat Lease was deleted, but not by this agent: write it again at once.
    pub own_heartbeat_lost: bool,
    pub ipam_lease: bool,
    pub links: bool,
    /// The liveness of a peer's agent or datapath changed.
    pub peers: bool,
    /// The cluster's UID or the API server's addresses changed.
    pub cluster: bool,
    /// The last missing list has arrived: the state is complete from now on.
    pub completed: bool,
    /// A watch began to fail, or works again.
    pub watch_errors: bool,
}

impl ChangeSet {
    /// Whether anything changed that plans depend on.
    #[must_use]
    pub fn any(self) -> bool {
        self != Self { watch_errors: self.watch_errors, ..Self::default() }
    }

    /// Whether anything other than endpoints changed.
    pub(super) fn beyond_endpoints(self) -> bool {
        self != Self { endpoints: self.endpoints, loss: self.loss, watch_errors: self.watch_errors, ..Self::default() }
    }
}

impl BitOrAssign for ChangeSet {
    fn bitor_assign(&mut self, other: Self) {
        self.services |= other.services;
        self.specs |= other.specs;
        self.endpoints |= other.endpoints;
        self.loss |= other.loss;
        self.nodes |= other.nodes;
        self.pools |= other.pools;
        self.policies |= other.policies;
        self.bgp |= other.bgp;
        self.vip_leases |= other.vip_leases;
        self.vip_users |= other.vip_users;
        self.heartbeats |= other.heartbeats;
        self.own_heartbeat_lost |= other.own_heartbeat_lost;
        self.ipam_lease |= other.ipam_lease;
        self.links |= other.links;
        self.peers |= other.peers;
        self.cluster |= other.cluster;
        self.completed |= other.completed;
        self.watch_errors |= other.watch_errors;
    }
}
