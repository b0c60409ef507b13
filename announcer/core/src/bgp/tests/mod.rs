mod med;
mod new_ips;
mod passthrough;
mod pod_cidrs;
mod properties;
mod selection;

use std::time::Duration;

use super::*;
use crate::{
    election::{Election, ElectionSettings},
    forwarding::Forwarding,
    plan::{Plan, PlanOptions, tests::options},
    state::{
        AdvertisedServices, AttachMode, BgpAdvertisement, BgpClusterConfig, BgpPeerAddress, DatapathHealth, Endpoint,
        Heartbeat, Ingress, Kind, Link, Liveness, Node, NodeReport, ObjectName, Protocol, ReportedSession, Selector,
        Service, ServicePort, VipLease,
    },
};

pub(super) const NOW: Moment = Moment(Duration::from_secs(100));

/// Plans the routes of a node in epoch 0. The node is still probing any VIP without a leader that it is elected for.
fn plan(state: &ClusterState, _: &Forwarding, now: Moment) -> Option<BgpPlan> {
    let (mut copy, mut plan, settings) = (state.clone(), Plan::default(), ElectionSettings::default());
    plan.resolve(&mut copy, now);
    let withholds = |vip, _: &_| state.leader(vip).node.is_none();
    plan.update(&mut copy, PlanOptions { withholds: &withholds, ..options(&settings) }, now);
    plan.bgp(state, now)
}

pub(super) fn service(name: &str) -> ObjectName {
    ObjectName { namespace: "shop".to_owned(), name: name.to_owned() }
}

pub(super) fn vip(last: u8) -> IpAddr {
    [10, 9, 0, last].into()
}

pub(super) fn labels(text: &str) -> BTreeMap<String, String> {
    [("app".to_owned(), text.to_owned())].into()
}

fn endpoint(node: Option<String>, ready: bool) -> Endpoint {
    let (port_name, protocol, ip) = (String::new(), Protocol::Tcp, [10, 1, 0, 1].into());
    Endpoint { port_name, protocol, ip, port: 80, node, pod: None, ready, serving: ready, terminating: false }
}

pub(super) fn forwarding_plan(state: &ClusterState) -> Forwarding {
    crate::plan::tests::forwarding(state, &Election::default())
}

/// Builds a three-node cluster as seen by node `me`, with `services` Services. Service s1 has VIP 10.9.0.1 and a pod on
/// n1, s2 has VIP 10.9.0.2 and a pod on n2, and so on.
pub(crate) fn cluster(me: &str, services: u8) -> (ClusterState, Forwarding) {
    let mut state = ClusterState::new(me);
    for n in 1..=3_u8 {
        let name = format!("n{n}");
        let addresses = vec![[192, 0, 2, n].into()];
        state.objects.nodes.insert(name.clone(), Node { addresses, ready: true, ..Node::default() });
        let report = NodeReport { ready: true, ..NodeReport::default() };
        state.membership.insert_heartbeat(name, Heartbeat { observed: NOW, report, ..Heartbeat::default() });
    }
    let link = Link {
        name: "eth0".to_owned(),
        index: 2,
        up: true,
        addresses: vec!["192.0.2.1/24".parse().unwrap()],
        gateways: vec![(Family::V4, "192.0.2.254".parse().unwrap()), (Family::V6, "fe80::1".parse().unwrap())],
        attached: Some(AttachMode::Native),
        ..Link::default()
    };
    state.host.links.insert(link.name.clone(), link);
    for n in 1..=services {
        let name = service(&format!("s{n}"));
        let labels = labels(&name.name);
        let ports = vec![ServicePort { name: String::new(), protocol: Protocol::Tcp, port: 80, node_port: None }];
        let ingress = vec![Ingress { ip: vip(n), ip_mode: None }];
        state
            .objects
            .services
            .insert(name.clone(), Service { load_balancer: true, labels, ports, ingress, ..Service::default() });
        state
            .objects
            .endpoints
            .insert(name.clone(), vec![endpoint(Some(format!("n{}", (n - 1) % 3 + 1)), true)].into());
        state.objects.vip_leases.insert(vip(n), VipLease { services: [name].into(), ..VipLease::default() });
    }
    let forwarding = forwarding_plan(&state);
    state.objects.listed_kinds.extend(Kind::BGP);
    let peer = BgpPeer {
        name: "main/router".to_owned(),
        local_asn: 64_513,
        asn: Some(64_512),
        address: BgpPeerAddress::Ip { ip: [192, 0, 2, 254].into(), link: None },
        config: None,
    };
    state
        .objects
        .bgp
        .clusters
        .insert("home".to_owned(), BgpClusterConfig { peers: vec![peer], ..BgpClusterConfig::default() });
    let all = AdvertisedServices { selector: Some(Selector::default()), load_balancer_ips: true, ..Default::default() };
    advertise(&mut state, all);
    (state, forwarding)
}

