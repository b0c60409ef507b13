//! What must work in every environment.

use std::{any::Any, collections::BTreeMap, time::Duration};

use anyhow::{Context, ensure};
use serde_json::json;

use super::Environment;
use crate::{
    cases::shared_cluster::{SOON, Served},
    cluster::{Build, Carrier, Cluster},
    kube::objects,
    lab::{
        RoadWarrior, Shape,
        traffic::{Held, Prober, download, fetch, udp_ask, upload},
    },
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const CONNECTIONS: usize = 1_000;
const BYTES: u64 = 50_000_000;
const PACE: Duration = Duration::from_millis(500);
const WITHIN: Duration = Duration::from_secs(30);
/// By the Leases alone a takeover takes 25 s and more.
const QUICK: Duration = Duration::from_secs(3);

/// Of each of two nodes: two, and one.
const REBOOTS: usize = 3;

type Body = fn(Environment, &mut Scope) -> anyhow::Result<()>;

/// The columns of the table: what each case shows, in its name and in the table's head.
pub(super) const MAIN_CASES: [(&str, Body); 6] = [
    ("pods are reached and see the client", reached),
    ("connections outlive the leader's power loss", leader_lost),
    ("a node is lost, and all connections to other nodes' pods survive", backend_lost),
    ("agents restart unnoticed", agents_restarted),
    ("programs are replaced unnoticed", programs_replaced),
    ("nodes reboot in turn, the lead comes back to each, and no connection to another node's pod breaks", all_rebooted),
];
/// How many of them, from the first, are in suite `lab` as well.
const IN_LAB: usize = 2;

pub(super) fn case_name(environment: &str, what: &str) -> String {
    format!("{environment}: {what}")
}

pub(super) fn in_house(environment: Environment) -> Vec<Case> {
    let case = |(number, (what, body)): (usize, (&str, Body))| {
        let case =
            Case::new(Suite::Environments, case_name(environment.name, what), move |scope| body(environment, scope));
        let case = case.group(environment.name).limit(300);
        if number < IN_LAB { case.also_in(Suite::Lab) } else { case }
    };
    MAIN_CASES.into_iter().enumerate().map(case).collect()
}

/// A cluster whose nodes are furnished.
struct Home {
    environment: Environment,
    served: Served,
    furniture: BTreeMap<String, Box<dyn Any>>,
}

impl Home {
    fn of(environment: Environment, scope: &mut Scope) -> anyhow::Result<&mut Self> {
        let home = scope.shared(|scope| {
            let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 3, clients: 1 })?;
            cluster.add_pods(&[1, 2, 3])?;
            let mut furniture = BTreeMap::new();
            for node in &cluster.lab.nodes {
                let furnished = (environment.furnish)(&cluster, node);
                furniture.insert(node.name.clone(), furnished.with_context(|| format!("furnishing {}", node.name))?);
            }
            cluster.flags = environment.flags;
            cluster.start()?;
            let vip = cluster.serve("web", &[0, 1, 2])?;
            Ok(Self { environment, served: Served { cluster, vip }, furniture })
        })?;
        home.served.cluster.ensure_agents_run()?;
        home.served.cluster.wait_served(home.served.vip)?;
        home.served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
        Ok(home)
    }

    /// Takes a node's power, and gives it back after `meanwhile`.
    fn without(&mut self, node: &str, meanwhile: impl FnOnce(&Served) -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.served.cluster.power_off(node, Carrier::Lost)?;
        self.furniture.remove(node);
        meanwhile(&self.served)?;
        self.served.cluster.power_on(node)?;
        let cluster = &self.served.cluster;
        self.furniture.insert(node.to_owned(), (self.environment.furnish)(cluster, cluster.node(node)?)?);
        self.served.cluster.wait_agents()
    }
}

fn reached(environment: Environment, scope: &mut Scope) -> anyhow::Result<()> {
    let home = Home::of(environment, scope)?;
    let served = &home.served;
    for road in home.furniture.values().filter_map(|furniture| furniture.downcast_ref::<RoadWarrior>()) {
        wait_for("a client of the VPN reaches the VIP 20 times", WITHIN, || {
            (0..20).try_for_each(|_| fetch(&road.client, served.http(), SOON).map(drop)).map(|()| true)
        })?;
    }
    let client = served.cluster.lab.client();
    let own = client.text("ip -4 -o addr show")?;
    for _ in 0..50 {
        let answer = served.fetch()?;
        ensure!(own.contains(&format!(" {}/", answer.client.ip())), "the pod saw {}", answer.client);
    }
    // The answers fit the LAN, but no tunnel between nodes.
    for _ in 0..30 {
        udp_ask(client, served.dns(), &[b'l'; 1_430], SOON).context("a long answer")?;
    }
    // A reply that was not translated reaches the client with the pod's own address.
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
    ensure!(counted.contains("counter packets 0 "), "replies came from pods' own addresses: {counted}");
    Ok(())
}

