//! Tests that what is already known determines the first candidate of a symptom.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use super::{ip, mac, query, run_explain, web, working};
use crate::{
    explain::{
        Candidate, Check, Diagnosis, Hypothesis, Path, Remedy,
        backends::{self, NodeProbe},
        client_traffic::of_client,
        connections::{ConnectResult, Observation, Target, judge},
        datapath::neighbour_request,
        lan::{self, NeighbourReplies},
        local_machine::{self, Attempt},
    },
    health::handshakes::Connection,
    problem::{Object, ObjectKind, Problem, ProblemKind},
    state::{ClusterState, LinkReport, Progress, Protocol},
};

fn path(state: &ClusterState) -> Path {
    run_explain(state, &query()).paths.remove(0)
}

fn candidates(check: Check) -> Vec<Candidate> {
    let Some(Diagnosis::Suspected { candidates }) = check.diagnosis else { panic!("{check:?}") };
    candidates
}

fn first(check: Check) -> Hypothesis {
    candidates(check)[0].hypothesis
}

fn remedies(check: Check) -> Vec<Remedy> {
    candidates(check).into_iter().filter_map(|candidate| Some(candidate.remedy?.name)).collect()
}

#[test]
fn missing_route_is_first_candidate_for_vip_outside_node_subnets() {
    let mut state = working();
    for (host, heartbeat) in (1..).zip(state.membership.heartbeats_mut().values_mut()) {
        heartbeat.report.links[0].addresses = vec![format!("198.51.100.{host}/24").parse().unwrap()];
    }
    let (path, unseen) = (path(&state), BTreeMap::new());
    // One client is on the nodes' LAN, and one is behind a router.
    for client in [ip("198.51.100.77"), ip("203.0.113.7")] {
        let results = [(8, ConnectResult::TimedOut)].into();
        let attempt = Attempt { to: path.address(), source: Some(client), results, reaches_node: true };
        for check in [
            local_machine::judge(&state, &path, &attempt, &unseen),
            of_client(&state, &path, client, &unseen),
            of_client(&state, &Path { has_unexposed_udp: true, ..path.clone() }, client, &unseen),
        ] {
            assert_eq!((first(check.clone()), remedies(check)), (Hypothesis::RouterRoute, vec![Remedy::UseNodeSubnet]));
        }
    }
}

#[test]
fn reported_problem_is_first_candidate_only_on_its_node() {
    let state = working();
    let with = |kind, object: Object| Path { problems: vec![Problem::new(kind, object, "any")], ..path(&state) };
    let [n1, n2] = ["n1", "n2"].map(|node| ObjectKind::Node.named(node));

    let unanswered = |path: Path| first(neighbour_request(&path, "not_ours").unwrap());
    assert_eq!(unanswered(with(ProblemKind::AgentDown, n1.clone())), Hypothesis::AgentBehind);
    assert_eq!(unanswered(with(ProblemKind::AgentDown, n2.clone())), Hypothesis::RecentChange);

    let timed_out = |path: Path| {
        let endings = [((7, Target::Passthrough), ConnectResult::TimedOut)];
        first(judge(&state, &path, ("n3", ip("192.0.2.3")), &endings, (&BTreeMap::new(), &BTreeMap::new())).unwrap())
    };
    assert_eq!(timed_out(with(ProblemKind::ProxyNotReady, n1)), Hypothesis::ServiceProxy);
    assert_eq!(timed_out(with(ProblemKind::ProxyNotReady, n2)), Hypothesis::NetworkPolicy);

    let replies = NeighbourReplies { broadcast: [mac(1), mac(2)].into(), ..Default::default() };
    let answered_twice = |path: Path| first(lan::neighbours(&state, &path, &replies));
    let on_node = with(ProblemKind::AddressConflict, ObjectKind::Service.named(web()));
    assert_eq!(answered_twice(on_node), Hypothesis::AddressOnNode);
    assert_eq!(answered_twice(path(&state)), Hypothesis::OtherLoadBalancer);
}

#[test]
fn selector_is_first_candidate_only_if_other_pods_accept() {
    use ConnectResult::{Accepted, Refused, TimedOut};
    let state = working();
    let pods = ["10.244.2.5", "10.244.2.6"].map(|pod| SocketAddr::new(ip(pod), 8080));
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let mut path = path(&state);
        path.port.protocol = protocol;
        for (results, expected) in [
            ([Accepted, Refused], Hypothesis::OtherApplication),
            ([Refused, Refused], Hypothesis::NotListening),
            ([TimedOut, Refused], Hypothesis::NotListening),
        ] {
            let direct = Ok(pods.into_iter().zip(results).collect());
            let probes = [("n2".to_owned(), NodeProbe { pods: direct, answers: None, answers_full_size: None })].into();
            let check = backends::pods(&path, &probes).unwrap();
            assert!(check.is(&format!("ConnectionRefused 80/{protocol}")), "{check:?}");
            assert_eq!(first(check), expected);
            // A node connects only to some of its pods, so a test connection can be the first to be refused.
            for targets in [pods.map(Target::Pod), [Target::Passthrough, Target::Passthrough]] {
                let endings: Vec<_> = (7..).zip(targets).zip(results).collect();
                let evidence = (&BTreeMap::new(), &BTreeMap::new());
                assert_eq!(first(judge(&state, &path, ("n3", ip("192.0.2.3")), &endings, evidence).unwrap()), expected);
            }
        }
    }
}

#[test]
fn bypassed_router_has_only_remedy_of_ip_in_node_subnet() {
    // The client is in the nodes' IPv4 subnet, in their IPv6 subnet, or in that of their second interface.
    for (vip, client) in [("10.77.0.1", "192.0.2.77"), ("fd00:77::1", "fd00:1::77"), ("10.77.0.1", "198.51.100.77")] {
        let mut state = working();
        let path = Path { vip: ip(vip), is_routed: true, ..path(&state) };
        for (host, heartbeat) in (1..).zip(state.membership.heartbeats_mut().values_mut()) {
            let links = &mut heartbeat.report.links;
            links[0].addresses.push(format!("fd00:1::{host}/64").parse().unwrap());
            let addresses = vec![format!("198.51.100.{host}/24").parse().unwrap()];
            let second = LinkReport { name: "eth1".to_owned(), mac: mac(10 + host), addresses, ..links[0].clone() };
            links.push(second);
        }
        let connections = [(8, Connection { progress: Progress::Answered, idle: Duration::ZERO })].into();
        let observed = [("n2".to_owned(), Observation { connections, ..Default::default() })].into();
        let check = of_client(&state, &path, ip(client), &observed);
        assert_eq!((first(check.clone()), remedies(check)), (Hypothesis::RouterBypassed, vec![Remedy::UseNodeSubnet]));
    }
}

#[test]
fn client_in_subnet_of_vip_with_only_bgp_route_gets_cause_instead_of_candidates() {
    let state = working();
    let (path, unseen) = (Path { is_routed: true, ..path(&state) }, BTreeMap::new());
    let checks = |client| {
        let results = [(8, ConnectResult::TimedOut)].into();
        let attempt = Attempt { to: path.address(), source: Some(client), results, reaches_node: true };
        [local_machine::judge(&state, &path, &attempt, &unseen), of_client(&state, &path, client, &unseen)]
    };
    for check in checks(ip("192.0.2.77")) {
        assert!(check.is("NotAnnounced 192.0.2.77 L2AnnouncementPolicy"), "{check:?}");
    }
    assert_eq!(checks(ip("203.0.113.7")).map(first), [Hypothesis::RouterRoute; 2]);
}
