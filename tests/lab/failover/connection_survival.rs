//! Tests that 1,000 connections survive changes of endpoints, VIP leader and cluster membership in a five-node cluster.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use announcer_core::state::Family;
use anyhow::{Context, bail, ensure};
use serde_json::json;

use crate::support::{
    cluster::{Cluster, POOL_V6},
    kube::{
        Kind,
        objects::{self, NAMESPACE, State},
    },
    lab::{
        Pod, Shape,
        traffic::{Held, HeldReport, UdpStream, fetch, udp_request},
        wire,
    },
    runner::{Case, Scope, Suite},
    shared_cluster::{FETCH_TIMEOUT, REPLY_TIMEOUT, Served, outcome},
    wait::{wait_for, wait_until},
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const SEND_INTERVAL: Duration = Duration::from_secs(1);
/// Indices of all ten pods. Indices 0 to 4 refer to the first pod on each node, and indices 5 to 9 refer to the second.
const ALL: [usize; 10] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9];

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "1000_connections_survive_scaling_failover_and_node_changes", outlive).limit(240).long(),
        Case::new(Suite::Lab, "pod_with_reused_ip_receives_no_stale_flows", reused).group("peers"),
    ]
}

/// A test cluster with five nodes, two pods per node, and the dual-stack Service `web`.
struct Five {
    served: Served,
    v6: SocketAddr,
}

impl Five {
    fn of(scope: &mut Scope) -> anyhow::Result<&mut Self> {
        scope.shared(|scope| {
            let mut cluster = Cluster::new(scope.run, Shape { nodes: 5, clients: 1 })?;
            cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
            cluster.add_pods(&[1, 2, 3, 4, 5, 1, 2, 3, 4, 5])?;
            cluster.api().apply(&objects::dual_stack_service("web", Family::V4))?;
            let addresses = wait_until("the Service has two addresses", WAIT_TIMEOUT, || {
                Ok(Some(cluster.addresses("web")?).filter(|addresses| addresses.len() == 2))
            })?;
            let [std::net::IpAddr::V4(vip), v6] = addresses[..] else { bail!("the Service has {addresses:?}") };
            Ok(Self { served: Served { cluster, vip }, v6: (v6, 80).into() })
        })
    }

    /// Sets the Service's ready and draining endpoints without waiting for the agents.
    fn set(&self, ready: &[usize], draining: &[usize]) -> anyhow::Result<()> {
        let cluster = &self.served.cluster;
        let with = |pods: &[usize], state| pods.iter().map(|at| (&cluster.pods[*at], state)).collect::<Vec<_>>();
        let pods = [with(ready, State::Ready), with(draining, State::Draining)].concat();
        for family in [Family::V4, Family::V6] {
            cluster.api().apply(&objects::slice_of("web", &pods, family))?;
        }
        Ok(())
    }

    /// Waits until new connections reach exactly these pods, over both IP families.
    fn wait_pods(&self, pods: &[usize]) -> anyhow::Result<()> {
        let names = self.names(pods);
        self.served.wait_pods(&names)?;
        let client = self.served.cluster.lab.client();
        wait_for("IPv6 connections reach only these pods", WAIT_TIMEOUT, || {
            let pods = (0..30)
                .map(|_| Ok(fetch(client, self.v6, FETCH_TIMEOUT)?.pod))
                .collect::<anyhow::Result<BTreeSet<_>>>()?;
            Ok(pods.iter().all(|pod| names.contains(&pod.as_str())))
        })
    }

    fn names(&self, pods: &[usize]) -> Vec<&str> {
        pods.iter().map(|at| self.served.cluster.pods[*at].name.as_str()).collect()
    }

    /// Restricts the L2AnnouncementPolicy to `node` and waits until that node is the leader for both VIPs.
    fn lead(&self, node: &str) -> anyhow::Result<()> {
        let mut policy = objects::policy("all");
        policy["spec"]["nodeSelector"] = json!({"matchLabels": {"kubernetes.io/hostname": node}});
        self.served.cluster.api().apply(&policy)?;
        wait_for(&format!("{node} is the leader"), WAIT_TIMEOUT, || {
            let v6 = self.served.cluster.leader(self.v6.ip())?;
            Ok(self.served.answered_by()? == node && v6 == node)
        })
    }

    /// Decommissions node 5: stops its agent, runs cleanup and deletes the Node.
    fn leave(&mut self) -> anyhow::Result<()> {
        let cluster = &mut self.served.cluster;
        let kubeconfig = cluster.control.agent_kubeconfig("n5")?;
        let agent = cluster.agent("n5")?;
        agent.terminate(WAIT_TIMEOUT)?;
        let config = kubeconfig.to_str().context("the path is not UTF-8")?;
        let cleaned = agent.cli(&["cleanup", "--node-name", "n5", "--kubeconfig", config])?;
        ensure!(cleaned.status.success(), "{}", String::from_utf8_lossy(&cleaned.stderr));
        cluster.agents.remove("n5");
        cluster.api().delete(Kind::Node, None, "n5")
    }

    fn join(&mut self) -> anyhow::Result<()> {
        let cluster = &mut self.served.cluster;
        let node = cluster.lab.node(5);
        cluster.api().apply(&objects::node(node))?;
        cluster.api().merge(Kind::Node, (None, "n5"), objects::node_status(node.address, true), true)?;
        cluster.start_agent(5, &[])?;
        cluster.wait_agents()
    }
}

/// Waits until each of the `count` connections has exchanged more data.
fn turn(held: &Held, count: u64) -> anyhow::Result<()> {
    let before = held.exchanged();
    wait_for("the connections make progress", WAIT_TIMEOUT, || Ok(held.exchanged() >= before + 2 * count))
}

