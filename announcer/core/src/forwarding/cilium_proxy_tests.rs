//! Tests that the Services of Cilium Gateways and Ingresses are recognized by their labels, regardless of their
//! EndpointSlices.

use super::{
    node_services::node_services,
    tests::{VIP, claim, cluster, endpoint, plan, web},
    *,
};
use crate::{
    cluster_problems::cluster_problems,
    election::local_endpoints::serving_nodes,
    health_check_node_port,
    problem::ProblemKind,
    state::{Endpoint, Ingress, Moment, TrafficPolicy},
};

const LABELS: [(&str, &str); 2] = [("io.cilium.gateway/owning-gateway", "home"), ("cilium.io/ingress", "true")];

/// Builds a cluster with a dual-stack Service that has the given label and `externalTrafficPolicy: Local`.
fn labelled((key, value): (&str, &str), endpoints: Vec<Endpoint>) -> (ClusterState, Election) {
    let (mut state, election) = cluster();
    claim(&mut state, "2001:db8::222".parse().unwrap(), [web()]);
    let service = state.services.get_mut(&web()).unwrap();
    service.labels.insert(key.to_owned(), value.to_owned());
    (service.traffic_policy, service.health_check_node_port) = (TrafficPolicy::Local, Some(31_000));
    service.ingress.push(Ingress { ip: VIP, ip_mode: None });
    state.endpoints.insert(web(), endpoints);
    (state, election)
}

fn placeholder() -> Endpoint {
    Endpoint { port_name: String::new(), port: 9_999, node: None, ..endpoint("", "192.192.192.192") }
}

fn paths(plan: &Forwarding) -> Vec<Option<Passthrough>> {
    plan.services.values().map(|backend| backend.passthrough).collect()
}

#[test]
fn cilium_gateway_service_is_forwarded_by_cilium_regardless_of_endpoints() {
    for label in LABELS {
        for endpoints in [vec![], vec![placeholder()], vec![endpoint("n2", "10.244.2.1")]] {
            let (mut state, election) = labelled(label, endpoints);
            state.tunnels.insert("wg0".to_owned());
            let plan = plan(&state, &election);
            assert_eq!(paths(&plan), [Some(Passthrough::CiliumProxy); 2], "{label:?}");
            assert!(plan.vips.values().all(|vip| vip.passthrough));
            assert!(node_services(&state, &plan).is_empty());
        }
    }
}

#[test]
fn service_is_forwarded_by_cilium_as_soon_as_it_has_gateway_label() {
    let mut planner = Planner::default();
    for (label, path) in [(("app", "web"), None), (LABELS[0], Some(Passthrough::CiliumProxy)), (("app", "web"), None)] {
        let (state, election) = labelled(label, vec![endpoint("n2", "10.244.2.1")]);
        let plan = planner.plan(&state, &election, DatapathOptions::default());
        assert_eq!(paths(&plan), [path; 2]);
    }
}

#[test]
fn cilium_label_is_ignored_if_its_value_is_false_or_service_has_selector() {
    for (label, has_selector) in [(LABELS[0], true), (("cilium.io/ingress", "false"), false)] {
        let (mut state, election) = labelled(label, vec![endpoint("n2", "10.244.2.1")]);
        state.services.get_mut(&web()).unwrap().has_selector = has_selector;
        assert_eq!(paths(&plan(&state, &election)), [None; 2]);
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
        (vec![pod], Some(["n2"].into()), 0),
    ] {
        let (state, _) = labelled(LABELS[0], endpoints);
        assert_eq!(serving_nodes(&state, VIP, &state.vip_leases[&VIP], false), nodes);
        assert_eq!(health_check_node_port::plan(&state)[&31_000].local_endpoints, local_endpoints);
    }
}

#[test]
fn cilium_gateway_without_endpoints_is_not_reported_as_problem() {
    let about_service = |label| {
        let problems = cluster_problems(&labelled(label, vec![]).0, Moment::default());
        problems
            .iter()
            .filter(|problem| problem.kind == ProblemKind::NoEndpoints && problem.object.name == "shop/web")
            .count()
    };
    assert_eq!((about_service(LABELS[0]), about_service(("app", "web"))), (0, 1));
}

#[test]
fn misspelled_source_range_policy_blocks_all_clients_of_gateway() {
    let (mut state, election) = labelled(LABELS[0], Vec::new());
    let service = state.services.get_mut(&web()).unwrap();
    service.source_ranges = Some(vec!["192.0.2.0/24".parse().unwrap()]);
    service.annotations.insert(crate::names::SOURCE_RANGES_POLICY_ANNOTATION.to_owned(), "denny".to_owned());
    let plan = plan(&state, &election);
    assert_eq!(paths(&plan), [None; 2]);
    assert!(plan.services.values().all(|backend| backend.ranges == Some(BTreeSet::new())));
}
