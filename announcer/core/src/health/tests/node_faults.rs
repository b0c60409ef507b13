//! Tests of how a node's faults affect the Services that depend on the node.

use super::*;
use crate::state::{CiliumXdp, ProxyState, UnreachablePeers};

#[test]
fn unready_backend_node_is_outage_only_if_its_interfaces_are_down() {
    let mut state = cluster(2, 1, LAN);
    let problem = |kind, message| Problem::new(kind, ObjectKind::Node.named("n2"), message);
    report(&mut state, "n2").ready = false;
    report(&mut state, "n2").problems = vec![problem(ClockSkew, "late"), problem(AttachFailed, "EBUSY")];
    let health = expect(&state, NOW, Verdict::Unknown, &[(NodeNotReady, 1)]);
    assert!(health.findings[0].problem.message.contains("EBUSY"));
    report(&mut state, "n2").links[0].up = false;
    expect(&state, NOW, Verdict::Unreachable, &[(NodeNotReady, 1)]);
}

#[test]
fn dead_leader_without_successor_is_only_finding() {
    let mut state = cluster(2, 1, LAN);
    state.objects.nodes.get_mut("n1").unwrap().ready = false;
    state.objects.nodes.get_mut("n2").unwrap().network_unavailable = true;
    let now = age(&mut state, &[("n1", 60)]);
    expect(&state, now, Verdict::Unreachable, &[(NodeDown, 1)]);
}

#[test]
fn unready_proxy_affects_only_passthrough_services_of_its_node() {
    for (node, verdict, affected) in [("n1", Verdict::Degraded, 1), ("n2", Verdict::Healthy, 0)] {
        let mut state = cluster(2, 2, LAN);
        report(&mut state, node).proxy = ProxyState::Restarting;
        expect(&state, NOW, Verdict::Healthy, &[]);
        first_service(&mut state).annotations.insert(names::FORWARDING_ANNOTATION.into(), "passthrough".into());
        expect(&state, NOW, verdict, &[(ProxyNotReady, affected)]);
    }
}

#[test]
fn partition_affects_service_only_between_sole_entry_node_and_pod() {
    let mut state = cluster(3, 1, LAN);
    report(&mut state, "n1").reachability.partitioned_from = ["n3".to_owned()].into();
    expect(&state, NOW, Verdict::Healthy, &[(NodesPartitioned, 0)]);
    report(&mut state, "n1").reachability.partitioned_from = ["n2".to_owned()].into();
    expect(&state, NOW, Verdict::Unreachable, &[(NodesPartitioned, 1)]);
    peer(&mut state, &[]);
    expect(&state, NOW, Verdict::Healthy, &[(NodesPartitioned, 0)]);
}

#[test]
fn forwarding_fault_degrades_only_services_with_usable_pod_on_node() {
    let mut state = cluster(3, 2, LAN);
    let unready = Endpoint { ready: false, serving: false, ..endpoint("n2") };
    state.objects.endpoints.insert(name(1), vec![unready, endpoint("n3")].into());
    report(&mut state, "n2").problems = vec![Problem::new(EgressAttachFailed, ObjectKind::Interface.named("eth0"), "")];
    let health = expect(&state, NOW, Verdict::Degraded, &[(EgressAttachFailed, 1)]);
    assert_eq!(health.findings[0].problem.object, ObjectKind::Node.named("n2"));
}

#[test]
fn missing_heartbeat_of_peer_is_reported_once() {
    let mut state = cluster(3, 1, LAN);
    report(&mut state, "n1").problems = vec![Problem::new(HeartbeatMissing, ObjectKind::Node.named("n3"), "")];
    expect(&state, NOW, Verdict::Healthy, &[(HeartbeatMissing, 0)]);
    let now = age(&mut state, &[("n3", 60)]);
    expect(&state, now, Verdict::Healthy, &[(AgentDown, 0)]);
}

