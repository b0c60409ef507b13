mod cilium_proxy;
mod mode;
mod paths;
mod sharing;
mod whole_ip;

use std::net::Ipv4Addr;

use proptest::prelude::*;

use super::*;
pub(crate) use crate::plan::tests::forwarding as plan;
use crate::{
    election::{Reason, Refusal, VipDecision},
    state::{
        BgpPeerAddress, BgpPeerConfig, Block, Endpoint, Heartbeat, Kind, Link, LinkReport, NodeReport, NodeState,
        Policy, Pool, Reach, Service, ServicePort, TrafficPolicy, VipLease,
    },
};

pub(super) const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 25, 150, 222));

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn mac(last: u8) -> Mac {
    Mac([2, 0, 0, 0, 0, last])
}

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

pub(crate) fn web() -> ObjectName {
    ObjectName { namespace: "shop".into(), name: "web".into() }
}

/// Builds a cluster as seen by n1. Nodes n1 to n3 run announcer on 10.25.0.0/16, and Service shop/web uses port 80 on
/// the VIP.
pub(crate) fn cluster() -> (ClusterState, Election) {
    let mut state = ClusterState::new("n1");
    let link = Link {
        name: "eth0".into(),
        index: 2,
        mac: mac(1),
        mtu: 1_500,
        up: true,
        addresses: vec![net("10.25.0.1/16")],
        gateways: Vec::new(),
        attached: None,
    };
    state.host.addresses.insert(link.addresses[0].addr());
    state.host.links.insert("eth0".into(), link);
    let mut election = Election::default();
    for n in 1..=3_u8 {
        let name = format!("n{n}");
        let report = NodeReport {
            ready: true,
            links: vec![LinkReport {
                mtu: 1_500,
                name: "lan0".into(),
                mac: mac(n),
                addresses: vec![net(&format!("10.25.0.{n}/16"))],
                up: true,
                prefixes: Vec::new(),
            }],
            ..NodeReport::default()
        };
        state.membership.insert_heartbeat(name.clone(), Heartbeat { report, ..Heartbeat::default() });
        let node = crate::state::Node {
            addresses: vec![IpAddr::V4(Ipv4Addr::new(10, 25, 0, n))],
            pod_cidrs: vec![net(&format!("10.244.{n}.0/24"))],
            ..crate::state::Node::default()
        };
        state.objects.nodes.insert(name.clone(), node);
        election.node_states.insert(name, NodeState::Up);
    }
    let port = ServicePort { name: "http".into(), protocol: Protocol::Tcp, port: 80, node_port: None };
    let service = Service { load_balancer: true, ports: vec![port], ..Service::default() };
    state.objects.services.insert(web(), service);
    claim(&mut state, VIP, [web()]);
    (state, election)
}

pub(super) fn claim(state: &mut ClusterState, vip: IpAddr, services: impl IntoIterator<Item = ObjectName>) {
    let claim = VipLease { services: services.into_iter().collect(), term: 4, ..VipLease::default() };
    state.objects.vip_leases.insert(vip, claim);
}

pub(crate) fn endpoint(node: &str, ip: &str) -> Endpoint {
    Endpoint {
        port_name: "http".into(),
        protocol: Protocol::Tcp,
        ip: ip.parse().unwrap(),
        port: 8_080,
        node: Some(node.into()),
        pod: None,
        ready: true,
        serving: true,
        terminating: false,
    }
}

pub(super) fn terminating(node: &str, ip: &str) -> Endpoint {
    Endpoint { ready: false, terminating: true, ..endpoint(node, ip) }
}

fn backend(state: &ClusterState, election: &Election) -> Arc<Backend> {
    let frontend = Frontend { vip: VIP, protocol: Protocol::Tcp, port: 80 };
    plan(state, election).services.remove(&frontend).unwrap()
}

fn weights(of: &[(&str, u32)]) -> Weights {
    of.iter().copied().collect()
}

