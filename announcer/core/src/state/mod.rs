//! What one agent knows of the cluster, as plain data: no client types, no clocks, no I/O.
//!
//! Watchers send [`StateEvent`]s, [`ClusterState::apply`] merges them, and the planners ([`ipam`](crate::ipam),
//! [`election`](crate::election), [`forwarding`](crate::forwarding)) read the result.
//!
//! All times are [`Moment`]s of this agent's own monotonic clock. Timestamps of other machines are never compared with
//! it.

pub mod admission;
mod apply;
mod bgp;
pub(crate) mod bgp_peers;
mod cilium;
mod dhcp;
pub mod endpoint_slices;
pub mod event;
#[cfg(test)]
mod fixtures;
pub mod foreign;
mod former_addresses;
mod forwarding_mode;
mod heartbeats;
mod leadership;
pub mod limits;
pub mod link_pattern;
mod links;
pub mod liveness;
pub mod node_state;
mod nodes;
pub mod overwrites;
mod peers;
mod pool_selection;
mod pools;
pub mod prefixes;
mod revisions;
pub mod routers;
pub(crate) mod segments;
mod service_proxy;
mod services;
mod shared_map;
mod sharing;
pub mod snapshot;
mod source_filter;
pub mod source_ranges;
mod vip_leases;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

pub use self::{
    bgp::{
        AdvertisedServices, AdvertisementSelector, BgpAdvertisement, BgpClusterConfig, BgpKind, BgpObjects, BgpPeer,
        BgpPeerAddress, BgpPeerConfig, GracefulRestart, RouteAttributes, ShownStatus,
    },
    cilium::{CiliumSettings, CiliumXdp},
    dhcp::{AllowedLeases, DhcpAnswer, DhcpClientId, DhcpLease, UnacceptableReply},
    event::{ChangeSet, Kind, Lease, SliceEndpoints, StateEvent, WatchUpdate},
    forwarding_mode::{ForwardingMode, ForwardingSettings, Passthrough},
    links::{AttachMode, Link, Mac},
    node_state::NodeState,
    nodes::{
        AllocatorLease, ConflictingHost, DatapathHealth, Heartbeat, HypervisorFirewall, LinkReport, Liveness, Node,
        NodeAnnouncement, NodeReport, Peer, Peering, Reachability, UnrecordedLeader, VipLease,
    },
    pool_selection::PoolSelection,
    pools::{
        AllowedPrefixes, Block, DhcpServer, Operator, Policy, Pool, PoolCounts, Preferred, Requirement, Selector,
        SuffixBlock,
    },
    prefixes::AdvertisedPrefix,
    revisions::Revisions,
    service_proxy::{ProxyHealth, ProxyProbes, ProxyState},
    services::{
        Classless, Condition, Endpoint, Family, FamilyPolicy, Ingress, Protocol, Service, ServicePort, TrafficPolicy,
    },
    shared_map::SharedMap,
    sharing::Sharing,
    source_filter::{PrefixList, SourceFilter},
    vip_leases::DeletedVipLease,
};
pub use crate::names::ObjectName;

/// A node's name, cheap to clone.
pub type NodeName = Arc<str>;

/// A point in time on the agent's monotonic clock. Time-dependent functions take it as an argument instead of reading a
/// clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Moment(pub Duration);

