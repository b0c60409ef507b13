//! Tests of the choice of the path to a peer.

use std::collections::BTreeMap;

use super::{VIP, cluster, endpoint, ip, mac, net, plan, web};
use crate::{
    election::{Election, Reason, VipDecision},
    forwarding::{ForwardingNode, connectivity, entry_links, may_receive},
    health::path_problems::failed_paths,
    state::{
        AdvertisedPrefix, AttachMode, ClusterState, Connectivity, Family, Link, LinkReport, Mac, NodeName, NodeReport,
        NodeState, Path, PathResult, PathState, PeerRoute, Reach, ReportedPaths,
    },
};
use announcer_ebpf::abi::SourceKind;

fn nodes(state: &ClusterState, election: &Election) -> BTreeMap<NodeName, ForwardingNode> {
    crate::forwarding::nodes::nodes(state, election, &entry_links(state))
}

fn report<'s>(state: &'s mut ClusterState, node: &str) -> &'s mut NodeReport {
    &mut state.membership.heartbeats_mut().get_mut(node).unwrap().report
}

fn route(state: &mut ClusterState, to: &str, link: &str, mac: Mac) -> Reach {
    let route = PeerRoute { link: link.to_owned(), next_hop: ip(to), mac: Some(mac) };
    state.host.link_table.peer_routes.insert(ip(to), Some(route));
    Reach { mac, address: ip(to), remote: true }
}

fn probed(cluster: &mut ClusterState, reach: Reach, state: PathState) {
    cluster.host.paths.insert(
        Path { link: "eth0".to_owned(), reach, is_udp_detour: false },
        PathResult { state, ..PathResult::default() },
    );
}

fn direct(node: u8) -> Reach {
    Reach { mac: mac(node), address: ip(&format!("10.25.0.{node}")), remote: false }
}

/// Adds the interface `eth1` in 10.99.0.0/24 to n1 and n2.
fn add_private_network(state: &mut ClusterState) {
    let (name, attached) = ("eth1".to_owned(), Some(AttachMode::Tcx));
    let addresses = vec![net("10.99.0.1/24")];
    let own = Link { name: name.clone(), addresses, attached, ..state.host.links["eth0"].clone() };
    state.host.links.insert(name.clone(), own);
    let links = &mut report(state, "n2").links;
    links.push(LinkReport { name, addresses: vec![net("10.99.0.2/24")], ..links[0].clone() });
}

#[test]
fn kernel_route_takes_precedence_over_default_gateway() {
    let (mut state, election) = cluster();
    report(&mut state, "n2").links[0].addresses = vec![net("10.26.0.2/16")];
    state.host.next_hops.insert("eth0".into(), [(ip("10.25.255.254"), mac(9))].into());
    let routed = route(&mut state, "10.26.0.2", "eth0", mac(8));
    assert_eq!(nodes(&state, &election)["n2"].links["eth0"], routed);
}

#[test]
fn tunnel_that_bypasses_vpn_is_last_resort_until_it_delivers_probe() {
    let (mut state, election) = cluster();
    report(&mut state, "n2").links[0].addresses = vec![net("10.26.0.2/16")];
    state.host.next_hops.insert("eth0".into(), [(ip("10.25.255.254"), mac(9))].into());
    let guess = Reach { mac: mac(9), ..route(&mut state, "10.26.0.2", "wg0", mac(8)) };
    assert!(nodes(&state, &election)["n2"].is_reached_through("eth0"), "wg0 may be another NIC");
    state.host.tunnels.insert("wg0".to_owned());
    let behind_vpn = &nodes(&state, &election)["n2"];
    assert_eq!((behind_vpn.links["eth0"], behind_vpn.result("eth0").state), (guess, PathState::Failed));
    probed(&mut state, guess, PathState::Verified);
    assert!(nodes(&state, &election)["n2"].is_reached_through("eth0"));
}

#[test]
fn mac_from_neighbour_table_is_used_only_if_it_alone_delivers_probes() {
    let (mut state, election) = cluster();
    let tunnel = route(&mut state, "10.25.0.2", "eth0", mac(8));
    for (of_direct, of_tunnel, expected, source) in [
        (PathState::Unverified, PathState::Unverified, direct(2), SourceKind::Neighbour),
        (PathState::Unverified, PathState::Verified, direct(2), SourceKind::Neighbour),
        (PathState::Verified, PathState::Verified, direct(2), SourceKind::Neighbour),
        (PathState::Failed, PathState::Verified, tunnel, SourceKind::Node),
    ] {
        probed(&mut state, direct(2), of_direct);
        probed(&mut state, tunnel, of_tunnel);
        let plan = plan(&state, &election);
        assert_eq!((plan.nodes["n2"].links["eth0"], plan.sources[&net("10.25.0.2/32")].kind), (expected, source));
        assert_eq!(plan.reported_paths().tunnelled.contains("n2"), expected.remote);
    }
    // Through a bridge, the TTL tells the peer's packets from those of its pods.
    state.host.paths.values_mut().for_each(|result| result.is_bridged = true);
    assert_eq!(plan(&state, &election).sources[&net("10.25.0.2/32")].kind, SourceKind::Neighbour);
}

