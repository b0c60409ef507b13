//! Tests of when a VIP is reported as not announced, and with which cause.

use crate::{
    election::{
        ElectionSettings,
        announceable::{Announceable, AnnounceableCheck},
        fixtures::{NodeCount, Vip, at, node, report, service, state, vip},
        tests::NOW,
    },
    state::{ClusterState, NodeReport, Policy, Resolver, Selector},
};

/// Returns the reason why the first VIP is not announced, or `None` if the check must be repeated.
fn cause(state: &ClusterState, seconds: u64) -> Option<String> {
    let check = AnnounceableCheck::new(Resolver::on_node(state), at(seconds), &ElectionSettings::default());
    match (check.check(vip(0), &[service(0)].into()), check.has_unknown()) {
        (Announceable::No(cause), false) => Some(cause.describe(vip(0))),
        (Announceable::Unknown, true) => None,
        other => panic!("{other:?}"),
    }
}

fn sole_node(report: NodeReport) -> ClusterState {
    let mut state = state(NodeCount(1), &[Vip::without_leader()], at(NOW));
    state.set_own_report(&report);
    state
}

#[test]
fn starting_or_dead_node_is_reported_after_30_seconds() {
    let starting = sole_node(NodeReport { ready: false, ..report(0) });
    let mut dead = sole_node(report(0));
    dead.set_node_name(node(1));
    for state in [starting, dead] {
        assert_eq!([29, 30, 31].map(|age| cause(&state, NOW + age).is_some()), [false, true, true]);
    }
}

#[test]
fn leaving_node_is_never_reported() {
    assert_eq!(cause(&sole_node(NodeReport { leaving: true, ..report(0) }), NOW + 600), None);
}

#[test]
fn cause_counts_problems_that_report_omits() {
    let state = sole_node(NodeReport { ready: false, omitted_problems: 77, ..report(0) });
    assert!(cause(&state, NOW + 30).unwrap().contains("77"));
}

#[test]
fn policy_is_blamed_only_if_it_selects_service_and_disables_load_balancer_ips() {
    let other = Selector { match_labels: [("app".into(), "other".into())].into(), ..Default::default() };
    for (policy, is_blamed) in [
        (Policy::default(), true),
        (Policy { external_ips: true, ..Default::default() }, true),
        (Policy { errors: vec!["invalid".to_owned()], ..Default::default() }, false),
        (Policy { service_selector: other, ..Default::default() }, false),
    ] {
        let mut state = sole_node(report(0));
        state.objects.policies = [("edge-policy".to_owned(), policy)].into();
        assert_eq!(cause(&state, NOW).unwrap().contains("edge-policy"), is_blamed, "{:?}", state.objects.policies);
    }
}
