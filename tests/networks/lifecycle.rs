//! The failover, restart and upgrade cases. They use an IPv4 VIP on the LAN, and no kube-proxy.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, ensure};
use serde_json::json;

use super::{Combination, SourcePorts, dimensions::Guard, named::ENVIRONMENTS};
use crate::support::{
    cluster::{Build, Carrier, Cluster},
    kube::objects,
    lab::{
        RoadWarrior, Shape,
        traffic::{Clients, download, fetch, udp_request, upload},
    },
    runner::{Case, Scope, Suite},
    shared_cluster::{FETCH_TIMEOUT, REPLY_TIMEOUT, Served},
    steady_state,
    wait::wait_for,
};

const BYTES: u64 = 50_000_000;
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum failover time. If only Lease expiry detected the failure, failover would take at least 25 s.
const MAX_FAILOVER_TIME: Duration = Duration::from_secs(5);

/// Total number of reboots in the test that repeatedly reboots the leader. The reboots alternate between two nodes.
const REBOOTS: usize = 3;

type Body = fn(Combination, &mut Scope) -> anyhow::Result<()>;

/// The environments that are most common among users, and the only one that uses the XDP hook.
const COMMON: &[&str] = &["Cilium", "hypervisor firewall", "native XDP"];

/// The name of the only case that needs `announcer-next`.
const UPGRADE: &str = "datapath upgrade loses no traffic";

/// The test cases that run in every environment, each with the environments in which the `lab` suite also runs it.
const CASES: [(&str, Body, &[&str]); 8] = [
    ("pods are reachable and see source IP", reached, COMMON),
    ("connections survive leader power loss", leader_lost, COMMON),
    ("connections to other nodes survive backend node loss", backend_lost, &["Cilium"]),
    ("agent restart loses no traffic", agents_restarted, &["native XDP"]),
    (UPGRADE, datapath_upgraded, &[]),
    ("connections survive repeated leader reboots", all_rebooted, &[]),
    ("idle cluster stays idle", |combination, scope| idle(combination, scope, steady_state::SHORT), &["Cilium"]),
    ("idle cluster stays idle for two minutes", |combination, scope| idle(combination, scope, steady_state::LONG), &[]),
];

pub(super) fn cases(name: &'static str, combination: Combination) -> Vec<Case> {
    let case = |(what, body, in_lab): (&str, Body, &[&str])| {
        let case = Case::new(Suite::Networks, format!("{name}: {what}"), move |scope| body(combination, scope));
        let case = case.group(name).limit(300);
        let case = if what == UPGRADE { case.upgrades() } else { case };
        if in_lab.contains(&name) { case.also_in(Suite::Lab) } else { case.long() }
    };
    CASES.into_iter().map(case).collect()
}

/// Returns the number of long-lived connections to open. Their messages use most of a case's CPU time, so only the
/// [`COMMON`] environments have enough of them to find a race of a millisecond.
fn connections(combination: Combination) -> usize {
    let mut common = ENVIRONMENTS.iter().filter(|(name, _)| COMMON.contains(name));
    if common.any(|(_, values)| Combination::of(values) == combination) { 1_000 } else { 200 }
}

/// A cluster whose nodes are set up for an environment.
struct Fixture {
    combination: Combination,
    served: Served,
    guards: BTreeMap<String, Vec<Guard>>,
}

impl Fixture {
    fn of(combination: Combination, scope: &mut Scope) -> anyhow::Result<&mut Self> {
        let fixture = scope.shared(|scope| {
            let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 3, clients: 1 })?;
            combination.prepare(&mut cluster)?;
            cluster.add_pods(&[1, 2, 3])?;
            let mut guards = BTreeMap::new();
            for node in &cluster.lab.nodes {
                guards.insert(node.name.clone(), combination.set_up(&cluster, node)?);
            }
            SourcePorts::BeforeTunnels.apply(cluster.lab.client())?;
            cluster.start()?;
            let vip = cluster.serve("web", &[0, 1, 2])?;
            Ok(Self { combination, served: Served { cluster, vip }, guards })
        })?;
        fixture.served.cluster.ensure_agents_run()?;
        fixture.served.cluster.wait_served(fixture.served.vip)?;
        fixture.served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
        SourcePorts::Default.apply(fixture.served.cluster.lab.client())?;
        Ok(fixture)
    }

    /// Powers a node off, calls `meanwhile` while the node is down, and then boots the node again.
    fn without(&mut self, node: &str, meanwhile: impl FnOnce(&Served) -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.served.cluster.power_off(node, Carrier::Lost)?;
        self.guards.remove(node);
        meanwhile(&self.served)?;
        self.served.cluster.power_on(node)?;
        let cluster = &self.served.cluster;
        self.guards.insert(node.to_owned(), self.combination.set_up(cluster, cluster.node(node)?)?);
        self.served.cluster.wait_agents()
    }
}

fn idle(combination: Combination, scope: &mut Scope, period: Duration) -> anyhow::Result<()> {
    steady_state::check(&Fixture::of(combination, scope)?.served.cluster, period)
}

