//! Tests of the routes to an IP in the nodes' subnet that another host may use.

use super::*;
use crate::{
    election::{ElectionSettings, announceable::AnnounceableCheck},
    health::vips::{BgpResult, VipCheck},
    state::{ConflictingHost, LinkReport, Mac, Resolver},
};

const SESSION: &str = "home/main/router";

/// Returns the state of n1, in which `ip` is assigned to s1 but not yet in its status.
fn with_new_ip(ip: IpAddr) -> ClusterState {
    let (mut state, _) = cluster("n1", 1);
    let addresses = ["10.9.0.200/24", "fd00:9::200/64"].map(|net| net.parse().unwrap()).into();
    let link =
        LinkReport { name: "eth0".into(), mac: Mac::default(), mtu: 1_500, addresses, up: true, prefixes: vec![] };
    let report = &mut state.membership.heartbeats_mut().get_mut("n1").unwrap().report;
    report.links = vec![link];
    report.bgp_sessions.insert(SESSION.to_owned(), ReportedSession::Established);
    let lease = state.objects.vip_leases.remove(&vip(1)).unwrap();
    state.objects.vip_leases.insert(ip, lease.as_ref().clone());
    state.objects.services.get_mut(&service("s1")).unwrap().ingress.clear();
    let pod = endpoint(Some("n1".to_owned()), true);
    let pods = vec![Endpoint { ip: "fd00:1::1".parse().unwrap(), ..pod.clone() }, pod];
    state.objects.endpoints.insert(service("s1"), pods.into());
    state.objects.bgp.clusters.get_mut("home").unwrap().addresses_on_link = true;
    state
}

fn add_conflict(state: &mut ClusterState, ip: IpAddr) {
    let host = ConflictingHost { mac: Mac([2, 0, 0, 0, 0, 9]), node: "n1".into(), link: "eth0".into() };
    state.objects.vip_leases.get_mut(&ip).unwrap().conflict = Some(host);
}

/// Whether n1 has a route for `ip`. The session, [`HOST_LINK`] and the reported advertisers must agree.
fn has_route(state: &ClusterState, ip: IpAddr) -> bool {
    let plan = plan(state, &forwarding_plan(state), NOW).unwrap();
    let has_route = plan.sessions[SESSION].routes.prefixes.keys().any(|net| net.contains(&ip));
    assert_eq!(plan.host_link.unwrap().addresses.contains(&ip), has_route);
    assert_eq!(RouteCheck::new(state, NOW).advertisers(ip).contains("n1"), has_route);
    has_route
}

#[test]
fn new_ip_gets_no_route_until_probes_find_no_other_host() {
    for ip in [vip(1), "fd00:9::1".parse().unwrap()] {
        for aggregation in [BTreeMap::new(), [(Family::V4, 28), (Family::V6, 124)].into()] {
            let mut state = with_new_ip(ip);
            state.objects.bgp.advertisements.get_mut("services").unwrap().services[0].aggregation = aggregation;
            assert!(!has_route(&state, ip), "{ip} is being probed");
            add_conflict(&mut state, ip);
            assert!(!has_route(&state, ip), "{ip} belongs to another host");
            state.objects.vip_leases.get_mut(&ip).unwrap().holder = Some("n1".to_owned());
            assert!(has_route(&state, ip), "{ip} is announced");
        }
    }
}

#[test]
fn new_ip_that_no_node_probes_gets_route_without_status() {
    let mut state = with_new_ip(vip(1));
    state.objects.policies.insert("silent".to_owned(), Default::default());
    assert!(has_route(&state, vip(1)));
}

#[test]
fn published_ip_keeps_route_despite_conflict() {
    for is_external in [false, true] {
        let mut state = with_new_ip(vip(1));
        add_conflict(&mut state, vip(1));
        let web = state.objects.services.get_mut(&service("s1")).unwrap();
        if is_external {
            web.external_ips = [vip(1)].into();
        } else {
            web.ingress = vec![Ingress { ip: vip(1), ip_mode: None }];
        }
        state.objects.bgp.advertisements.get_mut("services").unwrap().services[0].external_ips = true;
        assert!(has_route(&state, vip(1)));
    }
}

#[test]
fn ip_of_other_host_is_neither_served_nor_reported_as_advertised() {
    let mut state = with_new_ip(vip(1));
    add_conflict(&mut state, vip(1));
    let forwarding = forwarding_plan(&state);
    assert!(forwarding.services.is_empty() && forwarding.vips[&vip(1)].is_taken);
    let announceable = AnnounceableCheck::new(Resolver::new(&state), NOW, &ElectionSettings::default());
    assert_eq!(VipCheck::new(&state, &announceable).check(vip(1), &service("s1")).route, BgpResult::Unwanted);
}
