//! Tests for how `explain` evaluates test connections and a client's connections.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use super::{endpoint, ip, query, run_explain, web, working};
use crate::problem::{ObjectKind, Problem, ProblemKind};
use crate::{
    explain::{
        Candidate, Check, CheckResult, Diagnosis, Hypothesis, Path,
        client_traffic::of_client,
        connections::{ConnectResult, Observation, ObservationsByNode, Target, TestConnection, judge, to_open},
        local_machine::{self, Attempt},
    },
    health::handshakes::Connection,
    state::{ClusterState, Endpoint, Progress, Protocol},
};

fn pod(node: u8, number: u8) -> Target {
    Target::Pod(SocketAddr::new(ip(&format!("10.244.{node}.{number}")), 8080))
}

/// Returns the cluster from [`working`] with a second pod on n2.
fn three_pods() -> ClusterState {
    let mut state = working();
    let third = Endpoint { ip: ip("10.244.2.6"), ..endpoint(2) };
    state.objects.endpoints.insert(web(), vec![endpoint(1), endpoint(2), third].into());
    state
}

fn connection(progress: Progress, idle: u64) -> Connection {
    Connection { progress, idle: Duration::from_secs(idle) }
}

fn path(state: &ClusterState) -> Path {
    run_explain(state, &query()).paths.remove(0)
}

#[test]
fn explain_opens_test_connections_to_each_pod_on_other_nodes() {
    let state = three_pods();
    let ports = [(6, pod(1, 5)), (7, pod(1, 5)), (8, pod(2, 5)), (9, pod(2, 6))];
    let open = |local_node| {
        to_open(&state, &path(&state), local_node, &ports).iter().map(|(port, _)| *port).collect::<Vec<_>>()
    };
    assert_eq!(open("n3"), [6, 8, 9, 7], "every pod comes before any repetition");
    assert_eq!(open("n2"), [6, 7], "n2 cannot reach its local pods over the LAN");

    let mut many = working();
    let endpoints = (0..40).map(|pod| Endpoint { ip: ip(&format!("10.244.2.{pod}")), ..endpoint(2) });
    many.objects.endpoints.insert(web(), endpoints.chain([endpoint(1)]).collect());
    let ports: Vec<_> = (0..40).map(|number| (u16::from(number), pod(2, number))).chain([(99, pod(1, 5))]).collect();
    let some = to_open(&many, &path(&many), "n3", &ports);
    assert!(some.len() == 16 && some.contains(&(99, pod(1, 5))), "every node must be tested: {some:?}");
}

#[test]
fn explain_derives_failure_reason_from_test_connection_state() {
    let state = three_pods();
    let all: [TestConnection; 3] = [(7, pod(1, 5)), (8, pod(2, 5)), (9, pod(2, 6))];
    let judged = |state: &ClusterState, endings: [ConnectResult; 3], observed: Observation| {
        let endings: Vec<_> = all.iter().cloned().zip(endings).collect();
        let observed = ObservationsByNode::from([("n2".to_owned(), observed)]);
        judge(state, &path(state), ("n3", ip("192.0.2.3")), &endings, (&observed, &BTreeMap::new()))
            .expect("no finding")
    };
    let observed = |progress| {
        let connection = connection(progress, 1);
        Observation {
            connections: [(8, connection), (9, connection)].into(),
            reply_link: Some("eth0".into()),
            no_route: false,
        }
    };
    let (yes, no, refused) = (ConnectResult::Accepted, ConnectResult::TimedOut, ConnectResult::Refused);
    let passed = judged(&state, [yes; 3], Observation::default());
    assert!(passed.verdict == CheckResult::Passed && passed.is("Connected n1 n2"), "{passed:?}");

    let mut far = three_pods();
    let link = &mut far.membership.heartbeats_mut().get_mut("n2").unwrap().report.links[0];
    link.addresses = vec!["198.51.100.2/24".parse().unwrap()];
    let by_storage = |progress| Observation { reply_link: Some("storage".to_owned()), ..observed(progress) };
    let mut with_router = three_pods();
    with_router.membership.heartbeats_mut().get_mut("n2").unwrap().report.gateways = vec![ip("192.0.2.254")];
    for (finding, expected) in [
        (judged(&state, [yes, refused, yes], Observation::default()), "ConnectionRefused n2"),
        (judged(&state, [yes, no, no], Observation::default()), "RequestDropped n3 192.0.2.200 n2"),
        (
            judged(&state, [yes, no, no], observed(Progress::Delivered)),
            "NoReplyFromPod NetworkPolicy announcer.dev/forwarding",
        ),
        (judged(&state, [yes, yes, no], observed(Progress::Delivered)), "NoReplyFromPod shop/web n2"),
        (
            judged(&state, [yes, no, no], Observation { no_route: true, ..observed(Progress::Delivered) }),
            "NoRouteToClient n2 RestoreRoute",
        ),
        (judged(&state, [yes, no, no], observed(Progress::Answered)), "ReplyDropped n2 192.0.2.200 UseTunnels"),
        (judged(&state, [yes, no, no], by_storage(Progress::Answered)), "AsymmetricReturnPath n2 192.0.2.3 storage"),
        (
            judged(&with_router, [yes, no, no], by_storage(Progress::Delivered)),
            "AsymmetricReturnPath n2 192.0.2.3 storage",
        ),
        (judged(&with_router, [yes, no, no], by_storage(Progress::Answered)), "ReplyDropped n2 192.0.2.200"),
        (judged(&far, [yes, no, no], observed(Progress::Answered)), "ReplyDropped StatefulFirewall --reply"),
    ] {
        assert!(finding.verdict == CheckResult::Failed && finding.is(expected), "{expected:?}: {finding:?}");
    }
    for (target, expected) in [
        (Target::Passthrough, "PassthroughTimeout n1 shop/web"),
        (Target::Node("n2".to_owned()), "ConnectionTimedOut shop/web n2 n3"),
    ] {
        let endings = [((7, target), no)];
        let finding =
            judge(&state, &path(&state), ("n3", ip("192.0.2.3")), &endings, (&BTreeMap::new(), &BTreeMap::new()))
                .unwrap();
        assert!(finding.verdict == CheckResult::Failed && finding.is(expected), "{expected:?}: {finding:?}");
    }
}