#[test]
fn node_weight_equals_ready_endpoint_count() {
    let (mut state, election) = cluster();
    let not_ready = Endpoint { ready: false, ..endpoint("n3", "10.244.3.9") };
    let all = [endpoint("n1", "10.244.1.5"), endpoint("n2", "10.244.2.5"), endpoint("n2", "10.244.2.6"), not_ready];
    state.objects.endpoints.insert(web(), all.to_vec().into());
    let backend = backend(&state, &election);
    assert_eq!(backend.weights, weights(&[("n1", 1), ("n2", 2)]));
    assert_eq!(backend.local, BTreeMap::from([("10.244.1.5:8080".parse().unwrap(), true)]));
    assert_eq!((backend.affinity, backend.passthrough, &backend.ranges), (None, None, &None));
}

#[test]
fn terminating_endpoints_get_new_flows_only_if_no_endpoint_is_ready() {
    let (mut state, election) = cluster();
    state.objects.endpoints.insert(web(), vec![terminating("n1", "10.244.1.5"), endpoint("n2", "10.244.2.5")].into());
    let with_ready = backend(&state, &election);
    assert_eq!(with_ready.weights, weights(&[("n2", 1)]));
    assert_eq!(
        with_ready.local.values().collect::<Vec<_>>(),
        [&false],
        "the endpoint stays listed so that its flows survive"
    );

    state
        .objects
        .endpoints
        .insert(web(), vec![terminating("n1", "10.244.1.5"), terminating("n2", "10.244.2.5")].into());
    let without = backend(&state, &election);
    assert_eq!(without.weights, weights(&[("n1", 1), ("n2", 1)]));
    assert_eq!(without.local.values().collect::<Vec<_>>(), [&true]);
}

#[test]
fn endpoint_that_stops_serving_keeps_tcp_flows_but_not_udp_flows() {
    let (mut state, election) = cluster();
    let ports = &mut state.objects.services.get_mut(&web()).unwrap().ports;
    ports.push(ServicePort { protocol: Protocol::Udp, ..ports[0].clone() });
    let draining = terminating("n1", "10.244.1.5");
    let stopped = Endpoint { serving: false, ..draining.clone() };
    let unready = Endpoint { terminating: false, ..stopped.clone() };
    for (tcp, tcp_and_udp) in [(draining, [1, 1]), (stopped, [1, 0]), (unready, [1, 0])] {
        state.objects.endpoints.insert(web(), vec![Endpoint { protocol: Protocol::Udp, ..tcp.clone() }, tcp].into());
        let listed: Vec<usize> = plan(&state, &election).services.values().map(|port| port.local.len()).collect();
        assert_eq!(listed, tcp_and_udp);
    }
}

#[test]
fn terminating_endpoint_keeps_http3_flows_but_gets_no_new_ones() {
    let (mut state, election) = cluster();
    let port = &mut state.objects.services.get_mut(&web()).unwrap().ports[0];
    (port.protocol, port.port) = (Protocol::Udp, 443);
    let stopped = Endpoint { protocol: Protocol::Udp, serving: false, ..terminating("n1", "10.244.1.5") };
    let unready = Endpoint { terminating: false, ..stopped.clone() };
    for (endpoint, accepts_new_flows) in [(stopped, vec![false]), (unready, vec![])] {
        state.objects.endpoints.insert(web(), vec![endpoint].into());
        let plan = plan(&state, &election);
        let backend = plan.services.values().next().unwrap();
        assert_eq!(backend.local.values().copied().collect::<Vec<_>>(), accepts_new_flows);
        assert_eq!(backend.weights.get("n1"), 0);
    }
}

#[test]
fn publish_not_ready_addresses_uses_unready_endpoints() {
    let (mut state, election) = cluster();
    state.objects.services.get_mut(&web()).unwrap().publish_not_ready = true;
    let starting = Endpoint { ready: false, serving: false, ..endpoint("n2", "10.244.2.5") };
    state.objects.endpoints.insert(web(), vec![starting].into());
    assert_eq!(backend(&state, &election).weights, weights(&[("n2", 1)]));
}

