//! Tests of the plan for port ranges and egress, and of the combinations that are refused.

use super::*;
use crate::{
    forwarding::whole_ip::egress_sources,
    health::egress::egress_problems,
    ipam::fixtures::pool,
    names::{EGRESS_ANNOTATION, FORWARDING_ANNOTATION, PORTS_ANNOTATION},
    state::{
        DefaultHop, Family, HypervisorFirewall, Ingress, Moment, Resolver, StateEvent, TrafficPolicy, WatchUpdate,
        endpoint_slices::SliceEndpoints,
        whole_ip::{Refusal, WholeIp},
    },
};

/// Returns a cluster in which shop/web has both annotations, a pod on n1, and an unready pod on n2.
fn annotated() -> (ClusterState, Election) {
    let (mut state, election) = cluster();
    state.objects.pools.insert("lan".into(), Pool { allow_egress: true, ..pool(&["10.25.150.0/24"]) });
    let unready = Endpoint { ready: false, serving: false, ..endpoint("n2", "10.244.2.5") };
    state.objects.endpoints.insert(web(), vec![endpoint("n1", "10.244.1.5"), unready].into());
    service(&mut state).ingress = vec![Ingress { ip: VIP, ip_mode: None }];
    annotate(&mut state, PORTS_ANNOTATION, "10000-20000/UDP");
    annotate(&mut state, EGRESS_ANNOTATION, "true");
    (state, election)
}

fn service(state: &mut ClusterState) -> &mut Service {
    state.objects.services.get_mut(&web()).unwrap()
}

fn annotate(state: &mut ClusterState, key: &str, value: &str) {
    service(state).annotations.insert(key.into(), value.into());
}

fn wildcards(plan: &Forwarding) -> Vec<Protocol> {
    plan.services.keys().filter(|frontend| frontend.is_wildcard()).map(|frontend| frontend.protocol).collect()
}

/// Returns why the ranges and egress are refused after `change`, and checks that the declared port is still served.
fn refusals(change: impl FnOnce(&mut ClusterState)) -> [Option<Refusal>; 2] {
    let (mut state, election) = annotated();
    change(&mut state);
    let whole = WholeIp::of(Resolver::new(&state), state.objects.named_service(&web()).unwrap(), VIP).unwrap();
    let plan = plan(&state, &election);
    assert!(backend(&state, &election).has_endpoints);
    assert_eq!(wildcards(&plan).is_empty(), whole.ranges.is_err() && whole.egress.is_err());
    assert!(whole.egress.is_ok() || egress_sources(&plan.local_services()).is_empty());
    [whole.ranges.err(), whole.egress.err()]
}

#[test]
fn range_of_any_size_needs_one_frontend_per_protocol() {
    let (mut state, election) = annotated();
    annotate(&mut state, EGRESS_ANNOTATION, "false");
    for (ranges, expected) in [("5/UDP", &[Protocol::Udp][..]), ("all", &[Protocol::Tcp, Protocol::Udp]), ("", &[])] {
        annotate(&mut state, PORTS_ANNOTATION, ranges);
        assert_eq!(wildcards(&plan(&state, &election)), expected);
    }
}

#[test]
fn unready_pod_has_egress_but_gets_no_new_flows() {
    let (mut state, election) = annotated();
    state.set_node_name("n2".to_owned());
    let plan = plan(&state, &election);
    assert_eq!(egress_sources(&plan.local_services())[&ip("10.244.2.5")].vip, VIP);
    for backend in plan.services.values() {
        assert_eq!(backend.weights, weights(&[("n1", 1)]));
        assert_eq!(backend.whole_ip.as_ref().unwrap().pod_nodes, ["n1".into(), "n2".into()].into());
    }
}

#[test]
fn connected_subnets_without_vip_are_excluded_from_egress() {
    let (mut state, election) = annotated();
    let link = state.host.links.get_mut("eth0").unwrap();
    link.addresses.extend(["192.168.5.1/24", "192.168.5.2/24", "192.0.2.9/32", "fd00::1/64"].map(net));
    let plan = plan(&state, &election);
    let source = egress_sources(&plan.local_services())[&ip("10.244.1.5")];
    assert_eq!(source.settings.other_subnets, [net("192.168.5.0/24")]);
}

