use std::{net::Ipv4Addr, sync::Arc};

use proptest::prelude::*;

use super::*;
use crate::{
    election::Election,
    forwarding::Forwarding,
    ipam::fixtures,
    state::{
        Condition, Lease, Moment, Protocol, ServicePort, SliceEndpoints, StateEvent, VipLease, WatchUpdate,
        endpoint_slices::{SliceEndpoint, SlicePort},
        limits::Resource,
    },
};

/// Services 0 to 7 are in one namespace, and the others in a second one. A lower number means an older Service.
fn name(n: u8) -> ObjectName {
    ObjectName { namespace: format!("team-{}", n / 8), name: format!("s{n}") }
}

fn vip(n: u8) -> IpAddr {
    [10, 0, 0, n].into()
}

fn service(n: u8, ports: u16) -> Service {
    let port = |port: u16| ServicePort { name: format!("p{port}"), protocol: Protocol::Tcp, port, node_port: None };
    let ports = (1..=ports).map(port).collect();
    Service { uid: n.to_string(), created: n.into(), load_balancer: true, ports, ..Service::default() }
}

fn put(state: &mut ClusterState, n: u8, service: Service) {
    let lease = Lease::Vip { ip: vip(n), lease: VipLease { services: [name(n)].into(), ..VipLease::default() } };
    state.apply(StateEvent::Services(WatchUpdate::Apply(name(n), service)), Moment::default());
    state.apply(StateEvent::Leases(WatchUpdate::Apply(n.to_string(), lease)), Moment::default());
    state.admit();
}

fn put_slice(state: &mut ClusterState, n: u8, ports: u16, endpoints: u32) {
    let port = |port: u16| SlicePort { name: format!("p{port}"), protocol: Protocol::Tcp, port };
    let endpoint = |index: u32| SliceEndpoint {
        ip: Ipv4Addr::from_bits(0x0AF4_0000 + index).into(),
        node: Some("n1".to_owned()),
        pod: None,
        conditions: crate::state::EndpointConditions::new(Some(true), None, None),
    };
    let (ports, endpoints) = ((1..=ports).map(port).collect(), (0..endpoints).map(endpoint).collect());
    let slice = SliceEndpoints { service: name(n), ports, endpoints };
    state.apply(StateEvent::EndpointSlices(WatchUpdate::Apply(name(n), slice)), Moment::default());
    state.admit();
}

fn exceeded(state: &ClusterState, n: u8) -> Option<(Resource, Scope)> {
    let limit = state.admission.over_limit(state.objects.services.get(&name(n))?)?.limit;
    Some((limit.resource, limit.scope))
}

fn limit_condition() -> Condition {
    Condition {
        kind: names::CONDITION_IPAM.to_owned(),
        status: false,
        reason: StatusReason::LimitExceeded.name().to_owned(),
        message: String::new(),
        observed_generation: None,
        last_transition: None,
    }
}

fn plan(state: &ClusterState) -> Forwarding {
    crate::plan::tests::forwarding(state, &Election::default())
}

fn hosts(count: u32) -> Option<Vec<ipnet::IpNet>> {
    Some((0..count).map(|n| IpAddr::from(Ipv4Addr::from_bits(2 * n)).into()).collect())
}

#[test]
fn service_with_too_many_ports_is_passed_through_without_map_entries() {
    let mut state = ClusterState::new("n1");
    put(&mut state, 0, service(0, 8_200));
    put_slice(&mut state, 0, 8_200, 1);
    assert_eq!(exceeded(&state, 0), Some((Resource::Ports, Scope::Service)));
    let plan = plan(&state);
    assert!(plan.services.is_empty() && plan.vips[&vip(0)].passthrough);
    assert!(plan.backends_of(vip(0)).any(|backend| backend.has_endpoints), "BGP must advertise the VIP");
    assert!(matches!(crate::state::Resolver::new(&state).port_modes(&name(0))[..], [Some(_)]));
}

