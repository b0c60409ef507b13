//! Chooses the path to each node that runs announcer, for each interface on which client packets can arrive.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    net::IpAddr,
};

use ipnet::IpNet;

use super::{
    Forwarding, OwnLink,
    candidate_paths::{candidates, is_configured_on_segment, routable},
};
use crate::{
    election::Election,
    state::{
        ClusterState, Family, Link, NodeName, NodeReport, NodeState, Path, PathResult, PathState, Reach, ReportedPaths,
        segments::is_in_subnet,
    },
};

/// A node's state and how to reach it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForwardingNode {
    pub me: bool,
    /// The node's state (Up, Stale, Suspect or Down). The local node is always Up. If `None` (not yet known), the
    /// datapath keeps the state that it has.
    pub state: Option<NodeState>,
    /// Whether IPv6 packets to the node are encapsulated in UDP. See [`NodeReport::supports_ipv6_decap`].
    pub supports_ipv6_decap: bool,
    /// All paths that may lead to the node.
    pub candidates: BTreeMap<Path, PathResult>,
    /// The best path to the node through each local interface, by interface name.
    pub links: BTreeMap<String, Reach>,
    /// The detour for each interface that receives client packets, but has no usable path of its own.
    pub detours: BTreeMap<String, Detour>,
    /// Whether replies return through the node, because it takes a detour to this one.
    pub relays_replies: bool,
    /// The subnets of the interfaces with a usable direct path to the node.
    pub shared_subnets: Vec<IpNet>,
    /// The IP families in which the node may be unable to reply to clients. Either only other nodes have a default
    /// route, or it has lost its gateway or its interface in the subnet of a VIP.
    pub unrouted_families: BTreeSet<Family>,
}

/// A path that leaves through another interface than the packets arrive on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Detour {
    /// The name of the outgoing interface.
    pub link: String,
    /// Whether the detour loses its probes, or the node's own interface in the clients' network has failed. Its kernel
    /// may still route replies there.
    pub is_last_resort: bool,
}

impl ForwardingNode {
    /// Returns the probe result of the best path through the interface `link`.
    #[must_use]
    pub fn result(&self, link: &str) -> PathResult {
        let is_best =
            |path: &Path| path.link == link && !path.is_udp_detour && self.links.get(link) == Some(&path.reach);
        self.candidates.iter().find(|(path, _)| is_best(path)).map(|(_, result)| *result).unwrap_or_default()
    }

    /// Whether a usable path to the node leaves through the interface `link`.
    #[must_use]
    pub fn is_reached_through(&self, link: &str) -> bool {
        self.links.contains_key(link) && self.result(link).state.is_usable()
    }

    /// Whether the node, as the leader of `vip`, needs that VIP's replies because it takes a detour to this node.
    #[must_use]
    pub fn relays_replies_of(&self, vip: IpAddr) -> bool {
        self.relays_replies && !self.shared_subnets.iter().any(|net| is_in_subnet(net, vip))
    }

    /// Whether the node is in a subnet of this node, but only a tunnel reaches it.
    #[must_use]
    pub fn is_tunnelled_neighbour(&self) -> bool {
        let mut direct = self.candidates.keys().filter(|path| !path.reach.remote && !path.reach.is_by_name());
        direct.any(|path| self.links.get(&path.link).is_some_and(|best| best.remote))
    }

    /// Whether the node is a [tunnelled neighbour](Self::is_tunnelled_neighbour) whose packets may pass a router.
    pub(super) fn is_routed_neighbour(&self) -> bool {
        self.is_tunnelled_neighbour()
            && self.links.iter().any(|(link, best)| best.remote && !self.result(link).is_bridged)
    }

    /// Whether the node is verified by more than the failure detector's probes. These cover a sole direct path, but not
    /// a tunnel on it, because they fall back to raw frames.
    #[must_use]
    pub fn needs_path_probes(&self, uses_tunnels: bool) -> bool {
        self.candidates.len() > 1 || self.candidates.keys().any(|path| path.is_tunnel(uses_tunnels))
    }

