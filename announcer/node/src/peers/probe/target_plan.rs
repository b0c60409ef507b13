//! Derives the failure detector's probe targets from the cluster state and forwarding plan.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use announcer_core::{
    forwarding::{Forwarding, connectivity},
    state::{ClusterState, Liveness, NodeName, NodeReport, NodeState, Path, PathState, Reach},
};
use announcer_ebpf::packet::{ip, transport::SYN};

use super::{Failover, InterfaceId, OwnPort, PeerAddress, ProbeTargets, frames::ClientPacket};

/// Maximum number of Services used for hypervisor firewall detection.
const MAX_FIREWALL_TEST_SERVICES: usize = 16;

impl ProbeTargets {
    /// Returns the failure detector's probe targets for a forwarding plan.
    #[must_use]
    pub(crate) fn of(
        state: &ClusterState,
        forwarding: &Forwarding,
        failovers: BTreeMap<IpAddr, Failover>,
        keys: [[u64; 2]; 2],
        stalled_handshake: Option<(SocketAddr, SocketAddr)>,
    ) -> Self {
        let links = state.host.links.values().filter(|link| link.up && link.attached.is_some());
        let mut links = links.map(|link| (InterfaceId::direct(&link.name), link.into())).collect();
        let nodes = peer_addresses(state, forwarding, &mut links);
        let gateways =
            state.host.next_hops.iter().map(|(link, hops)| (InterfaceId::direct(link), hops.keys().copied().collect()));
        // Cilium would intercept the firewall detection packets.
        let services = if state.host.cilium_first { Vec::new() } else { services_to_try(&forwarding.unions.tcp_ports) };
        let tunnel_protocol = |vip: &IpAddr| if vip.is_ipv4() { ip::IPV4_IN_IP } else { ip::IPV6_IN_IP };
        // IPv4 addresses sort first, so these VIPs have all IP families that are in use.
        let outermost = forwarding.vips.keys().take(1).chain(forwarding.vips.keys().next_back());
        let paths = paths_to_verify(forwarding, &links);
        Self {
            services,
            has_egress: forwarding
                .unions
                .wildcards
                .values()
                .any(|backend| backend.whole_ip.as_ref().is_some_and(|plan| plan.egress.is_some())),
            stalled_handshake: stalled_handshake
                .filter(|_| !state.host.cilium_first && !forwarding.uses_tunnels)
                .map(|(client, service)| ClientPacket { client, service, flags: SYN }),
            keys,
            tunnel_port: forwarding.tunnel_port,
            uses_tunnels: forwarding.uses_tunnels,
            nodes,
            running: paths.keys().filter(|node| is_running(state, forwarding, node)).cloned().collect(),
            paths,
            tunnel_protocols: outermost.map(tunnel_protocol).collect(),
            states: Self::states_of(state, forwarding),
            gateways: gateways.collect(),
            checks_gateways: state.membership.own_report().is_some_and(NodeReport::has_lost_sessions)
                || state.membership.has_lost_all_peers()
                || connectivity::needs_gateway_probes(state, forwarding),
            failovers,
            links,
        }
    }
}

/// Selects the Services for firewall detection: one per port, because firewall rules usually match ports, not
/// addresses. IPv4 is preferred, because its test packets have a routable source.
fn services_to_try(tcp_ports: &BTreeMap<u16, BTreeSet<IpAddr>>) -> Vec<SocketAddr> {
    let ports = tcp_ports.iter().take(MAX_FIREWALL_TEST_SERVICES);
    ports.filter_map(|(port, vips)| Some(SocketAddr::new(*vips.first()?, *port))).collect()
}

/// Returns [`ProbeTargets::paths`].
fn paths_to_verify(
    forwarding: &Forwarding,
    links: &BTreeMap<InterfaceId, OwnPort>,
) -> BTreeMap<NodeName, BTreeMap<Path, u16>> {
    let mut nodes = BTreeMap::new();
    for (name, node) in forwarding.nodes.iter().filter(|(_, node)| node.needs_path_probes(forwarding.uses_tunnels)) {
        let mut paths = BTreeMap::new();
        for path in node.candidates.keys() {
            let Some(port) = links.get(&InterfaceId::direct(&path.link)) else { continue };
            let Some(link) = forwarding.links.get(&path.link) else { continue };
            let can_probe_tunnel = port.source_for(path.reach.address).is_some();
            if !path.reach.remote || can_probe_tunnel {
                paths.insert(path.clone(), u16::try_from(link.mtu).unwrap_or(u16::MAX));
            }
        }
        nodes.insert(name.clone(), paths);
    }
    nodes
}

