//! What one agent knows of the cluster, as plain data: no client types, no clocks, no I/O.
//!
//! Watchers send [`StateEvent`]s, [`ClusterState::apply`] merges them, and the planners ([`ipam`](crate::ipam),
//! [`election`](crate::election), [`forwarding`](crate::forwarding)) read the result.
//!
//! | Part | Contents |
//! | --- | --- |
//! | [`Objects`] | The Kubernetes objects, which are the same on every node. |
//! | [`Host`] | This node's interfaces, routes and service proxy. |
//! | [`Membership`] | The nodes that run announcer, their reports and their states. |
//! | [`Claims`] | The leadership claims that the VIP Leases may not record yet. |
//! | [`Pending`] | The VIPs that the events since the last reconcile concern. |
//!
//! All times are [`Moment`]s of this agent's own monotonic clock. Timestamps of other machines are never compared with
//! it. Only health reads [`ClusterState::unix_time`].

mod api;
mod change;
mod claims;
mod cluster;
mod configuration;
mod counted;
pub mod event;
#[cfg(test)]
mod fixtures;
pub mod membership;
mod node;
pub mod node_state;
mod pending;
pub(crate) mod reserved;
mod service;
mod shared_map;
pub mod snapshot;
pub mod timers;

use std::{
    ops::{Add, Sub},
    sync::Arc,
    time::Duration,
};

pub(crate) use self::node::networks::NodeNetworks;
pub use self::{
    bgp::{
        AdvertisedServices, AdvertisementSelector, BgpAdvertisement, BgpClusterConfig, BgpKind, BgpObjects, BgpPeer,
        BgpPeerAddress, BgpPeerConfig, GracefulRestart, RouteAttributes, ShownStatus,
    },
    change::{AllocationCause, ChangeSet, Urgency},
    cilium::{CiliumSettings, CiliumXdp, PodCidrSource},
    claims::{Claims, Leadership},
    cluster::ClusterState,
    counted::Counted,
    dhcp::{AllowedLeases, DhcpAnswer, DhcpClientId, DhcpLease, UnacceptableReply},
    endpoint_slices::SliceEndpoints,
    event::{Kind, Lease, StateEvent, WatchUpdate},
    forwarding_mode::{ForwardingMode, ForwardingSettings, PASSTHROUGH_COST, Passthrough, ServiceForwarding},
    handshakes::{ClientResult, FailingHandshakes, LoneClient, Progress},
    host::Host,
    links::{AttachMode, DefaultHop, Link, Mac},
    membership::Membership,
    node_state::{AgentState, NodeState},
    nodes::{
        AgentAbsence, AllocatorLease, Claim, ConflictingHost, DatapathHealth, Heartbeat, HypervisorFirewall,
        LinkReport, Liveness, Node, NodeReport, NodeUpdate, Peer, Peering, ReportedPaths, ReportedSession,
        SessionStatistics, UnreachablePeers, VipLease,
    },
    objects::{DeletedVipLease, Objects},
    paths::{Connectivity, FailedPath, Path, PathResult, PathState, PeerRoute, Reach},
    pending::Pending,
    pool_selection::PoolSelection,
    pools::{
        AllowedPrefixes, Block, DhcpServer, Operator, Policy, Pool, PoolCounts, Preferred, Requirement, Selector,
        SuffixBlock,
    },
    port_ranges::PortRanges,
    prefixes::AdvertisedPrefix,
    readiness::{EndpointConditions, Readiness},
    resolver::{Forwarder, PortGroup, ResolvedEndpoint, ResolvedPort, ResolvedService, Resolver, VipServices},
    service_endpoints::ServiceEndpoints,
    service_proxy::{ProxyHealth, ProxyProbes, ProxyState},
    services::{
        Classless, Condition, Endpoint, Family, FamilyPolicy, Ingress, NamedService, Protocol, Service, ServicePort,
        TrafficPolicy,
    },
    shared_map::SharedMap,
    sharing::Sharing,
    source_filter::{PrefixList, SourceFilter},
    unreadable::{UnreadableObject, UnreadableObjects},
};
pub use crate::names::ObjectName;

// The groups only arrange the files. Other code names their modules directly, as in `state::limits`.
use self::{
    api::{bgp, cilium, dhcp, objects, pool_selection, pools, unreadable, update},
    node::{host, links, nodes, paths, service_proxy},
    service::{
        forwarding_mode, handshakes, port_ranges, readiness, resolver, service_endpoints, services, sharing,
        source_filter,
    },
};
pub(crate) use self::{
    api::{bgp_peers, bgp_selection},
    node::segments,
};
pub use self::{
    node::{former_addresses, link_pattern, prefixes, routers},
    service::{
        admission, endpoint_slices, foreign, limits, lost_endpoints, overwrites, service_versions, source_ranges,
        whole_ip,
    },
};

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

impl Add<Duration> for Moment {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl Sub<Duration> for Moment {
    type Output = Self;

    /// Returns the moment `duration` earlier, or the start of the clock if that is later.
    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration))
    }
}