    /// Lists the paths to a peer, and chooses among them. `entry_links` are the interfaces that receive client packets.
    fn choose_paths(&mut self, state: &ClusterState, name: &str, peer: &NodeReport, entry_links: &[&Link]) {
        let reported = state.membership.report_of(&state.node_name);
        let was_tunnelled = reported.is_some_and(|own| own.paths.tunnelled.contains(name));
        for own in state.host.links.values() {
            let with_result = |reach| {
                let path = Path { link: own.name.clone(), reach, is_udp_detour: false };
                let result = result_of(state, &path);
                (path, result)
            };
            let paths: Vec<_> = candidates(state, own, peer).into_iter().map(with_result).collect();
            if let Some((best, result)) = best_path(&paths, was_tunnelled) {
                if !best.reach.remote && result.state.is_usable() {
                    self.shared_subnets.extend(state.networks_of(own));
                }
                self.links.insert(own.name.clone(), best.reach);
            }
            self.candidates.extend(paths);
        }
        let is_usable = |own: &&Link| own.up && own.attached.is_some() && self.is_reached_through(&own.name);
        let usable = state.host.links_by_preference().filter(is_usable);
        let Some(best) = usable.min_by_key(|own| (self.result(&own.name).state, self.links[&own.name].remote)) else {
            return;
        };
        let reach = self.links[&best.name];
        let detour = Path { link: best.name.clone(), reach, is_udp_detour: !reach.remote && reach.address.is_ipv4() };
        let result = result_of(state, &detour);
        for own in entry_links {
            if !self.is_reached_through(&own.name) {
                let is_last_resort = is_configured_on_segment(state, own, peer) || !result.state.is_usable();
                self.detours.insert(own.name.clone(), Detour { link: best.name.clone(), is_last_resort });
                self.candidates.insert(detour.clone(), result);
            }
        }
    }
}

/// Returns what is known about a path. One without a probe result is assumed to work, unless it is a tunnel to an
/// address that the kernel routes into a VPN. Such a tunnel bypasses the VPN, and usually leads nowhere.
fn result_of(state: &ClusterState, path: &Path) -> PathResult {
    if let Some(result) = state.host.paths.get(path) {
        return *result;
    }
    let route = state.host.route_to(path.reach.address);
    let bypasses_vpn = path.reach.remote && route.is_some_and(|route| state.host.tunnels.contains(&route.link));
    PathResult { state: if bypasses_vpn { PathState::Failed } else { PathState::Unverified }, ..PathResult::default() }
}

/// Chooses among the [`candidates`] of one interface.
///
/// The neighbour table can be spoofed, so a peer in the same subnet is tunnelled to only after direct delivery has
/// failed. `was_tunnelled` preserves that result across a restart of the agent or a loss of carrier.
fn best_path(paths: &[(Path, PathResult)], was_tunnelled: bool) -> Option<&(Path, PathResult)> {
    match paths {
        [direct, tunnel] if !direct.0.reach.remote && direct.1.state == PathState::Unverified => {
            Some(if was_tunnelled { tunnel } else { direct })
        }
        _ => paths.iter().min_by_key(|(_, result)| result.state),
    }
}

/// Returns all nodes that run announcer, with the paths to each.
///
/// This node is included even if its heartbeat Lease is missing. The datapath searches for a flow by visiting nodes in
/// rank order, and the search is only guaranteed to end if this node knows its own rank.
pub(super) fn nodes(
    state: &ClusterState,
    election: &Election,
    entry_links: &[&Link],
) -> BTreeMap<NodeName, ForwardingNode> {
    let unreported = NodeReport::default();
    let reports = state.membership.reports();
    let is_alive = |name: &str| election.node_states.get(name).is_none_or(|state| state.is_responding());
    let living = reports.clone().filter(|(name, _)| is_alive(name));
    let routed: BTreeSet<Family> = living.flat_map(|(_, report)| families_with_router(report)).collect();
    let node = |name: &str, report: &NodeReport| {
        let me = name == state.node_name;
        let mut node = ForwardingNode {
            me,
            state: if me { Some(NodeState::Up) } else { election.node_states.get(name).copied() },
            supports_ipv6_decap: report.supports_ipv6_decap,
            relays_replies: report.paths.detoured.contains(&state.node_name),
            ..ForwardingNode::default()
        };
        if report.ready {
            node.unrouted_families = &routed - &report.routed_families;
        }
        if me {
            node.links =
                state.host.links.values().filter_map(|own| Some((own.name.clone(), own_reach(own)?))).collect();
        } else {
            node.choose_paths(state, name, report, entry_links);
        }
        // The search for a new UDP flow can end on the node itself, or on a peer that received the packet by a detour.
        // Neither sees a failed path on the packet's interface, so both must avoid the node on all interfaces.
        let is_cut_off = (me || !node.detours.is_empty()) && has_lost_vip_interface(name, report, election);
        if is_cut_off || state.membership.lacks_return_path(name) {
            node.unrouted_families = [Family::V4, Family::V6].into();
        }
        node
    };
    let own = (state.node_name.as_str(), state.membership.own_report().unwrap_or(&unreported));
    iter::once(own).chain(reports).map(|(name, report)| (NodeName::from(name), node(name, report))).collect()
}