fn advertise(state: &mut ClusterState, services: AdvertisedServices) {
    let advertisement = BgpAdvertisement { services: vec![services], ..BgpAdvertisement::default() };
    state.objects.bgp.advertisements.insert("services".to_owned(), advertisement);
}

pub(super) fn prefixes((state, forwarding): &(ClusterState, Forwarding)) -> Vec<String> {
    let plan = plan(state, forwarding, NOW).unwrap();
    assert_eq!(plan.problems, [""; 0]);
    plan.sessions["home/main/router"].routes.prefixes.keys().map(ToString::to_string).collect()
}

#[test]
fn advertises_every_vip_with_endpoints() {
    let mut cluster = cluster("n2", 2);
    assert_eq!(prefixes(&cluster), ["10.9.0.1/32", "10.9.0.2/32"]);
    cluster.0.objects.endpoints.remove(&service("s1"));
    cluster.1 = forwarding_plan(&cluster.0);
    assert_eq!(prefixes(&cluster), ["10.9.0.2/32"]);
}

#[test]
fn suspected_node_failure_withdraws_no_bgp_route() {
    for (only_with_endpoints, max_nodes) in [(false, None), (false, Some(1)), (true, None), (true, Some(1))] {
        let mut cluster = cluster("n2", 9);
        let all = cluster.0.objects.bgp.advertisements["services"].services[0].clone();
        advertise(&mut cluster.0, AdvertisedServices { only_with_endpoints, max_nodes, ..all });
        let before = prefixes(&cluster);
        let dead = DatapathHealth { liveness: Liveness::Dead, ..DatapathHealth::default() };
        *cluster.0.membership.datapaths_mut() = ["n1", "n3"].map(|node| (node.to_owned(), dead)).into();
        let after = prefixes(&cluster);
        assert!(before.iter().all(|route| after.contains(route)));
        assert_eq!(after.len(), if only_with_endpoints { 3 } else { 9 });
    }
}

#[test]
fn bgp_waits_for_initial_sync_and_withdraws_routes_on_shutdown() {
    let (mut state, forwarding) = cluster("n1", 1);
    state.objects.listed_kinds.remove(&Kind::BgpAdvertisements);
    assert_eq!(plan(&state, &forwarding, NOW), None);
    state.objects.listed_kinds.insert(Kind::BgpAdvertisements);
    state.membership.heartbeats_mut().get_mut("n1").unwrap().report.leaving = true;
    let plan = plan(&state, &forwarding, NOW).unwrap();
    assert!(!plan.is_able && plan.sessions["home/main/router"].routes.prefixes.is_empty());
}

#[test]
fn last_available_node_keeps_advertising_during_shutdown() {
    let (mut state, forwarding) = cluster("n1", 1);
    state.membership.heartbeats_mut().retain(|name, _| name == "n1");
    state.membership.heartbeats_mut().get_mut("n1").unwrap().report.leaving = true;
    let plan = plan(&state, &forwarding, NOW).unwrap();
    assert!(!plan.is_able && plan.sessions["home/main/router"].routes.prefixes.len() == 1);
}

#[test]
fn stopping_node_withdraws_routes_if_other_bgp_configs_select_available_nodes() {
    let (mut state, forwarding) = cluster("n1", 1);
    let selects = |node: &str| Selector { match_labels: labels(node), ..Selector::default() };
    for node in ["n1", "n2", "n3"] {
        state.objects.nodes.get_mut(node).unwrap().labels = labels(node);
        let cluster = BgpClusterConfig { node_selector: selects(node), ..state.objects.bgp.clusters["home"].clone() };
        state.objects.bgp.clusters.insert(node.to_owned(), cluster);
    }
    state.objects.bgp.clusters.remove("home");
    state.membership.heartbeats_mut().get_mut("n1").unwrap().report.leaving = true;
    let plan = plan(&state, &forwarding, NOW).unwrap();
    assert!(plan.sessions["n1/main/router"].routes.prefixes.is_empty());
}

