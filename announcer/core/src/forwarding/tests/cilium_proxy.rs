//! Tests that the Services of Cilium Gateways and Ingresses are recognized by their labels, regardless of their
//! EndpointSlices.

use crate::{
    election::{ElectionSettings, local_endpoints::serving_nodes},
    forwarding::{
        tests::{VIP, claim, cluster, endpoint, plan, web},
        *,
    },
    plan::Plan,
    state::{Endpoint, Ingress, Moment, ProxyState, Resolver, TrafficPolicy},
};

const LABELS: [(&str, &str); 2] = [("io.cilium.gateway/owning-gateway", "home"), ("cilium.io/ingress", "true")];

/// Builds a cluster with a dual-stack Service that has the given label and `externalTrafficPolicy: Local`.
fn labelled((key, value): (&str, &str), endpoints: Vec<Endpoint>) -> (ClusterState, Election) {
    let (mut state, election) = cluster();
    claim(&mut state, "2001:db8::222".parse().unwrap(), [web()]);
    let service = state.objects.services.get_mut(&web()).unwrap();
    service.labels.insert(key.to_owned(), value.to_owned());
    (service.traffic_policy, service.health_check_node_port) = (TrafficPolicy::Local, Some(31_000));
    service.ingress.push(Ingress { ip: VIP, ip_mode: None });
    state.objects.endpoints.insert(web(), endpoints.into());
    (state, election)
}

fn placeholder() -> Endpoint {
    Endpoint { port_name: String::new(), port: 9_999, node: None, ..endpoint("", "192.192.192.192") }
}

fn paths(plan: &Forwarding) -> Vec<Option<Passthrough>> {
    plan.services.values().map(|backend| backend.passthrough).collect()
}

fn count_translated(plan: &Forwarding) -> usize {
    plan.services.iter().filter(|(frontend, backend)| backend.is_translated(frontend)).count()
}

/// Returns the nodes that receive new connections. Checks that both IP families agree, and that the local endpoint is the
/// frontend itself, even if it takes no new connections.
fn balanced_over(plan: &Forwarding) -> Vec<String> {
    let nodes = plan.services.iter().map(|(frontend, backend)| {
        let nodes: Vec<String> = backend.weights.iter().map(|(node, _)| node.to_string()).collect();
        assert_eq!(backend.local, [((frontend.vip, 80).into(), nodes.contains(&"n1".to_owned()))].into());
        assert!(backend.has_endpoints && backend.passthrough.is_none());
        nodes
    });
    let [v4, v6] = Vec::from_iter(nodes).try_into().unwrap();
    assert_eq!(v4, v6);
    v4
}

#[test]
fn cilium_gateway_is_balanced_over_all_nodes_regardless_of_placeholder() {
    let named = Endpoint { port_name: "http".to_owned(), ..placeholder() };
    for label in LABELS {
        for endpoints in [vec![], vec![placeholder()], vec![named.clone()]] {
            let (mut state, election) = labelled(label, endpoints);
            state.host.tunnels.insert("wg0".to_owned());
            let plan = plan(&state, &election);
            assert_eq!(balanced_over(&plan), ["n1", "n2", "n3"], "{label:?}");
            assert!(!Resolver::on_node(&state).is_passthrough_vip(VIP, &state.objects.vip_leases[&VIP]));
            assert!(plan.unions.node_services.is_empty() && count_translated(&plan) == 0);
        }
    }
}

#[test]
fn cilium_gateway_is_balanced_over_nodes_whose_proxy_is_in_best_state() {
    use ProxyState::{Ready, Restarting, Starting};
    let (mut plan, up, down) = (Plan::default(), Some(true), Some(false));
    for (proxies, expected) in [
        ([(Starting, up), (Ready, up), (Restarting, up)], &["n2"][..]),
        ([(Ready, up), (Ready, down), (Ready, None)], &["n1", "n3"]),
        ([(Restarting, up), (Ready, down), (Starting, up)], &["n1"]),
        // Envoy runs inside Cilium's agent.
        ([(Restarting, down), (Ready, down), (Ready, None)], &["n2", "n3"]),
        ([(Starting, down); 3], &["n1", "n2", "n3"]),
    ] {
        let (mut state, _) = labelled(LABELS[0], Vec::new());
        state.objects.nodes.values_mut().for_each(|node| node.ready = true);
        for (heartbeat, proxy) in state.membership.heartbeats_mut().values_mut().zip(proxies) {
            (heartbeat.report.proxy, heartbeat.report.is_envoy_ready) = proxy;
        }
        plan.replan(&state, &ElectionSettings::default(), Moment::default());
        assert_eq!(balanced_over(plan.forwarding()), expected);
    }
}

