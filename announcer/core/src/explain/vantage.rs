//! Chooses the nodes from which a VIP is probed.

use std::net::IpAddr;

use super::Path;
use crate::state::{ClusterState, LinkReport, Moment, segments::is_ipv6_link_local};

/// A node that can act as a client on the VIP's LAN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vantage {
    pub node: String,
    pub interface: String,
    /// The source IP of its test connections. `None` if it has none that the Service's source ranges allow.
    pub source: Option<IpAddr>,
    /// Whether the node runs pods of the Service. A node cannot reach its own pods over the LAN.
    pub has_pods: bool,
}

/// Returns the interface on which `node` would announce `vip`.
#[must_use]
pub fn link_of<'a>(state: &'a ClusterState, node: &str, vip: IpAddr) -> Option<&'a LinkReport> {
    let links = || state.membership.links_of(node).iter();
    links().find(|link| link.up && link.is_on_link(vip)).or_else(|| links().find(|link| link.up))
}

/// Whether `client` is in the leader's subnet, like the sources of the test connections.
pub(super) fn is_on_link(state: &ClusterState, path: &Path, client: IpAddr) -> bool {
    link_of(state, &path.leader, path.vip).is_some_and(|link| link.is_on_link(client))
}

/// Returns the address of `link` in the family of `vip`, preferring one in the same subnet.
#[must_use]
pub fn address_of(link: &LinkReport, vip: IpAddr) -> Option<IpAddr> {
    let usable =
        link.addresses.iter().filter(|net| net.addr().is_ipv4() == vip.is_ipv4() && !is_ipv6_link_local(net.addr()));
    usable.min_by_key(|net| !net.contains(&vip)).map(|net| net.addr())
}

/// Returns the address of `node`, if `from` is on the same subnet and can therefore resolve it with ARP or NDP.
#[must_use]
pub fn neighbour_address(state: &ClusterState, from: &str, node: &str, vip: IpAddr) -> Option<IpAddr> {
    let own = link_of(state, from, vip).filter(|_| from != node)?;
    address_of(link_of(state, node, vip)?, vip).filter(|address| own.is_on_link(*address))
}

/// Returns the nodes that can probe `path`, best first. `local_node` wins a tie, because it needs no relay.
///
/// The leader is never among them: it does not receive its own ARP or NDP requests.
#[must_use]
pub fn vantages(state: &ClusterState, path: &Path, local_node: Option<&str>, now: Moment) -> Vec<Vantage> {
    let leaders = link_of(state, &path.leader, path.vip);
    // A VIP outside the node subnets is probed from the leader's subnet.
    let segment = leaders.filter(|link| !link.is_on_link(path.vip)).and_then(|link| address_of(link, path.vip));
    let service = state.objects.services.get(&path.service);
    let backend_nodes = path.backend_nodes(state);
    let vantage = |node: &String| {
        let link = link_of(state, node, path.vip).filter(|link| link.is_on_link(segment.unwrap_or(path.vip)))?;
        Some(Vantage {
            node: node.clone(),
            interface: link.name.clone(),
            source: address_of(link, path.vip).filter(|own| service.is_none_or(|service| service.admits(*own))),
            has_pods: service.is_some_and(|service| service.is_cilium_proxy())
                || backend_nodes.contains(&Some(node.as_str())),
        })
    };
    let others = state
        .membership
        .heartbeats()
        .keys()
        .filter(|node| **node != path.leader && state.membership.is_alive(node, now));
    let mut found: Vec<Vantage> = others.filter_map(vantage).collect();
    found.sort_by_key(|one| {
        let is_ready = state.membership.heartbeats()[&one.node].report.ready;
        (!is_ready, one.source.is_none(), one.has_pods, local_node != Some(&one.node))
    });
    found
}