#[test]
fn bgp_max_nodes_limit_counts_only_nodes_with_established_session() {
    let mut advertised = 0;
    for node in ["n1", "n2"] {
        let mut cluster = cluster(node, 30);
        cluster.0.objects.bgp.advertisements.get_mut("services").unwrap().services[0].max_nodes = Some(1);
        for node in ["n1", "n2"] {
            let report = &mut cluster.0.membership.heartbeats_mut().get_mut(node).unwrap().report;
            report.bgp_sessions.insert("home/main/router".to_owned(), ReportedSession::Established);
        }
        advertised += prefixes(&cluster).len();
    }
    assert_eq!(advertised, 30, "n3 has no session, and every address has a route");
}

#[test]
fn service_forwarded_by_kube_proxy_is_advertised_only_with_ready_endpoint() {
    for (is_ready, expected) in [(false, &[][..]), (true, &["10.9.0.1/32"][..])] {
        let (mut state, _) = cluster("n1", 1);
        state.objects.endpoints.insert(service("s1"), vec![endpoint(None, is_ready)].into());
        let forwarding = forwarding_plan(&state);
        assert!(forwarding.vips[&vip(1)].passthrough);
        assert_eq!(prefixes(&(state, forwarding)), expected);
    }
}

#[test]
fn advertisement_selects_services_by_label_and_aggregates_prefixes() {
    let mut cluster = cluster("n1", 3);
    let selector = Selector { match_labels: labels("s2"), ..Selector::default() };
    let mut services = AdvertisedServices { selector: Some(selector), load_balancer_ips: true, ..Default::default() };
    advertise(&mut cluster.0, services.clone());
    assert_eq!(prefixes(&cluster), ["10.9.0.2/32"]);
    services.aggregation.insert(Family::V4, 24);
    advertise(&mut cluster.0, services.clone());
    assert_eq!(prefixes(&cluster), ["10.9.0.0/24"]);
    services.load_balancer_ips = false;
    advertise(&mut cluster.0, services);
    assert_eq!(prefixes(&cluster), [""; 0]);
}

#[test]
fn vip_advertisement_can_be_limited_to_max_nodes_or_nodes_with_endpoints() {
    let advertised = |change: fn(&mut AdvertisedServices)| {
        let mut nodes: BTreeMap<String, Vec<u8>> = BTreeMap::new();
        for node in 1..=3 {
            let mut cluster = cluster(&format!("n{node}"), 30);
            change(&mut cluster.0.objects.bgp.advertisements.get_mut("services").unwrap().services[0]);
            prefixes(&cluster).into_iter().for_each(|prefix| nodes.entry(prefix).or_default().push(node));
        }
        nodes
    };
    let by_two = advertised(|services| services.max_nodes = Some(2));
    assert!(by_two.len() == 30 && by_two.values().all(|nodes| nodes.len() == 2), "{by_two:?}");
    assert!((1..=3).all(|node| by_two.values().filter(|nodes| nodes.contains(&node)).count() > 10), "{by_two:?}");
    let near = advertised(|services| services.only_with_endpoints = true);
    assert_eq!((&near["10.9.0.1/32"], &near["10.9.0.2/32"], near.len()), (&vec![1], &vec![2], 30));
}

#[test]
fn bgp_peer_address_is_discovered_from_default_route_or_interface() {
    let find = |address: BgpPeerAddress| {
        let (mut state, forwarding) = cluster("n1", 1);
        state.objects.bgp.clusters.get_mut("home").unwrap().peers[0].address = address;
        let plan = plan(&state, &forwarding, NOW).unwrap();
        let found = plan.sessions.values().next().map(|session| (session.settings.address, session.settings.scope));
        found.ok_or_else(|| plan.problems[0].clone())
    };
    let router: (IpAddr, u32) = ("fe80::1".parse().unwrap(), 2);
    assert_eq!(find(BgpPeerAddress::DefaultGateway(Family::V4)), Ok(([192, 0, 2, 254].into(), 0)));
    assert_eq!(find(BgpPeerAddress::DefaultGateway(Family::V6)), Ok(router));
    assert_eq!(find(BgpPeerAddress::Link("eth0".to_owned())), Ok(router));
    assert_eq!(find(BgpPeerAddress::LinkOfDefaultRoute(Family::V4)), Ok(router));
    assert!(find(BgpPeerAddress::Link("eth9".to_owned())).unwrap_err().contains("eth9"));
    let lacks_link = BgpPeerAddress::Ip { ip: router.0, link: None };
    assert!(find(lacks_link).unwrap_err().contains("peerInterface"));
}