#[test]
fn equal_problems_of_nodes_are_merged_whatever_their_names() {
    // The message happens to contain the name of one node.
    let mut state = cluster(2, 1, LAN);
    for node in ["n1", "n2"] {
        let problem = Problem::new(ClockSkew, ObjectKind::Node.named(node), "the clock differs from ntp.n1.example");
        report(&mut state, node).problems = vec![problem];
    }
    let health = expect(&state, NOW, Verdict::Healthy, &[(ClockSkew, 0)]);
    assert_eq!(health.findings[0].problem.object.name, "n1");
    assert!(health.findings[0].problem.message.contains("n2"));
}

#[test]
fn dead_nodes_exclude_partitioned_and_live_suspects() {
    let mut state = cluster(4, 0, LAN);
    let now = age(&mut state, &[("n2", 60), ("n3", 60)]);
    let suspects = ["n2", "n3", "n4"].map(str::to_owned).into();
    let reachability = UnreachablePeers { suspects, partitioned_from: ["n3".to_owned()].into() };
    assert_eq!(Vec::from_iter(dead_nodes(&state, &reachability, now)), ["n2"]);
}

#[test]
fn unready_endpoint_is_blamed_on_its_node_only_if_not_ready() {
    let mut state = cluster(2, 1, LAN);
    state.objects.endpoints.insert(name(0), vec![Endpoint { ready: false, serving: false, ..endpoint("n2") }].into());
    for ready in [true, false] {
        state.objects.nodes.get_mut("n2").unwrap().ready = ready;
        let health = expect(&state, NOW, Verdict::Unreachable, &[(NoReadyEndpoints, 1)]);
        assert_eq!(health.findings[0].problem.message.contains("n2"), !ready);
    }
}

#[test]
fn local_service_behind_cilium_xdp_needs_eligible_backend_node() {
    let mut state = cluster(2, 1, LAN);
    first_service(&mut state).traffic_policy = TrafficPolicy::Local;
    state.objects.nodes.get_mut("n2").unwrap().network_unavailable = true;
    expect(&state, NOW, Verdict::Healthy, &[]);
    state.objects.cilium.xdp = CiliumXdp::Used;
    expect(&state, NOW, Verdict::Unreachable, &[(NotAnnounced, 1)]);
}

#[test]
fn node_in_maintenance_affects_only_services_without_other_pods() {
    let mut state = cluster(3, 1, LAN);
    state.objects.nodes.insert("n2".to_owned(), Node { unschedulable: true, ..Node::default() });
    let now = age(&mut state, &[("n2", 60)]);
    expect(&state, now, Verdict::Unreachable, &[(NodeInMaintenance, 1)]);
    state.objects.endpoints.insert(name(0), vec![endpoint("n2"), endpoint("n3")].into());
    expect(&state, now, Verdict::Healthy, &[]);
    state.objects.nodes.get_mut("n2").unwrap().unschedulable = false;
    expect(&state, now, Verdict::Degraded, &[(NodeDown, 1)]);
}

#[test]
fn gateway_is_unreachable_only_if_no_receiving_node_serves_it() {
    let stop_envoy: fn(&mut NodeReport) = |report| report.is_envoy_ready = Some(false);
    let detach: fn(&mut NodeReport) = |report| report.links_without_cilium = ["eth0".to_owned()].into();
    for (fault, kind) in [(stop_envoy, EnvoyDown), (detach, CiliumNotAttached)] {
        let mut state = cluster(2, 1, LAN);
        state.objects.endpoints.clear();
        first_service(&mut state).labels.insert(names::CILIUM_GATEWAY_LABEL.to_owned(), "web".to_owned());
        report(&mut state, "n1").is_envoy_ready = Some(true);
        expect(&state, NOW, Verdict::Healthy, &[]);
        fault(report(&mut state, "n2"));
        let health = expect(&state, NOW, Verdict::Degraded, &[(kind, 1)]);
        assert!(health.findings[0].problem.message.contains("n2") && !health.has_errors());
        let mut drained = state.clone();
        drained.objects.nodes.get_mut("n2").unwrap().unschedulable = true;
        expect(&drained, NOW, Verdict::Healthy, &[]);
        fault(report(&mut state, "n1"));
        expect(&state, NOW, Verdict::Unreachable, &[(kind, 1)]);
    }
}

