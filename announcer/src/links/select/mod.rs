//! Selects the interfaces that announcer uses from a netlink snapshot. This module performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use announcer_core::{
    bgp::HOST_LINK,
    state::{DefaultHop, Family, Link, Mac, event::LinkTable, link_pattern::LinkPattern},
};
use ipnet::{IpNet, Ipv6Net};

use super::LinkError;

/// Names of the interfaces that hold Service IPs instead of node IPs. kube-proxy uses the first in IPVS mode. announcer
/// uses the second to expose VIPs to routing daemons.
const SERVICE_LINKS: [&str; 2] = ["kube-ipvs0", HOST_LINK];

const LOOPBACK: &str = "lo";

/// A snapshot of this node's interfaces, addresses, routes and neighbours, as read from netlink.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NetlinkSnapshot {
    pub(super) links: Vec<RawLink>,
    pub(super) addresses: Vec<RawAddress>,
    pub(super) default_routes: Vec<DefaultRoute>,
    pub(super) neighbours: Vec<Neighbour>,
    /// On-link IPv6 prefixes, each with its interface index.
    pub(super) on_link_networks: Vec<(u32, Ipv6Net)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RawAddress {
    /// Interface index.
    pub(super) link: u32,
    pub(super) net: IpNet,
    /// Whether other nodes can use the address: it is not tentative, deprecated or temporary.
    pub(super) settled: bool,
}

/// An entry in the kernel's neighbour table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Neighbour {
    /// Interface index.
    pub(super) link: u32,
    pub(super) ip: IpAddr,
    /// The neighbour's MAC address, or `None` if resolution is incomplete or has failed.
    pub(super) mac: Option<Mac>,
    /// Whether the entry is static, or the kernel has recently confirmed that the neighbour is reachable.
    pub(super) fresh: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RawLink {
    pub(super) index: u32,
    pub(super) name: String,
    /// The interface's other names: its alias (Talos names interfaces this way) and its altnames, such as `enx<MAC>`.
    pub(super) aliases: Vec<String>,
    /// The interface's MAC address, or `None` if it is not an Ethernet interface.
    pub(super) mac: Option<Mac>,
    pub(super) kind: LinkKind,
    /// Whether the interface is a member of a bond, bridge or VRF.
    pub(super) is_port: bool,
    pub(super) mtu: u32,
    pub(super) up: bool,
}

/// The type of an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkKind {
    /// A NIC, a bond or a VLAN interface.
    Nic,
    /// A veth, which connects to a pod, or to the LAN if the node itself is a container.
    Veth,
    /// A TUN or TAP device, whose packets a process such as a VPN daemon reads and writes.
    TunTap,
    /// Any other virtual interface, such as a bridge, macvlan, netkit or VXLAN interface.
    Other,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DefaultRoute {
    pub(super) v4: bool,
    pub(super) link: Option<u32>,
    pub(super) gateway: Option<IpAddr>,
    pub(super) metric: u32,
    /// Whether the route is in the main routing table.
    pub(super) main: bool,
}

impl DefaultRoute {
    const fn family(&self) -> Family {
        if self.v4 { Family::V4 } else { Family::V6 }
    }
}

/// How interfaces are selected.
#[derive(Debug)]
pub(super) enum Selection {
    Patterns(Vec<LinkPattern>),
    /// Selects the interfaces that have a default route. `last` is the most recent selection, which is kept while there
    /// is no default route.
    DefaultRoute {
        last: BTreeSet<String>,
    },
}

impl Selection {
    /// Creates a selector that picks interfaces by `patterns` or, if there are none, by default route. `served` lists
    /// the interfaces that were in use before the agent restarted.
    pub(super) fn new(patterns: Vec<LinkPattern>, served: BTreeSet<String>) -> Self {
        if patterns.is_empty() { Self::DefaultRoute { last: served } } else { Self::Patterns(patterns) }
    }

    /// Returns the selected interfaces.
    ///
    /// # Errors
    /// Fails if no interface is selected.
    pub(super) fn choose(&mut self, snapshot: &NetlinkSnapshot) -> Result<LinkTable, LinkError> {
        let present: Vec<String> = snapshot.links.iter().map(|link| link.name.clone()).collect();
        let table = self.table(snapshot);
        if !table.links.is_empty() {
            return Ok(table);
        }
        Err(match self {
            Self::Patterns(patterns) => LinkError::NoMatch {
                patterns: patterns.iter().map(|pattern| pattern.text().to_owned()).collect(),
                present,
            },
            Self::DefaultRoute { .. } => LinkError::NoDefaultRoute { present },
        })
    }

