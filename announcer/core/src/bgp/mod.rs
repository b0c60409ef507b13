//! BGP: which routers this node speaks to, and which routes it advertises to each.
//!
//! Every node forwards alike, so a router may send a packet to any of them: connections outlive a change of its routes. A
//! route says that this node's datapath serves the address and that a ready endpoint exists somewhere.

mod announcement;
mod peer_address;
mod routes;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::{IpAddr, Ipv4Addr},
};

use ipnet::IpNet;

pub(crate) use self::announcement::reports;
pub use self::announcement::{BgpAnnouncement, announcement, missing_family};
use self::routes::{Advertisers, ServedAddresses};
use crate::{
    election::eligibility::{Ineligible, may_lead},
    forwarding::Forwarding,
    names,
    stable_hash::{FNV_OFFSET_BASIS, finalise, fnv1a},
    state::{
        BgpClusterConfig, BgpPeer, BgpPeerConfig, CiliumXdp, ClusterState, Family, GracefulRestart, Moment, Node,
        RouteAttributes,
    },
};

/// A route to a lone node lasts through an agent's upgrade, since nobody else serves meanwhile.
const LONE_RESTART_SECONDS: u16 = 120;
/// A router keeps a node that dies during its agent's restart for this long.
const RESTART_SECONDS: u16 = 15;

/// What it means if no router asks a node that is to answer BFD.
pub const BFD_UNUSED: &str = "BFD is enabled and no router asks, so a dead node stays in the routes for the hold time: switch BFD on for \
                              the nodes at the router, and allow UDP port 3784";

/// The link from which a node's own routing daemon takes addresses.
pub const HOST_LINK: &str = "announcer0";

/// What this node tells routers.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct BgpPlan {
    /// By `object/instance/peer`.
    pub sessions: BTreeMap<String, Session>,
    /// Why there are no sessions with some peers, and what to do about it.
    pub problems: Vec<String>,
    /// The same of each session that cannot begin.
    pub refused: BTreeMap<String, String>,
    /// Peers for which there is no session only because something is missing now, such as the default route. A session that
    /// there is goes on, and the router is told these routes.
    pub unresolved: BTreeMap<String, Routes>,
    /// None: no object asks for the link.
    pub host_link: Option<HostLinkPlan>,
    /// This node can serve. While it cannot, it begins no session: the router would drop the routes that it knows from an
    /// earlier run of the agent.
    pub is_able: bool,
}

/// What shall be on [`HOST_LINK`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostLinkPlan {
    /// What stands for it among the sessions, for each object that asks for it: `object/announcer0`.
    pub names: BTreeSet<String>,
    pub addresses: BTreeSet<IpAddr>,
}

/// A session with a router, and what it is told.
#[derive(Debug, Clone, PartialEq)]
pub struct Session {
    pub settings: SessionSettings,
    pub routes: Routes,
}

/// Another value needs another session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionSettings {
    pub router_id: Ipv4Addr,
    pub local_asn: u32,
    /// None: whatever the router says.
    pub peer_asn: Option<u32>,
    pub address: IpAddr,
    /// The link's index, for a link-local address.
    pub scope: u32,
    pub port: u16,
    pub source: Option<IpAddr>,
    /// The name of the password.
    pub password: Option<String>,
    pub connect_retry: u32,
    pub hold_time: u16,
    pub keepalive: u16,
    pub ttl: u8,
    pub families: BTreeSet<Family>,
}

impl SessionSettings {
    /// What tells routers apart.
    #[must_use]
    pub const fn router(&self) -> (IpAddr, u32) {
        (self.address, self.scope)
    }
}

/// The routes that a router is told, and where they lead.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Routes {
    pub prefixes: BTreeMap<IpNet, RouteAttributes>,
    /// The addresses of each served link. A route leads to the link by which the session leaves.
    pub links: Vec<Vec<IpNet>>,
    /// Seconds for which the router keeps the routes of an agent that restarts, as it is told when the next session begins. None: it
    /// does not keep them.
    pub restart_time: Option<u16>,
}

impl BgpPlan {
    /// What the router of this session is told, if there is one.
    #[must_use]
    pub fn routes(&self, session: &str) -> Option<&Routes> {
        self.sessions.get(session).map(|session| &session.routes).or_else(|| self.unresolved.get(session))
    }
}