/// Makes every node report what its forwarding plan refuses.
fn report_refusals(state: &mut ClusterState) {
    let plan = crate::plan::tests::forwarding(state, &Default::default());
    assert_eq!(plan.refused.iter().count(), 1, "the VIP is served");
    let problems = local::refused_services(state, plan.refused.iter());
    for node in ["n1", "n2", "n3"] {
        report(state, node).problems.clone_from(&problems);
    }
}

// kube-vip leaves the Services' IPs on the nodes.
#[test]
fn vip_that_is_host_address_of_node_is_unknown_and_fails_check() {
    let mut state = cluster(3, 2, LAN);
    report(&mut state, "n3").links[0].addresses.push(vip(LAN, 0).into());
    report_refusals(&mut state);
    let host = ConflictingHost { mac: Mac([2, 0, 0, 0, 0, 3]), node: "n1".to_owned(), link: "eth0".to_owned() };
    let lease = state.objects.vip_leases.get_mut(&vip(LAN, 0)).unwrap();
    (lease.holder, lease.conflict) = (None, Some(host));
    let health = expect(&state, NOW, Verdict::Unknown, &[(AddressOnNode, 1)]);
    let message = &health.findings[0].problem.message;
    assert!(message.contains("`ip addr del 10.0.1.0/32 dev eth0` on n3") && health.has_errors(), "{message}");
    assert_eq!(health.services[&name(1)].verdict, Verdict::Healthy);

    let mut without_pod = state.clone();
    fail_readiness_probe(&mut without_pod, 0);
    assert_eq!(assess(&without_pod, NOW).services[&name(0)].verdict, Verdict::Unreachable);
    // The Service's only pod is on n2.
    let mut local = state.clone();
    first_service(&mut local).traffic_policy = TrafficPolicy::Local;
    expect(&local, NOW, Verdict::Unreachable, &[(AddressOnNode, 1)]);
    report(&mut state, "n1").dead_nodes.insert("n3".to_owned());
    report(&mut state, "n2").dead_nodes.insert("n3".to_owned());
    let now = age(&mut state, &[("n3", 60)]);
    assert_eq!(assess(&state, now).services[&name(0)].verdict, Verdict::Unreachable);
}

// In BGP mode, kube-vip adds the IPs to `lo`.
#[test]
fn vip_on_unused_interface_of_node_is_unknown() {
    let mut state = cluster(3, 1, LAN);
    report(&mut state, "n3").other_addresses.insert(vip(LAN, 0));
    expect(&state, NOW, Verdict::Unknown, &[(AddressOnNode, 1)]);
    // The other nodes serve the VIP without n3.
    report(&mut state, "n1").dead_nodes.insert("n3".to_owned());
    report(&mut state, "n2").dead_nodes.insert("n3".to_owned());
    let now = age(&mut state, &[("n3", 60)]);
    assert_ne!(assess(&state, now).services[&name(0)].verdict, Verdict::Unreachable);
}

#[test]
fn vip_that_is_address_of_node_object_gets_no_advice_to_remove_it() {
    let mut state = cluster(3, 2, LAN);
    report(&mut state, "n2").links[0].addresses.push(vip(LAN, 0).into());
    state.objects.nodes.get_mut("n2").unwrap().addresses.push(vip(LAN, 0));
    report_refusals(&mut state);
    let health = expect(&state, NOW, Verdict::Degraded, &[(ForwardingRefused, 1)]);
    assert!(health.findings[0].problem.message.contains("n2"));
}