#[test]
fn source_ranges_of_refused_service_fail_closed() {
    let mut state = ClusterState::new("n1");
    put(&mut state, 0, Service { source_ranges: hosts(65_535), ..service(0, 1) });
    assert_eq!(exceeded(&state, 0), Some((Resource::SourceRanges, Scope::Service)));
    // A Service in passthrough mode on the same VIP must not open the refused Service's ports.
    let annotations = [(names::FORWARDING_ANNOTATION.to_owned(), "passthrough".to_owned())].into();
    let mut other = Service { annotations, ..service(1, 2) };
    other.ports.remove(0);
    state.objects.services.insert(name(1), other);
    state.objects.vip_leases.get_mut(&vip(0)).unwrap().services.insert(name(1));
    let plan = plan(&state);
    assert!(!plan.vips[&vip(0)].passthrough);
    assert!(plan.backends_of(vip(0)).all(|backend| backend.service == name(1)));
}

fn denying(count: u32, service: Service) -> Service {
    let annotations = [(names::SOURCE_RANGES_POLICY_ANNOTATION.to_owned(), "deny".to_owned())].into();
    Service { annotations, source_ranges: hosts(count), ..service }
}

#[test]
fn deny_list_counts_once_for_all_ports_and_services() {
    let mut state = ClusterState::new("n1");
    (0..6).for_each(|n| put(&mut state, n, denying(10_000, service(n, 3))));
    put(&mut state, 6, denying(14_576, service(6, 3)));
    assert_eq!(plan(&state).services.len(), 7 * 3);
    put(&mut state, 7, denying(1, service(7, 3)));
    assert_eq!(exceeded(&state, 7), Some((Resource::SourceRanges, Scope::Namespace)));
}

#[test]
fn service_that_stops_sharing_its_list_displaces_no_other() {
    let mut state = ClusterState::new("n1");
    (0..2).for_each(|n| put(&mut state, n, denying(13_000, service(n, 1))));
    put(&mut state, 0, denying(12_999, service(0, 1)));
    assert_eq!([0, 1].map(|n| exceeded(&state, n).is_some()), [true, false]);
}

#[test]
fn service_is_passed_through_only_if_detected_proxy_admits_same_clients() {
    let v6: IpAddr = "2001:db8::1".parse().unwrap();
    let allowing = |ranges: &[&str]| Service {
        source_ranges: Some(ranges.iter().map(|range| range.parse().unwrap()).collect()),
        ..service(0, 2_100)
    };
    let both = || allowing(&["192.0.2.1/32", "2001:db8:1::/48"]);
    let other_proxy = Service {
        labels: [(names::PROXY_NAME_LABEL.into(), "other".into())].into(),
        annotations: [(names::FORWARDING_ANNOTATION.into(), "dsr".into())].into(),
        ..both()
    };
    // No proxy, kube-proxy, Cilium, both, and Cilium with its check disabled.
    let proxies = [(false, None), (true, None), (false, Some(true)), (true, Some(true)), (false, Some(false))];
    for (what, service, expected) in [
        ("all clients", allowing(&["0.0.0.0/0", "::/0"]), [true; 5]),
        ("both families", both(), [false, true, true, true, false]),
        ("one family", allowing(&["192.0.2.1/32"]), [false, false, true, false, false]),
        ("deny list", denying(1, both()), [false, false, true, false, false]),
        ("too long for Cilium", denying(32, both()), [false; 5]),
        ("annotation", Service { has_annotated_ranges: true, ..both() }, [false; 5]),
        ("external IP", Service { external_ips: [v6].into(), ..both() }, [false; 5]),
        ("invalid range", Service { bad_source_ranges: vec!["010.0.0.0/8".into()], ..both() }, [false; 5]),
        ("other proxy", other_proxy, [false; 5]),
    ] {
        let passed = proxies.map(|(has_kube_proxy, cilium)| {
            let mut state = ClusterState::new("n1");
            state.membership.heartbeats_mut().entry("n2".into()).or_default().report.uses_kube_proxy = has_kube_proxy;
            state.objects.nodes.entry("n2".into()).or_default();
            (state.objects.cilium.replaces_kube_proxy, state.objects.cilium.checks_source_ranges) =
                (cilium.is_some(), cilium == Some(true));
            state.objects.vip_leases.insert(v6, VipLease { services: [name(0)].into(), ..VipLease::default() });
            put(&mut state, 0, service.clone());
            plan(&state).vips[&vip(0)].passthrough
        });
        assert_eq!(passed, expected, "{what}");
    }
}

