//! Tests of the findings that concern the whole cluster, and of their order.

use super::*;
use crate::state::Kind;

#[test]
fn pool_is_reported_only_if_its_ready_condition_is_false() {
    let ready = names::CONDITION_READY;
    for (kind, status, findings) in
        [(ready, false, &[(PoolNotReady, 0)][..]), (ready, true, &[]), ("Other", false, &[])]
    {
        let mut state = cluster(2, 1, LAN);
        let conditions = vec![condition(kind, status, "", "")];
        state.objects.pools.insert("lan".to_owned(), Pool { conditions, ..Default::default() });
        expect(&state, NOW, Verdict::Healthy, findings);
    }
}

#[test]
fn own_heartbeat_is_overdue_after_25_seconds_unless_watch_error_explains_it() {
    let mut state = cluster(2, 1, LAN);
    state.set_node_name("n1".to_owned());
    let after = |seconds| Moment(NOW.0 + Duration::from_secs(seconds));
    expect(&state, after(25), Verdict::Healthy, &[]);
    expect(&state, after(26), Verdict::Unknown, &[(HeartbeatOverdue, 1)]);
    state.objects.watch_errors.extend([Kind::Leases, Kind::Nodes].map(|kind| (kind, format!("no {kind}"))));
    expect(&state, after(26), Verdict::Unknown, &[(WatchFailed, 1)]);
}

#[test]
fn missing_allocator_is_one_error_however_many_nodes_report_it() {
    let mut state = cluster(2, 1, LAN);
    for node in ["n1", "n2"] {
        report(&mut state, node).problems.push(Problem::new(AllocatorMissing, ObjectKind::Cluster, "text"));
    }
    assert!(expect(&state, NOW, Verdict::Healthy, &[(AllocatorMissing, 0)]).has_errors());
}

#[test]
fn year_old_lease_keeps_its_age() {
    let (mut state, year) = (cluster(1, 0, LAN), 365 * 86_400);
    let now = age(&mut state, &[("n1", year)]);
    assert_eq!(now.since(state.membership.heartbeats()["n1"].observed).as_secs(), year);
}

#[test]
fn unhealthy_services_are_listed_worst_first() {
    let mut state = cluster(2, 3, LAN);
    first_service(&mut state).annotations.insert("announcer.dev/ip".to_owned(), String::new());
    state.objects.endpoints.remove(&name(1));
    fail_readiness_probe(&mut state, 2);
    let health = assess(&state, NOW);
    assert_eq!(
        Vec::from_iter(health.unhealthy().map(|(name, verdict, finding)| (name, verdict, finding.problem.kind))),
        [(&name(2), Verdict::Unreachable, NoReadyEndpoints), (&name(0), Verdict::Degraded, UnknownAnnotation)]
    );
}

#[test]
fn warning_becomes_error_only_if_it_causes_complete_outage() {
    let mut state = cluster(2, 1, LAN);
    let service = first_service(&mut state);
    service.ports.push(ServicePort { name: "dns".to_owned(), port: 53, ..service.ports[0].clone() });
    assert!(!expect(&state, NOW, Verdict::Degraded, &[(NoEndpointForPort, 1)]).has_errors());
    first_service(&mut state).ports.remove(0);
    assert!(expect(&state, NOW, Verdict::Unreachable, &[(NoEndpointForPort, 1)]).has_errors());
}
