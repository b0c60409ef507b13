//! Tests adding and removing endpoints while traffic is flowing.

use std::{net::UdpSocket, time::Duration};

use announcer_ebpf::abi::UDP_TIMEOUT_MS;
use anyhow::{Context, ensure};

use crate::support::{
    cluster::Cluster,
    lab::{
        foreign::{Foreign, Place, tc_index_program},
        traffic::{Held, UdpStream},
    },
    runner::{Case, Scope, Suite},
    shared_cluster::{FETCH_TIMEOUT, Served, outcome},
    wait::wait_for,
};

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "new_connections_use_current_endpoints_after_scaling", add_and_remove),
        Case::new(Suite::Lab, "500_connections_survive_endpoint_changes_on_other_nodes", hold).limit(120),
        Case::new(Suite::Lab, "service_without_endpoints_recovers_when_pods_are_added", no_pods),
        Case::new(Suite::Lab, "handed_over_packets_arrive_with_tc_index_0", tc_index).limit(120),
    ]
    .into_iter()
    .map(|case| case.group("serving"))
    .chain([Case::new(Suite::Lab, "active_udp_flows_keep_their_pods_beyond_idle_timeout", calls).limit(240).long()])
    .collect()
}

fn add_and_remove(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let added = served.cluster.add_pods(&[2])?;
    served.cluster.set_pods("web", &[&[0, 1, 2], added.as_slice()].concat())?;
    served.wait_pods(&["p1-1", "p2-1", "p2-2", "p3-1"])?;
    served.cluster.set_pods("web", &[0, 2, added[0]])?;
    served.wait_pods(&["p1-1", "p2-2", "p3-1"])?;
    served.cluster.set_pods("web", &[0, 1, 2])?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    served.cluster.pods.remove(added[0]).stop()
}

fn hold(scope: &mut Scope) -> anyhow::Result<()> {
    const CONNECTIONS: usize = 500;
    let served = Served::of(scope)?;
    let added = served.cluster.add_pods(&[1, 2, 3, 3])?;
    served.cluster.set_pods("web", &[0, 1])?;
    served.wait_pods(&["p1-1", "p2-1"])?;
    let held = Held::open(served.cluster.lab.client(), served.http(), CONNECTIONS, Duration::from_millis(500))?;
    let handed_before = handovers(&served.cluster)?;
    // Pods 0 and 1 keep their connections; the third node joins, leaves and comes back, and so do second pods.
    for others in [
        vec![2],
        vec![2, added[2]],
        vec![added[0], added[3]],
        vec![],
        vec![2, added[1]],
        vec![added[2], added[3]],
        vec![2],
    ] {
        let now = [&[0, 1], others.as_slice()].concat();
        served.cluster.set_pods("web", &now)?;
        let names: Vec<&str> = now.iter().map(|at| served.cluster.pods[*at].name.as_str()).collect();
        served.wait_pods(&names)?;
    }
    let report = held.finish()?;
    let handed = handovers(&served.cluster)? - handed_before;
    eprintln!("{:?} whole, {} exchanges, {handed} packets handed over", report.whole, report.exchanged);
    ensure!(handed > 0, "no packet was handed over, so the changes did not put the connections to the test");
    ensure!(report.broken.is_empty(), "{} of {CONNECTIONS} broken: {:#?}", report.broken.len(), report.broken);
    served.cluster.set_pods("web", &[0, 1, 2])?;
    served.cluster.pods.drain(added[0]..).try_for_each(crate::support::lab::Pod::stop)
}

/// Returns the number of packets that all nodes together have handed over.
fn handovers(cluster: &Cluster) -> anyhow::Result<u64> {
    cluster.agents.values().map(|agent| outcome(agent, "handover_forwarded")).sum()
}

/// Scales a Service from one node to three, so that the new nodes hand the datagrams of existing flows over to n1. A
/// program at the other end of their veth pairs drops every frame that has a `tc_index`.
///
/// The lab's bridge leaves a kernel pointer in `skb->cb`, so an uninitialized `tc_classid` is never 0.
fn tc_index(scope: &mut Scope) -> anyhow::Result<()> {
    const FLOWS: usize = 30;
    const TIMEOUT: Duration = Duration::from_secs(20);
    let cluster = &Served::of(scope)?.cluster;
    let reader =
        |port| Foreign::attach_program(&cluster.lab.lan, port, Place::TcxIngress, "tc_index", &tc_index_program());
    let _readers = [reader("n2")?, reader("n3")?];
    let vip = cluster.serve("scaled", &[0])?;
    cluster.wait_served(vip)?;
    let mut sockets = Vec::new();
    for _ in 0..FLOWS {
        let socket = cluster.lab.client().run(|| UdpSocket::bind("0.0.0.0:0"))?;
        socket.connect((vip, 53))?;
        socket.set_read_timeout(Some(FETCH_TIMEOUT))?;
        sockets.push(socket);
    }
    wait_for("all flows are open", TIMEOUT, || ensure_answered(&sockets).map(|()| true))?;

    cluster.set_pods("scaled", &[0, 1, 2])?;
    wait_for("handed-over datagrams are answered", TIMEOUT, || {
        let before = handovers(cluster)?;
        ensure_answered(&sockets)?;
        // About two thirds of the flows are handed over. A single handover may be another packet's.
        Ok(handovers(cluster)? >= before + FLOWS as u64 / 4)
    })?;
    // If the frames were dropped, the nodes would fall back to tunnels, which work.
    for agent in cluster.agents.values() {
        ensure!(agent.node_status()?["tunnels"] != true, "frames between nodes have a tc_index");
    }
    cluster.remove("scaled")
}

/// Sends one datagram from each socket, and checks that the pod on n1 answers.
fn ensure_answered(sockets: &[UdpSocket]) -> anyhow::Result<()> {
    for socket in sockets {
        let mut answer = [0; 256];
        socket.send(b"request")?;
        let length = socket.recv(&mut answer).context("a datagram was not answered")?;
        let answer = String::from_utf8_lossy(&answer[..length]);
        ensure!(answer.starts_with("p1-1 "), "another pod answered: {answer}");
    }
    Ok(())
}

fn calls(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    served.cluster.set_pods("web", &[0])?;
    served.wait_pods(&["p1-1"])?;
    let start = |_| UdpStream::start(served.cluster.lab.client(), served.dns(), Duration::from_millis(500));
    let calls: Vec<_> = (0..40).map(start).collect();
    for (pods, names) in [(&[0, 1][..], &["p1-1", "p2-1"][..]), (&[0, 1, 2], &["p1-1", "p2-1", "p3-1"])] {
        served.cluster.set_pods("web", pods)?;
        served.wait_pods(names)?;
    }
    // A real sleep is needed, because the timeout is under test.
    std::thread::sleep(Duration::from_millis(UDP_TIMEOUT_MS + 30_000));
    for call in calls {
        let report = call.finish()?;
        ensure!(report.pods.len() == 1 && report.lost.is_empty(), "{report:?}");
    }
    Ok(())
}

fn no_pods(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    served.cluster.set_pods("web", &[])?;
    wait_for("connections fail", Duration::from_secs(10), || Ok(served.fetch().is_err()))?;
    served.cluster.set_pods("web", &[0, 1, 2])?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])
}