/// Whether a peer belongs in [`ProbeTargets::running`].
///
/// A renewed Lease is not enough. If a firewall drops the agents' UDP port, the replies to all probes in IP-in-IP are
/// lost, although the tunnel may work.
fn is_running(state: &ClusterState, forwarding: &Forwarding, node: &str) -> bool {
    if forwarding.nodes[node].state != Some(NodeState::Up) || state.host.has_packet_loss {
        return false;
    }
    match state.membership.datapath_of(node).liveness {
        Liveness::Alive => true,
        // A neighbour that is Up without answering probes answers ARP. Without a verdict, this node may be isolated.
        liveness if forwarding.is_on_segment(node) => liveness == Liveness::Dead,
        _ => state.membership.is_connected(node),
    }
}

/// The kinds of paths, in the order in which they are used to decide whether a node is alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PathKind {
    DefaultInterface,
    AdditionalInterface,
    Routed,
    /// See [`Reach::is_by_name`].
    ByName,
}

impl PathKind {
    fn of(state: &ClusterState, link: &str, reach: &Reach) -> Self {
        match reach {
            Reach { remote: true, .. } => Self::Routed,
            _ if reach.is_by_name() => Self::ByName,
            _ if state.host.additional_links.contains(link) => Self::AdditionalInterface,
            _ => Self::DefaultInterface,
        }
    }
}

/// Returns the other nodes' addresses, by interface.
///
/// A node is probed on all of its paths up to the first [kind](PathKind) that has delivered a probe. Replies on later
/// kinds would hide a failure of that path, which carries the node's traffic.
///
/// Nodes on other L2 segments are probed over UDP. This function adds separate interface entries for them to `links`;
/// see [`ProbeTargets::links`].
fn peer_addresses(
    state: &ClusterState,
    forwarding: &Forwarding,
    links: &mut BTreeMap<InterfaceId, OwnPort>,
) -> BTreeMap<NodeName, BTreeMap<InterfaceId, PeerAddress>> {
    let mut nodes = BTreeMap::new();
    for (name, node) in forwarding.nodes.iter().filter(|(_, node)| !node.me) {
        let mut last_kind = PathKind::ByName;
        for (link, reach) in &node.links {
            if links.contains_key(&InterfaceId::direct(link)) && node.result(link).state.has_delivered() {
                last_kind = last_kind.min(PathKind::of(state, link, reach));
            }
        }
        let mut addresses = BTreeMap::new();
        for (link, reach) in &node.links {
            let Some(&port) = links.get(&InterfaceId::direct(link)) else { continue };
            let kind = PathKind::of(state, link, reach);
            if kind > last_kind {
                continue;
            }
            if reach.remote {
                if port.source_for(reach.address).is_some() {
                    addresses.insert(InterfaceId::routed(link), reach.into());
                    links.insert(InterfaceId::routed(link), port);
                }
                continue;
            }
            // This interface has never reached the node. Its gateway still answers, and would be a false witness.
            if kind < last_kind && node.result(link).state == PathState::Failed {
                continue;
            }
            addresses.insert(InterfaceId::direct(link), reach.into());
        }
        if !addresses.is_empty() {
            nodes.insert(name.clone(), addresses);
        }
    }
    nodes
}

#[cfg(test)]
mod tests {
    use announcer_core::{
        forwarding::ForwardingNode,
        state::{DatapathHealth, Mac, Moment, PathResult, Peer, Peering, StateEvent},
    };

    use super::*;

    /// Returns the interfaces on which a node is probed. Each path is a local interface, the node's address, whether
    /// the path is routed, and its state. `eth1` is an additional interface.
    fn probed(paths: &[(&str, &str, bool, PathState)]) -> Vec<InterfaceId> {
        let port =
            OwnPort { index: 2, mac: Mac::default(), ipv4: Some([192, 0, 2, 1].into()), ipv6: None, link_local: None };
        let (mut links, mut node) = (BTreeMap::new(), ForwardingNode::default());
        for (link, address, remote, state) in paths {
            links.insert(InterfaceId::direct(link), port);
            let reach = Reach { mac: Mac::default(), address: address.parse().unwrap(), remote: *remote };
            node.candidates.insert(
                Path { link: (*link).to_owned(), reach, is_udp_detour: false },
                PathResult { state: *state, ..PathResult::default() },
            );
            node.links.insert((*link).to_owned(), reach);
        }
        let mut forwarding = Forwarding::default();
        forwarding.nodes.insert("n2".into(), node);
        let mut state = ClusterState::new("n1");
        state.host.additional_links.insert("eth1".to_owned());
        peer_addresses(&state, &forwarding, &mut links).into_values().flat_map(BTreeMap::into_keys).collect()
    }

