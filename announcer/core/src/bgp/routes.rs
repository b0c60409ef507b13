//! Decides which routes this node advertises for one VIP.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use ipnet::IpNet;

use super::{
    advertisers::Advertisers,
    host_link_clusters,
    med::Proximity,
    own_peers,
    served::{ServedAddress, all_entries},
};
use crate::{
    election::Verdicts,
    state::{AdvertisedServices, BgpAdvertisement, BgpPeerConfig, ClusterState, Family, NodeName, RouteAttributes},
};

/// One VIP's contribution to the [`RouteTable`](super::RouteTable).
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct VipRoutes {
    pub(super) routes: Vec<Route>,
    /// Whether the VIP belongs on the interface [`HOST_LINK`](super::HOST_LINK).
    pub(super) is_on_host_link: bool,
    /// The sessions on which no other node may advertise the VIP once this node is ready.
    pub(super) lone_sessions: Vec<Arc<str>>,
    /// The aggregate routes that may contain the VIP. It affects their MED even if this node does not advertise it.
    pub(super) aggregates: Vec<IpNet>,
    pub(super) is_passthrough: bool,
    /// `None` if no node has a route for the VIP.
    pub(super) proximity: Option<Proximity>,
}

/// A route that one entry of a BGPRouteAdvertisement asks for.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) session: Arc<str>,
    pub(super) prefix: IpNet,
    /// The attributes without the MED, which depends on all VIPs inside the prefix.
    pub(super) attributes: RouteAttributes,
    pub(super) has_med: bool,
}

/// Plans the routes of one reconcile.
#[derive(Debug)]
pub(crate) struct RoutePlanner<'s> {
    own_name: &'s str,
    verdicts: &'s Verdicts,
    entries: Vec<(&'s BgpAdvertisement, &'s AdvertisedServices)>,
    peers: Vec<Peer<'s>>,
    /// The advertisers through the hosts' routing daemons, if this node is one.
    host_link: Option<(BgpPeerConfig, Advertisers<'s>)>,
}

#[derive(Debug)]
struct Peer<'s> {
    session: Arc<str>,
    config: BgpPeerConfig,
    advertisers: Advertisers<'s>,
    /// See [`Advertisers::expected`].
    expected: Advertisers<'s>,
}

impl<'s> RoutePlanner<'s> {
    pub(crate) fn new(configuration: &'s ClusterState, verdicts: &'s Arc<Verdicts>) -> Self {
        let peers = own_peers(configuration).into_iter().map(|peer| {
            let advertisers = Advertisers::of_session(configuration, verdicts, peer.cluster, &peer.session);
            Peer {
                session: peer.session.into(),
                config: peer.config,
                expected: advertisers.clone().expected(),
                advertisers,
            }
        });
        let clusters = host_link_clusters(configuration, &configuration.node_name);
        let host_link = || (host_link_config(), Advertisers::of_host_link(configuration, verdicts, &clusters));
        Self {
            own_name: &configuration.node_name,
            verdicts,
            entries: all_entries(configuration).collect(),
            peers: peers.collect(),
            host_link: (!clusters.is_empty()).then(host_link),
        }
    }

    /// Returns the routes of `vip` for the Services in `served`.
    ///
    /// A VIP that only some nodes can serve always gets a host route, because other VIPs make the remaining nodes
    /// advertise its aggregate.
    pub(crate) fn routes<'a>(
        &self,
        vip: IpAddr,
        is_passthrough: bool,
        served: impl Iterator<Item = &'a ServedAddress>,
    ) -> VipRoutes {
        if self.peers.is_empty() && self.host_link.is_none() {
            return VipRoutes::default();
        }
        let aggregates = self.entries.iter().map(|(_, entry)| prefix(vip, entry)).filter(|net| is_aggregate(*net));
        let mut planned = VipRoutes { aggregates: aggregates.collect(), is_passthrough, ..VipRoutes::default() };
        for address in served {
            let proximity = address.proximity(self.own_name, self.verdicts);
            planned.proximity = Some(planned.proximity.map_or(proximity, |other| other.merge(proximity)));
            if let Some((config, advertisers)) = &self.host_link {
                planned.is_on_host_link |=
                    self.offered(address, config).any(|entry| self.is_among(advertisers, address, entry));
            }
            for peer in &self.peers {
                for entry in self.offered(address, &peer.config) {
                    self.add_routes(&mut planned, peer, address, entry);
                }
            }
        }
        planned
    }

    fn add_routes(
        &self,
        planned: &mut VipRoutes,
        peer: &Peer<'s>,
        address: &ServedAddress,
        entry: &AdvertisedServices,
    ) {
        let is_only_here = |nodes: &BTreeSet<NodeName>| !peer.expected.include_other(nodes.iter().map(|node| &**node));
        let is_lone = entry.only_with_endpoints && is_only_here(&address.nodes)
            || address.only_by.as_ref().is_some_and(is_only_here);
        if is_lone && self.is_among(&peer.expected, address, entry) {
            planned.lone_sessions.push(Arc::clone(&peer.session));
        }
        if !self.is_among(&peer.advertisers, address, entry) {
            return;
        }
        let host_route = address.only_by.is_some().then(|| IpNet::from(address.needs.vip));
        for prefix in host_route.into_iter().chain([prefix(address.needs.vip, entry)]) {
            let (session, attributes) = (Arc::clone(&peer.session), entry.attributes.clone());
            planned.routes.push(Route { session, prefix, attributes, has_med: peer.config.sends_med });
        }
    }

    /// Returns the entries because of which a peer with `config` gets a route to `address` from some node.
    fn offered(&self, address: &ServedAddress, config: &BgpPeerConfig) -> impl Iterator<Item = &'s AdvertisedServices> {
        let entries = address.entries.iter().map(|position| self.entries[*position]);
        let family = Family::of(address.needs.vip);
        let offered =
            entries.filter(move |(object, _)| config.selects(object, family) && address.is_offered_to(config));
        offered.map(|(_, entry)| entry)
    }

    /// Whether this node is one of those that advertise `address` because of `entry`.
    fn is_among(&self, advertisers: &Advertisers<'s>, address: &ServedAddress, entry: &AdvertisedServices) -> bool {
        advertisers.select([self.own_name], address, entry).next().is_some()
    }
}

/// Returns the settings that stand for a routing daemon on the node, whose routes have no MED.
pub(super) fn host_link_config() -> BgpPeerConfig {
    BgpPeerConfig { sends_med: false, ..BgpPeerConfig::default() }
}

/// Returns the host prefix for `ip`, or its aggregate if aggregation is configured.
pub(super) fn prefix(ip: IpAddr, services: &AdvertisedServices) -> IpNet {
    let length = services.aggregation.get(&Family::of(ip));
    length.and_then(|length| IpNet::new(ip, *length).ok()).map_or_else(|| IpNet::from(ip), |net| net.trunc())
}

pub(super) fn is_aggregate(net: IpNet) -> bool {
    net.prefix_len() < net.max_prefix_len()
}