#[test]
fn restarted_agent_keeps_tunnel_until_direct_path_is_verified() {
    let (mut state, election) = cluster();
    let tunnel = route(&mut state, "10.25.0.2", "eth0", mac(8));
    report(&mut state, "n1").paths = ReportedPaths { tunnelled: ["n2".to_owned()].into(), ..Default::default() };
    assert_eq!(nodes(&state, &election)["n2"].links["eth0"], tunnel);
    probed(&mut state, direct(2), PathState::Verified);
    assert_eq!(nodes(&state, &election)["n2"].links["eth0"], direct(2));
}

#[test]
fn detour_of_leader_leaves_replies_in_shared_subnet_direct() {
    let (mut state, election) = cluster();
    report(&mut state, "n2").paths = ReportedPaths { detoured: ["n1".to_owned()].into(), ..Default::default() };
    let leader = &nodes(&state, &election)["n2"];
    assert!(leader.relays_replies_of(ip("10.50.0.9")) && !leader.relays_replies_of(VIP));
}

/// Reports an advertised prefix on `eth0` of n1, and returns an IP in it.
pub(super) fn advertise_prefix(state: &mut ClusterState) -> std::net::IpAddr {
    let link = &mut report(state, "n1").links[0];
    link.name = "eth0".to_owned();
    link.prefixes.push(AdvertisedPrefix::new(
        "fe80::1".parse().unwrap(),
        "2001:db8::/64".parse().unwrap(),
        600,
        600,
        0,
    ));
    ip("2001:db8::7")
}

#[test]
fn detour_of_leader_leaves_replies_in_advertised_prefix_direct() {
    let (mut state, election) = cluster();
    let vip = advertise_prefix(&mut state);
    report(&mut state, "n2").paths = ReportedPaths { detoured: ["n1".to_owned()].into(), ..Default::default() };
    let leader = &nodes(&state, &election)["n2"];
    assert!(leader.relays_replies_of(ip("2001:db8:1::7")) && !leader.relays_replies_of(vip));
}

#[test]
fn vip_in_advertised_prefix_arrives_only_on_that_interface() {
    let (mut state, _) = cluster();
    add_private_network(&mut state);
    let vip = advertise_prefix(&mut state);
    assert_eq!(["eth0", "eth1"].map(|name| may_receive(&state, &state.host.links[name], vip)), [true, false]);
}

#[test]
fn tunnel_to_reported_mac_is_tried_only_if_peer_needs_one() {
    let (mut state, election) = cluster();
    route(&mut state, "10.25.0.2", "eth0", mac(2));
    assert!(!nodes(&state, &election)["n2"].needs_path_probes(false));
    report(&mut state, "n2").paths = ReportedPaths { tunnelled: ["n1".to_owned()].into(), ..Default::default() };
    assert_eq!(nodes(&state, &election)["n2"].candidates.len(), 2);
}

#[test]
fn peer_in_private_network_is_reached_by_detour_instead_of_gateway() {
    let (mut state, election) = cluster();
    add_private_network(&mut state);
    report(&mut state, "n2").links.remove(0);
    state.host.next_hops.insert("eth0".into(), [(ip("10.25.255.254"), mac(9))].into());
    let plan = plan(&state, &election);
    let detour = &plan.nodes["n2"].detours["eth0"];
    assert_eq!((detour.link.as_str(), detour.is_last_resort), ("eth1", false));
    assert_eq!(Vec::from_iter(plan.reported_paths().detoured), ["n2"], "no VIP is in the subnet of eth1");
}

#[test]
fn sole_direct_path_needs_path_probes_only_in_tunnel_mode() {
    let (state, election) = cluster();
    let nodes = nodes(&state, &election);
    assert!(!nodes["n2"].needs_path_probes(false) && nodes["n2"].needs_path_probes(true));
}