impl Moment {
    /// Returns the time elapsed since `earlier`, or zero if `earlier` is in the future.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

/// One agent's view of the cluster. A clone shares its Services, endpoints and VIP Leases with the original.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClusterState {
    /// This node's name.
    pub node_name: String,
    /// The UID of the kube-system namespace, which identifies the cluster. The flow hash key is derived from it.
    pub cluster_uid: Option<String>,
    pub cilium: CiliumSettings,
    /// This agent's forwarding settings, or `None` outside an agent. Read them with [`Self::forwarding_settings`].
    pub own_forwarding: Option<ForwardingSettings>,
    pub services: SharedMap<ObjectName, Service>,
    pub overwrites: overwrites::Overwrites,
    /// The endpoints of each Service that can have a VIP, merged from its EndpointSlices, deduplicated and sorted. For a
    /// Service with too many, it has only one port of each slice; see [`endpoint_slices`].
    pub endpoints: SharedMap<ObjectName, Vec<Endpoint>>,
    /// Which Services the datapath has room for. Read it with [`Self::over_limit`].
    pub admission: Arc<admission::Admission>,
    pub nodes: BTreeMap<String, Node>,
    pub pools: BTreeMap<String, Pool>,
    pub policies: BTreeMap<String, Policy>,
    pub bgp: BgpObjects,
    /// The Lease of each VIP. It records the VIP's Services and its leader. Code that serves traffic uses
    /// [`Self::served_vip_leases`] instead.
    pub vip_leases: SharedMap<IpAddr, VipLease>,
    /// The VIP Leases that were deleted while a Service still uses the address.
    pub deleted_vip_leases: BTreeMap<IpAddr, DeletedVipLease>,
    /// The Leases of released IP addresses. These addresses are not announced.
    pub freed_addresses: BTreeMap<IpAddr, VipLease>,
    /// The heartbeat Lease of each node that runs announcer. An entry outlives its Lease; see
    /// [`Heartbeat::deleted_at`].
    pub heartbeats: BTreeMap<String, Heartbeat>,
    /// The Lease that elects the IP allocator.
    pub ipam_lease: Option<AllocatorLease>,
    /// When this node last saw the allocator Lease renewed or acquired.
    pub allocator_renewed: Moment,
    /// This node's current report.
    pub own_report: Option<NodeReport>,
    /// The state of this node's service proxy, or `None` before the first reconcile. Read it with [`Self::proxy_of`].
    pub own_proxy: Option<ProxyState>,
    /// The value of [`NodeReport::uses_kube_proxy`] for this node's next report.
    pub uses_kube_proxy: bool,
    /// The state of the peer agents, learned directly from them rather than through the API server.
    pub peering: Peering,
    /// The health of the other nodes' datapaths, according to this node's probes.
    pub datapaths: BTreeMap<String, DatapathHealth>,
    /// The time at which each node became Suspect, for the nodes whose datapath the failure detector has declared dead.
    /// See [`Self::suspected_since`].
    pub dead_since: BTreeMap<String, Moment>,
    /// Nodes whose datapath has stopped answering this node's probes.
    pub silent_datapaths: BTreeSet<String>,
    /// The time since which no other node's datapath has answered this node's probes. `None` if at least one datapath
    /// still answers, or if none has ever answered.
    pub silent_since: Option<Moment>,
    /// The result of this node's test for a hypervisor firewall that drops traffic between nodes.
    pub hypervisor_firewall: HypervisorFirewall,
    /// VIP leaders learned from leadership claims that may not be recorded in the VIP's Lease yet.
    pub unrecorded_leaders: BTreeMap<IpAddr, UnrecordedLeader>,
    /// For each VIP whose leader gave up leadership, the election term in which it did so. Leadership claims with this
    /// term or a lower one are ignored.
    pub released_terms: BTreeMap<IpAddr, u64>,
    /// VIPs that another node recently took over, and when this node learned of each takeover. The event that caused
    /// the takeover may not have reached this node yet.
    pub recent_takeovers: BTreeMap<IpAddr, Moment>,
    /// Nodes that do not answer this node's probes but are known to be alive, because they took over a VIP or the
    /// allocator role.
    pub alive_but_unreachable: BTreeSet<String>,
    /// The interfaces that announcer uses for load balancer traffic, by name.
    pub links: BTreeMap<String, Link>,
    /// The names of the interfaces in [`Self::links`] that are used only because a VIP needs them. They count as down
    /// while all others are down, so that the node gives up its VIPs when it loses its default route.
    pub additional_links: BTreeSet<String>,
    /// All addresses on this node's interfaces. None of them can be a VIP.
    pub own_addresses: BTreeSet<IpAddr>,
    /// The routable addresses of each interface, by interface name. See [`event::LinkTable::link_addresses`].
    pub link_addresses: BTreeMap<String, Vec<IpAddr>>,
    /// The Ethernet interfaces that announcer does not use. See [`event::LinkTable::other_links`].
    pub other_links: BTreeMap<String, Link>,
    /// The names of VPN interfaces, such as WireGuard. See [`event::LinkTable::tunnels`].
    pub tunnels: BTreeSet<String>,
    /// Next hops of this node's default routes. None of them can be a VIP.
    pub gateways: BTreeSet<IpAddr>,
    /// The gateways to other L2 segments and their MAC addresses, by local interface name.
    pub next_hops: BTreeMap<String, BTreeMap<IpAddr, Mac>>,
    /// The DHCP leases and errors that this node obtained as the IP allocator, by client hardware address.
    pub dhcp: BTreeMap<Mac, DhcpAnswer>,
    /// Prefixes from Router Advertisements, by interface index.
    pub advertised: BTreeMap<u32, Vec<AdvertisedPrefix>>,
    /// The IPv6 router discovered on each interface, by interface index.
    pub discovered_routers: BTreeMap<u32, Ipv6Addr>,
    /// Addresses of the API server, from the kubeconfig and from Service default/kubernetes. None of them can be a VIP.
    pub api_endpoints: BTreeSet<IpAddr>,
    /// The raw watch data from which the other fields are derived. Code that computes plans reads only the revision
    /// counters in this data.
    pub inputs: WatchInputs,
}