#[test]
fn reports_duplicate_peer_and_missing_peer_config() {
    let (mut state, forwarding) = cluster("n1", 1);
    let home = state.objects.bgp.clusters.get_mut("home").unwrap();
    let again = BgpPeer { name: "main/again".to_owned(), ..home.peers[0].clone() };
    let address = BgpPeerAddress::Ip { ip: [192, 0, 2, 253].into(), link: None };
    let unknown = BgpPeer { name: "main/other".to_owned(), config: Some("fast".to_owned()), address, ..again.clone() };
    home.peers.extend([again, unknown]);
    let plan = plan(&state, &forwarding, NOW).unwrap();
    assert_eq!(plan.sessions.len(), 1);
    assert!(plan.problems[0].contains("home/main/router"), "{:?}", plan.problems);
    assert_eq!(plan.refused.keys().collect::<Vec<_>>(), ["home/main/again", "home/main/other"]);
    assert!(plan.problems[1].contains("BGPPeerConfig fast"), "{:?}", plan.problems);
}

#[test]
fn peers_on_different_interfaces_may_share_link_local_address() {
    let (mut state, forwarding) = cluster("n1", 1);
    let second = Link { name: "eth1".to_owned(), index: 3, ..state.host.links["eth0"].clone() };
    state.host.links.insert(second.name.clone(), second);
    let home = state.objects.bgp.clusters.get_mut("home").unwrap();
    let on = |link: &str| BgpPeer {
        name: format!("main/{link}"),
        address: BgpPeerAddress::Link(link.to_owned()),
        ..home.peers[0].clone()
    };
    home.peers = vec![on("eth0"), on("eth1")];
    let plan = plan(&state, &forwarding, NOW).unwrap();
    assert_eq!((plan.sessions.len(), plan.problems.len()), (2, 0), "{:?}", plan.problems);
}

#[test]
fn graceful_restart_time_is_120_seconds_if_only_one_node_runs_bgp() {
    let (mut state, forwarding) = cluster("n1", 1);
    let restart_time =
        |state: &ClusterState| plan(state, &forwarding, NOW).unwrap().sessions["home/main/router"].routes.restart_time;
    assert_eq!(restart_time(&state), Some(15));
    // The agents on the other nodes have not started yet.
    state.membership.heartbeats_mut().retain(|name, _| name == "n1");
    assert_eq!(restart_time(&state), Some(15));
    state.objects.nodes.get_mut("n2").unwrap().deleting = true;
    state.objects.nodes.get_mut("n1").unwrap().labels = labels("edge");
    state.objects.bgp.clusters.get_mut("home").unwrap().node_selector =
        Selector { match_labels: labels("edge"), ..Selector::default() };
    assert_eq!(restart_time(&state), Some(120));
}

#[test]
fn vips_are_added_to_host_interface_when_configured() {
    let (mut state, forwarding) = cluster("n1", 2);
    let link = |state: &ClusterState| plan(state, &forwarding, NOW).unwrap().host_link;
    assert_eq!(link(&state), None);
    state.objects.bgp.clusters.get_mut("home").unwrap().addresses_on_link = true;
    let aggregation = [(Family::V4, 24)].into();
    let all = AdvertisedServices { selector: Some(Selector::default()), load_balancer_ips: true, ..Default::default() };
    advertise(&mut state, AdvertisedServices { aggregation, ..all });
    let names = BTreeSet::from(["home/announcer0".to_owned()]);
    let addresses = BTreeSet::from([vip(1), vip(2)]).into();
    assert_eq!(link(&state), Some(HostLinkPlan { names: names.clone(), addresses }));
    assert_eq!(
        RouteCheck::new(&state, NOW).status(vip(1), &[service("s1")].into()),
        RouteStatus::Failing(
            "no node has an Established BGP session yet; if this persists, run `kubectl announcer status`".to_owned()
        )
    );
    state.membership.heartbeats_mut().get_mut("n1").unwrap().report.leaving = true;
    assert_eq!(link(&state), Some(HostLinkPlan { names, addresses: BTreeSet::new().into() }));
}

#[test]
fn graceful_restart_time_is_120_seconds_if_only_this_node_advertises_a_vip() {
    let restart_time = |me: &str, change: fn(&mut AdvertisedServices)| {
        let (mut state, forwarding) = cluster(me, 1);
        change(&mut state.objects.bgp.advertisements.get_mut("services").unwrap().services[0]);
        plan(&state, &forwarding, NOW).unwrap().sessions["home/main/router"].routes.restart_time.unwrap()
    };
    assert_eq!(["n1", "n2"].map(|me| restart_time(me, |entry| entry.only_with_endpoints = true)), [120, 15]);
    assert_eq!(restart_time("n2", |entry| entry.max_nodes = Some(1)), 120);
    assert_eq!(restart_time("n2", |entry| entry.max_nodes = Some(2)), 15);
}