#[test]
fn rp_filter_is_reported_only_for_asymmetric_ipv4_routes() {
    let judged = |strict_interface: &str, vip: &str, target: Target, reply_link: Option<&str>| {
        let mut state = working();
        state.membership.heartbeats_mut().get_mut("n2").unwrap().report.problems = vec![
            Problem::new(ProblemKind::ClockSkew, ObjectKind::Node.named("n2"), "the clock is wrong"),
            Problem::new(ProblemKind::StrictRpFilter, ObjectKind::Interface.named(strict_interface), "any wording"),
        ];
        let connections = [(8, connection(Progress::Delivered, 1))].into();
        let observed = [(
            "n2".to_owned(),
            Observation { connections, reply_link: reply_link.map(str::to_owned), no_route: false },
        )]
        .into();
        let path = Path { vip: ip(vip), ..path(&state) };
        let finding = judge(
            &state,
            &path,
            ("n3", ip("192.0.2.3")),
            &[((8, target), ConnectResult::TimedOut)],
            (&observed, &BTreeMap::new()),
        )
        .unwrap();
        assert!(!finding.text.contains("clock"), "{finding:?}");
        finding
    };
    let v4 = "192.0.2.200";
    let dropped = judged("eth0", v4, pod(2, 5), Some("storage"));
    assert!(dropped.is("StrictRpFilter 192.0.2.3 eth0"), "{dropped:?}");
    for (finding, expected) in [
        (judged("eth0", v4, pod(2, 5), Some("eth0")), "NoReplyFromPod NetworkPolicy"),
        (judged("eth0", v4, pod(2, 5), None), "NoReplyFromPod NetworkPolicy"),
        (judged("eth0", "fd00::200", pod(2, 5), Some("storage")), "AsymmetricReturnPath storage"),
        (judged("eth1", v4, pod(2, 5), Some("storage")), "AsymmetricReturnPath storage"),
        (judged("eth0", v4, Target::Node("n2".to_owned()), None), "ConnectionTimedOut 192.0.2.3"),
    ] {
        assert!(finding.is(expected) && !finding.text.contains("rp_filter"), "{expected:?}: {finding:?}");
    }
}

