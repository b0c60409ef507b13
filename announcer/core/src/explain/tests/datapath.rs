//! Tests for the evaluation of packet traces.

use super::{ip, mac, query, run_explain, with, working};
use crate::explain::{
    CheckResult, Step,
    datapath::{self, Hop, TraceResult},
};

#[test]
fn explain_derives_verdict_and_reason_from_packet_trace() {
    let state = working();
    let path = &run_explain(&state, &query()).paths[0];
    let client = datapath::some_client(&state, path);
    let pod = |node: u8| TraceResult::Pod(format!("10.244.{node}.5:8080").parse().unwrap());
    let stop = |node: &str, results: &[TraceResult]| Hop {
        node: node.to_owned(),
        results: Ok(results.iter().cloned().collect()),
    };
    let judged = |hops: &[Hop]| {
        let finding = datapath::check_hops(&state, path, client, hops);
        assert_eq!(finding.step, Step::Datapath);
        finding
    };
    let first = || stop("n1", &[pod(1), TraceResult::Node("n2".to_owned())]);
    let delivered = judged(&[first(), stop("n2", &[pod(2)])]);
    assert_eq!(delivered.verdict, CheckResult::Passed);
    assert!(delivered.is("Delivered 198.51.100.1 n1 n2 10.244.1.5:8080 10.244.2.5:8080"), "{delivered:?}");
    let silent = || Hop { node: "n2".to_owned(), results: Err("timeout".to_owned()) };
    let lost = |outcome: &str| stop("n2", &[TraceResult::Lost(outcome.to_owned())]);
    for (hops, verdict, expected) in [
        (vec![first(), silent()], CheckResult::Unknown, "TraceFailed n2 192.0.2.200 timeout"),
        (vec![first(), silent(), lost("expired")], CheckResult::Failed, "DatapathTimeoutExpired n2"),
        (vec![first(), lost("drop_no_backend")], CheckResult::Failed, "NoUsableBackend n2 NodeDown"),
        (vec![first(), lost("not_ours")], CheckResult::Failed, "DatapathOutOfSync n2 192.0.2.200"),
        (vec![first(), lost("drop_ttl")], CheckResult::Failed, "PacketsDropped n2 192.0.2.200 drop_ttl"),
        (vec![first(), stop("n2", &[pod(9)])], CheckResult::Failed, "StaleEndpoint n2 10.244.9.5:8080 shop/web"),
        (vec![stop("n1", &[TraceResult::Passthrough])], CheckResult::Passed, "Passthrough n1 192.0.2.200"),
    ] {
        let found = judged(&hops);
        assert!(found.verdict == verdict && found.is(expected), "{expected:?}: {found:?}");
    }
    assert_eq!(datapath::neighbour_request(path, "arp_answered"), None);
    let unanswered = datapath::neighbour_request(path, "arp_suppressed").expect("no failure is reported");
    assert!(unanswered.is("DatapathOutOfSync n1"), "{}", unanswered.text);

    let admitting = with(|service| service.source_ranges = Some(vec!["203.0.113.0/24".parse().unwrap()]));
    assert_eq!(datapath::some_client(&admitting, path), ip("203.0.113.1"));
}

#[test]
fn packet_trace_identifies_next_node_pod_or_drop_reason() {
    let state = working();
    let mut frame = vec![0; 54];
    (frame[12], frame[14]) = (8, 0x45);
    frame[..6].copy_from_slice(&mac(2).0);
    frame[30..34].copy_from_slice(&[192, 0, 2, 3]);
    frame[36..38].copy_from_slice(&80_u16.to_be_bytes());
    let result = |outcome| datapath::trace_result(&state, outcome, &frame);
    assert_eq!(result("forwarded"), TraceResult::Node("n2".to_owned()), "identified by destination MAC");
    assert_eq!(result("tunnelled"), TraceResult::Node("n3".to_owned()), "identified by tunnel endpoint");
    assert_eq!(result("delivered_new"), TraceResult::Pod("192.0.2.3:80".parse().unwrap()));
    assert_eq!(
        (result("passthrough"), result("drop_ttl")),
        (TraceResult::Passthrough, TraceResult::Lost("drop_ttl".to_owned()))
    );
}
