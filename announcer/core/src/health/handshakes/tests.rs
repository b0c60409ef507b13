use std::time::Duration;

use super::*;
use crate::{
    forwarding::Frontend,
    names::TRAFFIC_CHECK_ANNOTATION,
    state::{
        Heartbeat, Link, Mac, Moment, NodeReport,
        Progress::{Answered, Completed, Delivered, Refused},
        Protocol, Service,
    },
};

const NODE: u32 = 0x0A00_0001;
/// A client in the node's subnet. The VIP is outside of that subnet.
const NEIGHBOUR: u32 = 0x0A00_0007;
const REMOTE: u32 = 0x0B00_0000;

/// A client's IP, the progress of its connection, and whether that has stalled.
type Attempt = (u32, Progress, bool);

fn web() -> ObjectName {
    ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() }
}

fn cluster() -> ClusterState {
    let mut state = ClusterState::new("n1");
    let (mac, addresses) = (Mac([2; 6]), vec!["10.0.0.1/24".parse().unwrap()]);
    let link = LinkReport { name: "eth0".to_owned(), mac, addresses, up: true, mtu: 1_500, prefixes: Vec::new() };
    let report = NodeReport { links: vec![link], ..NodeReport::default() };
    state.membership.insert_heartbeat("n1".to_owned(), Heartbeat { report, ..Heartbeat::default() });
    state
}

/// Scans every 5 s for two minutes, and returns each change of the result with its time in seconds.
fn changes(state: &ClusterState, traffic: impl Fn(u32) -> Vec<Attempt>) -> Vec<(u32, Option<Progress>)> {
    let frontend = Frontend { vip: [192, 0, 2, 1].into(), protocol: Protocol::Tcp, port: 80 };
    let (mut monitor, name, mut last, mut changes) = (HandshakeMonitor::default(), web(), None, Vec::new());
    for second in (0..120).step_by(5) {
        let mut sample = Sample::default();
        for (client, progress, is_stalled) in traffic(second) {
            sample.add(client.to_be_bytes().into(), Connection { progress, idle: Duration::ZERO }, is_stalled);
        }
        assert!(sample.clients.len() <= 3 * MAX_CLIENTS);
        let now = Moment(Duration::from_secs(second.into()));
        let result = monitor.update(state, &[(frontend, sample)].into(), |_| Some(&name), now).into_values().next();
        if std::mem::replace(&mut last, result) != result {
            changes.push((second, result.map(|failing| failing.progress)));
        }
    }
    changes
}

/// Returns the attempts of 1,000 clients that appear at no other `second`.
fn crowd(second: u32, progress: Progress, is_stalled: bool) -> Vec<Attempt> {
    (1..=1_000).map(|number| (REMOTE + 1_000 * second + number, progress, is_stalled)).collect()
}

#[test]
fn persistent_failure_is_reported_until_client_succeeds_or_leaves() {
    for attempt @ (client, progress, _) in
        [(REMOTE, Delivered, true), (REMOTE, Refused, false), (REMOTE, Answered, true), (NEIGHBOUR, Answered, false)]
    {
        for (afterwards, cleared_at) in [(vec![(client, Completed, false)], 35), (Vec::new(), 70)] {
            let traffic = |second| if second <= 30 { vec![attempt; 2] } else { afterwards.clone() };
            assert_eq!(changes(&cluster(), traffic), [(15, Some(progress)), (cleared_at, None)], "{attempt:?}");
        }
    }
}

#[test]
fn harmless_traffic_is_never_reported() {
    let (denied, working) = ((REMOTE, Delivered, true), (NEIGHBOUR, Completed, false));
    let is_quiet = |traffic: &dyn Fn(u32) -> Vec<Attempt>| changes(&cluster(), traffic).is_empty();
    assert!(is_quiet(&|_| [(REMOTE, Delivered, false), (REMOTE, Answered, false)].repeat(50)), "single SYNs");
    assert!(is_quiet(&|_| vec![(NEIGHBOUR, Answered, false)]), "one abandoned handshake");
    assert!(is_quiet(&|_| vec![(NODE, Delivered, true)]), "test connections");
    assert!(is_quiet(&|second| vec![denied; usize::from(second <= 10)]), "a brief outage");
    assert!(is_quiet(&|second| if second % 30 == 0 { vec![working] } else { vec![denied; 50] }), "one denied client");
    let leaves_last = |second| match second {
        0 => vec![working],
        1..=25 => vec![denied],
        _ => Vec::new(),
    };
    assert!(is_quiet(&leaves_last), "a denied client that leaves after the working one");
    let flood = |second| [crowd(second, Answered, true).repeat(2), crowd(500, Completed, false)].concat();
    assert!(is_quiet(&flood), "a flood of a busy port");
}

/// Returns the attempts of `count` sources that repeat their SYN once, and appear at no other `second`.
fn scanners(second: u32, count: usize) -> Vec<Attempt> {
    crowd(second, Answered, true)[..count].to_vec()
}