#[test]
fn egress_uses_interface_on_which_prefix_of_vip_is_advertised() {
    let (mut state, election) = annotated();
    let vip = paths::advertise_prefix(&mut state);
    state.objects.pools.insert("lan".into(), Pool { allow_egress: true, ..pool(&["2001:db8::/120"]) });
    state.objects.endpoints.insert(web(), vec![endpoint("n1", "fd00:244::5")].into());
    service(&mut state).ingress = vec![Ingress { ip: vip, ip_mode: None }];
    claim(&mut state, vip, [web()]);
    let plan = plan(&state, &election);
    let source = egress_sources(&plan.local_services())[&ip("fd00:244::5")];
    assert_eq!(plan.vips[&source.vip].link.as_deref(), Some("eth0"));
}

/// Kubernetes lists a pod that lacks the named `targetPort` in an EndpointSlice without ports.
#[test]
fn pod_without_target_port_has_egress_but_gets_no_new_flows() {
    let (mut state, election) = annotated();
    let front = SliceEndpoints::of(web(), vec![endpoint("n2", "10.244.2.5")]);
    let sender = SliceEndpoints { ports: Vec::new(), ..SliceEndpoints::of(web(), vec![endpoint("n1", "10.244.1.6")]) };
    for (name, slice) in [("front", front), ("sender", sender)] {
        let update = WatchUpdate::Apply(ObjectName { name: name.into(), ..web() }, slice);
        assert!(state.apply(StateEvent::EndpointSlices(update), Moment::default()).reconciles(), "{name}");
    }
    let plan = plan(&state, &election);
    assert_eq!(egress_sources(&plan.local_services())[&ip("10.244.1.6")].vip, VIP);
    for backend in plan.services.values() {
        assert_eq!(backend.weights, weights(&[("n2", 1)]));
        assert!(backend.local.values().all(|takes_new| !takes_new));
    }
}

#[test]
fn pod_in_two_services_uses_ip_of_older_one() {
    let (mut state, election) = annotated();
    let (other, other_vip) = (ObjectName { name: "other".into(), ..web() }, ip("10.25.150.9"));
    state.objects.endpoints.insert(other.clone(), vec![endpoint("n1", "10.244.1.5")].into());
    claim(&mut state, other_vip, [other.clone()]);
    for (created, expected) in [(1, VIP), (-1, other_vip)] {
        let ingress = vec![Ingress { ip: other_vip, ip_mode: None }];
        let second = Service { created, ingress, ..service(&mut state).clone() };
        state.objects.services.insert(other.clone(), second);
        assert_eq!(egress_sources(&plan(&state, &election).local_services())[&ip("10.244.1.5")].vip, expected);
    }
}

#[test]
fn shared_ip_node_endpoint_and_passthrough_refuse_both_features() {
    assert_eq!(refusals(|_| {}), [None, None]);
    let both = |refusal: Refusal| [Some(refusal.clone()), Some(refusal)];
    let other = ObjectName { name: "other".into(), ..web() };
    assert_eq!(refusals(|state| claim(state, VIP, [web(), other])), both(Refusal::SharedIp(VIP)));
    for node_ip in ["10.25.0.3", "10.244.1.1"] {
        let with_host_network = |state: &mut ClusterState| {
            state.host.addresses.insert(ip("10.244.1.1"));
            state.objects.endpoints.insert(web(), vec![endpoint("n1", "10.244.1.5"), endpoint("n1", node_ip)].into());
        };
        assert_eq!(refusals(with_host_network), both(Refusal::NodeEndpoint(ip(node_ip))));
    }
    let passthrough = refusals(|state| annotate(state, FORWARDING_ANNOTATION, "passthrough"));
    assert!(matches!(passthrough, [Some(Refusal::Passthrough(_)), Some(Refusal::Passthrough(_))]));
}

#[test]
fn refusal_of_one_feature_keeps_other() {
    assert!(matches!(refusals(|state| annotate(state, PORTS_ANNOTATION, "9-8")), [Some(Refusal::Ranges(_)), None]));
    assert_eq!(refusals(|state| annotate(state, EGRESS_ANNOTATION, "yes")), [None, Some(Refusal::NotBoolean)]);
    let forbid = |state: &mut ClusterState| state.objects.pools.get_mut("lan").unwrap().allow_egress = false;
    assert_eq!(refusals(forbid), [None, Some(Refusal::Pool("lan".into()))]);
    assert_eq!(refusals(|state| state.objects.pools.clear()), [None, Some(Refusal::NoPool(VIP))]);
    let overlap = |state: &mut ClusterState| {
        let older = Pool { created: -1, ..pool(&["10.25.150.0/24"]) };
        state.objects.pools.insert(format!("{}lan", crate::names::CILIUM_PREFIX), older);
    };
    assert_eq!(refusals(overlap), [None, Some(Refusal::NoPool(VIP))]);
    let restrict = |state: &mut ClusterState| service(state).source_ranges = Some(vec![net("192.0.2.0/24")]);
    assert_eq!(refusals(restrict), [None, Some(Refusal::SourceRanges)]);
}