#[test]
fn unresponsive_leader_is_reported_only_by_node_without_pods() {
    let state = working();
    let judged = |local_node: &str, answered: &[u16]| {
        let ending = |port| if answered.contains(&port) { ConnectResult::Accepted } else { ConnectResult::TimedOut };
        let endings: Vec<_> = (1..=16).map(|port| ((port, Target::Unknown(port)), ending(port))).collect();
        judge(&state, &path(&state), (local_node, ip("192.0.2.3")), &endings, (&BTreeMap::new(), &BTreeMap::new()))
    };
    // Connections to the local node's pods get no reply.
    let some = judged("n2", &[3, 9]).expect("no finding");
    assert!(some.verdict == CheckResult::Passed && some.is("Connected shop/web"), "{some:?}");
    let none = judged("n3", &[]).expect("no finding");
    assert!(none.verdict == CheckResult::Failed && none.is("ConnectionTimedOut n1"), "{none:?}");
    let mut own = working();
    own.objects.endpoints.insert(web(), vec![endpoint(2)].into());
    let endings = [((1, Target::Unknown(1)), ConnectResult::TimedOut)];
    assert_eq!(judge(&own, &path(&own), ("n2", ip("192.0.2.2")), &endings, (&BTreeMap::new(), &BTreeMap::new())), None);
}

#[test]
fn explain_derives_failure_reason_from_client_connection_states() {
    let state = working();
    let judged = |client: &str, connections: &[(&str, Progress, u64)]| -> Check {
        let mut observed = ObservationsByNode::new();
        for (port, (node, progress, idle)) in (7..).zip(connections) {
            let of_node: &mut Observation = observed.entry((*node).to_owned()).or_default();
            of_node.connections.insert(port, connection(*progress, *idle));
        }
        of_client(&state, &path(&state), ip(client), &observed)
    };
    let (lost, passed) = (Progress::Delivered, Progress::Completed);
    assert_eq!(judged("192.0.2.77", &[("n1", passed, 0), ("n2", passed, 90)]).verdict, CheckResult::Passed);
    let recovered = [("n2", lost, 30), ("n2", passed, 1)];
    assert_eq!(judged("192.0.2.77", &recovered).verdict, CheckResult::Passed, "a later connection succeeded");
    for (finding, verdict, expected) in [
        (judged("192.0.2.77", &[]), CheckResult::Unknown, "NoClientTraffic ARP 192.0.2.200 192.0.2.77"),
        (judged("192.0.2.77", &[("n1", passed, 40)]), CheckResult::Unknown, "NoClientTraffic ClientPath"),
        (judged("203.0.113.7", &[]), CheckResult::Unknown, "NoClientTraffic router 203.0.113.7 192.0.2.200"),
        (
            judged("192.0.2.77", &[("n1", passed, 1), ("n2", passed, 3), ("n2", lost, 1)]),
            CheckResult::Failed,
            "NoReplyFromPod 192.0.2.77",
        ),
        (
            judged("192.0.2.77", &[("n2", Progress::Answered, 1)]),
            CheckResult::Failed,
            "ReplyDropped n2 192.0.2.200 ClientFirewall",
        ),
    ] {
        assert!(finding.verdict == verdict && finding.is(expected), "{expected:?}: {finding:?}");
    }
}

#[test]
fn explain_names_forwarding_mode_and_expects_no_tracked_connections_in_passthrough_mode() {
    let mut state = working();
    for (mode, described, client) in [
        ("dsr", "DsrMode shop/web", "NoClientTraffic"),
        ("passthrough", "PassthroughMode shop/web", "ClientNotTracked n1"),
    ] {
        let annotations = &mut state.objects.services.get_mut(&web()).unwrap().annotations;
        annotations.insert(crate::names::FORWARDING_ANNOTATION.to_owned(), mode.to_owned());
        let findings = run_explain(&state, &query()).findings;
        assert!(findings.iter().any(|finding| finding.is(described)), "{findings:#?}");
        assert!(of_client(&state, &path(&state), ip("192.0.2.77"), &ObservationsByNode::new()).is(client));
    }
}

#[test]
fn timeout_is_inconclusive_if_policy_or_local_pod_explains_it() {
    let state = working();
    let observed = Observation { connections: [(8, connection(Progress::Delivered, 1))].into(), ..Default::default() };
    let observed = ObservationsByNode::from([("n2".to_owned(), observed)]);
    let judged = |from, target, policies: &[&str]| {
        let path = Path { network_policies: policies.iter().map(ToString::to_string).collect(), ..path(&state) };
        let endings = [((8, target), ConnectResult::TimedOut)];
        judge(&state, &path, (from, ip("192.0.2.3")), &endings, (&observed, &BTreeMap::new()))
    };
    let with_policy = judged("n3", pod(2, 5), &["clients"]).unwrap();
    assert!(with_policy.verdict == CheckResult::Unknown && with_policy.is("NoReplyFromPod clients"), "{with_policy:?}");
    let without = judged("n3", pod(2, 5), &[]).unwrap();
    assert!(without.verdict == CheckResult::Failed && without.is("NoReplyFromPod"), "{without:?}");
    assert_eq!(judged("n2", Target::Passthrough, &[]), None, "Cilium may have selected the pod on n2");
}