#[test]
fn detour_is_probed_over_udp_and_is_last_resort_if_that_fails() {
    let (mut state, election) = cluster();
    add_private_network(&mut state);
    report(&mut state, "n2").links.remove(0);
    let working = &nodes(&state, &election)["n2"];
    assert!(working.needs_path_probes(false));
    let tunnel = working.candidates.keys().find(|path| path.is_tunnel(false)).unwrap();
    state.host.paths.insert(tunnel.clone(), PathResult { state: PathState::Failed, ..PathResult::default() });
    let blocked = &nodes(&state, &election)["n2"];
    assert!(blocked.detours["eth0"].is_last_resort);
    assert!(blocked.is_reached_through("eth1"), "packets that arrive on eth1 need no tunnel");
    assert!(blocked.candidates.contains_key(tunnel), "the tunnel must still be probed");
}

#[test]
fn detour_around_interrupted_path_is_last_resort() {
    let (mut state, election) = cluster();
    add_private_network(&mut state);
    assert!(nodes(&state, &election)["n2"].detours.is_empty());
    probed(&mut state, direct(2), PathState::Interrupted);
    assert!(nodes(&state, &election)["n2"].detours["eth0"].is_last_resort);
}

/// Returns a cluster in which n1 reaches n2 through `eth1`, but has lost it on `eth0`. n3 has failed since its path
/// was verified.
fn without_peers_on_eth0() -> (ClusterState, Election) {
    let (mut state, mut election) = cluster();
    add_private_network(&mut state);
    let links = &mut report(&mut state, "n3").links;
    links.push(LinkReport { name: "eth1".to_owned(), addresses: vec![net("10.99.0.3/24")], ..links[0].clone() });
    probed(&mut state, direct(2), PathState::Interrupted);
    probed(&mut state, direct(3), PathState::Verified);
    election.node_states.insert("n3".to_owned(), NodeState::Suspect);
    (state, election)
}

fn let_failures_last(state: &mut ClusterState) {
    for result in state.host.paths.values_mut() {
        result.is_lasting_failure = !result.state.is_usable();
    }
}

fn connectivity_of_eth0(state: &ClusterState, election: &Election) -> Option<Connectivity> {
    connectivity::for_report(state, &plan(state, election)).remove("eth0")
}

#[test]
fn interface_is_isolated_unless_path_to_live_peer_answers() {
    let (mut state, mut election) = without_peers_on_eth0();
    assert_eq!(connectivity_of_eth0(&state, &election), None, "n2 may not have noticed that its own port has failed");
    let_failures_last(&mut state);
    assert_eq!(connectivity_of_eth0(&state, &election), Some(Connectivity::Isolated));
    election.node_states.insert("n3".to_owned(), NodeState::Up);
    assert_eq!(connectivity_of_eth0(&state, &election), Some(Connectivity::Connected));
    probed(&mut state, direct(3), PathState::Interrupted);
    assert_eq!(connectivity_of_eth0(&state, &election), None, "n3 may not have noticed either");
    let_failures_last(&mut state);
    assert_eq!(connectivity_of_eth0(&state, &election), Some(Connectivity::Isolated));
    state.host.paths.values_mut().for_each(|result| result.is_recovering = true);
    assert_eq!(connectivity_of_eth0(&state, &election), Some(Connectivity::Connected));
}

#[test]
fn gateway_decides_connectivity_of_interface_that_reaches_no_peer() {
    let (mut state, election) = without_peers_on_eth0();
    state.host.next_hops.insert("eth0".into(), [(ip("10.25.255.254"), mac(9))].into());
    assert!(connectivity::needs_gateway_probes(&state, &plan(&state, &election)));
    assert_eq!(connectivity_of_eth0(&state, &election), None);
    for result in [Connectivity::Connected, Connectivity::Isolated] {
        state.host.gateway_results.insert("eth0".to_owned(), result);
        assert_eq!(connectivity_of_eth0(&state, &election), Some(result));
    }
}

#[test]
fn restarted_agent_reports_previous_connectivity_until_paths_have_results() {
    let (mut state, election) = without_peers_on_eth0();
    state.host.paths.clear();
    assert_eq!(connectivity_of_eth0(&state, &election), None);
    report(&mut state, "n1").connectivity.insert("eth0".to_owned(), Connectivity::Isolated);
    assert_eq!(connectivity_of_eth0(&state, &election), Some(Connectivity::Isolated));
    probed(&mut state, direct(2), PathState::Verified);
    assert_eq!(connectivity_of_eth0(&state, &election), Some(Connectivity::Connected));
}

#[test]
fn plain_switch_needs_no_gateway_probes_and_reports_no_connectivity() {
    let (mut state, election) = cluster();
    report(&mut state, "n1").connectivity.insert("eth0".to_owned(), Connectivity::Isolated);
    assert_eq!(connectivity_of_eth0(&state, &election), None);
    assert!(!connectivity::needs_gateway_probes(&state, &plan(&state, &election)));
}

