//! Tests for the choice of the probing node, and for the checks of nodes and their pods.

use super::{endpoint, ip, query, run_explain, web, with, working};
use crate::{
    explain::{
        CheckResult,
        backends::{self, NodeProbe, NodeProbes},
        connections::ConnectResult,
        vantage::vantages,
    },
    state::{ClusterState, Moment},
};

#[test]
fn probing_node_is_admitted_non_leader_without_pods_in_vip_subnet() {
    let path = run_explain(&working(), &query()).paths.remove(0);
    let order = |state: &ClusterState, local| -> Vec<String> {
        vantages(state, &path, Some(local), Moment::default()).into_iter().map(|one| one.node).collect()
    };
    assert_eq!(order(&working(), "n1"), ["n3", "n2"]);
    assert_eq!(order(&working(), "n2"), ["n3", "n2"], "n2 runs a pod");
    let only_n2 = with(|service| service.source_ranges = Some(vec!["192.0.2.2/32".parse().unwrap()]));
    assert_eq!(order(&only_n2, "n3"), ["n2", "n3"]);
    let mut state = working();
    state.membership.heartbeats_mut().get_mut("n3").unwrap().report.links[0].addresses =
        vec!["198.51.100.3/24".parse().unwrap()];
    assert_eq!(order(&state, "n3"), ["n2"]);
}

#[test]
fn silent_node_fails_check_only_if_it_is_down_and_has_all_pods() {
    let mut state = working();
    let path = run_explain(&state, &query()).paths.remove(0);
    let judged = |state: &ClusterState, answers, verdict, expected| {
        let probe = NodeProbe { pods: Err("timeout".to_owned()), answers, answers_full_size: None };
        let finding = backends::nodes(state, &path, &[("n2".to_owned(), probe)].into());
        assert!(finding.verdict == verdict && finding.is(expected), "{finding:?}");
    };
    judged(&state, Some(false), CheckResult::Unknown, "NodeDown n2");
    state.objects.endpoints.insert(web(), vec![endpoint(2)].into());
    judged(&state, Some(false), CheckResult::Failed, "NodeDown n2 NodeOff");
    judged(&state, Some(true), CheckResult::Unknown, "AgentDown n2 AgentStopped");
    judged(&state, None, CheckResult::Unknown, "AgentDown n2 NodeOff");
}

#[test]
fn direct_connection_to_pod_yields_cause_or_candidates() {
    let path = run_explain(&working(), &query()).paths.remove(0);
    for (result, verdict, expected) in [
        (ConnectResult::Accepted, CheckResult::Passed, "LocalPodsConnected n2"),
        (ConnectResult::Refused, CheckResult::Failed, "ConnectionRefused NotListening"),
        (ConnectResult::NoRoute, CheckResult::Failed, "NoRouteToPod Cause 10.244.2.5"),
        (ConnectResult::Ignored, CheckResult::Unknown, "ApplicationUnresponsive 10.244.2.5 ApplicationHung"),
        (ConnectResult::TimedOut, CheckResult::Unknown, "PodUnresponsive Suspected PodFirewall"),
    ] {
        let pods = Ok(vec![((ip("10.244.2.5"), 8080).into(), result)]);
        let probes = NodeProbes::from([("n2".to_owned(), NodeProbe { pods, answers: None, answers_full_size: None })]);
        let finding = backends::pods(&path, &probes).unwrap();
        assert!(finding.verdict == verdict && finding.is(expected), "{finding:?}");
    }
}

#[test]
fn third_node_determines_which_end_loses_large_frames() {
    let state = working();
    let path = run_explain(&state, &query()).paths.remove(0);
    let probe = |answers_full_size| NodeProbe { pods: Ok(Vec::new()), answers: Some(true), answers_full_size };
    let probes = NodeProbes::from([("n1".to_owned(), probe(Some(false))), ("n2".to_owned(), probe(None))]);
    let judged = |from, lossy: &[&str]| {
        let finding = backends::frame_size(&state, &path, (from, &probes), |_, node| Some(!lossy.contains(&node)))?;
        Some((finding.verdict, finding.text[..2].to_owned()))
    };
    assert_eq!(judged("n3", &["n1"]), Some((CheckResult::Failed, "n1".to_owned())));
    assert_eq!(judged("n2", &["n2"]), Some((CheckResult::Failed, "n2".to_owned())));
    assert_eq!(judged("n3", &["n3"]), None, "n3 is not on the clients' path");
    assert_eq!(judged("n3", &["n1", "n3"]), Some((CheckResult::Unknown, "n1".to_owned())));
}

#[test]
fn source_ranges_pass_without_from_only_if_they_allow_whole_lan() {
    for (ranges, verdict) in [
        (&["192.0.2.0/30"][..], CheckResult::Unknown),
        (&["192.0.2.0/25", "192.0.2.128/25"], CheckResult::Passed),
        (&["192.0.0.0/8"], CheckResult::Passed),
    ] {
        let state =
            with(|service| service.source_ranges = Some(ranges.iter().map(|net| net.parse().unwrap()).collect()));
        let findings = run_explain(&state, &query()).findings;
        let expected = format!("ClientsRestricted {}", ranges[0]);
        assert!(findings.iter().any(|one| one.verdict == verdict && one.is(&expected)), "{findings:#?}");
    }
}
