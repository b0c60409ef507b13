//! Lists the paths that may lead to a peer. Each is a hypothesis until it has delivered a probe.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;

use crate::state::{
    ClusterState, Family, Link, LinkReport, NodeReport, Reach,
    segments::{is_link_local, is_same_segment_by_name},
};

/// Maximum number of a peer's interfaces to which tunnels are tried from one local interface.
const MAX_TUNNELS: usize = 2;

/// Returns the possible paths to `peer` through the interface `own`, the preferred one first:
///
/// 1. In the same subnet, direct delivery to the MAC address that the peer reports.
/// 2. A tunnel along the kernel's route. For a peer in the same subnet, it is listed only if one of the two nodes finds
///    another MAC address in its neighbour table, as behind a Wi-Fi bridge or with proxy ARP.
/// 3. If there is neither, a tunnel through the interface's gateway. The kernel names only one interface of an ECMP route.
/// 4. If one of the two interfaces has no IP address, direct delivery to the interface with a matching name.
pub(super) fn candidates(state: &ClusterState, own: &Link, peer: &NodeReport) -> Vec<Reach> {
    // A report in which every interface is down may have been delayed until the carrier returned, and its agent may
    // have stopped since. Probes show whether the paths work.
    let is_probed = state.membership.peering().error.is_none() && peer.links.iter().all(|link| !link.up);
    let links = || peer.links.iter().filter(move |link| link.up || is_probed);
    if let Some(direct) = on_link(own, links()) {
        let is_requested = peer.paths.tunnelled.contains(&state.node_name);
        let tunnel = by_route(state, own, direct.address).filter(|tunnel| tunnel.mac != direct.mac || is_requested);
        return [direct].into_iter().chain(tunnel).collect();
    }
    let has_source = |ip: &IpAddr| own.up && routable(&own.addresses).any(|net| net.addr().is_ipv4() == ip.is_ipv4());
    let tunnels = links().filter(|link| !is_neighbour(state, link)).filter_map(|link| {
        let mut addresses = routable(&link.addresses).map(IpNet::addr).filter(has_source);
        addresses.find_map(|ip| by_route(state, own, ip).or_else(|| by_gateway(state, own, ip)))
    });
    tunnels.take(MAX_TUNNELS).chain(by_name(state, own, links())).collect()
}

/// Whether `peer` has an interface that belongs on the segment of `own`, whether it works or not.
pub(super) fn is_configured_on_segment(state: &ClusterState, own: &Link, peer: &NodeReport) -> bool {
    on_link(own, peer.links.iter()).or_else(|| by_name(state, own, peer.links.iter())).is_some()
}

/// Returns the addresses that are not link-local, IPv4 first.
pub(super) fn routable(addresses: &[IpNet]) -> impl Iterator<Item = &IpNet> {
    let is_routable = |net: &&IpNet| !is_link_local(net.addr());
    let of = |v4: bool| addresses.iter().filter(is_routable).filter(move |net| net.addr().is_ipv4() == v4);
    of(true).chain(of(false))
}

/// Whether a peer's interface shares a subnet with this node.
pub(super) fn is_neighbour(state: &ClusterState, link: &LinkReport) -> bool {
    let both_know_it = |own: &IpNet, peer: &IpNet| own.contains(&peer.addr()) && peer.contains(&own.addr());
    let mut own = state.host.links.values().filter(|own| own.up).flat_map(|own| routable(&own.addresses));
    own.any(|own| routable(&link.addresses).any(|peer| both_know_it(own, peer)))
}

/// Returns the first address of a peer's interface that is in a subnet of `own`.
fn shared_address(own: &Link, link: &LinkReport) -> Option<IpAddr> {
    let is_shared = |net: &&IpNet| routable(&own.addresses).any(|subnet| subnet.contains(&net.addr()));
    routable(&link.addresses).find(is_shared).map(IpNet::addr)
}

/// Returns the on-link path to a peer, using the first of its `links` that shares a subnet with `own`.
fn on_link<'a>(own: &Link, mut links: impl Iterator<Item = &'a LinkReport>) -> Option<Reach> {
    links.find_map(|link| {
        let address = shared_address(own, link)?;
        Some(Reach { mac: link.mac, address, remote: false })
    })
}

/// Returns the on-link path to a peer if `own` or the peer's interface has no IP address. Forwarding needs only the MAC
/// address.
fn by_name<'a>(state: &ClusterState, own: &Link, mut links: impl Iterator<Item = &'a LinkReport>) -> Option<Reach> {
    let has_address = routable(&own.addresses).next().is_some();
    let link = links.find(|link| {
        is_same_segment_by_name(&own.name, &link.name)
            && (!link.has_routable_address() || !has_address && !is_neighbour(state, link))
    })?;
    let link_local = link.addresses.iter().map(IpNet::addr).find(|ip| ip.is_ipv6() && is_link_local(*ip));
    Some(Reach { mac: link.mac, address: link_local.unwrap_or(Ipv6Addr::UNSPECIFIED.into()), remote: false })
}

/// Returns the tunnel to `address` along the kernel's route, if that route uses the interface `own`.
fn by_route(state: &ClusterState, own: &Link, address: IpAddr) -> Option<Reach> {
    let route = state.host.route_to(address).filter(|route| route.link == own.name)?;
    Some(Reach { mac: route.mac?, address, remote: true })
}

/// Returns the tunnel to `address` through a default gateway on the interface `own`.
fn by_gateway(state: &ClusterState, own: &Link, address: IpAddr) -> Option<Reach> {
    let next_hops = state.host.next_hops.get(&own.name)?;
    let of_family = next_hops.iter().find(|(gateway, _)| gateway.is_ipv4() == address.is_ipv4());
    let mac = of_family.map(|(_, mac)| mac).or_else(|| next_hops.get(&own.gateway(Family::of(address))?))?;
    Some(Reach { mac: *mac, address, remote: true })
}
