//! Events that report changes to the cluster, the peers and this node.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

use ipnet::IpNet;

use super::{
    AdvertisedPrefix, AllocatorLease, BgpAdvertisement, BgpClusterConfig, BgpPeerConfig, CiliumSettings, Connectivity,
    DatapathHealth, DefaultHop, DhcpAnswer, Family, HypervisorFirewall, Link, Mac, Node, NodeReport, ObjectName, Path,
    PathResult, PeerRoute, Peering, PodCidrSource, Policy, Pool, Service, UnreadableObjects, VipLease,
    endpoint_slices::SliceEndpoints, snapshot::Snapshot,
};

/// A state change reported by a watcher.
#[derive(Debug, Clone, PartialEq)]
pub enum StateEvent {
    Services(WatchUpdate<ObjectName, Service>),
    /// An EndpointSlice update, keyed by slice name. A Service's endpoints may be spread over several slices.
    EndpointSlices(WatchUpdate<ObjectName, SliceEndpoints>),
    Nodes(WatchUpdate<String, Node>),
    Pools(WatchUpdate<String, Pool>),
    Policies(WatchUpdate<String, Policy>),
    /// Cilium's IP pools, keyed by names with the prefix [`CILIUM_PREFIX`](crate::names::CILIUM_PREFIX).
    CiliumPools(WatchUpdate<String, Pool>),
    /// Cilium's policies, keyed by names with the prefix [`CILIUM_PREFIX`](crate::names::CILIUM_PREFIX).
    CiliumPolicies(WatchUpdate<String, Policy>),
    BgpClusterConfigs(WatchUpdate<String, BgpClusterConfig>),
    BgpPeerConfigs(WatchUpdate<String, BgpPeerConfig>),
    BgpAdvertisements(WatchUpdate<String, BgpAdvertisement>),
    /// Cilium's BGP objects, keyed by names with the prefix [`CILIUM_PREFIX`](crate::names::CILIUM_PREFIX).
    CiliumBgpClusterConfigs(WatchUpdate<String, BgpClusterConfig>),
    CiliumBgpPeerConfigs(WatchUpdate<String, BgpPeerConfig>),
    CiliumBgpAdvertisements(WatchUpdate<String, BgpAdvertisement>),
    /// The names of Cilium's legacy BGP objects, which the agent does not use.
    CiliumBgpPeeringPolicies(WatchUpdate<String, ()>),
    /// The pod CIDRs in each CiliumNode. An agent watches only its own node's.
    CiliumNodes(WatchUpdate<String, Vec<IpNet>>),
    /// The Leases in announcer's namespace, keyed by name.
    Leases(WatchUpdate<String, Lease>),
    /// The UID of the kube-system namespace, which identifies the cluster.
    Cluster(String),
    /// Addresses at which this agent reaches the API server.
    ApiServer(BTreeSet<IpAddr>),
    /// All interfaces and addresses of this node.
    Links(LinkTable),
    Cilium(CiliumSettings),
    /// The DHCP leases and errors that this node obtained as the IP allocator, by client hardware address.
    Dhcp(BTreeMap<Mac, DhcpAnswer>),
    /// Prefixes from Router Advertisements, by interface index.
    Prefixes(BTreeMap<u32, Vec<AdvertisedPrefix>>),
    /// The IPv6 router discovered on each interface, by interface index.
    Routers(BTreeMap<u32, Ipv6Addr>),
    /// The state of all peer agents.
    Peers(Peering),
    /// The datapath health of each probed node.
    Datapaths(BTreeMap<String, DatapathHealth>),
    /// The result of each path to a peer that has one.
    Paths(BTreeMap<Path, PathResult>),
    /// A probe has shown that the source of packets between the nodes is translated.
    SourceTranslated,
    /// Whether this node's probes show that it loses frames.
    PacketLoss(bool),
    /// Whether a gateway answers on each interface whose gateways are being checked.
    Gateways(BTreeMap<String, Connectivity>),
    /// The result of this node's test for a hypervisor firewall that drops traffic between nodes.
    HypervisorFirewall(HypervisorFirewall),
    /// `node` claims leadership of `vip` with the election term `term`.
    ///
    /// The claim has one of two sources. Either it arrived in a probe reply from the datapath of `node`, or the local
    /// datapath received the claim, stepped down as the leader, and reported it to the agent.
    LeaderClaimed {
        vip: IpAddr,
        node: String,
        term: u64,
    },
    /// The snapshot saved by a previous agent run. It is ignored for resource kinds that have already been synced from
    /// the API server.
    Restored(Box<Snapshot>),
    /// The snapshot of a previous agent run, sent before the watches start.
    PreviousRun {
        /// A Lease that is missing from the API server's initial list was deleted while the agent was down, and is
        /// handled as a deletion.
        leases: Vec<Lease>,
        /// Applies until Cilium's ConfigMap is read.
        pod_cidr_source: PodCidrSource,
        /// The pod CIDRs that the BGP peers have retained. They apply until the CiliumNodes are listed.
        cilium_nodes: BTreeMap<String, Vec<IpNet>>,
        /// The encoded snapshot, which provides the last readable version of an unreadable object.
        snapshot: Arc<[u8]>,
    },
    /// All objects of a kind that exist but cannot be decoded. A later list that lacks them does not delete them.
    Unreadable(Kind, UnreadableObjects),
    /// A watch failed (`Some`, with the error message) or recovered (`None`). Previously received objects remain valid.
    WatchError(Kind, Option<String>),
}