/// Connections to pods of other nodes are to stay, whichever node is lost. Gives the longest time without an answer.
fn lose(home: &mut Home, node: &str) -> anyhow::Result<Duration> {
    let client = home.served.cluster.lab.client();
    let held = Held::open(client, home.served.http(), CONNECTIONS, PACE)?;
    let prober = Prober::start(client, home.served.http(), Duration::from_millis(20), SOON);
    wait_for("requests are made", WITHIN, || Ok(prober.made() >= 50))?;
    let pod = format!("p{}-1", home.served.cluster.node(node)?.number);
    home.without(node, |served| {
        wait_for("every request is answered again", WITHIN, || {
            (0..30).try_for_each(|_| served.fetch().map(drop)).map(|()| true)
        })?;
        let exchanged = held.exchanged();
        wait_for("the connections go on", WITHIN, || Ok(held.exchanged() > exchanged + 2 * CONNECTIONS as u64))
    })?;
    let requests = prober.finish()?;
    held.give_up(std::slice::from_ref(&pod));
    let report = held.finish()?;
    let broken = report.broken_but_for(&[&pod]);
    ensure!(broken.is_empty(), "{} of {CONNECTIONS} broken: {:#?}", broken.len(), &broken[..broken.len().min(5)]);
    Ok(requests.longest_outage())
}

fn leader_lost(environment: Environment, scope: &mut Scope) -> anyhow::Result<()> {
    let home = Home::of(environment, scope)?;
    let leader = home.served.cluster.leader(home.served.vip)?;
    let outage = lose(home, &leader)?;
    ensure!(outage < QUICK, "new connections failed for {outage:.1?}");
    scope.note(format!("{:.1} s", outage.as_secs_f64()));
    Ok(())
}

fn backend_lost(environment: Environment, scope: &mut Scope) -> anyhow::Result<()> {
    let home = Home::of(environment, scope)?;
    let leader = home.served.cluster.leader(home.served.vip)?;
    let other = home.served.cluster.lab.nodes.iter().map(|node| node.name.clone()).find(|name| *name != leader);
    let outage = lose(home, &other.context("there is one node alone")?)?;
    scope.note(format!("{:.1} s", outage.as_secs_f64()));
    Ok(())
}

/// Clients notice nothing while `change` happens to each node's agent.
fn unnoticed(
    environment: Environment,
    scope: &mut Scope,
    change: impl Fn(&mut Cluster, &str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let served = &mut Home::of(environment, scope)?.served;
    let client = served.cluster.lab.client();
    let held = Held::open(client, served.http(), CONNECTIONS, PACE)?;
    let prober = Prober::start(client, served.http(), Duration::from_millis(20), SOON);
    for node in ["n1", "n2", "n3"] {
        change(&mut served.cluster, node)?;
        served.cluster.wait_agents()?;
    }
    let made = prober.made();
    wait_for("requests are made", WITHIN, || Ok(prober.made() >= made + 100))?;
    let requests = prober.finish()?;
    ensure!(requests.lost().is_empty(), "requests were lost: {}", requests.summary());
    let report = held.finish()?;
    ensure!(report.broken.is_empty(), "{} of {CONNECTIONS} connections broke", report.broken.len());
    Ok(())
}

fn agents_restarted(environment: Environment, scope: &mut Scope) -> anyhow::Result<()> {
    unnoticed(environment, scope, |cluster, node| cluster.start_agent(cluster.node(node)?.number, &[]))
}

fn programs_replaced(environment: Environment, scope: &mut Scope) -> anyhow::Result<()> {
    unnoticed(environment, scope, |cluster, node| cluster.replace_agent(node, Build::NextLayout, &[]))?;
    unnoticed(environment, scope, |cluster, node| cluster.replace_agent(node, Build::Usual, &[]))
}

/// The pod's node does not reboot and never leads: so every connection is to survive, and with two other nodes, each change of the leader
/// but the first brings back one that had the lead before.
fn all_rebooted(environment: Environment, scope: &mut Scope) -> anyhow::Result<()> {
    let home = Home::of(environment, scope)?;
    let cluster = &home.served.cluster;
    let mut policy = objects::policy("all");
    policy["spec"]["nodeSelector"] =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "NotIn", "values": ["n3"]}]});
    cluster.api().apply(&policy)?;
    let vip = cluster.serve("stays", &[2])?;
    cluster.wait_served(vip)?;
    wait_for("the pod's node does not lead", WITHIN, || Ok(cluster.leader(vip)? != "n3"))?;
    let held = Held::open(cluster.lab.client(), (vip, 80).into(), CONNECTIONS, PACE)?;
    for _ in 0..REBOOTS {
        let leader = home.served.cluster.leader(vip)?;
        home.without(&leader, |_| {
            let exchanged = held.exchanged();
            wait_for("the connections go on", WITHIN, || Ok(held.exchanged() > exchanged + 2 * CONNECTIONS as u64))
        })?;
        wait_for("another node leads", WITHIN, || Ok(home.served.cluster.leader(vip)? != leader))?;
    }
    let broken = held.finish()?.broken;
    ensure!(broken.is_empty(), "{} of {CONNECTIONS} broken: {:#?}", broken.len(), &broken[..broken.len().min(5)]);
    home.served.cluster.api().apply(&objects::policy("all")).map(drop)
}
