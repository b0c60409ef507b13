//! Selects the interfaces that VIPs, BGP sessions and peers need in addition to the interface of the default route.
//!
//! Only VIPs with a Lease count. The allocator creates one only for an address that an administrator has put in a pool,
//! so a tenant cannot select an interface with `spec.externalIPs`.

use std::collections::BTreeSet;

use super::{PolicyIndex, VipProfile};
use crate::state::{
    BgpPeerAddress, ClusterState, Link, LinkReport, Liveness, bgp_peers,
    bgp_selection::active_clusters,
    link_pattern::LinkPattern,
    segments::{anycast, is_in_subnet, is_link_local},
};

/// Returns the names of the [selectable](crate::state::event::LinkTable::selectable) interfaces that a VIP needs.
///
/// | The VIP is on-link on | Selected interfaces |
/// | --- | --- |
/// | the default interface | None. |
/// | selectable interfaces | Those, unless the VIP's policies allow the default interface instead. |
/// | no interface | Those that a policy of the VIP names with a pattern that does not match the default interface. |
///
/// The policies' node selectors are ignored, because backend nodes need the interface too.
pub(crate) fn needed_by_vip(profile: &VipProfile, index: &PolicyIndex<'_>) -> Vec<String> {
    let (state, vip) = (index.state, profile.vip);
    let table = &state.host.link_table;
    // The allocator revokes a reported interface's Subnet-Router anycast address. That would release the interface, and
    // the address would be allocated again.
    let is_anycast = table.selectable.values().flat_map(|link| &link.addresses).any(|net| anycast(net) == Some(vip));
    if is_anycast || table.links.values().any(|link| state.is_on_link(link, vip)) {
        return Vec::new();
    }
    let policies = profile.selection.iter().flat_map(|selection| index.of_vip(selection));
    let policies: Vec<_> = policies.map(|policy| policy.interfaces.as_slice()).collect();
    let has_subnet = table.selectable.values().any(|link| state.is_on_link(link, vip));
    let is_needed = |link: &&Link| {
        if has_subnet {
            state.is_on_link(link, vip) && policies_allow(state, &policies, link)
        } else {
            is_connected(link, state.membership.links_of(&state.node_name)) && policies_name(state, &policies, link)
        }
    };
    table.selectable.values().filter(is_needed).map(|link| link.name.clone()).collect()
}

/// Returns the names of the selectable interfaces that BGP sessions and peers need.
///
/// A BGP peer selects the interface that connects to it, whichever nodes its BGPClusterConfig selects. The interface of
/// the kernel's route to another node is selected as well, unless the default interface leads to that node.
pub(crate) fn needed_by_peers(state: &ClusterState) -> BTreeSet<String> {
    let table = &state.host.link_table;
    if table.selectable.is_empty() {
        return BTreeSet::new();
    }
    let reported = state.membership.links_of(&state.node_name);
    let mut selected = BTreeSet::new();
    for peer in active_clusters(state).flat_map(|(_, cluster)| &cluster.peers) {
        if !table.links.values().any(|link| connects_to(state, link, &peer.address)) {
            let links = table.selectable.values().filter(|link| connects_to(state, link, &peer.address));
            selected.extend(links.map(|link| &link.name));
        }
    }
    // The BGP objects may be listed last, and routers keep their routes while an agent restarts.
    if !state.objects.knows_bgp() {
        selected.extend(reported.iter().map(|link| &link.name).filter(|name| table.selectable.contains_key(*name)));
    }
    for peer in state.membership.heartbeats().keys().filter(|node| **node != state.node_name) {
        let links: Vec<_> =
            state.addresses_of_node(peer).filter_map(|ip| Some(&state.host.route_to(ip)?.link)).collect();
        if !links.iter().any(|link| table.links.contains_key(*link)) || is_default_path_false(state, peer) {
            selected.extend(links.into_iter().find(|link| table.selectable.contains_key(*link)));
        }
    }
    selected.into_iter().cloned().collect()
}

/// Whether a VIP that is on-link on `link` needs that interface. It does not if each of its policies allows the default
/// interface instead.
fn policies_allow(state: &ClusterState, policies: &[&[LinkPattern]], link: &Link) -> bool {
    policies.is_empty()
        || policies.iter().any(|patterns| {
            patterns.iter().any(|pattern| pattern.matches(&link.name))
                || !patterns.iter().any(|pattern| matches_default(state, pattern))
        })
}