#[test]
fn node_without_gateway_is_avoided_only_if_another_has_one() {
    let (mut state, election) = cluster();
    assert!(nodes(&state, &election)["n2"].unrouted_families.is_empty());
    report(&mut state, "n2").routed_families = [Family::V4].into();
    report(&mut state, "n3").routed_families = [Family::V4, Family::V6].into();
    assert!(nodes(&state, &election)["n2"].unrouted_families.is_empty(), "n3 only has a VPN");
    report(&mut state, "n3").gateways.push(ip("fe80::1"));
    let nodes = nodes(&state, &election);
    assert_eq!(nodes["n2"].unrouted_families, [Family::V6].into());
    assert!(nodes["n3"].unrouted_families.is_empty());
}

#[test]
fn node_with_dead_switch_port_is_avoided_on_all_interfaces_unless_it_leads_vip() {
    let led_by = |leader: &str| VipDecision {
        leader: Some(leader.to_owned()),
        term: 1,
        leader_links: [].into(),
        take_over: Ok(()),
        record: false,
        reason: Reason::LeaderDead,
        ..VipDecision::default()
    };
    let avoided = |state: &ClusterState, election: &Election| -> Vec<String> {
        let all = nodes(state, election).into_iter();
        all.filter(|(_, node)| !node.unrouted_families.is_empty()).map(|(name, _)| name.to_string()).collect()
    };
    for faulty in ["n1", "n2"] {
        let (mut state, mut election) = cluster();
        add_private_network(&mut state);
        probed(&mut state, direct(2), PathState::Failed);
        election.vips.insert(VIP, led_by("n3"));
        assert!(avoided(&state, &election).is_empty(), "either end of the path may have failed");
        report(&mut state, faulty).connectivity.insert("lan0".to_owned(), Connectivity::Isolated);
        assert_eq!(avoided(&state, &election), [faulty]);
        election.vips.insert(VIP, led_by(faulty));
        assert!(avoided(&state, &election).is_empty(), "no node is better than {faulty}");
    }
}

/// The reply to a handover can then still reach the client through a router.
#[test]
fn replies_avoid_failed_interface_in_subnet_of_vip() {
    let faults: [fn(&mut ClusterState); 2] = [
        |state| _ = report(state, "n1").connectivity.insert("eth0".to_owned(), Connectivity::Isolated),
        |state| state.host.links.get_mut("eth0").unwrap().up = false,
    ];
    for fault in faults {
        let (mut state, election) = cluster();
        assert_eq!(plan(&state, &election).vips[&VIP].link.as_deref(), Some("eth0"));
        fault(&mut state);
        assert_eq!(plan(&state, &election).vips[&VIP].link, None);
    }
}

#[test]
fn failed_path_is_problem_only_if_it_leads_to_endpoint() {
    let (mut state, election) = cluster();
    probed(&mut state, direct(2), PathState::Failed);
    for (node, expected) in [("n3", None), ("n2", Some("n2"))] {
        state.objects.endpoints.insert(web(), vec![endpoint(node, "10.244.2.5")].into());
        let mut plan = plan(&state, &election);
        let vip = plan.vips.get_mut(&VIP).unwrap();
        (vip.leader, vip.leader_links) = (Some("n1".into()), ["eth0".to_owned()].into());
        let paths = failed_paths(&state, &plan);
        assert_eq!(paths.first().map(|path| path.problem.object.name.as_str()), expected);
    }
}

#[test]
fn interface_without_address_reaches_peers_by_name() {
    let (mut state, election) = cluster();
    let vlan = Link { name: "eth0.50".to_owned(), addresses: Vec::new(), ..state.host.links["eth0"].clone() };
    state.host.links.insert(vlan.name.clone(), vlan);
    let mac = Mac([2, 0, 0, 0, 50, 2]);
    for (node, name) in [("n2", "lan0.50"), ("n3", "lan0.60")] {
        let links = &mut state.membership.heartbeats_mut().get_mut(node).unwrap().report.links;
        let addresses = vec!["fe80::2/64".parse().unwrap()];
        links.push(LinkReport { name: name.to_owned(), mac, addresses, ..links[0].clone() });
    }
    let nodes = nodes(&state, &election);
    let reach = nodes["n2"].links["eth0.50"];
    assert_eq!(reach, Reach { mac, address: "fe80::2".parse().unwrap(), remote: false });
    assert!(reach.is_by_name() && !nodes["n2"].links["eth0"].is_by_name());
    assert_eq!(nodes["n3"].links.keys().collect::<Vec<_>>(), ["eth0"]);
}