    #[test]
    fn additional_interface_is_probed_until_default_interface_has_delivered() {
        let with_default =
            |state| probed(&[("eth1", "10.1.0.2", false, PathState::Verified), ("eth0", "192.0.2.2", false, state)]);
        assert_eq!(with_default(PathState::Unverified), ["eth0", "eth1"].map(InterfaceId::direct));
        assert_eq!(with_default(PathState::Failed), ["eth1"].map(InterfaceId::direct));
        assert_eq!(with_default(PathState::Verified), ["eth0"].map(InterfaceId::direct));
        assert_eq!(with_default(PathState::Interrupted), ["eth0"].map(InterfaceId::direct));
    }

    #[test]
    fn path_by_name_is_probed_only_without_other_verified_path() {
        let by_name = ("vlan50", "fe80::2", false, PathState::Verified);
        assert_eq!(probed(&[by_name]), ["vlan50"].map(InterfaceId::direct));
        assert_eq!(
            probed(&[by_name, ("eth0", "192.0.2.2", false, PathState::Verified)]),
            ["eth0"].map(InterfaceId::direct)
        );
        assert_eq!(
            probed(&[by_name, ("eth0", "198.51.100.2", true, PathState::Verified)]),
            [InterfaceId::routed("eth0")]
        );
    }

    /// What this node knows about its peer n2.
    #[derive(Clone, Copy)]
    struct Evidence {
        state: NodeState,
        datapath: Liveness,
        agent: Liveness,
        is_routed: bool,
        has_own_loss: bool,
    }

    const BEHIND_VPN: Evidence = Evidence {
        state: NodeState::Up,
        datapath: Liveness::Unknown,
        agent: Liveness::Alive,
        is_routed: true,
        has_own_loss: false,
    };

    impl Evidence {
        fn shows_running_peer(self) -> bool {
            let mut state = ClusterState::new("n1");
            let datapath = DatapathHealth { liveness: self.datapath, ..DatapathHealth::default() };
            let peers = [("n2".to_owned(), Peer { agent: self.agent, ..Peer::default() })].into();
            state.apply(StateEvent::Datapaths([("n2".to_owned(), datapath)].into()), Moment::default());
            state.apply(StateEvent::Peers(Peering { error: None, peers }), Moment::default());
            state.host.has_packet_loss = self.has_own_loss;
            let reach = Reach { mac: Mac::default(), address: [192, 0, 2, 2].into(), remote: self.is_routed };
            let links = [("eth0".to_owned(), reach)].into();
            let mut forwarding = Forwarding::default();
            forwarding
                .nodes
                .insert("n2".into(), ForwardingNode { state: Some(self.state), links, ..Default::default() });
            is_running(&state, &forwarding, "n2")
        }
    }

    #[test]
    fn routed_peer_is_running_if_its_agent_or_datapath_answers() {
        assert!(BEHIND_VPN.shows_running_peer());
        let only_renews_lease = Evidence { agent: Liveness::Unknown, ..BEHIND_VPN };
        assert!(!only_renews_lease.shows_running_peer());
        assert!(!Evidence { datapath: Liveness::Dead, ..only_renews_lease }.shows_running_peer());
        assert!(Evidence { datapath: Liveness::Alive, ..only_renews_lease }.shows_running_peer());
    }

    #[test]
    fn neighbour_is_running_only_with_verdict_of_failure_detector() {
        let neighbour = Evidence { is_routed: false, ..BEHIND_VPN };
        assert!(!neighbour.shows_running_peer());
        assert!(Evidence { datapath: Liveness::Dead, agent: Liveness::Unknown, ..neighbour }.shows_running_peer());
    }

    #[test]
    fn fault_of_either_node_is_not_blamed_on_path() {
        assert!(!Evidence { state: NodeState::Suspect, ..BEHIND_VPN }.shows_running_peer());
        assert!(!Evidence { has_own_loss: true, ..BEHIND_VPN }.shows_running_peer());
    }

    #[test]
    fn firewall_detection_probes_each_port_number_only_once() {
        let closed = (1..=100).map(|number| IpAddr::from([192, 0, 2, number])).collect();
        let tried = services_to_try(&[(5432, closed), (443, [IpAddr::from([192, 0, 2, 200])].into())].into());
        assert_eq!(tried.iter().map(SocketAddr::port).collect::<Vec<_>>(), [443, 5432]);
    }
}
