//! Which VIPs the BGP configuration selects, whatever the state of nodes and sessions.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use crate::names;
use crate::state::{
    AdvertisedServices, BgpClusterConfig, BgpPeerConfig, ClusterState, Family, NamedService, ObjectName, Service,
};

/// Whether an advertisement selects `vip`, which `services` use, for any peer or routing daemon.
pub(crate) fn is_selected(state: &ClusterState, vip: IpAddr, services: &BTreeSet<ObjectName>) -> bool {
    let services: Vec<_> = services.iter().filter_map(|name| state.objects.named_service(name)).collect();
    let default = BgpPeerConfig::default();
    active_clusters(state).any(|(name, cluster)| {
        let peers = cluster.peers.iter().filter_map(|peer| state.objects.bgp_peer_config(name, peer, &default).ok());
        let mut configs = peers.chain(cluster.addresses_on_link.then_some(&default));
        configs.any(|config| !entries(state, config, vip, &services).is_empty())
    })
}

/// Returns the BGPClusterConfigs that are in effect. Cilium's are not while Cilium's own speaker runs.
pub(crate) fn active_clusters(state: &ClusterState) -> impl Iterator<Item = (&String, &BgpClusterConfig)> {
    state
        .objects
        .bgp
        .clusters
        .iter()
        .filter(|(name, _)| !state.objects.cilium.speaks_bgp || names::cilium_name(name).is_none())
}

/// Returns the BGPRouteAdvertisement entries that apply to `vip` and to a peer with the configuration `config`. Each
/// entry is paired with the Service that it selects.
pub(crate) fn entries<'s>(
    state: &'s ClusterState,
    config: &BgpPeerConfig,
    vip: IpAddr,
    services: &[NamedService<'s>],
) -> Vec<(&'s AdvertisedServices, &'s ObjectName)> {
    let advertisements =
        state.objects.bgp.advertisements.values().filter(|object| config.selects(object, Family::of(vip)));
    let pairs = advertisements
        .flat_map(|object| &object.services)
        .flat_map(|entry| services.iter().map(move |named| (entry, named)));
    let selected = pairs.filter(|(entry, NamedService { name, service })| {
        selects(state, entry, vip, service, &service.selectable_labels(name))
    });
    selected.map(|(entry, named)| (entry, named.name)).collect()
}

/// Whether a BGPRouteAdvertisement entry selects the address `ip` of a Service that has these labels.
pub(crate) fn selects(
    state: &ClusterState,
    entry: &AdvertisedServices,
    ip: IpAddr,
    service: &Service,
    labels: &BTreeMap<String, String>,
) -> bool {
    let is_wanted = if service.external_ips.contains(&ip) { entry.external_ips } else { entry.load_balancer_ips };
    is_wanted
        && entry.selector.as_ref().is_some_and(|selector| selector.matches(labels))
        && entry.pools.contains(state, ip)
}