    /// Like [`Self::choose`], but returns an empty selection instead of an error, because interfaces may reappear.
    pub(super) fn table(&mut self, snapshot: &NetlinkSnapshot) -> LinkTable {
        if let Self::DefaultRoute { last } = self {
            let found = default_links(snapshot);
            if !found.is_empty() {
                *last = found;
            }
        }
        let selection: &Self = self;
        let served = |link: &RawLink| match selection {
            Self::Patterns(patterns) => patterns
                .iter()
                .any(|pattern| pattern.matches(&link.name) || link.aliases.iter().any(|alias| pattern.matches(alias))),
            Self::DefaultRoute { last } => last.contains(&link.name),
        };
        let links = snapshot.links.iter().filter(|link| served(link)).filter_map(|link| describe(snapshot, link));
        let links: BTreeMap<String, Link> = links.map(|link| (link.name.clone(), link)).collect();
        let selectable = match selection {
            Self::Patterns(_) => BTreeMap::new(),
            Self::DefaultRoute { .. } => selectable(snapshot, &links),
        };
        let of_services = snapshot.links.iter().filter(|link| SERVICE_LINKS.contains(&link.name.as_str()));
        let of_services: Vec<u32> = of_services.map(|link| link.index).collect();
        let own_addresses = snapshot.addresses.iter().filter(|address| !of_services.contains(&address.link));
        let mut next_hops = BTreeMap::<String, BTreeMap<IpAddr, Mac>>::new();
        for (link, gateway) in served_next_hops(snapshot, [&links, &selectable]) {
            let entry = snapshot.neighbours.iter().find(|entry| (entry.link, entry.ip) == (link.index, gateway));
            if let Some(mac) = entry.and_then(|entry| entry.mac) {
                next_hops.entry(link.name.clone()).or_default().insert(gateway, mac);
            }
        }
        let tunnels = tunnels(snapshot, &links);
        let layer3 = snapshot
            .links
            .iter()
            .filter(|raw| raw.mac.is_none() && raw.name != LOOPBACK && tunnels.contains(&raw.name));
        LinkTable {
            addresses: own_addresses.map(|address| address.net.addr()).collect(),
            link_addresses: link_addresses(snapshot),
            other_links: other_links(snapshot, &links),
            layer3_links: layer3
                .filter_map(|raw| describe(snapshot, &RawLink { mac: Some(Mac::default()), ..raw.clone() }))
                .collect(),
            tunnels,
            gateways: snapshot.default_routes.iter().filter_map(|route| route.gateway).collect(),
            routed_families: routed_families(snapshot),
            default_hops: default_hops(snapshot),
            next_hops,
            peer_routes: BTreeMap::new(),
            has_calico: snapshot.links.iter().any(|link| link.name.starts_with("cali")),
            links,
            selectable,
        }
    }
}

/// Returns an address with the prefix length of its subnet. DHCPv6 assigns /128 addresses, so their subnet is taken
/// from the on-link route that the router advertised.
fn with_network(address: &RawAddress, networks: &[(u32, Ipv6Net)]) -> IpNet {
    let IpNet::V6(net) = address.net else { return address.net };
    let networks = networks.iter().filter(|(link, network)| *link == address.link && network.contains(&net.addr()));
    let length = networks.map(|(_, network)| network.prefix_len()).max().filter(|_| net.prefix_len() == 128);
    length.and_then(|length| Ipv6Net::new(net.addr(), length).ok()).unwrap_or(net).into()
}

/// Returns [`LinkTable::routed_families`]. Cilium's default routes lead to its proxy, and not to clients.
fn routed_families(snapshot: &NetlinkSnapshot) -> BTreeSet<Family> {
    let is_to_cilium = |route: &DefaultRoute| {
        snapshot.links.iter().any(|link| Some(link.index) == route.link && is_ciliums(&link.name))
    };
    snapshot.default_routes.iter().filter(|route| !is_to_cilium(route)).map(DefaultRoute::family).collect()
}

/// Returns [`LinkTable::default_hops`].
fn default_hops(snapshot: &NetlinkSnapshot) -> Vec<DefaultHop> {
    let main = || snapshot.default_routes.iter().filter(|route| route.main);
    let mut hops = Vec::new();
    for route in main() {
        if main().all(|other| other.v4 != route.v4 || other.metric >= route.metric)
            && let Some(link) = snapshot.links.iter().find(|link| Some(link.index) == route.link)
        {
            hops.push(DefaultHop { family: route.family(), link: link.name.clone(), gateway: route.gateway });
        }
    }
    hops
}

