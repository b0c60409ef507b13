//! BGP configuration objects: which nodes peer with which routers, the session settings, and which VIPs are advertised.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use crate::state::{Condition, Family, PoolSelection, Selector};

/// All BGP objects, by name. The names of Cilium's objects have the prefix
/// [`CILIUM_PREFIX`](crate::names::CILIUM_PREFIX).
#[derive(Debug, Clone, PartialEq, Default, serde::Serialize, serde::Deserialize)]
pub struct BgpObjects {
    pub clusters: BTreeMap<String, BgpClusterConfig>,
    pub peers: BTreeMap<String, BgpPeerConfig>,
    pub advertisements: BTreeMap<String, BgpAdvertisement>,
}

/// The kinds of announcer's BGP objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[strum(prefix = "BGP")]
pub enum BgpKind {
    ClusterConfig,
    PeerConfig,
    RouteAdvertisement,
}

impl BgpKind {
    /// Returns the kind's name in the Kubernetes API.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The status that a BGP object currently has in the API server, with the object's UID and generation.
#[derive(Debug, Clone, PartialEq, Default, serde::Serialize, serde::Deserialize)]
pub struct ShownStatus {
    pub uid: String,
    pub generation: i64,
    pub conditions: Vec<Condition>,
    /// The number of BGP sessions. Set only for a [`BgpClusterConfig`].
    pub sessions: Option<u64>,
}

/// A BGPClusterConfig: selects nodes and lists the BGP peers that they connect to.
#[derive(Debug, Clone, PartialEq, Default, serde::Serialize, serde::Deserialize)]
pub struct BgpClusterConfig {
    pub node_selector: Selector,
    pub peers: Vec<BgpPeer>,
    /// Whether VIPs are assigned to [`HOST_LINK`](crate::bgp::HOST_LINK), so that a routing daemon on the node can
    /// redistribute them.
    pub addresses_on_link: bool,
    pub shown: ShownStatus,
    /// Validation errors in the spec. Each message names the invalid field.
    pub errors: Vec<String>,
}

/// A BGP peer.
#[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct BgpPeer {
    /// The peer's name in the form `instance/peer`, unique within its BGPClusterConfig.
    pub name: String,
    pub local_asn: u32,
    /// The expected peer AS number. If `None`, any AS number is accepted.
    pub asn: Option<u32>,
    pub address: BgpPeerAddress,
    /// The name of the peer's [`BgpPeerConfig`].
    pub config: Option<String>,
}

/// A peer's address, or how to discover it.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum BgpPeerAddress {
    /// A fixed address. `link` is the name of the local interface, which is required if the address is link-local.
    Ip { ip: IpAddr, link: Option<String> },
    /// The next hop of the node's default route.
    DefaultGateway(Family),
    /// The IPv6 router discovered on the named interface (unnumbered BGP).
    Link(String),
    /// The IPv6 router discovered on the interface of the node's default route (unnumbered BGP).
    LinkOfDefaultRoute(Family),
}

/// A BGPPeerConfig: session settings for a peer.
#[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct BgpPeerConfig {
    /// The peer's TCP port.
    pub port: u16,
    /// The interface whose address is the session's source address.
    pub source_link: Option<String>,
    /// The name of the file that holds the TCP MD5 password.
    pub password: Option<String>,
    /// Maximum interval between connection attempts, in seconds (`ConnectRetryTime`).
    pub connect_retry: u32,
    /// BGP hold time in seconds.
    pub hold_time: u16,
    /// KEEPALIVE interval in seconds.
    pub keepalive: u16,
    pub graceful_restart: GracefulRestart,
    /// The IP TTL or hop limit of outgoing BGP packets.
    pub ttl: u8,
    pub families: BTreeMap<Family, AdvertisementSelector>,
    /// Whether BFD is enabled. If it is, this node replies to the peer's BFD packets.
    pub bfd: bool,
    /// Whether routes carry a MULTI_EXIT_DISC, with which the nodes steer the peer away from a failed node.
    pub sends_med: bool,
    pub shown: ShownStatus,
    pub errors: Vec<String>,
}