/// Whether a policy names `link` with a pattern that does not match the default interface.
fn policies_name(state: &ClusterState, policies: &[&[LinkPattern]], link: &Link) -> bool {
    policies.iter().copied().flatten().any(|pattern| pattern.matches(&link.name) && !matches_default(state, pattern))
}

fn matches_default(state: &ClusterState, pattern: &LinkPattern) -> bool {
    state.host.link_table.links.keys().any(|name| pattern.matches(name))
}

/// A pattern may also match unplugged NICs. An interface that is in use stays selected without carrier.
fn is_connected(link: &Link, reported: &[LinkReport]) -> bool {
    link.up || reported.iter().any(|report| report.name == link.name)
}

/// Whether the BGP peer at `address` is on the segment of `link`.
fn connects_to(state: &ClusterState, link: &Link, address: &BgpPeerAddress) -> bool {
    match address {
        BgpPeerAddress::Link(name) => *name == link.name,
        _ => bgp_peers::find(state, address).is_ok_and(|(ip, scope)| match scope {
            // The kernel opens the session, and it may ignore advertised prefixes.
            0 => !is_link_local(ip) && link.addresses.iter().any(|net| is_in_subnet(net, ip)),
            index => index == link.index,
        }),
    }
}

/// Whether `peer` has never answered on the default interface, although its agent is connected through another.
fn is_default_path_false(state: &ClusterState, peer: &str) -> bool {
    let datapath = state.membership.datapath_of(peer);
    let is_absent = datapath.liveness == Liveness::Dead && datapath.silent_since.is_none() && !datapath.may_be_filtered;
    if is_absent && state.membership.is_connected(peer) {
        return true;
    }
    let mut has_delivered_elsewhere = false;
    for (path, result) in &state.host.paths {
        if !result.state.has_delivered() || state.addresses_of_node(peer).all(|ip| ip != path.reach.address) {
            continue;
        }
        if state.host.link_table.links.contains_key(&path.link) {
            return false;
        }
        has_delivered_elsewhere = true;
    }
    has_delivered_elsewhere
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        election::fixtures::{NodeCount, Vip, at, node, report, service, state, vip_lease},
        state::{AdvertisedPrefix, PeerRoute, StateEvent, event::LinkTable},
    };

    /// Builds a node with the default interface `eth0` in 192.0.2.0/24, and with the given VIP and policy interfaces.
    fn node_with(vip: &str, interfaces: &[&str]) -> ClusterState {
        let mut state = state(NodeCount(2), &[Vip::without_leader()], at(1));
        state.objects.vip_leases = [(vip.parse().unwrap(), vip_lease(0, None, 0))].into();
        state.objects.policies.get_mut("all").unwrap().interfaces =
            interfaces.iter().map(ToString::to_string).collect();
        let link = |name: &str, up: bool, addresses: &[&str]| {
            let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
            (name.to_owned(), Link { name: name.to_owned(), up, addresses, ..Link::default() })
        };
        let selectable = [
            link("eth1", true, &["10.1.0.5/24", "fd00:1::5/64"]),
            link("eth2", true, &["192.0.2.99/24"]),
            link("vlan50", true, &["fe80::1/64"]),
            link("vlan60", false, &[]),
        ];
        let other_links = selectable[..2].iter().cloned().collect();
        let table = LinkTable {
            links: state.host.links.clone(),
            other_links,
            selectable: selectable.into(),
            ..LinkTable::default()
        };
        state.apply(StateEvent::Links(table), at(1));
        state
    }

    #[test]
    fn interface_of_only_route_to_peer_is_selected() {
        let mut state = node_with("192.0.2.200", &[]);
        let next_hop = state.addresses_of_node(&node(1)).next().unwrap();
        for (link, expected) in [("eth0", None), ("eth1", Some("eth1")), ("wg0", None)] {
            let route = PeerRoute { link: link.to_owned(), next_hop, mac: None };
            state.host.link_table.peer_routes.insert(next_hop, Some(route));
            assert_eq!(selected(&state).first().map(String::as_str), expected);
        }
    }

    #[test]
    fn interface_to_bgp_peer_is_selected_unless_default_interface_connects_to_it() {
        let mut state = node_with("203.0.113.7", &[]);
        state.objects.bgp = crate::bgp::tests::cluster("n1", 1).0.objects.bgp;
        let at_ip = |ip: &str| BgpPeerAddress::Ip { ip: ip.parse().unwrap(), link: None };
        for (address, expected) in [
            (at_ip("10.1.0.1"), &["eth1"][..]),
            (BgpPeerAddress::Link("vlan50".to_owned()), &["vlan50"]),
            (at_ip("192.0.2.254"), &[]),
            (at_ip("198.51.100.1"), &[]),
        ] {
            state.objects.bgp.clusters.get_mut("home").unwrap().peers[0].address = address;
            assert_eq!(selected(&state), expected);
        }
    }

    fn selected(state: &ClusterState) -> Vec<String> {
        Vec::from_iter(crate::plan::tests::plan(state, at(1)).additional_links(state))
    }

    #[test]
    fn interface_is_selected_only_for_vip_outside_default_subnet() {
        for vip in ["10.1.0.200", "fd00:1::200"] {
            assert_eq!(selected(&node_with(vip, &[])), ["eth1"]);
        }
        for vip in ["192.0.2.7", "203.0.113.7", "fe80::7"] {
            assert!(selected(&node_with(vip, &[])).is_empty(), "{vip}");
        }
    }

    #[test]
    fn vip_in_advertised_prefix_of_default_interface_selects_no_interface() {
        for (vip, prefix, policy) in [("fd00:1::200", "fd00:1::/64", "eth.*"), ("fd00:2::200", "fd00:2::/64", "vlan50")]
        {
            let mut state = node_with(vip, &[policy]);
            assert_eq!(selected(&state).len(), 1, "{vip}");
            let mut own = report(0);
            own.links[0].prefixes.push(AdvertisedPrefix::new(
                "fe80::1".parse().unwrap(),
                prefix.parse().unwrap(),
                600,
                600,
                0,
            ));
            state.set_own_report(&own);
            assert!(selected(&state).is_empty(), "{vip}");
        }
    }

    #[test]
    fn vip_in_ipv4_link_local_subnet_selects_its_interface() {
        let mut state = node_with("169.254.0.7", &[]);
        state.host.link_table.selectable.get_mut("eth1").unwrap().addresses.push("169.254.0.1/16".parse().unwrap());
        assert_eq!(selected(&state), ["eth1"]);
    }

    #[test]
    fn subnet_router_anycast_address_selects_no_interface() {
        assert!(selected(&node_with("fd00:1::", &[])).is_empty());
        assert!(selected(&node_with("fd00:1::", &["eth1"])).is_empty());
    }

    #[test]
    fn external_ip_without_lease_selects_no_interface() {
        let mut state = node_with("192.0.2.7", &[]);
        state.objects.services.get_mut(&service(0)).unwrap().external_ips = ["10.1.0.200".parse().unwrap()].into();
        assert!(selected(&state).is_empty());
    }

    #[test]
    fn policy_that_allows_only_default_interface_prevents_selection() {
        assert!(selected(&node_with("10.1.0.200", &["eth0"])).is_empty());
        // The last pattern names the interface of another node.
        for pattern in ["eth.*", "eth1", "enp2s0"] {
            assert_eq!(selected(&node_with("10.1.0.200", &[pattern])), ["eth1"], "{pattern}");
        }
    }

    #[test]
    fn policy_selects_named_interface_for_vip_outside_all_subnets() {
        assert_eq!(selected(&node_with("203.0.113.7", &["eth0", "vlan.*"])), ["vlan50"]);
        assert!(selected(&node_with("203.0.113.7", &[".*"])).is_empty());
        assert!(selected(&node_with("192.0.2.7", &["vlan50"])).is_empty());
    }

    #[test]
    fn additional_interface_is_down_while_default_interface_is_down() {
        let mut state = node_with("10.1.0.200", &[]);
        state.host.additional_links = selected(&state).into_iter().collect();
        for up in [true, false] {
            let mut table = state.host.link_table.clone();
            table.links.get_mut("eth0").unwrap().up = up;
            assert!(state.apply(StateEvent::Links(table), at(1)).needs_attach);
            assert_eq!(state.host.links["eth1"].up, up);
            assert_eq!(Vec::from_iter(state.host.other_links.keys()), ["eth2"]);
        }
    }

    #[test]
    fn host_prefix_selects_no_interface() {
        let mut state = node_with("203.0.113.7", &[]);
        state.host.link_table.selectable.get_mut("eth1").unwrap().addresses.push("203.0.113.7/32".parse().unwrap());
        assert!(selected(&state).is_empty());
    }
}
