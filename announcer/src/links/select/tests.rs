//! Tests of interface selection.

use super::*;

fn snapshot() -> NetlinkSnapshot {
    let link = |index, name: &str, mac: Option<Mac>| {
        let aliases = if name == "eth1" { vec!["lan".to_owned(), "enx020000000003".to_owned()] } else { Vec::new() };
        RawLink { index, name: name.to_owned(), aliases, mac, kind: LinkKind::Nic, is_port: false, mtu: 1500, up: true }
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

#[test]
fn tap_device_with_address_is_tunnel_unless_selected() {
    let mut snapshot = snapshot();
    let tunnels = |snapshot: &NetlinkSnapshot, pattern| Vec::from_iter(patterns(&[pattern]).table(snapshot).tunnels);
    snapshot.links[2].kind = LinkKind::TunTap;
    assert!(tunnels(&snapshot, "eth0").is_empty(), "a virtual machine's TAP device has no address");
    snapshot.addresses.push(address(3, "10.28.0.1/24", true));
    assert_eq!(tunnels(&snapshot, "eth0"), ["eth1"]);
    assert!(tunnels(&snapshot, "eth.*").is_empty());
}

#[test]
fn only_lan_interfaces_are_selectable_and_only_without_patterns() {
    let is_selectable = |name: &str, kind, is_port, net: &str| {
        let mut snapshot = snapshot();
        snapshot.links[2] = RawLink { name: name.to_owned(), kind, is_port, ..snapshot.links[2].clone() };
        snapshot.addresses.push(address(3, net, true));
        assert!(patterns(&["eth0"]).table(&snapshot).selectable.is_empty());
        patterns(&[]).table(&snapshot).selectable.contains_key(name)
    };
    let (subnet, none) = ("10.26.0.5/24", "fe80::5/64");
    assert!(is_selectable("bond0.50", LinkKind::Nic, false, none));
    assert!(is_selectable("lan1", LinkKind::Veth, false, subnet) && is_selectable("eth1", LinkKind::Veth, false, none));
    assert!(!is_selectable("eth1", LinkKind::Nic, true, subnet));
    assert!(!is_selectable("cali0123", LinkKind::Veth, false, none));
    assert!(!is_selectable("cilium_host", LinkKind::Veth, false, subnet));
    assert!(!is_selectable("zt0", LinkKind::TunTap, false, subnet));
    assert!(!is_selectable("cni0", LinkKind::Other, false, subnet));
}

#[test]
fn default_hops_are_those_with_lowest_metric_in_main_table() {
    let mut snapshot = snapshot();
    let links = |snapshot: &NetlinkSnapshot| default_hops(snapshot).into_iter().map(|hop| hop.link).collect::<Vec<_>>();
    assert_eq!(links(&snapshot), ["eth0", "eth0"]);
    snapshot.default_routes[0].main = false;
    assert_eq!(links(&snapshot), ["eth1", "eth0"]);
}

#[test]
fn default_route_of_cilium_does_not_make_family_routed() {
    let mut snapshot = snapshot();
    snapshot.default_routes[2].link = Some(3);
    assert_eq!(routed_families(&snapshot), [Family::V4, Family::V6].into());
    snapshot.links[2].name = "cilium_host".to_owned();
    assert_eq!(routed_families(&snapshot), [Family::V4].into());
}