fn reached(combination: Combination, scope: &mut Scope) -> anyhow::Result<()> {
    let fixture = Fixture::of(combination, scope)?;
    let served = &fixture.served;
    for road in fixture.guards.values().flatten().filter_map(|guard| guard.downcast_ref::<RoadWarrior>()) {
        wait_for("a client of the VPN reaches the VIP 20 times", WAIT_TIMEOUT, || {
            (0..20).try_for_each(|_| fetch(&road.client, served.http(), FETCH_TIMEOUT).map(drop)).map(|()| true)
        })?;
    }
    let client = served.cluster.lab.client();
    let own = client.text("ip -4 -o addr show")?;
    for _ in 0..50 {
        let answer = served.fetch()?;
        ensure!(own.contains(&format!(" {}/", answer.client.ip())), "the pod saw {}", answer.client);
    }
    // The replies fit the LAN's MTU, but not that of a tunnel between nodes.
    for _ in 0..30 {
        udp_request(client, served.dns(), &[b'l'; 1_430], REPLY_TIMEOUT).context("a long answer")?;
    }
    // An untranslated reply would reach the client with the pod's IP as its source.
    for line in [
        "nft add table ip untranslated",
        "nft add chain ip untranslated in { type filter hook prerouting priority raw ; }",
        "nft add rule ip untranslated in ip saddr 10.244.0.0/16 counter",
    ] {
        client.text(line)?;
    }
    for transfer in [upload(client, served.http(), BYTES)?, download(client, served.http(), BYTES)?] {
        ensure!(transfer.sent == transfer.received, "{transfer:?}");
    }
    let counted = client.text("nft list table ip untranslated")?;
    client.text("nft delete table ip untranslated")?;
    ensure!(counted.contains("counter packets 0 "), "replies came from pod IPs: {counted}");
    Ok(())
}

/// Powers off `node` and checks that connections to other nodes' pods survive. Returns the longest outage for new
/// connections.
fn lose(fixture: &mut Fixture, node: &str) -> anyhow::Result<Duration> {
    let clients =
        Clients::start(fixture.served.cluster.lab.client(), fixture.served.http(), connections(fixture.combination))?;
    let pods = [format!("p{}-1", fixture.served.cluster.node(node)?.number)];
    fixture.without(node, |_| {
        clients.wait_recovered()?;
        clients.give_up(&pods);
        clients.wait_progress()
    })?;
    let impact = clients.finish(&pods)?;
    impact.ensure_none_broken()?;
    Ok(impact.requests.longest_outage())
}

fn leader_lost(combination: Combination, scope: &mut Scope) -> anyhow::Result<()> {
    let fixture = Fixture::of(combination, scope)?;
    let leader = fixture.served.cluster.leader(fixture.served.vip)?;
    let outage = lose(fixture, &leader)?;
    ensure!(outage < MAX_FAILOVER_TIME, "new connections failed for {outage:.1?}");
    scope.note(format!("{:.1} s", outage.as_secs_f64()));
    Ok(())
}

fn backend_lost(combination: Combination, scope: &mut Scope) -> anyhow::Result<()> {
    let fixture = Fixture::of(combination, scope)?;
    let leader = fixture.served.cluster.leader(fixture.served.vip)?;
    let other = fixture.served.cluster.lab.nodes.iter().map(|node| node.name.clone()).find(|name| *name != leader);
    let outage = lose(fixture, &other.context("the cluster has only one node")?)?;
    scope.note(format!("{:.1} s", outage.as_secs_f64()));
    Ok(())
}

/// Calls `change` for each node in turn to disrupt its agent, and checks that no request or connection is lost.
fn unnoticed(
    combination: Combination,
    scope: &mut Scope,
    change: impl Fn(&mut Cluster, &str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let served = &mut Fixture::of(combination, scope)?.served;
    let clients = Clients::start(served.cluster.lab.client(), served.http(), connections(combination))?;
    for node in ["n1", "n2", "n3"] {
        change(&mut served.cluster, node)?;
        served.cluster.wait_agents()?;
    }
    clients.wait_recovered()?;
    clients.finish(&[])?.ensure_nothing_lost()
}

fn agents_restarted(combination: Combination, scope: &mut Scope) -> anyhow::Result<()> {
    unnoticed(combination, scope, |cluster, node| cluster.start_agent(cluster.node(node)?.number, &[]))
}

fn datapath_upgraded(combination: Combination, scope: &mut Scope) -> anyhow::Result<()> {
    unnoticed(combination, scope, |cluster, node| cluster.replace_agent(node, Build::NextLayout, &[]))?;
    unnoticed(combination, scope, |cluster, node| cluster.replace_agent(node, Build::Usual, &[]))
}

/// Checks that all connections survive when the VIP's leader is rebooted repeatedly.
///
/// The node that runs the pod is never rebooted and is never the leader. Leadership alternates between the other two
/// nodes, so the test also covers a former leader that becomes the leader again.
fn all_rebooted(combination: Combination, scope: &mut Scope) -> anyhow::Result<()> {
    let fixture = Fixture::of(combination, scope)?;
    let cluster = &fixture.served.cluster;
    let mut policy = objects::policy("all");
    policy["spec"]["nodeSelector"] =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "NotIn", "values": ["n3"]}]});
    cluster.api().apply(&policy)?;
    let vip = cluster.serve("stays", &[2])?;
    cluster.wait_served(vip)?;
    wait_for("the pod's node is not the leader", WAIT_TIMEOUT, || Ok(cluster.leader(vip)? != "n3"))?;
    let clients = Clients::start(cluster.lab.client(), (vip, 80).into(), connections(combination))?;
    for _ in 0..REBOOTS {
        let leader = fixture.served.cluster.leader(vip)?;
        fixture.without(&leader, |_| clients.wait_progress())?;
        wait_for("another node is the leader", WAIT_TIMEOUT, || Ok(fixture.served.cluster.leader(vip)? != leader))?;
    }
    clients.finish(&[])?.ensure_none_broken()?;
    fixture.served.cluster.api().apply(&objects::policy("all")).map(drop)
}
