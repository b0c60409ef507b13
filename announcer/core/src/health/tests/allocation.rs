//! Tests of Services that lack an IP address, or room in the maps.

use super::*;

/// Returns a cluster whose only Service has no IP address.
fn pending() -> ClusterState {
    let mut state = cluster(2, 1, LAN);
    state.objects.vip_leases.clear();
    first_service(&mut state).ingress.clear();
    state
}

fn refuse(state: &mut ClusterState, reason: &str) {
    first_service(state).conditions.push(condition(names::CONDITION_IPAM, false, reason, ""));
}

#[test]
fn refusal_makes_service_unreachable_only_if_it_has_no_ip() {
    for reason in ["OutOfIPs", "AddressInUse"] {
        for (mut state, verdict) in [(pending(), Verdict::Unreachable), (cluster(2, 1, LAN), Verdict::Degraded)] {
            refuse(&mut state, reason);
            expect(&state, NOW, verdict, &[(AddressRefused, 1)]);
        }
    }
}

#[test]
fn refused_service_gets_no_unreachable_condition() {
    let (mut state, mut now) = (pending(), NOW);
    refuse(&mut state, "OutOfIPs");
    assert_eq!(run(&mut HealthConditions::default(), &mut state, &mut now, 60), 0);
}

#[test]
fn service_closed_by_limit_has_one_finding_with_or_without_condition() {
    let mut state = cluster(2, 1, LAN);
    let service = first_service(&mut state);
    service.ports = (1..=2_049).map(|port| ServicePort { port, ..service.ports[0].clone() }).collect();
    service.source_ranges = Some(vec!["192.0.2.0/24".parse().unwrap()]);
    state.admit();
    expect(&state, NOW, Verdict::Unreachable, &[(AddressRefused, 1)]);
    refuse(&mut state, "LimitExceeded");
    expect(&state, NOW, Verdict::Unreachable, &[(AddressRefused, 1)]);
}

#[test]
fn pending_service_names_nodes_that_cannot_probe_its_ip() {
    let mut state = cluster(2, 1, LAN);
    first_service(&mut state).ingress.clear();
    for is_blocked in [false, true] {
        state.objects.nodes.values_mut().for_each(|node| node.network_unavailable = is_blocked);
        let health = expect(&state, NOW, Verdict::Unknown, &[(AddressPending, 1)]);
        assert_eq!(health.findings[0].problem.message.contains("n2"), is_blocked);
    }
}

#[test]
fn class_is_not_mistyped_if_agent_serves_it_or_service_has_ip() {
    let class = "announcer.dev/edge".to_owned();
    let (mut served, mut assigned) = (pending(), cluster(2, 1, LAN));
    report(&mut served, "n1").classes.push(class.clone());
    for state in [&mut served, &mut assigned] {
        first_service(state).class = Some(class.clone());
        assert_eq!(assess(state, NOW).findings, []);
    }
}

#[test]
fn classless_service_is_ignored_only_without_condition_from_allocator() {
    let mut state = pending();
    state.objects.allocator_lease = Some(AllocatorLease { holder: Some("n1".into()), ..Default::default() });
    report(&mut state, "n1").classless = Classless::No;
    expect(&state, NOW, Verdict::Unknown, &[(AddressPending, 1)]);
    first_service(&mut state).class = None;
    refuse(&mut state, "OutOfIPs");
    expect(&state, NOW, Verdict::Unreachable, &[(AddressRefused, 1)]);
}

#[test]
fn classless_service_is_pending_only_if_allocator_serves_it() {
    let mut state = pending();
    state.objects.allocator_lease = Some(AllocatorLease { holder: Some("n1".into()), ..Default::default() });
    first_service(&mut state).class = None;
    for (classless, kind) in [(Classless::Yes, AddressPending), (Classless::No, ClasslessIgnored)] {
        report(&mut state, "n1").classless = classless;
        let impacts = diagnosis::diagnose(&state, state.objects.named_service(&name(0)).unwrap(), &[], None, NOW);
        assert_eq!(impacts[0].problem.kind, kind);
    }
}

#[test]
fn deleted_service_is_not_managed_although_lease_lists_it() {
    let mut state = cluster(2, 2, LAN);
    state.objects.services.remove(&name(1));
    assert_eq!(managed_services(&state), [(&name(0), vec![vip(LAN, 0)])].into());
}

#[test]
fn full_pool_is_reported_only_if_service_waits_for_it() {
    let mut state = pending();
    let full = Pool { counts: Some(PoolCounts { v4: [1, 0, 1], v6: [0; 3] }), auto_assign: true, ..Pool::default() };
    state.objects.pools.insert("dedicated".to_owned(), Pool { auto_assign: false, ..full.clone() });
    state.objects.pools.insert("dhcp".to_owned(), Pool { dhcp: Some(DhcpServer::default()), ..full.clone() });
    state.objects.pools.insert("lan".to_owned(), full);
    first_service(&mut state).families = vec![Family::V4];
    expect(&state, NOW, Verdict::Unknown, &[(AddressPending, 1)]);
    refuse(&mut state, "OutOfIPs");
    let health = expect(&state, NOW, Verdict::Unreachable, &[(AddressRefused, 1), (PoolExhausted, 0)]);
    assert_eq!(health.findings[1].problem.object.name, "lan");
}

#[test]
fn deny_list_that_hides_passthrough_service_from_proxy_is_outage() {
    for (mode, verdict) in [("dsr", Verdict::Degraded), ("passthrough", Verdict::Unreachable)] {
        let mut state = cluster(2, 1, LAN);
        let service = first_service(&mut state);
        service.source_ranges = Some(vec!["192.0.2.0/24".parse().unwrap()]);
        service.annotations.insert(names::SOURCE_RANGES_POLICY_ANNOTATION.to_owned(), "deny".to_owned());
        service.annotations.insert(names::FORWARDING_ANNOTATION.to_owned(), mode.to_owned());
        service.ingress[0].ip_mode = Some("Proxy".to_owned());
        refuse(&mut state, "MalformedRequest");
        expect(&state, NOW, verdict, &[(AddressRefused, 1)]);
    }
}