/// Graceful restart setting: how long a peer retains routes while the agent restarts (RFC 4724).
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum GracefulRestart {
    Off,
    /// Use a restart time of 15 s, or 120 s if this node advertises a pod CIDR, or a VIP that no other node advertises.
    Automatic,
    Seconds(u16),
}

/// Selects [`BgpAdvertisement`]s by label. `None` selects nothing.
pub type AdvertisementSelector = Option<Selector>;

impl Default for BgpPeerConfig {
    /// Returns the settings for a peer without a BGPPeerConfig, which enable both address families and all
    /// advertisements.
    fn default() -> Self {
        Self {
            port: 179,
            source_link: None,
            password: None,
            connect_retry: 10,
            hold_time: 9,
            keepalive: 3,
            graceful_restart: GracefulRestart::Automatic,
            ttl: 255,
            families: [Family::V4, Family::V6].map(|family| (family, Some(Selector::default()))).into(),
            bfd: false,
            sends_med: true,
            shown: ShownStatus::default(),
            errors: Vec::new(),
        }
    }
}

impl BgpPeerConfig {
    /// Whether the peer receives the routes of `advertisement` in the address family `family`.
    pub(crate) fn selects(&self, advertisement: &BgpAdvertisement, family: Family) -> bool {
        let selector = self.families.get(&family).and_then(Option::as_ref);
        selector.is_some_and(|selector| selector.matches(&advertisement.labels))
    }

    /// Whether the peer receives the routes of `advertisement` in any address family.
    #[must_use]
    pub fn selects_in_any_family(&self, advertisement: &BgpAdvertisement) -> bool {
        self.families.keys().any(|family| self.selects(advertisement, *family))
    }
}

/// A BGPRouteAdvertisement: selects the Services whose VIPs are advertised, and whether pod CIDRs are.
#[derive(Debug, Clone, PartialEq, Default, serde::Serialize, serde::Deserialize)]
pub struct BgpAdvertisement {
    pub labels: BTreeMap<String, String>,
    pub services: Vec<AdvertisedServices>,
    /// The attributes of the routes to each node's pod CIDRs, or `None` if those are not advertised.
    pub pod_cidrs: Option<RouteAttributes>,
    pub shown: ShownStatus,
    pub errors: Vec<String>,
}

/// An entry in a [`BgpAdvertisement`].
#[derive(Debug, Clone, PartialEq, Default, serde::Serialize, serde::Deserialize)]
pub struct AdvertisedServices {
    /// The Service selector. `None` selects nothing.
    pub selector: Option<Selector>,
    pub pools: PoolSelection,
    pub load_balancer_ips: bool,
    pub external_ips: bool,
    /// The aggregation prefix length for each address family.
    pub aggregation: BTreeMap<Family, u8>,
    /// Maximum number of nodes that advertise each VIP.
    pub max_nodes: Option<usize>,
    /// Whether the VIP is advertised only by nodes that have a ready endpoint for the Service.
    pub only_with_endpoints: bool,
    pub attributes: RouteAttributes,
}

/// The path attributes of a route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, serde::Serialize, serde::Deserialize)]
pub struct RouteAttributes {
    /// Standard communities (RFC 1997).
    pub communities: BTreeSet<u32>,
    /// Large communities (RFC 8092).
    pub large_communities: BTreeSet<[u32; 3]>,
    /// `LOCAL_PREF`, sent only to iBGP peers.
    pub local_preference: Option<u32>,
    /// `MULTI_EXIT_DISC`. It is not configurable; the [plan](crate::plan) computes it.
    pub med: Option<u32>,
}

impl RouteAttributes {
    /// Merges `other` into these path attributes. This is needed when several advertisements select the same route.
    pub fn add(&mut self, other: &Self) {
        self.communities.extend(&other.communities);
        self.large_communities.extend(&other.large_communities);
        self.local_preference = self.local_preference.max(other.local_preference);
    }
}