#[test]
fn node_health_does_not_change_service_backends() {
    let all = ["n1", "n2", "n3"].map(|node| endpoint(node, &format!("10.244.{}.5", &node[1..]))).to_vec();
    let break_n2: [fn(&mut ClusterState, &mut Election); 5] = [
        |_, election| _ = election.node_states.remove("n2"),
        |_, election| _ = election.node_states.insert("n2".to_owned(), NodeState::Down),
        |state, _| state.membership.heartbeats_mut().get_mut("n2").unwrap().report.ready = false,
        |state, _| state.membership.heartbeats_mut().get_mut("n2").unwrap().report.links[0].up = false,
        |state, _| {
            state.membership.heartbeats_mut().get_mut("n2").unwrap().report.links[0].addresses = vec![net("fe80::2/64")]
        },
    ];
    for change in break_n2 {
        let (mut state, mut election) = cluster();
        state.objects.endpoints.insert(web(), all.clone().into());
        change(&mut state, &mut election);
        let backend = backend(&state, &election);
        assert_eq!(backend.weights, weights(&[("n1", 1), ("n2", 1), ("n3", 1)]));
        assert_eq!(backend.passthrough, None);

        state
            .objects
            .endpoints
            .insert(web(), vec![terminating("n1", "10.244.1.5"), endpoint("n2", "10.244.2.5")].into());
        let backend = self::backend(&state, &election);
        assert_eq!(backend.weights, weights(&[("n2", 1)]));
        assert!(backend.local.values().eq([&false]), "the terminating pod accepts no new flows");
        state.objects.endpoints.insert(web(), vec![Endpoint { ready: false, ..endpoint("n2", "10.244.2.5") }].into());
        assert!(!self::backend(&state, &election).has_endpoints);
    }
}

#[test]
fn kube_proxy_forwards_service_whose_pods_are_on_nodes_without_announcer() {
    let (mut state, election) = cluster();
    assert_eq!(
        backend(&state, &election).passthrough,
        None,
        "the datapath rejects packets for a Service without endpoints"
    );
    state.objects.endpoints.insert(web(), vec![endpoint("n9", "10.244.9.5")].into());
    assert_eq!(backend(&state, &election).passthrough, Some(Passthrough::NoAnnouncer));
    assert!(plan(&state, &election).vips[&VIP].passthrough);
    let outside = Endpoint { node: None, ..endpoint("", "192.168.1.7") };
    state.objects.endpoints.insert(web(), vec![outside].into());
    assert_eq!(backend(&state, &election).passthrough, Some(Passthrough::NoNode));
    state.objects.endpoints.insert(web(), vec![endpoint("n9", "10.244.9.5"), endpoint("n2", "10.244.2.5")].into());
    let mixed = backend(&state, &election);
    assert_eq!((mixed.passthrough, &mixed.weights), (None, &weights(&[("n2", 1)])));
}

#[test]
fn cilium_forwards_services_when_its_xdp_program_runs_first() {
    let (mut state, election) = cluster();
    state.objects.endpoints.insert(web(), vec![endpoint("n2", "10.244.2.5")].into());
    state.host.cilium_first = true;
    let plan = plan(&state, &election);
    let paths: BTreeSet<_> = plan.services.values().map(|backend| backend.passthrough).collect();
    assert_eq!((paths, plan.vips[&VIP].passthrough), (BTreeSet::from([Some(Passthrough::CiliumFirst)]), true));
}

#[test]
fn endpoints_with_different_port_name_or_protocol_are_ignored() {
    let (mut state, election) = cluster();
    let other = Endpoint { port_name: "metrics".into(), ..endpoint("n2", "10.244.2.5") };
    let udp = Endpoint { protocol: Protocol::Udp, ..endpoint("n2", "10.244.2.5") };
    state.objects.endpoints.insert(web(), vec![other, udp].into());
    assert!(backend(&state, &election).weights.is_empty());
}

#[test]
fn election_result_sets_leader_and_term_in_vip_map_entry() {
    let (state, mut election) = cluster();
    assert_eq!(plan(&state, &election).vips[&VIP], Vip { link: Some("eth0".to_owned()), term: 4, ..Vip::default() });
    let decision = VipDecision {
        leader: Some("n1".into()),
        term: 5,
        leader_links: BTreeSet::from(["eth0".to_owned()]),
        take_over: Ok(()),
        record: true,
        reason: Reason::LeaderDead,
        ..VipDecision::default()
    };
    election.vips.insert(VIP, decision);
    let vip = plan(&state, &election).vips.remove(&VIP).unwrap();
    assert_eq!((vip.leader_links, vip.term), (BTreeSet::from(["eth0".to_owned()]), 5));
}

