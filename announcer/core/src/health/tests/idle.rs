//! Tests of Services that are starting, or have no endpoints at all.

use super::*;
use crate::state::{Kind, SliceEndpoints, StateEvent, WatchUpdate};

fn set_endpoints(state: &mut ClusterState, nodes: &[&str]) {
    let slice = SliceEndpoints::of(name(0), nodes.iter().copied().map(endpoint).collect());
    state.apply(StateEvent::EndpointSlices(WatchUpdate::Apply(name(0), slice)), NOW);
}

fn set_node(state: &mut ClusterState, name: &str, ready: bool, unschedulable: bool) {
    let node = Node { ready, unschedulable, ..Node::default() };
    state.apply(StateEvent::Nodes(WatchUpdate::Apply(name.to_owned(), node)), NOW);
}

/// Returns a cluster whose only pod was evicted from n2.
fn drained() -> ClusterState {
    let mut state = cluster(3, 1, LAN);
    set_node(&mut state, "n2", true, true);
    set_endpoints(&mut state, &[]);
    state
}

#[test]
fn service_scaled_to_zero_stays_idle_when_nodes_are_drained() {
    let (mut state, mut now) = (cluster(3, 1, LAN), NOW);
    set_node(&mut state, "n3", true, true);
    set_endpoints(&mut state, &[]);
    set_node(&mut state, "n2", true, true);
    expect(&state, NOW, Verdict::Idle, &[]);
    assert_eq!(run(&mut HealthConditions::default(), &mut state, &mut now, 60), 0);
}

#[test]
fn service_that_lost_endpoints_is_unreachable_until_node_returns() {
    for (ready, unschedulable) in [(true, true), (false, false)] {
        let mut state = cluster(3, 1, LAN);
        set_node(&mut state, "n2", ready, unschedulable);
        set_endpoints(&mut state, &[]);
        let health = expect(&state, NOW, Verdict::Unreachable, &[(EndpointsLost, 1)]);
        assert!(health.findings[0].problem.message.contains("n2"));
        set_node(&mut state, "n2", true, false);
        expect(&state, NOW, Verdict::Idle, &[]);
    }
}

#[test]
fn loss_is_forgotten_once_pod_is_replaced() {
    let mut state = drained();
    set_endpoints(&mut state, &["n3"]);
    set_endpoints(&mut state, &[]);
    expect(&state, NOW, Verdict::Idle, &[]);
}

#[test]
fn condition_shows_loss_to_plugin_and_restarted_agent() {
    let (mut state, mut now) = (drained(), NOW);
    run(&mut HealthConditions::default(), &mut state, &mut now, 60);
    state.lost_endpoints = Default::default();
    expect(&state, now, Verdict::Unreachable, &[(EndpointsLost, 1)]);
    state.set_node_name("n3".to_owned());
    expect(&state, now, Verdict::Unreachable, &[(EndpointsLost, 1)]);
    set_node(&mut state, "n2", true, false);
    expect(&state, now, Verdict::Idle, &[]);
}

#[test]
fn loss_with_deleted_node_survives_restart_until_acknowledged() {
    let mut state = drained();
    state.set_node_name("n3".to_owned());
    state.objects.listed_kinds.extend(Kind::REQUIRED);
    state.apply(StateEvent::Nodes(WatchUpdate::Delete("n2".to_owned())), NOW);
    report(&mut state, "n3").lost_endpoints =
        std::mem::take(&mut state.lost_endpoints).for_report(&state.objects, false);
    state.objects.listed_kinds.remove(&Kind::Links);
    assert!(state.apply(StateEvent::Links(Default::default()), NOW).is_request() && state.is_complete());
    assert!(!is_idle(&state, &name(0), NOW));
    first_service(&mut state).annotations.insert(names::TRAFFIC_CHECK_ANNOTATION.to_owned(), "disabled".to_owned());
    assert!(is_idle(&state, &name(0), NOW));
}

#[test]
fn report_of_allocator_shows_loss_before_condition_does() {
    let mut state = drained();
    state.objects.allocator_lease = Some(AllocatorLease { holder: Some("n1".into()), ..AllocatorLease::default() });
    report(&mut state, "n1").lost_endpoints =
        std::mem::take(&mut state.lost_endpoints).for_report(&state.objects, true);
    expect(&state, NOW, Verdict::Unreachable, &[(EndpointsLost, 1)]);
}

#[test]
fn unready_pod_is_error_only_once_service_is_five_minutes_old() {
    let (mut state, mut now) = (cluster(3, 1, LAN), NOW);
    first_service(&mut state).created = 5_000;
    state.unix_time = Some(5_299);
    expect(&state, NOW, Verdict::Healthy, &[]);
    fail_readiness_probe(&mut state, 0);
    expect(&state, NOW, Verdict::Idle, &[]);
    assert_eq!(run(&mut HealthConditions::default(), &mut state, &mut now, 60), 0);
    // The second time is that of a node whose clock has not been set.
    for time in [5_300, 0] {
        state.unix_time = Some(time);
        expect(&state, now, Verdict::Unreachable, &[(NoReadyEndpoints, 1)]);
    }
}

#[test]
fn new_service_that_loses_pod_with_its_node_is_unreachable() {
    let mut state = cluster(3, 1, LAN);
    state.unix_time = Some(first_service(&mut state).created);
    let now = age(&mut state, &[("n2", 60)]);
    set_node(&mut state, "n2", false, false);
    expect(&state, now, Verdict::Unreachable, &[(NodeDown, 1)]);
    fail_readiness_probe(&mut state, 0);
    expect(&state, now, Verdict::Unreachable, &[(NodeDown, 1)]);
}

#[test]
fn service_with_only_terminating_pods_is_idle_unless_node_is_out_of_service() {
    let terminating = |serving| Endpoint { ready: false, serving, terminating: true, ..endpoint("n2") };
    let mut state = cluster(3, 1, LAN);
    for serving in [true, false] {
        state.objects.endpoints.insert(name(0), vec![terminating(serving)].into());
        expect(&state, NOW, Verdict::Idle, &[]);
    }
    for (ready, unschedulable) in [(true, true), (false, false)] {
        set_node(&mut state, "n2", ready, unschedulable);
        expect(&state, NOW, Verdict::Unreachable, &[(NoReadyEndpoints, 1)]);
    }
    set_node(&mut state, "n2", true, false);
    let crashing = Endpoint { ready: false, serving: false, ..endpoint("n3") };
    state.objects.endpoints.insert(name(0), vec![terminating(false), crashing].into());
    expect(&state, NOW, Verdict::Unreachable, &[(NoReadyEndpoints, 1)]);
}