#[test]
fn cilium_on_health_port_of_kube_proxy_enforces_deny_list() {
    let mut state = ClusterState::new("n1");
    state.membership.heartbeats_mut().entry("n2".into()).or_default().report.uses_kube_proxy = true;
    state.objects.nodes.entry("n2".into()).or_default();
    state.objects.cilium.replaces_kube_proxy = true;
    state.objects.cilium.checks_source_ranges = true;
    state.objects.cilium.serves_kube_proxy_health = true;
    put(&mut state, 0, denying(1, service(0, 2_100)));
    assert!(plan(&state).vips[&vip(0)].passthrough);
}

#[test]
fn message_omits_passthrough_if_it_would_admit_all_clients() {
    let restricted = Service { source_ranges: hosts(1), ..service(0, 3_000) };
    let external = Service { external_ips: [vip(0)].into(), ..restricted.clone() };
    let other_family = Service { source_ranges: Some(["2001:db8::/32".parse().unwrap()].into()), ..restricted.clone() };
    for (service, is_suggested) in [(restricted, true), (external, false), (other_family, false)] {
        let mut state = ClusterState::new("n1");
        put(&mut state, 0, service);
        let message = state.admission.over_limit(&state.objects.services[&name(0)]).unwrap().to_string();
        assert_eq!(message.contains(names::FORWARDING_ANNOTATION), is_suggested, "{message}");
    }
}

#[test]
fn message_asks_for_allow_list_if_passthrough_alone_would_not_help() {
    for has_annotated_ranges in [false, true] {
        let mut state = ClusterState::new("n1");
        put(&mut state, 0, Service { source_ranges: hosts(1), has_annotated_ranges, ..service(0, 3_000) });
        let message = state.admission.over_limit(&state.objects.services[&name(0)]).unwrap().to_string();
        assert_eq!(message.contains("spec.loadBalancerSourceRanges"), has_annotated_ranges, "{message}");
    }
}

#[test]
fn older_service_that_grows_is_refused_and_stays_so_after_restart() {
    let mut state = ClusterState::new("n1");
    put(&mut state, 0, service(0, 1));
    (1..=5).for_each(|n| put(&mut state, n, service(n, 2_040)));
    put(&mut state, 0, service(0, 100));
    assert_eq!((exceeded(&state, 0), exceeded(&state, 5)), (Some((Resource::Ports, Scope::Namespace)), None));

    // An agent that starts before the condition is written refuses the newest Service, until it sees the condition.
    state.admission = Arc::default();
    state.admit();
    assert_eq!((exceeded(&state, 0).is_some(), exceeded(&state, 5).is_some()), (false, true));
    put(&mut state, 0, Service { conditions: vec![limit_condition()], ..service(0, 100) });
    assert_eq!((exceeded(&state, 0).is_some(), exceeded(&state, 5).is_some()), (true, false));

    put(&mut state, 5, service(5, 1));
    assert_eq!(exceeded(&state, 0), None, "there is room now");
}

#[test]
fn allocator_reports_exceeded_limit_unless_service_requests_passthrough() {
    for (mode, reason) in [("dsr", "LimitExceeded"), ("passthrough", "Satisfied")] {
        let mut state = fixtures::state([("p", fixtures::pool(&["10.0.0.0/28"]))]);
        let annotations = [(names::FORWARDING_ANNOTATION.to_owned(), mode.to_owned())].into();
        let rtp = Service { ports: service(0, 3_000).ports, annotations, ..fixtures::service() };
        state.objects.services.insert(fixtures::name("rtp"), rtp);
        fixtures::settle(&mut state);
        assert!(state.admit());
        fixtures::settle(&mut state);
        assert_eq!(fixtures::condition(&state, "rtp").0, reason);
        assert_eq!(fixtures::shown(&state, "rtp").len(), 1);
    }
}

#[test]
fn slice_is_expanded_only_while_its_service_can_have_vip() {
    let mut state = ClusterState::new("n1");
    put_slice(&mut state, 0, 2, 3);
    assert!(state.objects.endpoints.is_empty());
    assert_eq!(state.objects.endpoint_addresses(&name(0)).count(), 3);
    put(&mut state, 0, service(0, 2));
    assert_eq!(state.objects.endpoints[&name(0)].len(), 6);
    put(&mut state, 0, Service { load_balancer: false, ..service(0, 2) });
    assert!(state.objects.endpoints.is_empty());
}