#[test]
fn arp_is_passed_to_cilium_only_while_vip_has_no_leader() {
    let (mut state, mut election) = cluster();
    let cases = [(true, Reason::Vacant, true), (true, Reason::LeaderStays, false), (false, Reason::Vacant, false)];
    for (announces, reason, is_passed) in cases {
        let (leader, take_over) = (Some("n2".into()), Err(Refusal::NotItsTurn));
        election.vips.insert(VIP, VipDecision { leader, term: 5, take_over, reason, ..VipDecision::default() });
        state.objects.cilium.announces = announces;
        assert_eq!(plan(&state, &election).vips[&VIP].pass_requests, is_passed, "{announces}, {reason:?}");
    }
}

#[test]
fn node_gateway_and_api_server_addresses_are_never_programmed_as_vips() {
    let (mut state, election) = cluster();
    let (gateway, api) = (ip("10.25.255.254"), ip("10.25.9.9"));
    state.host.gateways.insert(gateway);
    state.objects.api_endpoints.insert(api);
    for vip in [gateway, api, ip("10.25.0.1"), ip("10.25.0.3")] {
        claim(&mut state, vip, [web()]);
    }
    let plan = plan(&state, &election);
    assert_eq!(plan.vips.keys().collect::<Vec<_>>(), [&VIP]);
    assert!(plan.services.keys().all(|frontend| frontend.vip == VIP));
    let refused: Vec<String> = plan.refused.iter().map(ToString::to_string).collect();
    assert_eq!(refused.len(), 4);
    assert!(refused.iter().any(|line| {
        line == "shop/web cannot use 10.25.255.254, which is the default gateway; assign the Service a different IP \
             address"
    }));
}

#[test]
fn sctp_is_forwarded_by_kube_proxy_or_cilium() {
    let (mut state, election) = cluster();
    state.objects.services.get_mut(&web()).unwrap().ports[0].protocol = Protocol::Sctp;
    let plan = plan(&state, &election);
    let paths: Vec<_> = plan.services.values().map(|backend| backend.passthrough).collect();
    assert_eq!((paths, plan.vips[&VIP].passthrough), (vec![Some(Passthrough::Sctp)], true));
}

#[test]
fn vip_is_removed_when_service_is_deleted_or_changes_type() {
    let (mut state, election) = cluster();
    state.objects.services.get_mut(&web()).unwrap().load_balancer = false;
    assert!(plan(&state, &election).vips.is_empty());
    state.objects.services.clear();
    assert!(plan(&state, &election).vips.is_empty());
}

#[test]
fn only_node_and_pod_addresses_are_classified_as_cluster_sources() {
    let (mut state, election) = cluster();
    let outside = Endpoint { node: None, ..endpoint("", "192.168.1.7") };
    let odd = endpoint("n2", "172.20.0.5");
    state
        .objects
        .endpoints
        .insert(web(), vec![endpoint("n1", "10.244.1.5"), endpoint("n1", "10.25.0.1"), odd, outside].into());
    state.membership.heartbeats_mut().remove("n3");
    let mut sources: Vec<(String, SourceKind, Option<String>)> = plan(&state, &election)
        .sources
        .into_iter()
        .map(|(net, source)| (net.to_string(), source.kind, source.node.map(|node| node.to_string())))
        .collect();
    sources.sort_by_key(|(_, kind, _)| *kind);
    let expected = [
        ("10.25.0.3/32", SourceKind::Node, None),
        ("10.244.1.0/24", SourceKind::Pod, None),
        ("10.244.2.0/24", SourceKind::Pod, None),
        ("10.244.3.0/24", SourceKind::Pod, None),
        ("172.20.0.5/32", SourceKind::Pod, None),
        ("10.25.0.1/32", SourceKind::Neighbour, Some("n1")),
        ("10.25.0.2/32", SourceKind::Neighbour, Some("n2")),
    ];
    let expected = expected.map(|(net, kind, node)| (net.to_owned(), kind, node.map(str::to_owned)));
    assert_eq!(sources, expected);
}