/// Returns an interface's default gateways: those in the main routing table first, then by ascending metric.
fn gateways_by(snapshot: &NetlinkSnapshot, link: u32) -> Vec<(Family, IpAddr)> {
    let mut routes: Vec<&DefaultRoute> =
        snapshot.default_routes.iter().filter(|route| route.link == Some(link) && route.gateway.is_some()).collect();
    routes.sort_by_key(|route| (!route.main, route.metric));
    routes.iter().filter_map(|route| Some((route.family(), route.gateway?))).collect()
}

/// Returns each interface's routable addresses; see [`LinkTable::link_addresses`].
fn link_addresses(snapshot: &NetlinkSnapshot) -> BTreeMap<String, Vec<IpAddr>> {
    let mut by_link = BTreeMap::<String, Vec<IpAddr>>::new();
    for address in snapshot.addresses.iter().filter(|address| address.settled && is_from_outside(address)) {
        let link = snapshot
            .links
            .iter()
            .find(|link| link.index == address.link && !SERVICE_LINKS.contains(&link.name.as_str()));
        link.into_iter().for_each(|link| by_link.entry(link.name.clone()).or_default().push(address.net.addr()));
    }
    by_link
}

fn is_from_outside(address: &RawAddress) -> bool {
    !address.net.addr().is_loopback() && !is_link_local(address.net.addr())
}

/// Returns the Ethernet interfaces that are up and have a subnet or a gateway, but that announcer does not use.
fn other_links(snapshot: &NetlinkSnapshot, served: &BTreeMap<String, Link>) -> BTreeMap<String, Link> {
    let is_other = |link: &&RawLink| {
        link.up
            && !SERVICE_LINKS.contains(&link.name.as_str())
            && !is_ciliums(&link.name)
            && !served.contains_key(&link.name)
    };
    let others = snapshot.links.iter().filter(is_other).filter_map(|link| describe(snapshot, link));
    others.filter(|link| has_subnet(link) || !link.gateways.is_empty()).map(|link| (link.name.clone(), link)).collect()
}

fn has_subnet(link: &Link) -> bool {
    link.addresses.iter().any(|net| net.prefix_len() < net.max_prefix_len() && !is_link_local(net.addr()))
}

/// Returns the interfaces that a VIP can select; see [`LinkTable::selectable`].
fn selectable(snapshot: &NetlinkSnapshot, served: &BTreeMap<String, Link>) -> BTreeMap<String, Link> {
    let is_free = |raw: &&RawLink| !raw.is_port && !is_ciliums(&raw.name) && !served.contains_key(&raw.name);
    let to_lan = |raw: &RawLink| match raw.kind {
        LinkKind::Nic => describe(snapshot, raw),
        // The node's end of a pod's veth has no subnet, and CNIs do not name it like a NIC.
        LinkKind::Veth => describe(snapshot, raw).filter(|link| has_subnet(link) || link.name.starts_with("eth")),
        LinkKind::TunTap | LinkKind::Other => None,
    };
    snapshot.links.iter().filter(is_free).filter_map(to_lan).map(|link| (link.name.clone(), link)).collect()
}

/// Returns the tunnel interfaces; see [`LinkTable::tunnels`]. Cilium's and kube-proxy's interfaces are excluded, and
/// so are those in `served`, on which the datapath handles the traffic.
fn tunnels(snapshot: &NetlinkSnapshot, served: &BTreeMap<String, Link>) -> BTreeSet<String> {
    let is_tunnel = |link: &&RawLink| {
        let mut addresses = snapshot.addresses.iter().filter(|address| address.link == link.index);
        let is_vpn = link.mac.is_none() || link.kind == LinkKind::TunTap && !served.contains_key(&link.name);
        is_vpn && link.up && !is_ciliums(&link.name) && addresses.any(is_from_outside)
    };
    snapshot.links.iter().filter(is_tunnel).map(|link| link.name.clone()).collect()
}

