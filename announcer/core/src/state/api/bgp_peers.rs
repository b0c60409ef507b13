//! Resolves a BGP peer's address and the session's source address.

use std::net::IpAddr;

use crate::state::{BgpPeerAddress, ClusterState, Family, Link, segments::is_ipv6_link_local};

/// Returns the peer's address and scope ID (the interface index for a link-local address, otherwise 0). Fails if the
/// interface, default route or Router Advertisement that it depends on is missing.
pub(crate) fn find(state: &ClusterState, address: &BgpPeerAddress) -> Result<(IpAddr, u32), String> {
    match address {
        BgpPeerAddress::Ip { ip, link: None } if is_ipv6_link_local(*ip) => Err(format!(
            "peer address {ip} is link-local; set peerInterface to the interface that connects to the peer"
        )),
        BgpPeerAddress::Ip { ip, link: Some(name) } if is_ipv6_link_local(*ip) => Ok((*ip, link(state, name)?.index)),
        BgpPeerAddress::Ip { ip, .. } => Ok((*ip, 0)),
        BgpPeerAddress::DefaultGateway(family) => {
            let (link, gateway) = default_route(state, *family)?;
            Ok((gateway, if is_ipv6_link_local(gateway) { link.index } else { 0 }))
        }
        BgpPeerAddress::Link(name) => neighbour(state, link(state, name)?),
        BgpPeerAddress::LinkOfDefaultRoute(family) => neighbour(state, default_route(state, *family)?.0),
    }
}

/// Returns this node's address on the named interface, which may be of any type, including `lo`.
pub(crate) fn of_link(state: &ClusterState, name: &str, family: Family) -> Result<IpAddr, String> {
    let mut addresses = state.host.link_addresses.get(name).into_iter().flatten().copied();
    addresses.find(|ip| Family::of(*ip) == family).ok_or_else(|| {
        format!(
            "this node has no interface {name} with an {family} address; check transport.sourceInterface in the \
             BGPPeerConfig"
        )
    })
}

/// If the subnet of `ip` is attached only to interfaces that announcer does not use, returns the name of one of those
/// interfaces. Otherwise, returns `None`.
pub(crate) fn unserved_link(state: &ClusterState, ip: IpAddr) -> Option<&String> {
    if is_ipv6_link_local(ip) || state.host.links.values().any(|link| is_connected_to(link, ip)) {
        return None;
    }
    state.host.other_links.values().find(|link| is_connected_to(link, ip)).map(|link| &link.name)
}

fn is_connected_to(link: &Link, ip: IpAddr) -> bool {
    link.addresses.iter().any(|net| net.contains(&ip))
}

fn link<'s>(state: &'s ClusterState, name: &str) -> Result<&'s Link, String> {
    let link = state.host.links.get(name).or_else(|| state.host.other_links.get(name));
    link.ok_or_else(|| {
        format!(
            "interface {name} is missing or down on this node; check the interface name and the BGPClusterConfig's \
         nodeSelector"
        )
    })
}

fn default_route(state: &ClusterState, family: Family) -> Result<(&Link, IpAddr), String> {
    let links = state.host.links.values().chain(state.host.other_links.values());
    let routes = links.filter_map(|link| Some((link, link.gateway(family)?)));
    // The peer must not change when a VIP selects an additional interface.
    let is_default = |link: &Link| state.host.default_links().any(|default| default.name == link.name);
    routes.min_by_key(|&(link, _)| (!is_default(link), &link.name)).ok_or_else(|| {
        format!("cannot auto-discover the BGP peer: this node has no {family} default route; set peerAddress")
    })
}

/// Returns the router discovered from Router Advertisements on an interface (RFC 4861).
fn neighbour(state: &ClusterState, link: &Link) -> Result<(IpAddr, u32), String> {
    let by_route = link.gateways.iter().map(|(_, ip)| *ip).find(|ip| is_ipv6_link_local(*ip));
    let router = by_route.or_else(|| state.host.discovered_routers.get(&link.index).copied().map(IpAddr::V6));
    let router = router.ok_or_else(|| {
        format!(
            "no Router Advertisement received on interface {}; enable Router Advertisements on the router, or set \
             peerAddress and peerInterface",
            link.name
        )
    })?;
    Ok((router, link.index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn additional_interface_does_not_change_discovered_peer() {
        let link = |name: &str, host: u8| {
            let gateways = vec![(Family::V4, IpAddr::from([192, 0, 2, host]))];
            (name.to_owned(), Link { name: name.to_owned(), gateways, ..Link::default() })
        };
        let mut state = ClusterState::new("n1");
        state.host.links = [link("bond0", 2), link("eth0", 1)].into();
        state.host.additional_links.insert("bond0".to_owned());
        assert_eq!(find(&state, &BgpPeerAddress::DefaultGateway(Family::V4)), Ok((IpAddr::from([192, 0, 2, 1]), 0)));
    }
}
