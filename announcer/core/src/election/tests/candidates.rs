//! Tests of which nodes and interfaces may announce a VIP.

use std::net::IpAddr;

use crate::{
    election::{
        ElectionSettings, PolicyIndex, Reason, Verdicts,
        candidates::{CandidateIndex, Obstacle},
        eligibility::count_nodes,
        fixtures::{
            NodeCount, Vip, at, become_node, node, place_pods, report, service, state, use_passthrough, vip, vip_lease,
        },
        tests::{NOW, decision, kill, plan_at, solicitation_links},
    },
    names,
    state::{AdvertisedPrefix, ClusterState, DatapathHealth, Ingress, LinkReport, Policy, Resolver, TrafficPolicy},
};

fn link(state: &mut ClusterState, n: usize) -> &mut LinkReport {
    &mut state.membership.heartbeats_mut().get_mut(&node(n)).unwrap().report.links[0]
}

#[test]
fn policy_counts_eligible_nodes_whose_selected_interface_is_up() {
    let mut state = state(NodeCount(5), &[], at(NOW));
    kill(&mut state, 1);
    link(&mut state, 2).up = false;
    link(&mut state, 3).name = "eth1".to_owned();
    let count = |interfaces| count_nodes(&state, &Policy { interfaces, ..Default::default() }, at(NOW));
    assert_eq!([count(vec![]), count(vec!["eth0".to_owned()])], [3, 2]);
}

#[test]
fn leader_releases_vip_if_policy_selects_no_node() {
    let mut state = state(NodeCount(2), &[Vip::with_leader(0)], at(NOW));
    state.objects.policies.get_mut("all").unwrap().node_selector.match_labels.insert("role".into(), "edge".into());
    let decision = decision(&state, 0);
    assert!(decision.release && decision.leader_links.is_empty() && decision.is_vacant());
}

#[test]
fn external_ip_counts_as_load_balancer_ip_only_if_status_lists_it() {
    for (ip, reason) in [(vip(0), Reason::LeaderStays), (vip(1), Reason::NoPolicy)] {
        let mut state = state(NodeCount(1), &[Vip::with_leader(0)], at(NOW));
        let service = state.objects.services.get_mut(&service(0)).unwrap();
        (service.external_ips, service.ingress) = ([vip(0)].into(), vec![Ingress { ip, ip_mode: None }]);
        assert_eq!(decision(&state, 0).reason, reason);
    }
}

#[test]
fn host_prefix_and_link_local_prefix_do_not_restrict_candidates() {
    for (address, ip) in [("203.0.113.7/32", "203.0.113.7"), ("fe80::1/64", "fe80::7")] {
        let (mut state, ip) = (state(NodeCount(2), &[Vip::without_leader()], at(NOW)), ip.parse::<IpAddr>().unwrap());
        state.objects.vip_leases = [(ip, vip_lease(0, Some(0), 1))].into();
        link(&mut state, 1).addresses.push(address.parse().unwrap());
        assert_eq!(plan_at(&state, NOW).vips[&ip].reason, Reason::LeaderStays, "{address}");
    }
}

#[test]
fn only_interface_with_on_link_prefix_receives_neighbor_solicitations() {
    let (mut state, mut own) = (state(NodeCount(1), &[Vip::without_leader()], at(NOW)), report(0));
    let net = "2001:db8::/64".parse().unwrap();
    let prefixes = vec![AdvertisedPrefix {
        net,
        valid_until: i64::MAX,
        preferred_until: i64::MAX,
        router: "fe80::1".parse().unwrap(),
    }];
    own.links.push(LinkReport { name: "eth1".to_owned(), prefixes, ..own.links[0].clone() });
    state.set_own_report(&own);
    become_node(&mut state, 0);
    let ip: IpAddr = "2001:db8::7".parse().unwrap();
    state.objects.vip_leases.insert(ip, vip_lease(0, None, 0));
    assert_eq!(solicitation_links(&state), [(ip, ["eth1".to_owned()].into())].into());
}

#[test]
fn obstacles_distinguish_missing_endpoint_from_interface_faults() {
    let mut state = state(NodeCount(3), &[Vip::without_leader()], at(NOW));
    use_passthrough(&mut state, 0);
    state.objects.services.get_mut(&service(0)).unwrap().traffic_policy = TrafficPolicy::Local;
    place_pods(&mut state, 0, &[1, 2], at(NOW));
    link(&mut state, 1).up = false;
    link(&mut state, 2).addresses.clear();
    let verdicts = Verdicts::of(&state, &ElectionSettings::default(), at(NOW));
    let index = CandidateIndex::new(PolicyIndex::new(&state), verdicts.into());
    assert_eq!(
        index.obstacles(&Resolver::on_node(&state).services_on(vip(0), &state.objects.vip_leases[&vip(0)])),
        [("n0", Obstacle::NoEndpoint), ("n1", Obstacle::LinkDown), ("n2", Obstacle::NoLink)]
    );
}

#[test]
fn node_with_silent_agent_keeps_its_vip_but_gets_no_other() {
    let mut state = state(NodeCount(2), &[Vip::with_leader(1), Vip::without_leader()], at(NOW));
    link(&mut state, 0).up = false;
    state.membership.datapaths_mut().insert(node(1), DatapathHealth { is_agent_silent: true, ..Default::default() });
    assert_eq!([0, 1].map(|n| decision(&state, n).reason), [Reason::LeaderStays, Reason::NoCandidate]);
}

#[test]
fn cilium_gateway_with_local_policy_needs_no_endpoint() {
    let mut state = state(NodeCount(1), &[Vip::with_leader(0)], at(NOW));
    use_passthrough(&mut state, 0);
    let gateway = state.objects.services.get_mut(&service(0)).unwrap();
    gateway.traffic_policy = TrafficPolicy::Local;
    gateway.labels.insert(names::CILIUM_GATEWAY_LABEL.to_owned(), "web".to_owned());
    assert_eq!(decision(&state, 0).reason, Reason::LeaderStays);
}

#[test]
fn unrelated_partition_does_not_exclude_leader_that_suspects_backend_node() {
    let mut state = state(NodeCount(5), &[Vip::with_leader(1)], at(NOW));
    place_pods(&mut state, 0, &[2], at(NOW));
    let heartbeats = state.membership.heartbeats_mut();
    heartbeats.get_mut(&node(1)).unwrap().report.reachability.suspects.insert(node(2));
    heartbeats.get_mut(&node(3)).unwrap().report.reachability.partitioned_from.insert(node(4));
    assert_eq!(decision(&state, 0).reason, Reason::LeaderStays);
}

#[test]
fn address_that_is_not_reported_yet_puts_vip_on_local_interface() {
    let mut state = state(NodeCount(2), &[Vip::with_leader(0)], at(NOW));
    state.host.links.get_mut("eth0").unwrap().addresses = vec!["192.0.2.200/23".parse().unwrap()];
    let policies = PolicyIndex::new(&state);
    let on_vip = Resolver::on_node(&state).services_on(vip(0), &state.objects.vip_leases[&vip(0)]);
    assert!(policies.own_links(vip(0), &policies.select(&on_vip).unwrap(), true).contains("eth0"));
}