/// Whether `node` has left the VIPs in a subnet to other nodes, because its own interface there has failed.
///
/// The peers then reach it by a detour, but its replies would be lost. If it still leads one of those VIPs, no other
/// node is known to be better.
fn has_lost_vip_interface(node: &str, report: &NodeReport, election: &Election) -> bool {
    report.links.iter().filter(|link| !report.is_working(link)).any(|link| {
        let on_link = election.vips.iter().filter(|(vip, _)| link.is_on_link(**vip));
        let led = on_link.clone().filter(|(_, decision)| decision.leader.as_deref() == Some(node));
        on_link.count() > 0 && led.count() == 0
    })
}

/// Returns the IP families in which a node's default route has a gateway. A route without one usually leads into a VPN,
/// which does not show that the LAN has routed clients.
fn families_with_router(report: &NodeReport) -> impl Iterator<Item = Family> {
    let routed = report.routed_families.iter().copied();
    routed.filter(|family| report.gateways.iter().any(|gateway| Family::of(*gateway) == *family))
}

/// Returns the interfaces on which packets to any VIP can arrive.
#[must_use]
pub fn entry_links(state: &ClusterState) -> Vec<&Link> {
    let has_vip = |own: &&Link| state.objects.served_vip_leases().any(|(vip, _)| may_receive(state, own, *vip));
    state.host.links.values().filter(has_vip).collect()
}

/// Whether packets to `vip` can arrive on `own`: the VIP is on-link there, or on no interface.
pub(crate) fn may_receive(state: &ClusterState, own: &Link, vip: IpAddr) -> bool {
    own.up && (state.is_on_link(own, vip) || state.on_link_interface(vip).is_none())
}

impl Forwarding {
    /// Whether `node` shares a subnet with this node, and is therefore on the same L2 segment.
    #[must_use]
    pub fn is_on_segment(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|node| node.links.values().any(|reach| !reach.remote && !reach.is_by_name()))
    }

    /// Returns what the peers must know about the chosen paths.
    #[must_use]
    pub fn reported_paths(&self) -> ReportedPaths {
        let names = |is_listed: fn(&ForwardingNode) -> bool| {
            self.nodes.iter().filter(|(_, node)| is_listed(node)).map(|(name, _)| name.to_string()).collect()
        };
        ReportedPaths {
            tunnelled: names(ForwardingNode::is_tunnelled_neighbour),
            detoured: names(|node| node.detours.values().any(|detour| !node.links[&detour.link].remote)),
        }
    }
}

impl From<&Link> for OwnLink {
    fn from(link: &Link) -> Self {
        let first = |v4: bool| routable(&link.addresses).map(IpNet::addr).find(|address| address.is_ipv4() == v4);
        let (gateway_v4, gateway_v6) = (link.gateway(Family::V4), link.gateway(Family::V6));
        Self { mac: link.mac, mtu: link.mtu, v4: first(true), v6: first(false), gateway_v4, gateway_v6 }
    }
}

fn own_reach(own: &Link) -> Option<Reach> {
    let address = routable(&own.addresses).next().filter(|_| own.up)?.addr();
    Some(Reach { mac: own.mac, address, remote: false })
}
