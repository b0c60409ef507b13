use announcer_core::{
    problem::{ObjectKind, ProblemKind},
    state::{ClusterState, Heartbeat, Node, NodeReport, ReportedSession, SessionStatistics},
};
use jiff::SignedDuration;
use serde_json::json;

use super::*;

/// A time that is far from the clock of the machine that runs the tests.
const READ_AT: Timestamp = Timestamp::constant(1_000_000_000, 0);

/// Returns a cluster of ready nodes with one established BGP session each. `ages` are the ages of their reports in
/// seconds.
fn cluster(ages: &[(&str, i64)]) -> ClusterState {
    let mut state = ClusterState::default();
    for (name, age) in ages {
        let bgp_sessions = [("lan/main/router".to_owned(), ReportedSession::Established)].into();
        let statistics = SessionStatistics { routes: 30, established_at: READ_AT.as_second() - 900 };
        let bgp_statistics = [("lan/main/router".to_owned(), statistics)].into();
        let report = NodeReport {
            ready: true,
            version: "1.0.0".to_owned(),
            bgp_sessions,
            bgp_statistics,
            ..NodeReport::default()
        };
        let renew_time = (READ_AT - SignedDuration::from_secs(*age)).to_string();
        state.membership.insert_heartbeat((*name).to_owned(), Heartbeat { renew_time, report, ..Heartbeat::default() });
        state.objects.nodes.insert((*name).to_owned(), Node { ready: true, ..Node::default() });
    }
    state
}

fn pod(spec: serde_json::Value, status: serde_json::Value) -> PodView {
    let pod = json!({"metadata": {"name": "announcer-x", "namespace": "lb"}, "spec": spec, "status": status});
    PodView::of(&serde_json::from_value(pod).unwrap()).unwrap()
}

#[test]
fn current_reports_pass_check_by_server_clock() {
    let view = ClusterView::new(cluster(&[("n1", 2), ("n2", 9)]), &[], READ_AT);
    assert!(view.passes_check() && view.health == Verdict::Healthy, "{view:?}");
    assert_eq!((view.data.newest_report_seconds, view.data.oldest_report_seconds), (Some(2), Some(9)));
}

#[test]
fn stale_reports_mean_unknown_and_fail_check() {
    let view = ClusterView::new(cluster(&[("n1", 60), ("n2", 600)]), &[], READ_AT);
    assert!(view.data.stale && !view.passes_check() && view.health == Verdict::Unknown, "{view:?}");
    assert!(view.nodes.iter().all(|node| !node.ready));
    assert!(view.bgp_sessions.iter().all(|session| session.state == SessionState::Unknown));
}

#[test]
fn dead_node_is_not_ready_despite_its_last_report() {
    let view = ClusterView::new(cluster(&[("n1", 2), ("n2", 600)]), &[], READ_AT);
    assert_eq!(view.nodes.iter().map(|node| node.ready).collect::<Vec<_>>(), [true, false]);
    assert!(!view.data.stale && !view.passes_check());
    let sessions: Vec<_> = view.bgp_sessions.iter().map(|session| (session.node.as_str(), session.state)).collect();
    assert_eq!(sessions, [("n1", SessionState::Established), ("n2", SessionState::Unknown)]);
    let statistics: Vec<_> =
        view.bgp_sessions.iter().map(|session| session.routes.zip(session.uptime_seconds)).collect();
    assert_eq!(statistics, [Some((30, 900)), None]);
}

#[test]
fn agent_that_never_reported_is_found_by_its_pod() {
    let waiting = json!({"waiting": {"reason": "CrashLoopBackOff"}});
    let container =
        json!({"name": "a", "image": "", "imageID": "", "ready": false, "restartCount": 7, "state": waiting});
    let crashing = pod(json!({"containers": [], "nodeName": "n2"}), json!({"containerStatuses": [container]}));
    let terms = json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n2"]}]}]);
    let affinity =
        json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}});
    let unscheduled = pod(json!({"containers": [], "affinity": affinity}), json!({"phase": "Pending"}));
    for (pod, status) in [(crashing, "CrashLoopBackOff"), (unscheduled, "Pending")] {
        let view = ClusterView::new(cluster(&[("n1", 2)]), &[pod], READ_AT);
        let [Finding { problem, .. }] = &view.findings[..] else { panic!("{view:?}") };
        assert_eq!((problem.kind, &problem.object), (ProblemKind::AgentDown, &ObjectKind::Node.named("n2")));
        assert!(problem.message.contains(status) && !view.passes_check() && !view.nodes[1].ready, "{view:?}");
        assert_eq!(view.health, Verdict::Degraded);
    }
}

#[test]
fn node_state_and_sessions_follow_reports_of_other_agents() {
    for (age, is_declared_dead, is_ready, expected) in
        [(5, true, true, NodeState::Suspect), (90, true, false, NodeState::Down), (90, false, true, NodeState::Stale)]
    {
        let mut state = cluster(&[("n1", 2), ("n2", age)]);
        let mut witness = state.membership.heartbeats()["n1"].clone();
        witness.report.dead_nodes.extend(is_declared_dead.then(|| "n2".to_owned()));
        state.membership.insert_heartbeat("n1".to_owned(), witness);
        state.objects.nodes.insert("n2".to_owned(), Node { ready: is_ready, ..Node::default() });
        let view = ClusterView::new(state, &[], READ_AT);
        assert_eq!((view.nodes[1].state, view.bgp_sessions[1].state), (Some(expected), SessionState::Unknown));
    }
}

#[test]
fn health_is_unknown_before_reports_of_removed_agents_expire() {
    // Only the agent that announced a VIP has reported that it is leaving.
    let mut uninstalled = cluster(&[("n1", 1), ("n2", 4)]);
    let mut heartbeat = uninstalled.membership.heartbeats()["n1"].clone();
    heartbeat.report.leaving = true;
    uninstalled.membership.insert_heartbeat("n1".to_owned(), heartbeat);
    let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    let running = [pod(json!({"containers": [], "nodeName": "n2"}), ready)];
    for state in [uninstalled, cluster(&[("n1", 15), ("n2", 16)])] {
        let view = ClusterView::new(state.clone(), &running, READ_AT);
        assert!(view.passes_check() && view.health == Verdict::Healthy, "{view:?}");

        let view = ClusterView::new(state, &[], READ_AT);
        assert!(!view.passes_check() && view.health == Verdict::Unknown, "{view:?}");
        assert!(view.nodes.iter().all(|node| !node.ready && node.report_age_seconds < Some(20)), "{view:?}");
        assert!(view.findings.iter().any(|finding| finding.problem.kind == ProblemKind::ReportsStale), "{view:?}");
    }
}