/// Describes an interface with its addresses and gateways. `None` if it is not Ethernet. An unnumbered interface (one
/// with a gateway but no address) borrows the loopback interface's addresses.
fn describe(snapshot: &NetlinkSnapshot, link: &RawLink) -> Option<Link> {
    let on = |index: u32| snapshot.addresses.iter().filter(move |address| address.link == index && address.settled);
    let loopback = snapshot.links.iter().find(|link| link.name == LOOPBACK).map(|link| link.index);
    let gateways = gateways_by(snapshot, link.index);
    let is_unnumbered = !gateways.is_empty() && !on(link.index).any(is_from_outside);
    let loopback = loopback.filter(|_| is_unnumbered);
    let borrowed = loopback.into_iter().flat_map(on).filter(|address| is_from_outside(address));
    Some(Link {
        name: link.name.clone(),
        index: link.index,
        mac: link.mac?,
        mtu: link.mtu,
        up: link.up,
        addresses: on(link.index)
            .chain(borrowed)
            .map(|address| with_network(address, &snapshot.on_link_networks))
            .collect(),
        gateways,
        attached: None,
    })
}

fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

/// Returns the default gateways of the given interfaces, which are the selected and the selectable ones.
fn served_next_hops<'a>(
    snapshot: &'a NetlinkSnapshot,
    links: [&'a BTreeMap<String, Link>; 2],
) -> impl Iterator<Item = (&'a Link, IpAddr)> {
    snapshot.default_routes.iter().filter_map(move |route| {
        let link = links.into_iter().flat_map(BTreeMap::values).find(|link| Some(link.index) == route.link)?;
        Some((link, route.gateway?))
    })
}

/// Restores a next hop's last known MAC address if the kernel has garbage-collected its neighbour entry. That MAC
/// address is used until the next hop is resolved again.
pub(super) fn keep_forgotten_next_hops(table: &mut LinkTable, known: &LinkTable, snapshot: &NetlinkSnapshot) {
    for (link, gateway) in served_next_hops(snapshot, [&table.links, &table.selectable]) {
        let is_forgotten = !snapshot.neighbours.iter().any(|entry| (entry.link, entry.ip) == (link.index, gateway));
        let before = known.links.get(&link.name).or_else(|| known.selectable.get(&link.name));
        let is_same_link = before.is_some_and(|before| before.index == link.index);
        let mac = known.next_hops.get(&link.name).and_then(|hops| hops.get(&gateway));
        if let Some(mac) = mac.filter(|_| is_forgotten && is_same_link) {
            table.next_hops.entry(link.name.clone()).or_default().insert(gateway, *mac);
        }
    }
}

/// Next hops (interface index and IP) whose MAC address is unknown or stale.
pub(super) fn unresolved_next_hops(snapshot: &NetlinkSnapshot, table: &LinkTable) -> BTreeSet<(u32, IpAddr)> {
    let is_resolved = |link: u32, ip: IpAddr| {
        snapshot
            .neighbours
            .iter()
            .any(|entry| (entry.link, entry.ip) == (link, ip) && entry.fresh && entry.mac.is_some())
    };
    let up = served_next_hops(snapshot, [&table.links, &table.selectable])
        .filter(|(link, _)| link.up)
        .map(|(link, ip)| (link.index, ip));
    up.filter(|(link, ip)| !is_resolved(*link, *ip)).collect()
}

/// Whether `entry` changes the MAC address of a next hop in `table`.
pub(super) fn is_new_mac(table: &LinkTable, entry: &Neighbour) -> bool {
    let link = table.links.values().chain(table.selectable.values()).find(|link| link.index == entry.link);
    link.is_some_and(|link| {
        let known = table.next_hops.get(&link.name).and_then(|hops| hops.get(&entry.ip)).copied();
        table.gateways.contains(&entry.ip) && known != entry.mac
    })
}

/// Returns the interfaces of the lowest-metric IPv4 default routes, falling back to IPv6. Only the main routing table
/// is considered, because Cilium adds default routes to its own tables.
fn default_links(snapshot: &NetlinkSnapshot) -> BTreeSet<String> {
    for v4 in [true, false] {
        let routes =
            || snapshot.default_routes.iter().filter(|route| route.v4 == v4 && route.main && route.link.is_some());
        let Some(best) = routes().map(|route| route.metric).min() else { continue };
        let indexes: BTreeSet<u32> = routes().filter(|route| route.metric == best).filter_map(|r| r.link).collect();
        return snapshot
            .links
            .iter()
            .filter(|link| link.mac.is_some() && indexes.contains(&link.index) && !is_ciliums(&link.name))
            .map(|link| link.name.clone())
            .collect();
    }
    BTreeSet::new()
}

/// Whether Cilium created the interface.
fn is_ciliums(link: &str) -> bool {
    link.starts_with("cilium_") || link.starts_with("lxc")
}

#[cfg(test)]
mod tests;