#[test]
fn cilium_bgp_resources_are_used_only_while_cilium_bgp_is_disabled() {
    let (mut state, forwarding) = cluster("n1", 1);
    let home = state.objects.bgp.clusters.remove("home").unwrap();
    state.objects.bgp.clusters.insert(format!("{}home", names::CILIUM_PREFIX), home);
    state.objects.cilium.xdp = CiliumXdp::Unknown;
    assert_eq!(plan(&state, &forwarding, NOW), None, "Cilium's settings are not known yet");
    state.objects.cilium.xdp = CiliumXdp::Unused;
    assert_eq!(plan(&state, &forwarding, NOW).unwrap().sessions.len(), 1);
    state.objects.cilium.speaks_bgp = true;
    assert_eq!(plan(&state, &forwarding, NOW).unwrap().sessions.len(), 0);
}

#[test]
fn bgp_session_uses_ip_of_configured_source_interface() {
    let (mut state, forwarding) = cluster("n1", 1);
    let storage = Link { name: "eth1".to_owned(), addresses: vec!["10.26.0.1/24".parse().unwrap()], ..Link::default() };
    state.host.other_links.insert(storage.name.clone(), storage);
    state.host.link_addresses =
        [("lo", [10, 0, 0, 1]), ("eth1", [10, 26, 0, 1])].map(|(link, ip)| (link.to_owned(), vec![ip.into()])).into();
    state.objects.bgp.clusters.get_mut("home").unwrap().peers[0].config = Some("router".to_owned());
    let mut from = |link: &str| {
        state.objects.bgp.peers.insert(
            "router".to_owned(),
            BgpPeerConfig { source_link: Some(link.to_owned()), ..BgpPeerConfig::default() },
        );
        let plan = plan(&state, &forwarding, NOW).unwrap();
        (plan.sessions.values().next().and_then(|session| session.settings.source), plan.problems.concat())
    };
    assert_eq!(from("lo"), (Some([10, 0, 0, 1].into()), String::new()));
    assert!(from("eth1").1.contains("eth1"));
    assert!(["eth9", "IPv4"].iter().all(|fact| from("eth9").1.contains(fact)));
}

#[test]
fn vip_status_counts_only_live_nodes_as_bgp_advertisers() {
    const SESSION: &str = "home/main/router";
    let (mut state, _) = cluster("n1", 1);
    state.membership.heartbeats_mut().values_mut().for_each(|heartbeat| {
        drop(heartbeat.report.bgp_sessions.insert(SESSION.to_owned(), ReportedSession::Established))
    });
    let nodes = |state: &ClusterState| match RouteCheck::new(state, NOW).status(vip(1), &[service("s1")].into()) {
        RouteStatus::AdvertisedBy(nodes) => Ok(nodes.len()),
        other => Err(other),
    };
    assert_eq!(nodes(&state), Ok(3));
    state
        .membership
        .datapaths_mut()
        .insert("n3".to_owned(), DatapathHealth { liveness: Liveness::Dead, ..DatapathHealth::default() });
    assert_eq!(nodes(&state), Ok(2));
    state.objects.bgp.advertisements.get_mut("services").unwrap().services[0].max_nodes = Some(1);
    assert_eq!(nodes(&state), Ok(1));
    for heartbeat in state.membership.heartbeats_mut().values_mut() {
        heartbeat.report.bgp_missing_families.insert(SESSION.to_owned(), Family::V4);
    }
    assert_eq!(nodes(&state), Err(RouteStatus::Failing(missing_family(SESSION, Family::V4))));
}

#[test]
fn cilium_gateway_without_endpoints_is_advertised_by_every_node() {
    for (node, only_with_endpoints) in [("n1", false), ("n2", true), ("n3", true)] {
        let (mut state, forwarding) = cluster(node, 1);
        state.objects.endpoints.clear();
        let labels = &mut state.objects.services.get_mut(&service("s1")).unwrap().labels;
        labels.insert(names::CILIUM_GATEWAY_LABEL.to_owned(), "home".to_owned());
        let entry = state.objects.bgp.advertisements["services"].services[0].clone();
        advertise(&mut state, AdvertisedServices { only_with_endpoints, ..entry });
        let annotations = &mut state.objects.services.get_mut(&service("s1")).unwrap().annotations;
        annotations.insert(names::FORWARDING_ANNOTATION.to_owned(), "passthrough".to_owned());
        assert_eq!(prefixes(&(state, forwarding)), ["10.9.0.1/32"], "{node}");
    }
}