impl StateEvent {
    /// Returns the resource kind that the event updates, or `None` if the event does not come from a watch.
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
            Self::CiliumBgpPeeringPolicies(_) => Kind::CiliumBgpPeeringPolicies,
            Self::CiliumNodes(_) => Kind::CiliumNodes,
            Self::Leases(_) => Kind::Leases,
            Self::Cluster(_) => Kind::Cluster,
            Self::Links(_) => Kind::Links,
            _ => return None,
        })
    }

    /// Returns the resource kind if the event is a list of Services, EndpointSlices, Nodes, pools or policies.
    pub fn listed_kind(&self) -> Option<Kind> {
        use WatchUpdate::Replace;
        match self {
            Self::Services(Replace(_))
            | Self::EndpointSlices(Replace(_))
            | Self::Nodes(Replace(_))
            | Self::Pools(Replace(_))
            | Self::Policies(Replace(_))
            | Self::CiliumPools(Replace(_))
            | Self::CiliumPolicies(Replace(_)) => self.kind(),
            _ => None,
        }
    }

    /// Whether the event comes from the API server, which shows that this node's watches are working.
    pub(super) fn is_from_api(&self) -> bool {
        self.kind().is_some_and(|kind| kind != Kind::Links)
    }
}

/// An update to the watched objects of one kind.
#[derive(Debug, Clone, PartialEq)]
pub enum WatchUpdate<K, V> {
    /// The complete list, sent initially and after each relist. Objects that are not in it have been deleted.
    Replace(Vec<(K, V)>),
    Apply(K, V),
    Delete(K),
}

impl<K: Clone, V> WatchUpdate<K, V> {
    /// Returns the names of the objects in this update.
    pub(super) fn names(&self) -> Vec<K> {
        match self {
            Self::Replace(list) => list.iter().map(|(name, _)| name.clone()).collect(),
            Self::Apply(name, _) | Self::Delete(name) => vec![name.clone()],
        }
    }
}

/// Whether this agent received a Kubernetes object in a list or in a watch event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    /// The object came from a list response or a saved snapshot, so it may have been written long ago.
    List,
    /// The object came from a watch event, so it has just been written.
    Watch,
}

