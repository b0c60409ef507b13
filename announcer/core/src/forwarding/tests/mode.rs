//! Tests of the forwarding mode of each Service port.

use crate::{
    election::ElectionSettings,
    forwarding::{
        Forwarding,
        tests::{VIP, cluster, endpoint, plan, terminating, web},
    },
    names,
    plan::Plan,
    state::{
        Endpoint, ForwardingMode, ForwardingSettings, Moment, ObjectName, Passthrough, Resolver, Service, ServicePort,
    },
};

const NO_AGENT: Option<Passthrough> = Some(Passthrough::NoAnnouncer);

fn paths(plan: &Forwarding) -> Vec<Option<Passthrough>> {
    plan.services.values().map(|backend| backend.passthrough).collect()
}

#[test]
fn service_switches_between_ebpf_and_kube_proxy_as_endpoints_move() {
    // n2 runs announcer, and n9 does not.
    let (inside, outside) = (endpoint("n2", "10.244.2.5"), endpoint("n9", "10.244.9.5"));
    let unready = |endpoint: &Endpoint| Endpoint { ready: false, serving: false, ..endpoint.clone() };
    let (mut state, _) = cluster();
    let (mut plan, settings) = (Plan::default(), ElectionSettings::default());
    for (endpoints, path) in [
        (vec![inside.clone()], None),
        (vec![terminating("n2", "10.244.2.5"), outside.clone()], None),
        (vec![unready(&inside), outside.clone()], NO_AGENT),
        (vec![unready(&inside)], None),
        (vec![outside.clone()], NO_AGENT),
        (vec![unready(&outside)], NO_AGENT),
        (vec![inside, outside], None),
    ] {
        state.objects.endpoints.insert(web(), endpoints.clone().into());
        assert_eq!(paths(plan.replan(&state, &settings, Moment::default()).forwarding()), [path], "{endpoints:?}");
        let in_election = Resolver::new(&state).is_passthrough_vip(VIP, &state.objects.vip_leases[&VIP]);
        assert_eq!(in_election, path.is_some(), "{endpoints:?}");
    }
}

#[test]
fn service_switches_to_ebpf_when_agent_starts_on_node_with_its_pods() {
    let (mut state, _) = cluster();
    state.objects.endpoints.insert(web(), vec![endpoint("n2", "10.244.2.5")].into());
    let (mut plan, settings) = (Plan::default(), ElectionSettings::default());
    let (node, heartbeat) = state.membership.heartbeats_mut().remove_entry("n2").unwrap();
    assert_eq!(paths(plan.replan(&state, &settings, Moment::default()).forwarding()), [NO_AGENT]);
    state.membership.insert_heartbeat(node, heartbeat);
    assert_eq!(paths(plan.replan(&state, &settings, Moment::default()).forwarding()), [None]);
}

#[test]
fn ebpf_or_kube_proxy_forwarding_is_chosen_per_service_port() {
    let (mut state, election) = cluster();
    let ports = &mut state.objects.services.get_mut(&web()).unwrap().ports;
    ports.push(ServicePort { name: "metrics".into(), port: 81, ..ports[0].clone() });
    let metrics = Endpoint { port_name: "metrics".into(), ..endpoint("n9", "10.244.9.5") };
    state.objects.endpoints.insert(web(), vec![endpoint("n2", "10.244.2.5"), metrics].into());
    assert_eq!(paths(&plan(&state, &election)), [None, NO_AGENT]);
}

#[test]
fn passthrough_service_gets_no_local_endpoints_or_nftables_rules() {
    let (mut state, election) = cluster();
    state.objects.endpoints.insert(web(), vec![endpoint("n1", "10.244.1.5")].into());
    state.host.tunnels.insert("wg0".to_owned());
    for (mode, reason, count) in
        [(ForwardingMode::Dsr, None, 1), (ForwardingMode::Passthrough, Some(Passthrough::Setting), 0)]
    {
        state.host.forwarding = Some(ForwardingSettings { mode, is_enforced: false });
        let plan = plan(&state, &election);
        assert_eq!(paths(&plan), [reason]);
        assert_eq!(plan.services.values().map(|backend| backend.local.len()).sum::<usize>(), count);
        assert_eq!(plan.unions.node_services.len(), count);
    }
}

#[test]
fn services_that_share_vip_keep_their_own_forwarding_modes() {
    let (mut state, election) = cluster();
    let (name, first) = (ObjectName { name: "mail".to_owned(), ..web() }, state.objects.services[&web()].clone());
    let annotations = [(names::FORWARDING_ANNOTATION.to_owned(), "passthrough".to_owned())].into();
    let ports = vec![ServicePort { port: 587, ..first.ports[0].clone() }];
    state.objects.services.insert(name.clone(), Service { annotations, ports, ..first });
    state.objects.vip_leases.get_mut(&VIP).unwrap().services.insert(name);
    let plan = plan(&state, &election);
    assert_eq!(paths(&plan), [None, Some(Passthrough::Annotation)]);
    assert!(plan.vips[&VIP].passthrough);
}

#[test]
fn passthrough_mode_programs_only_source_ranges_that_proxy_may_misread() {
    for (mode, policy, has_annotated_ranges, is_programmed) in [
        ("dsr", "allow", false, true),
        ("passthrough", "allow", false, false),
        ("passthrough", "allow", true, true),
        ("passthrough", "deny", false, true),
    ] {
        let (mut state, election) = cluster();
        let service = state.objects.services.get_mut(&web()).unwrap();
        service.annotations.insert(names::FORWARDING_ANNOTATION.to_owned(), mode.to_owned());
        service.annotations.insert(names::SOURCE_RANGES_POLICY_ANNOTATION.to_owned(), policy.to_owned());
        service.source_ranges = Some(vec!["192.0.2.0/24".parse().unwrap()]);
        service.has_annotated_ranges = has_annotated_ranges;
        let plan = plan(&state, &election);
        let programmed: Vec<bool> = plan.services.values().map(|backend| backend.ranges.is_some()).collect();
        assert_eq!(programmed, [is_programmed], "{mode} {policy} {has_annotated_ranges}");
    }
}