#[test]
fn endpoint_with_router_ip_does_not_disable_bfd() {
    let (mut state, election) = cluster();
    state.objects.listed_kinds.extend(Kind::BGP);
    state.objects.bgp = crate::bgp::tests::cluster("n1", 0).0.objects.bgp;
    let peer = &mut state.objects.bgp.clusters.get_mut("home").unwrap().peers[0];
    (peer.address, peer.config) = (BgpPeerAddress::Ip { ip: ip("10.25.255.254"), link: None }, Some("router".into()));
    state.objects.bgp.peers.insert("router".into(), BgpPeerConfig { bfd: true, ..BgpPeerConfig::default() });
    state.objects.endpoints.insert(web(), vec![endpoint("n2", "10.25.255.254")].into());
    assert_eq!(plan(&state, &election).sources[&net("10.25.255.254/32")].kind, SourceKind::Router);
}

#[test]
fn node_on_same_subnet_is_reached_at_mac_address_from_its_heartbeat() {
    let (state, mut election) = cluster();
    election.node_states.insert("n3".to_owned(), NodeState::Suspect);
    let nodes = plan(&state, &election).nodes;
    let on_eth0 = |n: u8| {
        let reach = Reach { mac: mac(n), address: ip(&format!("10.25.0.{n}")), remote: false };
        BTreeMap::from([("eth0".to_owned(), reach)])
    };
    for (number, state) in [(1, NodeState::Up), (2, NodeState::Up), (3, NodeState::Suspect)] {
        let node = &nodes[format!("n{number}").as_str()];
        assert_eq!((node.me, node.state, &node.links), (number == 1, Some(state), &on_eth0(number)));
    }
}

#[test]
fn node_on_other_l2_segment_is_reached_through_gateway() {
    let (mut state, election) = cluster();
    state.membership.heartbeats_mut().get_mut("n2").unwrap().report.links[0].addresses =
        vec![net("fe80::2/64"), net("10.26.0.2/16")];
    state.objects.endpoints.insert(web(), vec![endpoint("n2", "10.244.2.5")].into());
    assert!(plan(&state, &election).nodes["n2"].links.is_empty(), "the next hop is not known yet");
    state
        .host
        .next_hops
        .insert("eth0".into(), BTreeMap::from([(ip("fe80::fe"), mac(8)), (ip("10.25.255.254"), mac(9))]));
    let expected = Reach { mac: mac(9), address: ip("10.26.0.2"), remote: true };
    assert_eq!(plan(&state, &election).nodes["n2"].links["eth0"], expected);
    assert_eq!(backend(&state, &election).weights, weights(&[("n2", 1)]));
}

#[test]
fn vip_uses_only_endpoints_of_its_address_family() {
    let (mut state, election) = cluster();
    let v6 = ip("2001:db8::222");
    claim(&mut state, v6, [web()]);
    state.objects.endpoints.insert(
        web(),
        vec![endpoint("n1", "10.244.1.5"), endpoint("n1", "fd00:1::5"), endpoint("n2", "fd00:2::5")].into(),
    );
    let plan = plan(&state, &election);
    let of = |vip| &plan.services[&Frontend { vip, protocol: Protocol::Tcp, port: 80 }];
    assert_eq!(of(VIP).weights, weights(&[("n1", 1)]));
    assert_eq!(of(v6).weights, weights(&[("n1", 1), ("n2", 1)]));
    assert_eq!(of(v6).local.keys().map(ToString::to_string).collect::<Vec<_>>(), ["[fd00:1::5]:8080"]);
}

#[test]
fn forwarding_plan_includes_source_ranges_and_session_affinity() {
    let (mut state, election) = cluster();
    let v6 = ip("2001:db8::222");
    claim(&mut state, v6, [web()]);
    let service = state.objects.services.get_mut(&web()).unwrap();
    service.source_ranges = Some(vec![net("192.0.2.0/24"), net("198.51.100.0/24")]);
    service.bad_source_ranges = vec!["any".into()];
    service.affinity = Some(Duration::from_secs(10_800));
    let plan = plan(&state, &election);
    let ranges = |vip| plan.services[&Frontend { vip, protocol: Protocol::Tcp, port: 80 }].ranges.clone();
    assert_eq!(ranges(VIP), Some(SourceFilter::allow([net("192.0.2.0/24"), net("198.51.100.0/24")])));
    assert_eq!(ranges(v6), Some(SourceFilter::allow([])), "no range of this family: no client is served");
    assert!(plan.services.values().all(|backend| backend.affinity == Some(Duration::from_secs(10_800))));
    let refused = plan.refused.iter().next().unwrap().to_string();
    assert!(refused.contains("\"any\"") && refused.contains("shop/web"), "{refused}");
}