/// The kinds of watched objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Kind {
    Services,
    #[strum(serialize = "endpointslices.discovery.k8s.io")]
    EndpointSlices,
    Nodes,
    #[strum(serialize = "loadbalancerippools.announcer.dev")]
    Pools,
    #[strum(serialize = "l2announcementpolicies.announcer.dev")]
    Policies,
    #[strum(serialize = "ciliumloadbalancerippools.cilium.io")]
    CiliumPools,
    #[strum(serialize = "ciliuml2announcementpolicies.cilium.io")]
    CiliumPolicies,
    #[strum(serialize = "bgpclusterconfigs.announcer.dev")]
    BgpClusterConfigs,
    #[strum(serialize = "bgppeerconfigs.announcer.dev")]
    BgpPeerConfigs,
    #[strum(serialize = "bgprouteadvertisements.announcer.dev")]
    BgpAdvertisements,
    #[strum(serialize = "ciliumbgpclusterconfigs.cilium.io")]
    CiliumBgpClusterConfigs,
    #[strum(serialize = "ciliumbgppeerconfigs.cilium.io")]
    CiliumBgpPeerConfigs,
    #[strum(serialize = "ciliumbgpadvertisements.cilium.io")]
    CiliumBgpAdvertisements,
    #[strum(serialize = "ciliumbgppeeringpolicies.cilium.io")]
    CiliumBgpPeeringPolicies,
    #[strum(serialize = "ciliumnodes.cilium.io")]
    CiliumNodes,
    #[strum(serialize = "leases.coordination.k8s.io")]
    Leases,
    #[strum(serialize = "namespace kube-system")]
    Cluster,
    Links,
}

impl Kind {
    /// The resource kinds whose initial sync must finish before the [`ClusterState`](super::ClusterState) counts as
    /// complete.
    pub const REQUIRED: [Self; 10] = [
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

    /// The BGP resource kinds. Their initial sync delays only the BGP speaker, not the rest of the agent.
    pub const BGP: [Self; 6] = [
        Self::BgpClusterConfigs,
        Self::BgpPeerConfigs,
        Self::BgpAdvertisements,
        Self::CiliumBgpClusterConfigs,
        Self::CiliumBgpPeerConfigs,
        Self::CiliumBgpAdvertisements,
    ];

    /// Returns the resource name in the form that kubectl accepts.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A Lease in announcer's namespace. The label `announcer.dev/kind` gives its type.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a Lease has this type only between its watch and the state")]
pub enum Lease {
    Vip {
        ip: IpAddr,
        lease: VipLease,
    },
    /// A node's heartbeat.
    Node {
        node: String,
        resource_version: String,
        /// The Lease's renew time, which changes with every heartbeat. See
        /// [`Heartbeat::renew_time`](super::Heartbeat::renew_time).
        renew_time: String,
        report: NodeReport,
    },
    Allocator(AllocatorLease),
}

/// A consistent view of this node's interfaces, addresses and default routes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkTable {
    /// The interfaces that announcer uses, by name. Their `attached` field is always `None`, because the netlink
    /// watcher does not know whether the datapath is attached.
    pub links: BTreeMap<String, Link>,
    /// The other NICs, bonds and VLAN interfaces, by name. announcer uses them while a VIP needs them. Empty if
    /// `--interface` is set.
    pub selectable: BTreeMap<String, Link>,
    /// The addresses of all interfaces on the node.
    pub addresses: BTreeSet<IpAddr>,
    /// The routable addresses of each interface, by interface name.
    pub link_addresses: BTreeMap<String, Vec<IpAddr>>,
    /// Next hops of the default routes.
    pub gateways: BTreeSet<IpAddr>,
    /// The IP families that have a default route. It may have no next hop, or one of the other family.
    pub routed_families: BTreeSet<Family>,
    /// The next hops of each IP family's preferred default route in the main routing table.
    pub default_hops: Vec<DefaultHop>,
    /// Ethernet interfaces that are up and have an address, but that announcer does not use, by name.
    pub other_links: BTreeMap<String, Link>,
    /// Layer 3 interfaces (WireGuard) and TAP devices (ZeroTier, OpenVPN) that are up and have an address. Client
    /// traffic may arrive on them.
    pub tunnels: BTreeSet<String>,
    /// The interfaces in `tunnels` that have no Ethernet header.
    pub layer3_links: Vec<Link>,
    /// The IP and MAC addresses of the gateways on each used or selectable interface, by interface name. Gateways
    /// whose MAC address is unresolved are omitted.
    pub next_hops: BTreeMap<String, BTreeMap<IpAddr, Mac>>,
    /// The route to each address of a peer that was looked up. `None` if the address is unreachable.
    pub peer_routes: BTreeMap<IpAddr, Option<PeerRoute>>,
    /// Whether a pod has one of Calico's interfaces, whose names begin with `cali`. In the cluster state, it stays true.
    pub has_calico: bool,
}