#[test]
fn sources_that_fail_once_are_never_reported() {
    for count in [1, 5, 1_000] {
        for others in [vec![], vec![(NEIGHBOUR, Completed, false)]] {
            let traffic = |second| [scanners(second, count), others.clone()].concat();
            assert_eq!(changes(&cluster(), traffic), [], "{count} sources in each scan, and {others:?}");
        }
    }
}

#[test]
fn single_refusal_does_not_continue_series_of_scanner() {
    let refused = |second| vec![(NEIGHBOUR, Refused, false); usize::from(second == 30)];
    let traffic = |second| [refused(second), scanners(second, 20)].concat();
    assert_eq!(changes(&cluster(), traffic), []);
}

#[test]
fn scanners_neither_hide_failing_client_nor_count_against_working_one() {
    let (failing, working) = ((REMOTE, Answered, true), (NEIGHBOUR, Completed, false));
    let with = |clients: &[Attempt]| changes(&cluster(), |second| [clients.to_vec(), scanners(second, 20)].concat());
    assert_eq!(with(&[failing]), [(15, Some(Answered))]);
    assert_eq!(with(&[failing, working]), []);
}

#[test]
fn failure_is_reported_despite_syn_flood_or_older_connection() {
    let failing = vec![(REMOTE, Delivered, true); 2];
    for other in [crowd(0, Answered, false), vec![(REMOTE, Completed, false)]] {
        assert_eq!(changes(&cluster(), |_| [other.clone(), failing.clone()].concat()), [(15, Some(Delivered))]);
    }
}

#[test]
fn outage_with_changing_clients_is_reported_once_within_minute() {
    let traffic = |second| if second == 0 { crowd(0, Completed, false) } else { crowd(second, Delivered, true) };
    assert_eq!(changes(&cluster(), traffic), [(40, Some(Delivered))]);
}

#[test]
fn annotation_silences_failures() {
    let mut state = cluster();
    let annotations = [(TRAFFIC_CHECK_ANNOTATION.to_owned(), "disabled".to_owned())].into();
    state.objects.services.insert(web(), Service { annotations, ..Service::default() });
    assert_eq!(changes(&state, |_| vec![(REMOTE, Delivered, true)]), []);
}

#[test]
fn single_connection_that_retransmits_its_syn_is_reported() {
    let traffic = |second| vec![(REMOTE, Answered, true); usize::from([0, 5, 15, 30, 65].contains(&second))];
    assert_eq!(changes(&cluster(), traffic), [(15, Some(Answered)), (105, None)]);
}

#[test]
fn missing_acks_are_reported_for_client_in_subnet_of_unused_interface() {
    let mut state = cluster();
    let link = Link { up: true, addresses: vec!["11.0.0.9/24".parse().unwrap()], ..Link::default() };
    state.host.other_links.insert("eth1".to_owned(), link);
    assert_eq!(changes(&state, |_| vec![(REMOTE, Answered, false); 2]), [(15, Some(Answered))]);
}

/// Runs n1 and n2 with steady traffic. Returns the second of the first finding, and how often a report has changed.
fn on_two_nodes(traffic: [&[Attempt]; 2]) -> (Option<u64>, usize) {
    let frontend = Frontend { vip: [192, 0, 2, 1].into(), protocol: Protocol::Tcp, port: 80 };
    let (mut state, name, mut first, mut writes) = (cluster(), web(), None, 0);
    state.membership.insert_heartbeat("n2".to_owned(), Heartbeat::default());
    let mut monitors = ["n1", "n2"].map(|node| (node, HandshakeMonitor::default()));
    for second in (0..120).step_by(5) {
        for ((node, monitor), attempts) in monitors.iter_mut().zip(traffic) {
            let (now, mut sample) = (Moment(Duration::from_secs(second)), Sample::default());
            for &(client, progress, is_stalled) in attempts {
                sample.add(client.to_be_bytes().into(), Connection { progress, idle: Duration::ZERO }, is_stalled);
            }
            state.set_node_name((*node).to_owned());
            if !monitor.update(&state, &[(frontend, sample)].into(), |_| Some(&name), now).is_empty() {
                first.get_or_insert(second);
            }
            let lone_clients = monitor.lone_clients(&state, now);
            let heartbeat = state.membership.heartbeats_mut().get_mut(*node).unwrap();
            writes += usize::from(heartbeat.report.lone_clients != lone_clients);
            (heartbeat.observed, heartbeat.report.lone_clients) = (now, lone_clients);
        }
    }
    (first, writes)
}

#[test]
fn lone_client_is_reported_unless_only_others_work_on_another_node() {
    let (failing, other) = ((REMOTE, Delivered, true), (NEIGHBOUR, Completed, false));
    assert_eq!(on_two_nodes([&[other], &[other]]), (None, 0));
    assert_eq!(on_two_nodes([&[other], &[failing]]), (None, 2));
    assert_eq!(on_two_nodes([&[other, failing], &[failing]]), (None, 2));
    assert_eq!(on_two_nodes([&[other, (REMOTE, Completed, false)], &[failing]]), (Some(25), 2));
    assert_eq!(on_two_nodes([&[failing], &[failing]]), (Some(25), 2));
    assert_eq!(on_two_nodes([&[other], &[failing, (REMOTE + 1, Delivered, true)]]), (Some(15), 0));
}