/// The raw data received from the watches, before it is merged into the cluster state.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WatchInputs {
    /// The resource kinds whose initial sync has completed.
    pub listed_kinds: BTreeSet<Kind>,
    /// The current error message of each failing watch.
    pub watch_errors: BTreeMap<Kind, String>,
    /// The EndpointSlices of each Service, by the slice's name.
    pub endpoint_slices: SharedMap<ObjectName, BTreeMap<String, SliceEndpoints>>,
    pub endpoint_usage: endpoint_slices::EndpointUsage,
    /// Maps each EndpointSlice to its Service. This is needed because a delete event names only the slice, and because
    /// a slice's Service label may change.
    pub service_of_slice: SharedMap<ObjectName, ObjectName>,
    /// The API server's addresses from the kubeconfig.
    pub api_server: BTreeSet<IpAddr>,
    /// The Leases saved by the previous agent run. They are kept until the API server's initial Lease list arrives; see
    /// [`StateEvent::PreviousLeases`].
    pub previous_leases: Vec<Lease>,
    /// The latest interface table from netlink.
    pub link_table: event::LinkTable,
    pub revisions: Revisions,
}

impl ClusterState {
    /// Creates an empty cluster state for the agent on `node_name`.
    #[must_use]
    pub fn new(node_name: &str) -> Self {
        Self { node_name: node_name.to_owned(), ..Self::default() }
    }

    /// Returns [`Self::links`] without the [additional](Self::additional_links) interfaces.
    pub fn default_links(&self) -> impl Iterator<Item = &Link> {
        self.links.values().filter(|link| !self.additional_links.contains(&link.name))
    }

    /// Returns [`Self::links`] with the additional interfaces last. Use this order wherever the first match counts, so
    /// that the creation of a Service does not change the result.
    pub fn links_by_preference(&self) -> impl Iterator<Item = &Link> {
        self.default_links().chain(self.additional_links.iter().filter_map(|name| self.links.get(name)))
    }

    /// Returns the report of the node that holds the allocator Lease.
    #[must_use]
    pub fn allocator_report(&self) -> Option<&NodeReport> {
        let holder = self.ipam_lease.as_ref()?.holder.as_ref()?;
        Some(&self.heartbeats.get(holder)?.report)
    }

    /// Whether the initial sync with the API server has completed. Until then, the agent must not delete, take over or
    /// release anything.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        Kind::ALL.iter().all(|kind| self.inputs.listed_kinds.contains(kind))
    }
}