#[test]
fn oversized_slice_is_expanded_for_one_port() {
    let mut state = ClusterState::new("n1");
    put(&mut state, 0, service(0, 1));
    put_slice(&mut state, 0, 20_000, 1_000);
    assert_eq!(state.objects.endpoints[&name(0)].len(), 1_000);
    assert_eq!(exceeded(&state, 0), Some((Resource::Endpoints, Scope::Service)));
}

#[test]
fn endpoints_beyond_namespace_limit_are_admitted_once_there_is_room() {
    let mut state = ClusterState::new("n1");
    for n in [1, 2, 3, 0, 8] {
        put(&mut state, n, service(n, 30));
        put_slice(&mut state, n, 30, 1_000);
    }
    let refused = |state: &ClusterState| [0, 1, 2, 3, 8].map(|n| exceeded(state, n));
    assert_eq!(refused(&state), [Some((Resource::Endpoints, Scope::Namespace)), None, None, None, None]);
    put_slice(&mut state, 3, 30, 1);
    assert_eq!(refused(&state), [None; 5]);
    assert_eq!(state.objects.endpoints[&name(0)].len(), 30_000);
}

#[test]
fn node_follows_allocator_on_which_service_exceeds_endpoint_limit() {
    // This node receives the slice of Service 0 last. The allocator has received that of Service 3 last.
    for is_condition_first in [false, true] {
        let mut state = ClusterState::new("n1");
        let refused_by_allocator = Service { conditions: vec![limit_condition()], ..service(3, 30) };
        for n in [1, 2, 3, 0] {
            put(
                &mut state,
                n,
                if n == 3 && is_condition_first { refused_by_allocator.clone() } else { service(n, 30) },
            );
            put_slice(&mut state, n, 30, 1_000);
        }
        if !is_condition_first {
            put(&mut state, 3, refused_by_allocator);
        }
        assert_eq!([0, 1, 2, 3].map(|n| exceeded(&state, n).is_some()), [false, false, false, true]);
        assert_eq!([0, 3].map(|n| state.objects.endpoints[&name(n)].len()), [30_000, 1_000]);
    }
}

#[test]
fn passthrough_service_leaves_endpoint_limit_to_dsr_service() {
    let mut state = ClusterState::new("n1");
    let annotations = [(names::FORWARDING_ANNOTATION.to_owned(), "passthrough".to_owned())].into();
    put(&mut state, 3, Service { annotations, ..service(3, 30) });
    (0..3).for_each(|n| put(&mut state, n, service(n, 30)));
    (0..4).rev().for_each(|n| put_slice(&mut state, n, 30, 1_000));
    assert_eq!([0, 1, 2, 3].map(|n| exceeded(&state, n).is_some()), [false, false, false, true]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn admitted_services_fit_and_are_displaced_only_by_own_growth(
        changes in prop::collection::vec((0_u8..16, 1_000_u16..2_200, 0_u32..12), 20..40),
    ) {
        let mut state = ClusterState::new("n1");
        for (n, ports, ranges) in changes {
            let before = state.admission.admitted.clone();
            put(&mut state, n, Service { source_ranges: hosts(ranges * 700).filter(|_| ranges > 6), ..service(n, ports) });
            let admitted = &state.admission.admitted;
            prop_assert!(before.keys().all(|other| *other == name(n) || admitted.contains_key(other)));
            let ports: usize = admitted.values().map(|usage| usage.ports).sum();
            // Services share equal lists, and the lists of this test are equal if their lengths are.
            let ranges: usize = BTreeSet::from_iter(admitted.values().map(|usage| usage.ranges)).into_iter().sum();
            let maximum = |resource| Limit { resource, scope: Scope::Cluster }.maximum();
            prop_assert!(ports <= maximum(Resource::Ports) && ranges <= maximum(Resource::SourceRanges));
        }
    }
}

#[test]
fn port_ranges_without_room_leave_declared_ports_admitted() {
    for (ports, entries) in [(2_046, 2_048), (2_047, 2_047)] {
        let (mut state, mut service) = (ClusterState::default(), service(0, ports));
        service.annotations.insert(names::PORTS_ANNOTATION.to_owned(), "all".to_owned());
        put(&mut state, 0, service);
        assert_eq!((exceeded(&state, 0), plan(&state).services.len()), (None, entries));
    }
}