#[test]
fn local_traffic_policy_uses_all_nodes_with_ready_endpoints() {
    let (mut state, election) = cluster();
    state.objects.services.get_mut(&web()).unwrap().traffic_policy = TrafficPolicy::Local;
    let not_ready = Endpoint { ready: false, ..endpoint("n3", "10.244.3.9") };
    state
        .objects
        .endpoints
        .insert(web(), vec![endpoint("n1", "10.244.1.5"), endpoint("n2", "10.244.2.5"), not_ready].into());
    assert_eq!(backend(&state, &election).weights, weights(&[("n1", 1), ("n2", 1)]));
}

#[test]
fn host_network_pod_is_programmed_as_local_endpoint() {
    let (mut state, election) = cluster();
    state.objects.endpoints.insert(web(), vec![endpoint("n1", "10.25.0.1")].into());
    let backend = backend(&state, &election);
    assert_eq!(backend.local.keys().map(ToString::to_string).collect::<Vec<_>>(), ["10.25.0.1:8080"]);
}

#[test]
fn external_ip_is_served_only_if_in_pool_and_enabled_by_policy() {
    let (mut state, election) = cluster();
    let service = state.objects.services.get_mut(&web()).unwrap();
    (service.load_balancer, service.external_ips) = (false, [VIP].into());
    let served = |state: &ClusterState| !plan(state, &election).vips.is_empty();
    let policy = Policy { external_ips: true, ..Policy::default() };
    let block = Block { first: ip("10.25.150.200"), last: ip("10.25.150.250"), cidr: None };
    let pool = Pool { blocks: vec![block], ..Pool::default() };
    assert!(!served(&state));
    state.objects.policies.insert("all".into(), policy);
    assert!(!served(&state), "in no pool");
    state.objects.pools.insert("lan".into(), pool);
    assert!(served(&state));
    state.objects.policies.get_mut("all").unwrap().external_ips = false;
    assert!(!served(&state), "allowed by no policy");
}

pub(super) fn any_endpoints() -> impl Strategy<Value = Vec<Endpoint>> {
    let one = (1_u8..5, 1_u8..20, any::<bool>(), any::<bool>(), any::<bool>()).prop_map(
        |(node, pod, ready, serving, terminating)| Endpoint {
            ready: ready && !terminating,
            serving,
            terminating,
            ..endpoint(&format!("n{node}"), &format!("10.244.{node}.{pod}"))
        },
    );
    prop::collection::btree_map((1_u8..5, 1_u8..20), one, 0..30).prop_map(|map| map.into_values().collect())
}

proptest! {
    #[test]
    fn all_nodes_compute_same_maglev_weights(endpoints in any_endpoints(), affinity in any::<bool>()) {
        let (mut state, election) = cluster();
        state.objects.endpoints.insert(web(), endpoints.into());
        state.objects.services.get_mut(&web()).unwrap().affinity = affinity.then_some(Duration::from_secs(10_800));
        let here = backend(&state, &election);
        for me in ["n2", "n3"] {
            state.set_node_name(me.into());
            let there = backend(&state, &election);
            prop_assert_eq!((&here.weights, here.passthrough), (&there.weights, there.passthrough));
        }
    }

    #[test]
    fn every_node_in_maglev_table_has_endpoint_that_accepts_new_flows(endpoints in any_endpoints()) {
        let (mut state, election) = cluster();
        state.objects.endpoints.insert(web(), endpoints.into());
        for me in ["n1", "n2", "n3"] {
            state.set_node_name(me.into());
            let backend = backend(&state, &election);
            if backend.weights.get(me) > 0 {
                prop_assert!(backend.local.values().any(|takes_new| *takes_new));
            }
        }
    }
}