#[test]
fn lost_or_late_replies_from_responding_pod_are_packet_loss() {
    use ConnectResult::{Accepted, Late, TimedOut};
    let state = working();
    let judged = |results: &[ConnectResult]| {
        let endings: Vec<_> = (1..).zip(results).map(|(port, result)| ((port, pod(2, 5)), *result)).collect();
        judge(&state, &path(&state), ("n3", ip("192.0.2.3")), &endings, (&BTreeMap::new(), &BTreeMap::new())).unwrap()
    };
    assert!(judged(&[Accepted, Late, Accepted]).is("Connected"));
    for results in [[Accepted, Late, Late], [Late, Late, Late], [Accepted, TimedOut, Accepted]] {
        let finding = judged(&results);
        assert!(finding.verdict == CheckResult::Unknown && finding.is("PacketLoss n2 LossyPath"), "{finding:?}");
    }
}

/// Returns the candidates for a client in the nodes' subnet that has one connection on each of `nodes`.
fn candidates(state: &ClusterState, path: &Path, nodes: &[(&str, Progress)]) -> Vec<Candidate> {
    match of_client(state, path, ip("192.0.2.77"), &seen_on(nodes)).diagnosis {
        Some(Diagnosis::Suspected { candidates }) => candidates,
        other => panic!("{other:?}"),
    }
}

/// Returns one connection from source port 8 for each node.
fn seen_on(nodes: &[(&str, Progress)]) -> ObservationsByNode {
    let observation =
        |progress| Observation { connections: [(8, connection(progress, 1))].into(), ..Default::default() };
    nodes.iter().map(|(node, progress)| ((*node).to_owned(), observation(*progress))).collect()
}

#[test]
fn evidence_determines_first_of_three_candidates() {
    let state = working();
    let (plain, unanswered) = (path(&state), ("n2", Progress::Delivered));
    let with_policy = Path { network_policies: vec!["deny".to_owned()], ..plain.clone() };
    let routed = Path { vip: ip("10.77.0.1"), ..plain.clone() };
    let mut udp = plain.clone();
    udp.port.protocol = Protocol::Udp;
    for (path, nodes, first) in [
        (&plain, &[unanswered][..], Hypothesis::PodRoute),
        (&plain, &[unanswered, ("n1", Progress::Completed)], Hypothesis::ForwardingBlocked),
        (&with_policy, &[unanswered], Hypothesis::NetworkPolicy),
        (&Path { accepts_nodes: true, ..plain.clone() }, &[unanswered], Hypothesis::NetworkPolicy),
        (&plain, &[], Hypothesis::ClientNeighbourEntry),
        (&udp, &[unanswered], Hypothesis::ApplicationFilter),
        (&routed, &[("n2", Progress::Answered)], Hypothesis::RouterBypassed),
    ] {
        let found: Vec<_> = candidates(&state, path, nodes).iter().map(|one| one.hypothesis).collect();
        assert!(found.len() == 3 && found[0] == first && !found.contains(&Hypothesis::StatefulFirewall), "{found:?}");
    }
}

#[test]
fn commands_name_pod_unless_its_name_is_unsafe() {
    for (name, target) in [("web-7", "pod/web-7"), ("x; reboot", "service/web")] {
        let mut state = working();
        state
            .objects
            .endpoints
            .insert(web(), vec![endpoint(1), Endpoint { pod: Some(name.into()), ..endpoint(2) }].into());
        let check = candidates(&state, &path(&state), &[("n2", Progress::Refused)]).remove(0).check;
        assert!(check.contains(target) && !check.contains("reboot"), "{check}");
    }
}

#[test]
fn unanswered_test_connections_do_not_fail_while_real_client_is_served() {
    let (state, observed) = (working(), seen_on(&[("n2", Progress::Delivered)]));
    let endings = [((8, pod(2, 5)), ConnectResult::TimedOut), ((9, pod(1, 5)), ConnectResult::Accepted)];
    let verdict = |serving: &str, endings: &[_]| {
        let path = Path { serving_nodes: [serving.to_owned()].into(), ..path(&state) };
        judge(&state, &path, ("n3", ip("192.0.2.3")), endings, (&observed, &BTreeMap::new())).unwrap().verdict
    };
    assert_eq!(verdict("n2", &endings[..1]), CheckResult::Skipped);
    assert_eq!(verdict("n1", &endings[..1]), CheckResult::Unknown);
    assert_eq!(verdict("n1", &endings), CheckResult::Failed, "a policy would apply to n1 too");
}

