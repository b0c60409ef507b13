//! BGP planning: this node's peers, and the routes to advertise to each.
//!
//! All nodes forward identically, so a router may use any of them as an ECMP next hop, and connections survive route
//! changes. A node advertises a VIP when its datapath serves the VIP and an endpoint exists on any node.
//! `served` and `routes` plan one VIP, and `table` combines the VIPs. `advertisers` selects the nodes that advertise a
//! VIP, `med` orders them, and `epoch` turns that order into a failover. None of that applies to the routes to a
//! node's own pods, which come from `pod_cidrs`.

mod advertisers;
mod aggregates;
mod epoch;
mod med;
mod pod_cidrs;
mod routes;
mod served;
mod status;
mod table;
#[cfg(test)]
pub(crate) mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use ipnet::IpNet;

pub use self::status::{RouteCheck, RouteStatus, missing_family};
pub use self::{
    aggregates::AggregateFilter,
    epoch::RouteEpoch,
    med::Standing,
    pod_cidrs::{PodCidrError, pod_cidrs},
    table::Prefixes,
};
pub(crate) use self::{
    aggregates::Attraction,
    routes::{RoutePlanner, VipRoutes},
    served::ServedAddress,
    status::{backend_nodes, staying_reports},
    table::RouteTable,
};
use crate::{
    election::eligibility::{Ineligible, is_last_resort, may_lead},
    names,
    stable_hash::{FNV_OFFSET_BASIS, finalise, fnv1a},
    state::{
        BgpClusterConfig, BgpPeer, BgpPeerConfig, CiliumXdp, ClusterState, Family, GracefulRestart, Moment, Node,
        RouteAttributes, bgp_peers, bgp_selection::active_clusters,
    },
};

/// BGP graceful restart time, in seconds, if this node advertises a pod CIDR or is the only one that advertises a VIP. No
/// other node can replace that route, so the time is long enough to cover an agent upgrade.
pub const LONE_RESTART_SECONDS: u16 = 120;
/// Default BGP graceful restart time in seconds. If a node fails while its agent restarts, a router that ignores the
/// MED keeps it as a next hop for this long.
const RESTART_SECONDS: u16 = 15;

/// Name of the interface that holds the VIPs, so that a routing daemon on the node can redistribute them.
pub const HOST_LINK: &str = "announcer0";

/// The desired BGP sessions and routes of this node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct BgpPlan {
    /// Sessions, keyed by `object/instance/peer`.
    pub sessions: BTreeMap<String, Session>,
    /// Configuration problems, each with its remedy.
    pub problems: Vec<String>,
    /// Error messages for the sessions that cannot be opened, keyed by session name.
    pub refused: BTreeMap<String, String>,
    /// Routes for peers whose settings cannot currently be resolved, for example because the default route is missing.
    /// An existing session to such a peer stays up and advertises these routes.
    pub unresolved: BTreeMap<String, Routes>,
    /// The desired state of the interface [`HOST_LINK`], or `None` if no BGPClusterConfig sets `addressesOnLink`.
    pub host_link: Option<HostLinkPlan>,
    /// Whether the agent may open sessions, because the plan has all routes that this node is about to advertise.
    ///
    /// A session that opened earlier would make the peer flush the stale routes that it has retained for the graceful
    /// restart.
    pub is_able: bool,
}

/// The desired state of the interface [`HOST_LINK`], which holds the VIPs for a routing daemon on the node to
/// redistribute.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostLinkPlan {
    /// The names under which the interface's status is reported, as if it were a BGP session. There is one name, of the
    /// form `object/announcer0`, for each BGPClusterConfig that sets `addressesOnLink`.
    pub names: BTreeSet<String>,
    pub addresses: Arc<BTreeSet<IpAddr>>,
}

/// A BGP session and the routes to advertise on it.
#[derive(Debug, Clone, PartialEq)]
pub struct Session {
    pub settings: SessionSettings,
    pub routes: Routes,
}

/// Session parameters. Changing any of them resets the session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionSettings {
    pub router_id: Ipv4Addr,
    pub local_asn: u32,
    /// The expected peer AS number. If `None`, any AS number is accepted.
    pub peer_asn: Option<u32>,
    pub address: IpAddr,
    /// IPv6 scope ID: the interface index if the peer address is link-local, otherwise 0.
    pub scope: u32,
    pub port: u16,
    pub source: Option<IpAddr>,
    /// The name of the file that holds the TCP MD5 password.
    pub password: Option<String>,
    pub connect_retry: u32,
    pub hold_time: u16,
    pub keepalive: u16,
    pub ttl: u8,
    pub families: BTreeSet<Family>,
}

