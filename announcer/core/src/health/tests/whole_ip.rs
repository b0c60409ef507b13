//! Tests of the findings about port ranges and egress.

use super::*;

fn annotate(state: &mut ClusterState, service: usize, key: &str, value: &str) {
    state.objects.services.get_mut(&name(service)).unwrap().annotations.insert(key.to_owned(), value.to_owned());
}

#[test]
fn port_ranges_with_several_pods_need_session_affinity() {
    let mut state = cluster(2, 1, LAN);
    annotate(&mut state, 0, names::PORTS_ANNOTATION, "all");
    expect(&state, NOW, Verdict::Healthy, &[]);
    state.objects.endpoints.insert(name(0), vec![endpoint("n1"), endpoint("n2")].into());
    assert!(!expect(&state, NOW, Verdict::Degraded, &[(SessionAffinityMissing, 1)]).has_errors());
    first_service(&mut state).affinity = Some(Duration::from_secs(60));
    expect(&state, NOW, Verdict::Healthy, &[]);
    annotate(&mut state, 0, names::PORTS_ANNOTATION, "1-2-3");
    expect(&state, NOW, Verdict::Degraded, &[(PortRangesRefused, 1)]);
}

#[test]
fn newer_service_with_same_egress_pod_is_degraded() {
    let mut state = cluster(2, 2, LAN);
    annotate(&mut state, 0, names::EGRESS_ANNOTATION, "true");
    expect(&state, NOW, Verdict::Degraded, &[(EgressRefused, 1)]);
    state.objects.pools.insert("lan".to_owned(), Pool { allow_egress: true, ..fixtures::pool(&["10.0.0.0/16"]) });
    annotate(&mut state, 1, names::EGRESS_ANNOTATION, "true");
    first_service(&mut state).created = 1;
    let health = expect(&state, NOW, Verdict::Degraded, &[(EgressRefused, 1)]);
    assert!(health.findings[0].problem.message.contains("shop/s1"));
    assert_eq!(health.services[&name(1)].verdict, Verdict::Healthy);
}

/// The allocator does not run for a change of endpoints, so the condition would otherwise stay outdated.
#[test]
fn fault_caused_by_endpoints_triggers_recomputation_of_conditions() {
    let (mut timers, mut state) = (HealthConditions::default(), cluster(2, 1, LAN));
    annotate(&mut state, 0, names::PORTS_ANNOTATION, "all");
    assert!(!timers.update(&state, NOW));
    state.objects.endpoints.insert(name(0), vec![endpoint("n1"), endpoint("n2")].into());
    assert!(timers.update(&state, timers.next_assessment()));
    assert!(!timers.update(&state, timers.next_assessment()));
}
