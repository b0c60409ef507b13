//! Selects the interfaces that announcer uses from a netlink snapshot. This module performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use announcer_core::{
    bgp::HOST_LINK,
    state::{Family, Link, Mac, event::LinkTable, link_pattern::LinkPattern},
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
    pub(super) mtu: u32,
    pub(super) up: bool,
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
        let of_services = snapshot.links.iter().filter(|link| SERVICE_LINKS.contains(&link.name.as_str()));
        let of_services: Vec<u32> = of_services.map(|link| link.index).collect();
        let own_addresses = snapshot.addresses.iter().filter(|address| !of_services.contains(&address.link));
        let mut next_hops = BTreeMap::<String, BTreeMap<IpAddr, Mac>>::new();
        for (link, gateway) in served_next_hops(snapshot, &links) {
            let entry = snapshot.neighbours.iter().find(|entry| (entry.link, entry.ip) == (link.index, gateway));
            if let Some(mac) = entry.and_then(|entry| entry.mac) {
                next_hops.entry(link.name.clone()).or_default().insert(gateway, mac);
            }
        }
        LinkTable {
            addresses: own_addresses.map(|address| address.net.addr()).collect(),
            link_addresses: link_addresses(snapshot),
            other_links: other_links(snapshot, &links),
            tunnels: tunnels(snapshot),
            gateways: snapshot.default_routes.iter().filter_map(|route| route.gateway).collect(),
            next_hops,
            links,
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

/// Returns an interface's default gateways: those in the main routing table first, then by ascending metric.
fn gateways_by(snapshot: &NetlinkSnapshot, link: u32) -> Vec<(Family, IpAddr)> {
    let mut routes: Vec<&DefaultRoute> =
        snapshot.default_routes.iter().filter(|route| route.link == Some(link) && route.gateway.is_some()).collect();
    routes.sort_by_key(|route| (!route.main, route.metric));
    let family = |route: &DefaultRoute| if route.v4 { Family::V4 } else { Family::V6 };
    routes.iter().filter_map(|route| Some((family(route), route.gateway?))).collect()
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

/// Returns the Ethernet interfaces that are up and have an address, but that announcer does not use.
fn other_links(snapshot: &NetlinkSnapshot, served: &BTreeMap<String, Link>) -> BTreeMap<String, Link> {
    let is_other = |link: &&RawLink| {
        link.up
            && !SERVICE_LINKS.contains(&link.name.as_str())
            && !is_ciliums(&link.name)
            && !served.contains_key(&link.name)
    };
    let others = snapshot.links.iter().filter(is_other).filter_map(|link| describe(snapshot, link));
    let is_network = |net: &IpNet| net.prefix_len() < net.max_prefix_len() && !is_link_local(net.addr());
    others.filter(|link| link.addresses.iter().any(is_network)).map(|link| (link.name.clone(), link)).collect()
}

/// Returns the tunnel interfaces; see [`LinkTable::tunnels`]. Cilium's and kube-proxy's interfaces are excluded.
fn tunnels(snapshot: &NetlinkSnapshot) -> BTreeSet<String> {
    let is_tunnel = |link: &&RawLink| {
        let mut addresses = snapshot.addresses.iter().filter(|address| address.link == link.index);
        link.mac.is_none() && link.up && !is_ciliums(&link.name) && addresses.any(is_from_outside)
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

/// Returns the default gateways of the selected interfaces.
fn served_next_hops<'a>(
    snapshot: &'a NetlinkSnapshot,
    links: &'a BTreeMap<String, Link>,
) -> impl Iterator<Item = (&'a Link, IpAddr)> {
    snapshot.default_routes.iter().filter_map(move |route| {
        let link = links.values().find(|link| Some(link.index) == route.link)?;
        Some((link, route.gateway?))
    })
}

/// Restores a next hop's last known MAC address if the kernel has garbage-collected its neighbour entry. That MAC
/// address is used until the next hop is resolved again.
pub(super) fn keep_forgotten_next_hops(table: &mut LinkTable, known: &LinkTable, snapshot: &NetlinkSnapshot) {
    for (link, gateway) in served_next_hops(snapshot, &table.links) {
        let is_forgotten = !snapshot.neighbours.iter().any(|entry| (entry.link, entry.ip) == (link.index, gateway));
        let is_same_link = known.links.get(&link.name).is_some_and(|before| before.index == link.index);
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
    let up = served_next_hops(snapshot, &table.links).filter(|(link, _)| link.up).map(|(link, ip)| (link.index, ip));
    up.filter(|(link, ip)| !is_resolved(*link, *ip)).collect()
}

/// Whether `entry` changes the MAC address of a next hop in `table`.
pub(super) fn is_new_mac(table: &LinkTable, entry: &Neighbour) -> bool {
    let link = table.links.values().find(|link| link.index == entry.link);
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
mod tests {
    use super::*;

    fn snapshot() -> NetlinkSnapshot {
        let link = |index, name: &str, mac: Option<Mac>| {
            let aliases =
                if name == "eth1" { vec!["lan".to_owned(), "enx020000000003".to_owned()] } else { Vec::new() };
            RawLink { index, name: name.to_owned(), aliases, mac, mtu: 1500, up: true }
        };
        NetlinkSnapshot {
            links: vec![
                link(1, "lo", None),
                link(2, "eth0", Some(Mac([2, 0, 0, 0, 0, 2]))),
                link(3, "eth1", Some(Mac([2, 0, 0, 0, 0, 3]))),
                link(4, SERVICE_LINKS[0], Some(Mac([2, 0, 0, 0, 0, 4]))),
            ],
            addresses: vec![
                address(1, "127.0.0.1/8", true),
                address(2, "192.0.2.5/24", true),
                address(2, "2001:db8::5/64", true),
                address(2, "2001:db8::6/64", false),
                address(4, "192.0.2.222/32", true),
            ],
            default_routes: vec![
                DefaultRoute {
                    v4: true,
                    link: Some(2),
                    gateway: Some("192.0.2.1".parse().unwrap()),
                    metric: 100,
                    main: true,
                },
                DefaultRoute {
                    v4: true,
                    link: Some(3),
                    gateway: Some("198.51.100.1".parse().unwrap()),
                    metric: 600,
                    main: true,
                },
                DefaultRoute {
                    v4: false,
                    link: Some(2),
                    gateway: Some("fe80::1".parse().unwrap()),
                    metric: 1024,
                    main: true,
                },
            ],
            neighbours: vec![
                neighbour(2, "192.0.2.1", Some(ROUTER), true),
                neighbour(2, "192.0.2.77", Some(ROUTER), true),
                neighbour(3, "192.0.2.1", None, false),
            ],
            on_link_networks: vec![(2, "2001:db8::/56".parse().unwrap()), (3, "2001:db8::/64".parse().unwrap())],
        }
    }

    #[test]
    fn unnumbered_interface_borrows_loopback_addresses() {
        let mut snapshot = snapshot();
        snapshot.addresses.extend([address(1, "10.9.9.9/32", true), address(3, "fe80::3/64", true)]);
        let links = patterns(&["eth.*"]).table(&snapshot).links;
        let addresses = |link: &str| links[link].addresses.iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(addresses("eth0"), ["192.0.2.5/24", "2001:db8::5/64"]);
        assert_eq!(addresses("eth1"), ["fe80::3/64", "10.9.9.9/32"]);
    }

    const ROUTER: Mac = Mac([2, 0, 0, 0, 0, 0xfe]);

    fn address(link: u32, net: &str, settled: bool) -> RawAddress {
        RawAddress { link, net: net.parse().unwrap(), settled }
    }

    fn neighbour(link: u32, ip: &str, mac: Option<Mac>, fresh: bool) -> Neighbour {
        Neighbour { link, ip: ip.parse().unwrap(), mac, fresh }
    }

    fn names(table: &LinkTable) -> Vec<&str> {
        table.links.keys().map(String::as_str).collect()
    }

    fn patterns(texts: &[&str]) -> Selection {
        Selection::new(texts.iter().map(|text| LinkPattern::parse(text).unwrap()).collect(), BTreeSet::new())
    }

    #[test]
    fn interface_stays_selected_after_losing_default_route() {
        let mut selection = patterns(&[]);
        assert_eq!(names(&selection.choose(&snapshot()).unwrap()), ["eth0"]);
        let without = NetlinkSnapshot { default_routes: Vec::new(), ..snapshot() };
        assert_eq!(names(&selection.choose(&without).unwrap()), ["eth0"]);
        let error = patterns(&[]).choose(&without).unwrap_err().to_string();
        assert!(error.contains("--interface") && error.contains("lo, eth0, eth1"), "{error}");
    }

    #[test]
    fn unused_interfaces_are_listed_and_main_routing_table_gateways_come_first() {
        let mut snapshot = snapshot();
        snapshot.addresses.push(address(3, "10.26.0.5/24", true));
        let router = "192.0.2.9".parse().unwrap();
        let policy = DefaultRoute { v4: true, link: Some(2), gateway: Some(router), metric: 0, main: false };
        snapshot.default_routes.insert(0, policy);
        let table = patterns(&["eth0"]).table(&snapshot);
        assert_eq!(table.other_links.keys().collect::<Vec<_>>(), ["eth1"]);
        let [first, second] = ["192.0.2.1", "fe80::1"].map(|ip| ip.parse().unwrap());
        let expected = [(Family::V4, first), (Family::V6, second), (Family::V4, router)];
        assert_eq!(table.links["eth0"].gateways, expected);
    }

    #[test]
    fn interface_selection_ignores_default_routes_added_by_cilium() {
        let mut snapshot = snapshot();
        let ciliums = DefaultRoute { v4: true, link: Some(3), gateway: None, metric: 0, main: false };
        snapshot.default_routes.push(ciliums.clone());
        assert_eq!(names(&patterns(&[]).choose(&snapshot).unwrap()), ["eth0"]);
        snapshot.links[2].name = "cilium_host".to_owned();
        snapshot.default_routes = vec![DefaultRoute { main: true, ..ciliums }];
        assert!(patterns(&[]).choose(&snapshot).is_err());
    }

    #[test]
    fn patterns_match_whole_names_of_ethernet_interfaces() {
        assert_eq!(names(&patterns(&["eth1", "lo"]).choose(&snapshot()).unwrap()), ["eth1"]);
        assert_eq!(names(&patterns(&["eth.*"]).choose(&snapshot()).unwrap()), ["eth0", "eth1"]);
        let error = patterns(&["eth", "lo"]).choose(&snapshot()).unwrap_err().to_string();
        assert!(error.contains("eth, lo") && error.contains("eth0"), "{error}");
    }

    #[test]
    fn patterns_match_aliases_and_alternative_names() {
        for name in ["lan", "enx020000000003"] {
            assert_eq!(names(&patterns(&[name]).choose(&snapshot()).unwrap()), ["eth1"]);
        }
    }

    #[test]
    fn node_addresses_exclude_ipvs_interface() {
        let table = patterns(&["eth1"]).table(&snapshot());
        let own: Vec<String> = table.addresses.iter().map(ToString::to_string).collect();
        assert_eq!(own, ["127.0.0.1", "192.0.2.5", "2001:db8::5", "2001:db8::6"]);
        assert_eq!(table.gateways.len(), 3);
    }

    #[test]
    fn ipv6_addresses_still_in_duplicate_address_detection_are_omitted() {
        let table = patterns(&["eth0"]).table(&snapshot());
        let addresses: Vec<String> = table.links["eth0"].addresses.iter().map(ToString::to_string).collect();
        assert_eq!(addresses, ["192.0.2.5/24", "2001:db8::5/64"]);
    }

    #[test]
    fn dhcpv6_address_takes_prefix_length_from_on_link_route() {
        let mut snapshot = snapshot();
        snapshot.addresses = vec![address(2, "2001:db8::7/128", true), address(2, "2001:db9::7/128", true)];
        let table = patterns(&["eth0"]).table(&snapshot);
        let addresses: Vec<String> = table.links["eth0"].addresses.iter().map(ToString::to_string).collect();
        assert_eq!(addresses, ["2001:db8::7/56", "2001:db9::7/128"]);
    }

    #[test]
    fn missing_or_stale_next_hops_need_resolution() {
        let mut snapshot = snapshot();
        let table = patterns(&["eth0"]).table(&snapshot);
        let router: IpAddr = "192.0.2.1".parse().unwrap();
        assert_eq!(table.next_hops, BTreeMap::from([("eth0".to_owned(), BTreeMap::from([(router, ROUTER)]))]));
        assert_eq!(unresolved_next_hops(&snapshot, &table), BTreeSet::from([(2, "fe80::1".parse().unwrap())]));
        snapshot.neighbours[0].fresh = false;
        assert_eq!(unresolved_next_hops(&snapshot, &table).len(), 2);
    }

    #[test]
    fn next_hop_mac_is_kept_unless_neighbor_resolution_fails() {
        let before = patterns(&["eth0"]).table(&snapshot());
        for (neighbours, kept) in [(vec![], 1), (vec![neighbour(2, "192.0.2.1", None, false)], 0)] {
            let snapshot = NetlinkSnapshot { neighbours, ..snapshot() };
            let mut table = patterns(&["eth0"]).table(&snapshot);
            keep_forgotten_next_hops(&mut table, &before, &snapshot);
            assert_eq!(table.next_hops.len(), kept);
            assert_eq!(unresolved_next_hops(&snapshot, &table).len(), 2);
        }
    }

    #[test]
    fn neighbor_update_triggers_resync_only_if_next_hop_mac_changed() {
        let table = patterns(&["eth0"]).table(&snapshot());
        assert!(!is_new_mac(&table, &neighbour(2, "192.0.2.1", Some(ROUTER), false)));
        assert!(is_new_mac(&table, &neighbour(2, "192.0.2.1", Some(Mac([2; 6])), true)));
        assert!(is_new_mac(&table, &neighbour(2, "192.0.2.1", None, false)));
        assert!(is_new_mac(&table, &neighbour(2, "fe80::1", Some(ROUTER), true)));
        assert!(!is_new_mac(&table, &neighbour(2, "192.0.2.78", Some(ROUTER), true)));
        assert!(!is_new_mac(&table, &neighbour(3, "192.0.2.1", Some(ROUTER), true)));
    }
}