impl SessionSettings {
    /// Returns the key that identifies the peer: its address and scope ID.
    #[must_use]
    pub const fn router(&self) -> (IpAddr, u32) {
        (self.address, self.scope)
    }
}

/// The routes to advertise to a peer, and their candidate next hops.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Routes {
    pub prefixes: Prefixes,
    /// The `prefixes` that are this node's pod CIDRs. The others are VIPs and their aggregates.
    pub pod_cidrs: BTreeSet<IpNet>,
    /// The addresses of each interface that announcer serves. Next hops are taken from the interface that the session
    /// uses.
    pub links: Vec<Vec<IpNet>>,
    /// Graceful restart time in seconds (RFC 4724), sent in the next OPEN. `None` disables graceful restart.
    pub restart_time: Option<u16>,
}

impl BgpPlan {
    /// Returns the routes to advertise on `session`, if it is configured.
    #[must_use]
    pub fn routes(&self, session: &str) -> Option<&Routes> {
        self.sessions.get(session).map(|session| &session.routes).or_else(|| self.unresolved.get(session))
    }

    /// Returns the session to the same peer as `settings`, whatever its name.
    #[must_use]
    pub fn session_to(&self, settings: &SessionSettings) -> Option<&Session> {
        self.sessions.values().find(|session| session.settings.router() == settings.router())
    }
}

/// Computes this node's BGP sessions, with the routes in `table`. Returns `None` until the initial sync of all BGP
/// objects has completed; the caller must then leave the sessions unchanged.
pub(crate) fn plan(state: &ClusterState, table: &RouteTable, now: Moment) -> Option<BgpPlan> {
    let has_ciliums = state.objects.bgp.clusters.keys().any(|name| names::cilium_name(name).is_some());
    if !state.objects.knows_bgp() || has_ciliums && state.objects.cilium.xdp == CiliumXdp::Unknown {
        return None;
    }
    let ineligible = may_lead(state, &state.node_name, now).err();
    let problems = state.objects.cilium_peering_policies.keys().map(|name| {
        format!(
            "announcer ignores CiliumBGPPeeringPolicy {name}; convert it with `kubectl announcer migrate`, and delete \
             it once Cilium's BGP control plane is disabled"
        )
    });
    let plan = BgpPlan { is_able: ineligible.is_none(), problems: problems.collect(), ..BgpPlan::default() };
    let Some(node) = state.objects.nodes.get(&state.node_name) else { return Some(plan) };
    let selected: Vec<_> = clusters_of(state, node).collect();
    if selected.is_empty() {
        return Some(plan);
    }
    let selectors: Vec<_> = state.objects.bgp.clusters.values().map(|cluster| &cluster.node_selector).collect();
    let is_selected = |node: &&Node| !node.deleting && selectors.iter().any(|selector| selector.matches(&node.labels));
    let is_excluded = |node: &Node| is_last_resort(node, selectors.iter().copied());
    let is_counted = |other: &&Node| is_excluded(node) || !is_excluded(other);
    let mut planner = Planner {
        state,
        table,
        links: state.host.links.values().map(|link| link.addresses.clone()).collect(),
        nodes: state.objects.nodes.values().filter(is_selected).filter(is_counted).count(),
        routers: BTreeMap::new(),
        pod_cidrs: None,
        plan,
    };
    for (name, object) in &state.objects.bgp.advertisements {
        planner.add_problems(name, &object.errors);
    }
    planner.add_host_link();
    selected.into_iter().for_each(|(name, cluster)| planner.add_sessions(name, cluster));
    Some(planner.finish(ineligible))
}

/// Returns the [`active_clusters`] that select `node`.
fn clusters_of<'s>(state: &'s ClusterState, node: &Node) -> impl Iterator<Item = (&'s String, &'s BgpClusterConfig)> {
    active_clusters(state).filter(|(_, cluster)| cluster.node_selector.matches(&node.labels))
}

/// A peer of this node whose BGPPeerConfig exists.
struct OwnPeer<'s> {
    session: String,
    cluster: &'s BgpClusterConfig,
    config: BgpPeerConfig,
}

fn own_peers(state: &ClusterState) -> Vec<OwnPeer<'_>> {
    let (default, mut peers) = (BgpPeerConfig::default(), Vec::new());
    let Some(node) = state.objects.nodes.get(&state.node_name) else { return peers };
    for (object, cluster) in clusters_of(state, node) {
        for peer in &cluster.peers {
            let Ok(config) = state.objects.bgp_peer_config(object, peer, &default) else { continue };
            peers.push(OwnPeer { session: format!("{object}/{}", peer.name), cluster, config: config.clone() });
        }
    }
    peers
}

