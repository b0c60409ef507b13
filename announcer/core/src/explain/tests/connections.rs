//! What is made of connections and how they ended.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use super::{asked, endpoint, ip, question, web, working};
use crate::{
    explain::{
        Finding, Path, Verdict,
        connections::{
            Connection, Ending, Progress, Seen, SeenByNodes, Target, Trial, judge, of_client, strict_filter, to_open,
        },
    },
    state::{ClusterState, Endpoint},
};

fn pod(node: u8, number: u8) -> Target {
    Target::Pod(SocketAddr::new(ip(&format!("10.244.{node}.{number}")), 8080))
}

/// As [`working`], with a second pod on n2.
fn three_pods() -> ClusterState {
    let mut state = working();
    let endpoints = state.endpoints.get_mut(&web()).unwrap();
    endpoints.push(Endpoint { ip: ip("10.244.2.6"), ..endpoint(2) });
    state
}

fn connection(progress: Progress, idle: u64) -> Connection {
    Connection { progress, idle: Duration::from_secs(idle) }
}

fn path(state: &ClusterState) -> Path {
    asked(state, &question()).paths.remove(0)
}

#[test]
fn one_connection_is_opened_for_each_pod_that_the_asker_can_reach_by_the_lan() {
    let state = three_pods();
    let ports = BTreeMap::from([(pod(1, 5), 7), (pod(2, 5), 8), (pod(2, 6), 9)]);
    let open = |asker| to_open(&state, &path(&state), asker, &ports).iter().map(|(port, _)| *port).collect::<Vec<_>>();
    assert_eq!(open("n3"), [7, 8, 9]);
    assert_eq!(open("n2"), [7], "n2 cannot reach its own by the LAN");

    let mut many = working();
    let endpoints = (0..40).map(|pod| Endpoint { ip: ip(&format!("10.244.2.{pod}")), ..endpoint(2) });
    many.endpoints.insert(web(), endpoints.chain([endpoint(1)]).collect());
    let ports = (0..40).map(|number| (pod(2, number), u16::from(number))).chain([(pod(1, 5), 99)]).collect();
    let some = to_open(&many, &path(&many), "n3", &ports);
    assert!(some.len() == 16 && some.contains(&(99, pod(1, 5))), "each node has its turn: {some:?}");
}

#[test]
fn how_far_connections_have_got_tells_why_they_fail() {
    let state = three_pods();
    let all: [Trial; 3] = [(7, pod(1, 5)), (8, pod(2, 5)), (9, pod(2, 6))];
    let judged = |state: &ClusterState, endings: [Ending; 3], seen: Seen| {
        let endings: Vec<_> = all.iter().cloned().zip(endings).collect();
        let seen = SeenByNodes::from([("n2".to_owned(), seen)]);
        judge(state, &path(state), ("n3", ip("192.0.2.3")), &endings, &seen).expect("nothing was found")
    };
    let seen = |progress| {
        let connection = connection(progress, 1);
        Seen { connections: [(8, connection), (9, connection)].into(), reply_link: Some("eth0".into()) }
    };
    let (yes, no, refused) = (Ending::Accepted, Ending::Silent, Ending::Refused);
    let works = judged(&state, [yes; 3], Seen::default());
    assert!(works.verdict == Verdict::Works && works.text.contains("on n1 and n2 accept connections"), "{works:?}");

    let mut far = three_pods();
    let link = &mut far.heartbeats.get_mut("n2").unwrap().report.links[0];
    link.addresses = vec!["198.51.100.2/24".parse().unwrap()];
    let by_storage = |progress| Seen { reply_link: Some("storage".to_owned()), ..seen(progress) };
    let mut with_router = three_pods();
    with_router.heartbeats.get_mut("n2").unwrap().report.gateways = vec![ip("192.0.2.254")];
    for (finding, expected) in [
        (judged(&state, [yes, refused, yes], Seen::default()), "on n2 refuse the connection"),
        (judged(&state, [yes, no, no], Seen::default()), "What n3 sends to 192.0.2.200 does not reach n2"),
        (judged(&state, [yes, no, no], seen(Progress::Delivered)), "a NetworkPolicy or the node's firewall"),
        (judged(&state, [yes, yes, no], seen(Progress::Delivered)), "Pod 10.244.2.6 of shop/web on n2 counts as ready"),
        (judged(&state, [yes, no, no], seen(Progress::Answered)), "drops what n2 sends as 192.0.2.200"),
        (judged(&state, [yes, no, no], by_storage(Progress::Answered)), "n2 sends its replies to 192.0.2.3 by storage"),
        (
            judged(&with_router, [yes, no, no], by_storage(Progress::Delivered)),
            "n2 sends its replies to 192.0.2.3 by storage",
        ),
        (judged(&with_router, [yes, no, no], by_storage(Progress::Answered)), "drops what n2 sends as 192.0.2.200"),
        (judged(&far, [yes, no, no], seen(Progress::Answered)), "start the agents with `--reply leader`"),
    ] {
        assert!(finding.verdict == Verdict::Broken && finding.text.contains(expected), "{expected:?}: {finding:?}");
    }
    for (target, expected) in [
        (Target::Kernel, "kube-proxy or Cilium on n1 serves shop/web, and no answer came"),
        (Target::Node("n2".to_owned()), "Neither pods of shop/web on n2 nor its agent answer n3"),
    ] {
        let endings = [((7, target), no)];
        let finding = judge(&state, &path(&state), ("n3", ip("192.0.2.3")), &endings, &SeenByNodes::new()).unwrap();
        assert!(finding.verdict == Verdict::Broken && finding.text.contains(expected), "{expected:?}: {finding:?}");
    }
}