#[test]
fn egress_is_refused_for_pods_on_nine_nodes() {
    let on_nodes = |count: u8| {
        refusals(|state| {
            let pods = (1..=count).map(|n| endpoint(&format!("n{n}"), &format!("10.244.{n}.5")));
            state.objects.endpoints.insert(web(), pods.collect());
            (4..=count).for_each(|n| state.membership.insert_heartbeat(format!("n{n}"), Heartbeat::default()));
        })
    };
    assert_eq!([on_nodes(8), on_nodes(9)], [[None, None], [None, Some(Refusal::TooManyNodes)]]);
}

#[test]
fn default_route_that_bypasses_egress_is_reported() {
    let (mut state, election) = annotated();
    state.host.tunnels.insert("wg0".to_owned());
    let (router, n2) = (Some(ip("10.25.255.254")), state.addresses_of_node("n2").next());
    for (family, link, gateway, fact) in [
        (Family::V4, "eth0", router, None),
        (Family::V4, "eth0", None, None),
        (Family::V6, "wg0", None, None),
        (Family::V4, "wg0", None, Some("wg0")),
        (Family::V4, "eth7", router, Some("--interface")),
        (Family::V4, "eth0", n2, Some("n2")),
    ] {
        state.host.link_table.default_hops = vec![DefaultHop { family, link: link.to_owned(), gateway }];
        match (&egress_problems(&state, &plan(&state, &election), Moment::default())[..], fact) {
            ([], None) => {}
            ([problem], Some(fact)) => assert!(problem.message.contains(fact), "{problem:?}"),
            other => panic!("{family} route through {link}: {other:?}"),
        }
    }
}

#[test]
fn routed_vip_behind_hypervisor_firewall_needs_single_next_hop() {
    let (mut state, election) = annotated();
    state.host.links.values_mut().for_each(|link| link.addresses.clear());
    let is_reported = |state: &ClusterState| {
        let mut plan = plan(state, &election);
        plan.vips.get_mut(&VIP).unwrap().leader = None;
        !egress_problems(state, &plan, Moment::default()).is_empty()
    };
    assert!(!is_reported(&state));
    state.host.hypervisor_firewall = HypervisorFirewall::Connections;
    service(&mut state).traffic_policy = TrafficPolicy::Local;
    assert!(is_reported(&state), "two nodes have pods");
    let mut silenced = state.clone();
    annotate(&mut silenced, crate::names::TRAFFIC_CHECK_ANNOTATION, "disabled");
    assert!(!is_reported(&silenced));
    state.objects.endpoints.insert(web(), vec![endpoint("n1", "10.244.1.5")].into());
    assert!(!is_reported(&state));
    service(&mut state).traffic_policy = TrafficPolicy::Cluster;
    assert!(is_reported(&state));
}

#[test]
fn endpoint_cannot_make_default_gateway_part_of_cluster() {
    let (mut state, election) = annotated();
    state.host.gateways.insert(ip("10.25.255.254"));
    let listed = vec![endpoint("n2", "10.25.255.254"), endpoint("n2", "172.16.0.5")];
    state.objects.endpoints.insert(ObjectName { name: "other".into(), ..web() }, listed.into());
    let sources = plan(&state, &election).sources;
    assert_eq!(["10.25.255.254/32", "172.16.0.5/32"].map(|ip| sources.contains_key(&net(ip))), [false, true]);
}

#[test]
fn pod_cidr_that_overlaps_lan_is_not_part_of_cluster() {
    for cidr in ["10.25.0.0/16", "10.25.255.0/24", "10.0.0.0/8"] {
        let (mut state, election) = annotated();
        state.objects.nodes.get_mut("n3").unwrap().pod_cidrs = vec![net(cidr)];
        assert!(!plan(&state, &election).members().any(|net| net.contains(&ip("10.25.255.254"))), "{cidr}");
    }
}

/// The gateway is outside the nodes' subnet, as with an `onlink` route.
#[test]
fn gateway_in_pod_cidr_is_reported() {
    let (mut state, election) = annotated();
    let gateway = Some(ip("10.244.3.1"));
    state.host.link_table.default_hops = vec![DefaultHop { family: Family::V4, link: "eth0".to_owned(), gateway }];
    let problems = egress_problems(&state, &plan(&state, &election), Moment::default());
    assert!(matches!(&problems[..], [problem] if problem.message.contains("10.244.3.0/24")), "{problems:?}");
}