fn outlive(scope: &mut Scope) -> anyhow::Result<()> {
    let five = Five::of(scope)?;
    let client = five.served.cluster.lab.client().clone();
    let (v4, v6) = (five.served.http(), five.v6);
    five.set(&[0], &[])?;
    five.wait_pods(&[0])?;
    let mut held = vec![
        ("of the first pod", Held::open(&client, v4, 500, SEND_INTERVAL)?),
        ("of the first pod, silent", Held::open_idle(&client, v4, 50)?),
        ("of the first pod, IPv6", Held::open(&client, v6, 50, SEND_INTERVAL)?),
    ];

    // Change the endpoints twice in quick succession, then scale to all ten pods.
    five.set(&[0, 1, 2], &[])?;
    five.set(&[0, 3, 5, 7], &[])?;
    five.set(&ALL, &[])?;
    five.wait_pods(&ALL)?;
    held.push(("of ten pods", Held::open(&client, v4, 300, SEND_INTERVAL)?));
    held.push(("of ten pods, silent", Held::open_idle(&client, v4, 50)?));
    held.push(("of ten pods, IPv6", Held::open(&client, v6, 50, SEND_INTERVAL)?));

    // Depending on the node, the leader owns some, all or none of the flows.
    for leader in ["n1", "n3", "n5", "n1"] {
        five.lead(leader)?;
        turn(&held[0].1, 500)?;
    }

    // Nine pods terminate, but keep their connections.
    five.set(&[0], &ALL[1..])?;
    five.wait_pods(&[0])?;
    turn(&held[3].1, 300)?;
    five.set(&[0, 1, 6], &[2, 3, 4, 5, 7, 8, 9])?;
    five.set(&[0, 2], &[1, 3, 4, 5, 6, 7, 8, 9])?;
    five.wait_pods(&[0, 2])?;
    turn(&held[3].1, 300)?;

    // Remove a node's pods, then the node. It rejoins later.
    let (left, gone) = ([0, 1, 2, 3, 5, 6, 7, 8], five.names(&[4, 9]).join(" "));
    five.set(&left, &[])?;
    five.wait_pods(&left)?;
    five.leave()?;
    five.lead("n2")?;
    turn(&held[0].1, 500)?;
    five.join()?;
    five.set(&ALL, &[])?;
    five.wait_pods(&ALL)?;
    five.lead("n5")?;
    turn(&held[0].1, 500)?;

    let mut broken = Vec::new();
    let mut count = 0;
    for (what, held) in held {
        let report: HeldReport = held.finish()?;
        count += report.whole.values().sum::<usize>() + report.broken.len();
        eprintln!("{what}: {:?} whole, {} broken", report.whole, report.broken.len());
        let gone: Vec<&str> = gone.split(' ').collect();
        broken.extend(report.broken_but_for(&gone).into_iter().map(|why| format!("{what}: {why}")));
    }
    let agents = &five.served.cluster.agents;
    let handed: u64 = agents.values().map(|agent| outcome(agent, "handover_forwarded")).sum::<anyhow::Result<_>>()?;
    eprintln!("{handed} packets handed over");
    ensure!(handed > 0, "no packet was handed over, so the changes did not put the connections to the test");
    ensure!(broken.is_empty(), "{} of {count} broken: {:#?}", broken.len(), &broken[..broken.len().min(20)]);
    ensure!(count == 1_000, "there were {count} connections");
    Ok(())
}

fn reused(scope: &mut Scope) -> anyhow::Result<()> {
    const FLOWS: usize = 16;
    let served = Served::of(scope)?;
    let client = served.cluster.lab.client().clone();
    let added = served.cluster.add_pods(&[3])?[0];
    served.cluster.set_pods("web", &[0, added])?;
    served.wait_pods(&["p1-1", "p3-2"])?;
    let dns = served.dns();
    let flows: Vec<UdpStream> = (0..FLOWS).map(|_| UdpStream::start(&client, dns, Duration::from_millis(50))).collect();
    let held = Held::open_with_timeout(&client, served.http(), 60, SEND_INTERVAL / 4, Duration::from_secs(5))?;
    let former = served.cluster.pods.pop().context("no pods")?;
    let name = former.name.clone();

    // The pod disappears without closing its connections, so the clients keep sending.
    let machine = served.cluster.lab.node(3);
    machine.namespace.ip(&["link set p2 down".to_owned()])?;
    served.cluster.set_pods("web", &[0, 1, 2])?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    former.stop()?;
    let new = Pod::start(&served.cluster.lab, machine, 2)?;
    ensure!(new.name == name, "{} has another address than {name}", new.name);
    let report = held.finish()?;
    let other = report.broken_but_for(&[&name]);
    ensure!(other.is_empty(), "others broke: {other:#?}");
    ensure!(!report.broken.is_empty(), "no connection was with the former pod");
    let flows = flows.into_iter().map(UdpStream::finish).collect::<anyhow::Result<Vec<_>>>()?;
    let moved = flows.iter().filter(|flow| flow.pods.contains(&name) && flow.pods.len() > 1).count();
    ensure!(moved > 0, "no flow moved from the former pod to another: {flows:?}");
    let received = wire::counters(&new.namespace)?["Ip.InReceives"];
    ensure!(received == 0, "the new pod received {received} packets");

    // The new pod is reachable through a Service that selects it.
    let cluster = &mut served.cluster;
    cluster.pods.push(new);
    let vip = cluster.serve("heir", &[added])?;
    cluster.wait_served(vip)?;
    let (answer, _) = udp_request(&client, (vip, 53).into(), b"who", REPLY_TIMEOUT)?;
    ensure!(answer.pod == name, "{answer:?}");
    cluster.api().delete(Kind::Service, Some(NAMESPACE), "heir")
}