#[test]
fn last_report_of_dead_node_does_not_keep_gateway_from_other_nodes() {
    let (mut state, election) = labelled(LABELS[0], Vec::new());
    state
        .membership
        .heartbeats_mut()
        .iter_mut()
        .for_each(|(name, heartbeat)| heartbeat.report.is_envoy_ready = Some(name == "n3"));
    state.objects.nodes.iter_mut().for_each(|(name, node)| node.ready = name != "n3");
    assert_eq!(balanced_over(&plan(&state, &election)), ["n1", "n2"]);
}

#[test]
fn cilium_gateway_avoids_nodes_outside_subnet_of_vip() {
    let (mut state, election) = labelled(LABELS[0], Vec::new());
    state.membership.heartbeats_mut().get_mut("n3").unwrap().report.links[0].addresses =
        vec!["10.26.0.3/16".parse().unwrap()];
    let plan = plan(&state, &election);
    let nodes = Vec::from_iter(plan.services.values().map(|backend| backend.weights.iter().count()));
    assert_eq!(nodes, [2, 3], "the IPv6 VIP is in no node's subnet");
}

#[test]
fn cilium_gateway_is_passed_through_for_routes_annotation_and_acceleration() {
    let is_passed = |(state, election): &(ClusterState, Election), cilium_first, reason| {
        let mut state = state.clone();
        state.host.cilium_first = cilium_first;
        let plan = plan(&state, election);
        assert_eq!(plan.services.values().next().unwrap().passthrough, Some(reason));
        assert!(Resolver::on_node(&state).is_passthrough_vip(VIP, &state.objects.vip_leases[&VIP]));
    };
    is_passed(&labelled(LABELS[0], vec![endpoint("n2", "10.244.2.1")]), false, Passthrough::CiliumRoute);
    let mut gateway = labelled(LABELS[0], Vec::new());
    is_passed(&gateway, true, Passthrough::CiliumFirst);
    gateway.0.objects.services.get_mut(&web()).unwrap().ports[0].protocol = Protocol::Udp;
    is_passed(&gateway, false, Passthrough::CiliumRoute);
    let annotations = &mut gateway.0.objects.services.get_mut(&web()).unwrap().annotations;
    annotations.insert(crate::names::FORWARDING_ANNOTATION.to_owned(), "passthrough".to_owned());
    is_passed(&gateway, false, Passthrough::Annotation);
}

#[test]
fn cilium_label_is_ignored_if_its_value_is_false_or_service_has_selector() {
    for (label, has_selector) in [(LABELS[0], true), (("cilium.io/ingress", "false"), false)] {
        let (mut state, election) = labelled(label, vec![endpoint("n2", "10.244.2.1")]);
        state.objects.services.get_mut(&web()).unwrap().has_selector = has_selector;
        assert_eq!(count_translated(&plan(&state, &election)), 2);
    }
}

#[test]
fn cilium_gateway_honors_local_traffic_policy_only_with_ready_endpoints() {
    let pod = endpoint("n2", "10.244.2.1");
    let not_ready = Endpoint { ready: false, serving: false, ..pod.clone() };
    for (endpoints, nodes, local_endpoints) in [
        (vec![], None, 1),
        (vec![placeholder()], None, 1),
        (vec![not_ready], None, 1),
        (vec![pod], Some(["n2".into()].into()), 0),
    ] {
        let (state, election) = labelled(LABELS[0], endpoints);
        assert_eq!(serving_nodes(&Resolver::on_node(&state).services_on(VIP, &state.objects.vip_leases[&VIP])), nodes);
        assert_eq!(plan(&state, &election).unions.health_checks[&31_000].local_endpoints, local_endpoints);
    }
}

#[test]
fn cilium_gateway_without_endpoints_is_not_idle() {
    let is_idle = |label| crate::health::is_idle(&labelled(label, vec![]).0, &web(), Moment::default());
    assert_eq!([LABELS[0], ("app", "web")].map(is_idle), [false, true]);
}

#[test]
fn misspelled_source_range_policy_blocks_all_clients_of_gateway() {
    let (mut state, election) = labelled(LABELS[0], Vec::new());
    let service = state.objects.services.get_mut(&web()).unwrap();
    service.source_ranges = Some(vec!["192.0.2.0/24".parse().unwrap()]);
    service.annotations.insert(crate::names::SOURCE_RANGES_POLICY_ANNOTATION.to_owned(), "denny".to_owned());
    let plan = plan(&state, &election);
    assert_eq!(paths(&plan), [None; 2]);
    assert!(plan.services.values().all(|backend| backend.ranges == Some(SourceFilter::allow([]))));
}

#[test]
fn cilium_gateway_avoids_node_whose_interface_lacks_ciliums_program() {
    let (mut state, election) = labelled(LABELS[0], Vec::new());
    let report = &mut state.membership.heartbeats_mut().get_mut("n3").unwrap().report;
    report.links_without_cilium.insert(report.links[0].name.clone());
    assert_eq!(balanced_over(&plan(&state, &election)), ["n1", "n2"]);
}