/// Returns the names of the BGPClusterConfigs that make `node` assign the VIPs to [`HOST_LINK`].
fn host_link_clusters<'s>(state: &'s ClusterState, node: &str) -> Vec<&'s String> {
    let Some(node) = state.objects.nodes.get(node) else { return Vec::new() };
    clusters_of(state, node).filter(|(_, cluster)| cluster.addresses_on_link).map(|(name, _)| name).collect()
}

/// Builds a [`BgpPlan`] from the inputs that all of this node's sessions share.
struct Planner<'s> {
    state: &'s ClusterState,
    table: &'s RouteTable,
    /// The addresses of each interface that announcer serves. See [`Routes::links`].
    links: Vec<Vec<IpNet>>,
    /// Number of nodes that a BGPClusterConfig selects, including nodes that cannot serve traffic yet.
    ///
    /// Those nodes are included because this number determines the graceful restart time, which is sent only once per
    /// session, in the OPEN message. Last-resort nodes are counted only if this node is one, because they do not
    /// advertise a passthrough VIP while the agent on another node restarts.
    nodes: usize,
    /// Session names, keyed by peer address and scope ID. The scope ID is needed because peers on different interfaces
    /// may have the same link-local address.
    routers: BTreeMap<(IpAddr, u32), String>,
    /// This node's pod CIDRs, or `None` if no session has needed them.
    pod_cidrs: Option<Result<BTreeSet<IpNet>, PodCidrError>>,
    plan: BgpPlan,
}

impl Planner<'_> {
    fn add_problems(&mut self, object: &str, errors: &[String]) {
        self.plan.problems.extend(errors.iter().map(|error| format!("BGP: {object}: {error}")));
    }

    fn add_sessions(&mut self, object: &str, cluster: &BgpClusterConfig) {
        self.add_problems(object, &cluster.errors);
        for peer in &cluster.peers {
            let name = format!("{object}/{}", peer.name);
            let default = BgpPeerConfig::default();
            let session = self.state.objects.bgp_peer_config(object, peer, &default).and_then(|config| {
                let routes = self.routes(&name, config);
                self.session(&name, peer, config, routes)
            });
            match session {
                Ok(session) => drop(self.plan.sessions.insert(name, session)),
                Err(problem) => {
                    self.plan.problems.push(format!("cannot open BGP session {name}: {problem}"));
                    self.plan.refused.insert(name, problem);
                }
            }
        }
    }

    /// Computes the VIPs to assign to [`HOST_LINK`]. These are the VIPs that would be advertised to a BGP peer.
    fn add_host_link(&mut self) {
        let clusters = host_link_clusters(self.state, &self.state.node_name);
        if clusters.is_empty() {
            return;
        }
        let addresses = Arc::clone(&self.table.host_link);
        let names = clusters.iter().map(|name| format!("{name}/{HOST_LINK}")).collect();
        self.plan.host_link = Some(HostLinkPlan { names, addresses });
    }

    fn routes(&mut self, session: &str, config: &BgpPeerConfig) -> Routes {
        let mut prefixes = self.table.prefixes(session);
        let pod_routes = self.pod_routes(config);
        let pod_cidrs: BTreeSet<IpNet> = pod_routes.keys().copied().collect();
        if !pod_routes.is_empty() {
            Arc::make_mut(&mut prefixes).extend(pod_routes);
        }
        let mut entries = served::all_entries(self.state).filter(|(object, _)| config.selects_in_any_family(object));
        // The result changes when pods move, but the peer receives the new restart time only in the next OPEN message.
        let is_alone = self.nodes <= 1
            || !pod_cidrs.is_empty()
            || entries.any(|(_, entry)| entry.max_nodes == Some(1))
            || self.table.lone_sessions.contains(&session.into());
        Routes { prefixes, pod_cidrs, links: self.links.clone(), restart_time: restart_time(config, is_alone) }
    }

    /// Returns the routes to this node's pods for a peer with `config`.
    fn pod_routes(&mut self, config: &BgpPeerConfig) -> BTreeMap<IpNet, RouteAttributes> {
        let state = self.state;
        let mut routes = BTreeMap::<IpNet, RouteAttributes>::new();
        for object in state.objects.bgp.advertisements.values().filter(|object| config.selects_in_any_family(object)) {
            let Some(attributes) = &object.pod_cidrs else { continue };
            let cidrs = self.pod_cidrs.get_or_insert_with(|| pod_cidrs(state, &state.node_name));
            for cidr in cidrs.iter().flatten().filter(|cidr| config.selects(object, Family::of(cidr.addr()))) {
                routes.entry(*cidr).or_default().add(attributes);
            }
        }
        routes
    }

    /// Completes the plan with what follows from the pod CIDRs. `ineligible` is why this node advertises no VIP.
    fn finish(mut self, ineligible: Option<Ineligible>) -> BgpPlan {
        match self.pod_cidrs {
            None => {}
            // The pods must not wait for VIP routes that will not come.
            Some(Ok(_)) => {
                let has_datapath = self.state.host.links.values().any(|link| link.up && link.attached.is_some());
                self.plan.is_able |= !has_datapath || ineligible.is_some_and(Ineligible::must_stop);
            }
            Some(Err(error)) => {
                self.plan.is_able &= error != PodCidrError::NotListed;
                self.plan.problems.push(format!("cannot advertise the node's pod CIDRs: {error}"));
            }
        }
        self.plan
    }

    /// Builds one session. Fails if its settings cannot be resolved or the peer already has a session.
    fn session(
        &mut self,
        name: &str,
        peer: &BgpPeer,
        config: &BgpPeerConfig,
        routes: Routes,
    ) -> Result<Session, String> {
        let settings = settings(self.state, peer, config).inspect_err(|_| {
            self.plan.unresolved.insert(name.to_owned(), routes.clone());
        })?;
        if let Some(link) = bgp_peers::unserved_link(self.state, settings.source.unwrap_or(settings.address)) {
            self.plan.problems.push(format!(
                "traffic from BGP peer {name} arrives on interface {link}, to which announcer is not attached; add \
                 the interface to --interface (ANNOUNCER_INTERFACE)"
            ));
        }
        match self.routers.entry(settings.router()) {
            Entry::Occupied(other) => Err(format!(
                "peer {} is already used by session {}, and a router accepts only one session per node; remove the \
                 duplicate peer from the BGPClusterConfig",
                settings.address,
                other.get()
            )),
            Entry::Vacant(free) => {
                free.insert(name.to_owned());
                Ok(Session { settings, routes })
            }
        }
    }
}