#[test]
fn a_nodes_warning_is_blamed_only_where_it_can_be_the_cause() {
    let judged = |warning: &str, vip: &str, target: Target, reply_link: Option<&str>| {
        let mut state = working();
        state.heartbeats.get_mut("n2").unwrap().report.problems =
            vec!["the clock is wrong".to_owned(), warning.to_owned()];
        let connections = [(8, connection(Progress::Delivered, 1))].into();
        let seen = [("n2".to_owned(), Seen { connections, reply_link: reply_link.map(str::to_owned) })].into();
        let path = Path { vip: ip(vip), ..path(&state) };
        let text = judge(&state, &path, ("n3", ip("192.0.2.3")), &[((8, target), Ending::Silent)], &seen).unwrap().text;
        assert!(!text.contains("clock"), "{text}");
        text
    };
    let (strict, v4) = (strict_filter("eth0"), "192.0.2.200");
    let dropped = judged(&strict, v4, pod(2, 5), Some("storage"));
    assert!(dropped.ends_with(&format!("do not get what 192.0.2.3 sends: {strict}.")), "{dropped}");
    for (text, expected) in [
        (judged(&strict, v4, pod(2, 5), Some("eth0")), "a NetworkPolicy or the node's firewall"),
        (judged(&strict, v4, pod(2, 5), None), "a NetworkPolicy or the node's firewall"),
        (judged(&strict, "fd00::200", pod(2, 5), Some("storage")), "by storage, where they get lost"),
        (judged(&strict_filter("eth1"), v4, pod(2, 5), Some("storage")), "by storage, where they get lost"),
        (judged(&strict, v4, Target::Node("n2".to_owned()), None), "correct its routes to 192.0.2.3"),
    ] {
        assert!(text.contains(expected) && !text.contains("rp_filter"), "{expected:?}: {text}");
    }
}

#[test]
fn a_leader_whose_agent_is_away_is_blamed_only_if_no_connection_at_all_is_answered() {
    let state = working();
    let judged = |asker: &str, answered: &[u16]| {
        let ending = |port| if answered.contains(&port) { Ending::Accepted } else { Ending::Silent };
        let endings: Vec<_> = (1..=16).map(|port| ((port, Target::Unknown(port)), ending(port))).collect();
        judge(&state, &path(&state), (asker, ip("192.0.2.3")), &endings, &SeenByNodes::new())
    };
    // Those that get to its own pods are not answered.
    let some = judged("n2", &[3, 9]).expect("nothing was found");
    assert!(some.verdict == Verdict::Works && some.text.contains("Pods of shop/web accept"), "{some:?}");
    let none = judged("n2", &[]).expect("nothing was found");
    assert!(none.verdict == Verdict::Broken && none.text.contains("the agent of n1, which leads it"), "{none:?}");
    let mut own = working();
    own.endpoints.insert(web(), vec![endpoint(2)]);
    let endings = [((1, Target::Unknown(1)), Ending::Silent)];
    assert_eq!(judge(&own, &path(&own), ("n2", ip("192.0.2.2")), &endings, &SeenByNodes::new()), None);
}

#[test]
fn a_clients_own_connections_tell_where_its_way_ends() {
    let state = working();
    let judged = |client: &str, connections: &[(&str, Progress, u64)]| -> Finding {
        let mut seen = SeenByNodes::new();
        for (port, (node, progress, idle)) in (7..).zip(connections) {
            let of_node: &mut Seen = seen.entry((*node).to_owned()).or_default();
            of_node.connections.insert(port, connection(*progress, *idle));
        }
        of_client(&state, &path(&state), ip(client), &seen)
    };
    let (lost, works) = (Progress::Delivered, Progress::Confirmed);
    assert_eq!(judged("192.0.2.77", &[("n1", works, 0), ("n2", works, 90)]).verdict, Verdict::Works);
    let mended = [("n2", lost, 30), ("n2", works, 1)];
    assert_eq!(judged("192.0.2.77", &mended).verdict, Verdict::Works, "a later connection has worked");
    for (finding, verdict, expected) in [
        (judged("192.0.2.77", &[]), Verdict::Unseen, "the ARP entry for 192.0.2.200 on 192.0.2.77 is old"),
        (judged("203.0.113.7", &[]), Verdict::Unseen, "on the router between 203.0.113.7 and 192.0.2.200 is old"),
        (
            judged("192.0.2.77", &[("n1", works, 1), ("n2", works, 3), ("n2", lost, 1)]),
            Verdict::Broken,
            "does not admit 192.0.2.77",
        ),
        (judged("192.0.2.77", &[("n2", Progress::Answered, 1)]), Verdict::Broken, "drops what n2 sends as 192.0.2.200"),
    ] {
        assert!(finding.verdict == verdict && finding.text.contains(expected), "{expected:?}: {finding:?}");
    }
}