#[test]
fn connection_from_operator_is_compared_with_records_of_nodes() {
    use CheckResult::{Failed, Passed, Skipped, Unknown};
    use ConnectResult::{Accepted, TimedOut};
    let (state, laptop) = (working(), Some("192.0.2.77"));
    for (source, result, reaches_node, seen, verdict, expected) in [
        (laptop, Accepted, false, Some(Progress::Completed), Passed, "MachineConnected n2"),
        (laptop, Accepted, false, Some(Progress::Answered), Failed, "ReplyDropped n2"),
        (laptop, TimedOut, false, Some(Progress::Delivered), Failed, "NoReplyFromPod n2"),
        (laptop, Accepted, false, None, Unknown, "MachineUnconfirmed"),
        (laptop, TimedOut, true, None, Failed, "MachineCannotConnect"),
        (laptop, TimedOut, false, None, Skipped, "MachineNotClient"),
        (Some("192.0.2.3"), Accepted, false, None, Skipped, "MachineNotClient n3"),
        (None, TimedOut, false, None, Skipped, "MachineNotClient"),
    ] {
        let (path, observed) = (path(&state), seen_on(seen.map(|progress| ("n2", progress)).as_slice()));
        let attempt =
            Attempt { to: path.address(), source: source.map(ip), results: [(8, result)].into(), reaches_node };
        let check = local_machine::judge(&state, &path, &attempt, &observed);
        assert!(check.verdict == verdict && check.is(expected), "{expected}: {check:?}");
    }
}

#[test]
fn firewall_is_first_candidate_for_unseen_client_behind_router() {
    let state = working();
    let check = of_client(&state, &path(&state), ip("203.0.113.7"), &ObservationsByNode::new());
    let Some(Diagnosis::Suspected { candidates }) = check.diagnosis else { panic!("{check:?}") };
    assert_eq!(candidates[0].hypothesis, Hypothesis::ClientPath);
}

#[test]
fn refusal_on_declared_port_of_service_with_ranges_fails_only_if_port_is_named() {
    use crate::explain::{
        Query,
        backends::{self, NodeProbe},
    };
    let state = super::with(|service| {
        service.annotations.insert(crate::names::PORTS_ANNOTATION.to_owned(), "all".to_owned());
        service.affinity = Some(Duration::from_secs(60));
    });
    let refused = ConnectResult::Refused;
    for (port, verdict) in [(None, CheckResult::Unknown), (Some(80), CheckResult::Failed)] {
        let path = run_explain(&state, &Query { port, ..query() }).paths.remove(0);
        let pods = Ok(vec![((ip("10.244.2.5"), 8080).into(), refused)]);
        let probes = BTreeMap::from([("n2".to_owned(), NodeProbe { pods, answers: None, answers_full_size: None })]);
        let observed = seen_on(&[("n2", Progress::Refused)]);
        let (source, results) = (Some(ip("192.0.2.77")), [(8, refused)].into());
        let attempt = Attempt { to: path.address(), source, results, reaches_node: true };
        let endings = [((8, pod(2, 5)), refused)];
        for check in [
            backends::pods(&path, &probes).unwrap(),
            judge(&state, &path, ("n3", ip("192.0.2.3")), &endings, (&observed, &probes)).unwrap(),
            local_machine::judge(&state, &path, &attempt, &observed),
        ] {
            assert!(check.verdict == verdict && check.is("ConnectionRefused"), "{port:?}: {check:?}");
        }
    }
}

#[test]
fn refused_dns_query_is_inconclusive() {
    let state = working();
    let endings = [((7, pod(1, 5)), ConnectResult::Accepted), ((8, pod(2, 5)), ConnectResult::QueryRefused)];
    let evidence = (&BTreeMap::new(), &BTreeMap::new());
    let check = judge(&state, &path(&state), ("n3", ip("192.0.2.3")), &endings, evidence).unwrap();
    assert!(check.verdict == CheckResult::Unknown && check.is("QueryRefused shop/web 192.0.2.3"), "{check:?}");
}

#[test]
fn node_name_is_first_candidate_for_hand_written_endpoint_without_pod() {
    let mut state = super::with(|service| service.has_selector = false);
    for (pod, first) in [(None, Hypothesis::ExternalEndpoint), (Some("web-7".into()), Hypothesis::PodRoute)] {
        state.objects.endpoints.insert(web(), vec![Endpoint { pod, ..endpoint(2) }].into());
        assert_eq!(candidates(&state, &path(&state), &[("n2", Progress::Delivered)])[0].hypothesis, first);
    }
}