/// Returns the graceful restart time in seconds, or `None` if graceful restart is disabled. `is_alone` is true if at
/// least one prefix is advertised only by this node.
fn restart_time(config: &BgpPeerConfig, is_alone: bool) -> Option<u16> {
    match config.graceful_restart {
        GracefulRestart::Off => None,
        GracefulRestart::Automatic if is_alone => Some(LONE_RESTART_SECONDS),
        GracefulRestart::Automatic => Some(RESTART_SECONDS),
        GracefulRestart::Seconds(seconds) => Some(seconds),
    }
}

fn settings(state: &ClusterState, peer: &BgpPeer, config: &BgpPeerConfig) -> Result<SessionSettings, String> {
    let (address, scope) = bgp_peers::find(state, &peer.address)?;
    let source = config.source_link.as_ref().map(|link| bgp_peers::of_link(state, link, Family::of(address)));
    Ok(SessionSettings {
        router_id: router_id(state),
        local_asn: peer.local_asn,
        peer_asn: peer.asn,
        address,
        scope,
        port: config.port,
        source: source.transpose()?,
        password: config.password.clone(),
        connect_retry: config.connect_retry,
        hold_time: config.hold_time,
        keepalive: config.keepalive,
        ttl: config.ttl,
        families: config.families.keys().copied().collect(),
    })
}

/// Returns the BGP Identifier: the node's first IPv4 address, or a hash of its name if it has none. RFC 6286 only
/// requires uniqueness within the AS.
fn router_id(state: &ClusterState) -> Ipv4Addr {
    let node = state.objects.nodes.get(&state.node_name).into_iter().flat_map(|node| node.addresses.iter().copied());
    let links = state.host.default_links().flat_map(|link| link.addresses.iter().map(IpNet::addr));
    let v4 = node.chain(links).find_map(|ip| if let IpAddr::V4(ip) = ip { Some(ip) } else { None });
    let hash = || finalise(fnv1a(FNV_OFFSET_BASIS, state.node_name.as_bytes()));
    v4.unwrap_or_else(|| Ipv4Addr::from_bits((hash() as u32 & 0x7FFF_FFFF).max(1)))
}