/// Decides what this node tells which routers. None: not all objects are known yet, so nothing may change. `cilium_first`: see
/// [`ElectionSettings`](crate::election::ElectionSettings::cilium_first).
#[must_use]
pub fn plan(state: &ClusterState, forwarding: &Forwarding, cilium_first: bool, now: Moment) -> Option<BgpPlan> {
    let is_ciliums = |name: &&String| names::cilium_name(name).is_some();
    let has_ciliums = state.bgp.clusters.keys().any(|name| is_ciliums(&name));
    if !state.knows_bgp() || has_ciliums && state.cilium.xdp == CiliumXdp::Unknown {
        return None;
    }
    let own = may_lead(state, &state.node_name, now);
    let plan = BgpPlan { is_able: own.is_ok(), ..BgpPlan::default() };
    let Some(node) = state.nodes.get(&state.node_name) else { return Some(plan) };
    let selected = state.bgp.clusters.iter().filter(|(_, cluster)| cluster.node_selector.matches(&node.labels));
    let selected: Vec<_> = selected.filter(|(name, _)| !state.cilium.speaks_bgp || !is_ciliums(name)).collect();
    if selected.is_empty() {
        return Some(plan);
    }
    let selectors: Vec<_> = state.bgp.clusters.values().map(|cluster| &cluster.node_selector).collect();
    let everyone = Advertisers::new(state, &selectors, now);
    let is_selected = |node: &&Node| !node.deleting && selectors.iter().any(|selector| selector.matches(&node.labels));
    let mut planner = Planner {
        state,
        now,
        served: ServedAddresses::new(state, forwarding, cilium_first),
        links: state.links.values().map(|link| link.addresses.clone()).collect(),
        is_last: matches!(own, Err(Ineligible::Leaving | Ineligible::NotReady)) && everyone.is_empty(),
        nodes: state.nodes.values().filter(is_selected).count(),
        routers: BTreeMap::new(),
        plan,
    };
    for (name, object) in &state.bgp.advertisements {
        planner.add_problems(name, &object.errors);
    }
    planner.add_host_link(&selected);
    selected.into_iter().for_each(|(name, cluster)| planner.add_sessions(name, cluster));
    Some(planner.plan)
}

/// What the sessions of this node have in common, and the plan as far as it is made.
struct Planner<'s> {
    state: &'s ClusterState,
    now: Moment,
    served: ServedAddresses<'s>,
    /// See [`Routes::links`].
    links: Vec<Vec<IpNet>>,
    /// How many nodes have sessions, now or soon. Those that cannot serve yet count, too: a router hears only once for how long to keep
    /// the routes of an agent that restarts.
    nodes: usize,
    /// No other node can serve, and this one is leaving or not ready: what its datapath serves is better than nothing.
    is_last: bool,
    /// The session with each router. Several links may have a router with the same link-local address.
    routers: BTreeMap<(IpAddr, u32), String>,
    plan: BgpPlan,
}

