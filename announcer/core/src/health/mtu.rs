//! Finds the nodes whose MTU is too small for the packets of a VIP.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use crate::{
    problem::{ObjectKind, Problem, ProblemKind},
    state::{ClusterState, Forwarder, LinkReport, NodeReport, ResolvedService, segments::is_ipv6_link_local},
};

/// The default MTU of Ethernet, in bytes (RFC 894).
pub(crate) const ETHERNET_MTU: u32 = 1_500;

/// Reports a leader whose MTU is smaller than both Ethernet's default and that of every other node, or else the backend
/// nodes whose MTU is smaller than both that default and the leader's. Jumbo frames on the leader do not show that
/// any client sends them.
pub(super) fn mismatches(
    state: &ClusterState,
    vip: IpAddr,
    leader: &str,
    service: &ResolvedService<'_>,
) -> Vec<Problem> {
    let Some(leaders) = mtu(state, leader, vip) else { return Vec::new() };
    let mut others =
        state.membership.heartbeats().keys().filter(|node| *node != leader).filter_map(|node| mtu(state, node, vip));
    if leaders < ETHERNET_MTU && others.clone().next().is_some() && others.all(|other| leaders < other) {
        return vec![mismatch(leader, leaders)];
    }
    let known = backend_nodes(service).into_iter().filter_map(|node| Some((node, mtu(state, node, vip)?)));
    known.filter(|(_, mtu)| *mtu < leaders.min(ETHERNET_MTU)).map(|(node, mtu)| mismatch(node, mtu)).collect()
}

/// Returns the nodes to which the datapath forwards. In passthrough mode, the kernel routes the packets over the pod
/// network, which has its own MTU.
pub(super) fn backend_nodes<'a>(service: &'a ResolvedService<'_>) -> BTreeSet<&'a str> {
    let groups = service.groups.iter().filter(|group| group.passthrough.is_none());
    let endpoints = groups.flat_map(|group| group.accepting(Forwarder::Datapath));
    endpoints.filter_map(|endpoint| endpoint.agent_node).collect()
}

/// Reports the nodes whose uplink has a smaller MTU than both Ethernet's default and another uplink in its subnet. The
/// packets for a VIP outside the node subnets arrive on these interfaces.
pub(super) fn uplink_mismatches(state: &ClusterState) -> Vec<Problem> {
    let uplinks = state.membership.reports().filter_map(|(node, report)| Some((node, uplink(report)?)));
    let mut largest = BTreeMap::new();
    for (_, link) in uplinks.clone() {
        for subnet in link.networks().filter(|net| !is_ipv6_link_local(net.addr())) {
            let mtu = largest.entry(subnet).or_insert(0);
            *mtu = link.mtu.min(ETHERNET_MTU).max(*mtu);
        }
    }
    let smaller = uplinks.filter(|(_, link)| link.networks().any(|subnet| largest.get(&subnet) > Some(&link.mtu)));
    smaller.map(|(node, link)| mismatch(node, link.mtu)).collect()
}

/// Returns the interface of a node's default gateway, or else the one with the largest MTU.
fn uplink(report: &NodeReport) -> Option<&LinkReport> {
    let has_gateway = |link: &LinkReport| link.networks().any(|net| report.gateways.iter().any(|ip| net.contains(ip)));
    report.links.iter().filter(|link| link.up && link.mtu > 0).max_by_key(|link| (has_gateway(link), link.mtu))
}

/// Returns the MTU of `node` in the subnet of `vip`. Other interfaces do not count: a storage network may use jumbo
/// frames.
fn mtu(state: &ClusterState, node: &str, vip: IpAddr) -> Option<u32> {
    let links = state.membership.links_of(node).iter();
    let near = links.filter(|link| link.up && link.mtu > 0 && link.is_on_link(vip));
    near.map(|link| link.mtu).max()
}

fn mismatch(node: &str, mtu: u32) -> Problem {
    let message = format!(
        "MTU {mtu} is smaller than that of other nodes, so larger packets from clients are dropped, even if small \
         requests succeed; set the same MTU on all nodes"
    );
    Problem::new(ProblemKind::MtuMismatch, ObjectKind::Node.named(node), message)
}