impl Planner<'_> {
    fn add_problems(&mut self, object: &str, errors: &[String]) {
        self.plan.problems.extend(errors.iter().map(|error| format!("BGP: {object}: {error}")));
    }

    fn add_sessions(&mut self, object: &str, cluster: &BgpClusterConfig) {
        self.add_problems(object, &cluster.errors);
        let mut advertisers = Advertisers::new(self.state, &[&cluster.node_selector], self.now);
        if self.is_last {
            advertisers.add_me();
        }
        for peer in &cluster.peers {
            let name = format!("{object}/{}", peer.name);
            let default = BgpPeerConfig::default();
            let session = config(self.state, object, peer, &default).and_then(|config| {
                let routes = self.routes(&name, config, &advertisers);
                self.session(&name, peer, config, routes)
            });
            match session {
                Ok(session) => drop(self.plan.sessions.insert(name, session)),
                Err(problem) => {
                    self.plan.problems.push(format!("no BGP session can begin with {name}: {problem}"));
                    self.plan.refused.insert(name, problem);
                }
            }
        }
    }

    /// The node's own daemon gets what routers would be told.
    fn add_host_link(&mut self, clusters: &[(&String, &BgpClusterConfig)]) {
        let clusters: Vec<_> = clusters.iter().filter(|(_, cluster)| cluster.addresses_on_link).collect();
        if clusters.is_empty() {
            return;
        }
        let selectors: Vec<_> = clusters.iter().map(|(_, cluster)| &cluster.node_selector).collect();
        let mut advertisers = Advertisers::new(self.state, &selectors, self.now);
        if self.is_last {
            advertisers.add_me();
        }
        let serves = self.plan.is_able || self.is_last;
        let addresses = if serves { self.served.addresses(&self.state.bgp, &advertisers) } else { BTreeSet::default() };
        let names = clusters.iter().map(|(name, _)| format!("{name}/{HOST_LINK}")).collect();
        self.plan.host_link = Some(HostLinkPlan { names, addresses });
    }

    fn routes(&self, session: &str, config: &BgpPeerConfig, advertisers: &Advertisers<'_>) -> Routes {
        let connected = advertisers.connected(self.state, session);
        let serves = self.plan.is_able || self.is_last;
        let prefixes = if serves { self.served.routes(&self.state.bgp, config, &connected) } else { BTreeMap::new() };
        let is_alone = self.nodes <= 1 || self.served.has_lone_advertiser(&self.state.bgp, config, advertisers);
        Routes { prefixes, links: self.links.clone(), restart_time: restart_time(config, is_alone) }
    }

    /// The error says what to do.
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
        if let Some(link) = peer_address::unserved_link(self.state, settings.source.unwrap_or(settings.address)) {
            self.plan.problems.push(format!(
                "BGP: {name} sends clients to link {link}, which announcer does not serve: add it to --interface (ANNOUNCER_INTERFACE)"
            ));
        }
        match self.routers.entry(settings.router()) {
            Entry::Occupied(other) => Err(format!(
                "{} is the router of {} already, and takes one session from a node: remove one of them",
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

/// The routers that this node is to answer by BFD, if they ask. None: not all objects are known yet.
#[must_use]
pub fn bfd_routers(state: &ClusterState) -> Option<BTreeSet<IpAddr>> {
    let node = state.nodes.get(&state.node_name).filter(|_| state.knows_bgp())?;
    let clusters = state.bgp.clusters.iter().filter(|(_, cluster)| cluster.node_selector.matches(&node.labels));
    let peers = clusters.flat_map(|(object, cluster)| cluster.peers.iter().map(move |peer| (object, peer)));
    let default = BgpPeerConfig::default();
    let routers = peers.filter(|(object, peer)| config(state, object, peer, &default).is_ok_and(|config| config.bfd));
    Some(routers.filter_map(|(_, peer)| Some(peer_address::find(state, &peer.address).ok()?.0)).collect())
}

/// How to speak to a peer of the object `cluster`. The error says what to do.
pub(crate) fn config<'s>(
    state: &'s ClusterState,
    cluster: &str,
    peer: &BgpPeer,
    default: &'s BgpPeerConfig,
) -> Result<&'s BgpPeerConfig, String> {
    let Some(name) = &peer.config else { return Ok(default) };
    let prefix = if names::cilium_name(cluster).is_some() { names::CILIUM_PREFIX } else { "" };
    let config = state.bgp.peers.get(&format!("{prefix}{name}"));
    let config =
        config.ok_or_else(|| format!("there is no peer configuration {name}: create it, or correct peerConfigRef"))?;
    match config.errors.first() {
        Some(error) => Err(format!("peer configuration {name}: {error}")),
        None => Ok(config),
    }
}

/// `is_alone`: no other node tells the router of some address.
fn restart_time(config: &BgpPeerConfig, is_alone: bool) -> Option<u16> {
    match config.graceful_restart {
        GracefulRestart::Off => None,
        GracefulRestart::Automatic if is_alone => Some(LONE_RESTART_SECONDS),
        GracefulRestart::Automatic => Some(RESTART_SECONDS),
        GracefulRestart::Seconds(seconds) => Some(seconds),
    }
}

fn settings(state: &ClusterState, peer: &BgpPeer, config: &BgpPeerConfig) -> Result<SessionSettings, String> {
    let (address, scope) = peer_address::find(state, &peer.address)?;
    let source = config.source_link.as_ref().map(|link| peer_address::of_link(state, link, Family::of(address)));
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

/// The node's first IPv4 address; without one, a number made of its name (RFC 6286 asks only that it is unique in its AS).
fn router_id(state: &ClusterState) -> Ipv4Addr {
    let node = state.nodes.get(&state.node_name).into_iter().flat_map(|node| node.addresses.iter().copied());
    let links = state.links.values().flat_map(|link| link.addresses.iter().map(IpNet::addr));
    let v4 = node.chain(links).find_map(|ip| if let IpAddr::V4(ip) = ip { Some(ip) } else { None });
    let hash = || finalise(fnv1a(FNV_OFFSET_BASIS, state.node_name.as_bytes()));
    v4.unwrap_or_else(|| Ipv4Addr::from_bits((hash() as u32 & 0x7FFF_FFFF).max(1)))
}
