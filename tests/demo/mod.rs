//! `cargo xtask demo`: builds a cluster and a client, injects failures, and shows their effect on the client.

mod chart;
mod look;
mod table;

use std::{
    collections::BTreeMap,
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use serde_json::json;

use crate::support::{
    cluster::{Cluster, pool_address},
    kube::{Kind, objects},
    lab::{
        RunId, Shape, client_address, guard, reaper,
        traffic::{self, Clients, Prober},
        wire,
    },
    sudo_user,
    wait::wait_until,
};

/// Heading of the summary table that the demo prints at the end.
pub(crate) const SUMMARY_HEADING: &str = "What happened";
/// Label of the table row that shows the outage of the failover.
pub(crate) const OUTAGE_ROW: &str = "  new connections";
/// Label of the table row that shows the connections that survived the failover.
pub(crate) const SURVIVORS_ROW: &str = "  open connections";
/// The page to which the demo's last line refers.
pub(crate) const NEXT_PAGE: &str = "docs/getting-started/install.md";
/// Number of connections that are open during the failover. They are spread over the pods of all nodes.
const OPEN_CONNECTIONS: usize = 30;
/// Interval between the client's requests while the leader has no agent.
const SEND_INTERVAL: Duration = Duration::from_millis(20);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(900);

/// The demo, and the helper processes that a lab starts from its own executable.
#[derive(Debug, clap::Parser)]
pub enum Command {
    /// Run the demo: build a cluster in network namespaces, kill the leader's agent, then disconnect the leader.
    Demo(Options),
    /// Remove a lab when its owner exits (started by the lab).
    #[command(hide = true)]
    Guard {
        #[arg(long)]
        run: RunId,
    },
    /// Run a pod's server (started by the lab).
    #[command(hide = true)]
    Pod {
        #[arg(long)]
        name: String,
        #[arg(long)]
        port: u16,
    },
}

impl Command {
    /// Runs the command.
    pub fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Demo(options) => demo(&options)?,
            Self::Guard { run } => guard(run),
            Self::Pod { name, port } => traffic::server::serve(&name, port)?,
        }
        Ok(())
    }
}

/// Options of the demo.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Keep the lab running and print commands for exploring it.
    #[arg(long, conflicts_with = "clean")]
    keep: bool,
    /// Remove labs left by `--keep`.
    #[arg(long)]
    clean: bool,
    /// Write a chart of the failover to this SVG file.
    #[arg(long, value_name = "FILE", conflicts_with = "clean")]
    record: Option<PathBuf>,
}

/// Runs the demo, or removes the labs of earlier runs.
fn demo(options: &Options) -> anyhow::Result<()> {
    if options.clean {
        clean();
        return Ok(());
    }
    reaper::remove_stale();
    let progress = Progress::begin();
    let mut cluster = build(&progress)?;
    let facts = run_scenario(&progress, &mut cluster, options.record.as_deref());
    let facts = match facts {
        Ok(facts) => facts,
        Err(error) => {
            cluster.explain();
            return Err(error);
        }
    };
    println!("\n{SUMMARY_HEADING}\n\n{}", table::draw(&facts.rows()).trim_end());
    if options.keep {
        look::keep(&mut cluster, &facts)?;
    }
    println!("\nNext, install announcer in your cluster: {NEXT_PAGE}");
    Ok(())
}

/// Removes all test environments that were kept with `--keep` or left behind by an earlier run.
fn clean() {
    let kept: Vec<RunId> = reaper::runs().into_iter().filter(reaper::is_kept).collect();
    for run in &kept {
        reaper::remove(run);
        println!("removed lab {run}");
    }
    reaper::remove_stale();
    if kept.is_empty() {
        println!("no labs to remove");
    }
}

/// Prints progress messages with the elapsed time.
struct Progress(Instant);

impl Progress {
    fn begin() -> Self {
        Self(Instant::now())
    }

    fn print(&self, text: &str) {
        println!("{:6.1} s  {text}", self.0.elapsed().as_secs_f64());
    }
}

/// The demo's observations and measurements.
struct Facts {
    vip: Ipv4Addr,
    address_after: Duration,
    first_leader: String,
    leader_mac: String,
    shares: BTreeMap<String, usize>,
    client_seen: String,
    killed: (usize, usize),
    failover: Failover,
}

/// What the client observed while the leader was disconnected.
struct Failover {
    next_leader: String,
    /// The period in which new connections failed.
    outage: Duration,
    /// Number of open connections to the pods on other nodes. All of them survived.
    survivors: usize,
}

impl Facts {
    fn rows(&self) -> Vec<[String; 2]> {
        let shares: Vec<String> = self.shares.iter().map(|(pod, count)| format!("{pod}: {count}")).collect();
        let killed = self.killed;
        let Failover { next_leader, outage, survivors } = &self.failover;
        [
            ("IP of Service web", format!("{}, assigned in {} ms", self.vip, self.address_after.as_millis())),
            ("leader", format!("{}, the only node that answers ARP ({})", self.first_leader, self.leader_mac)),
            ("requests per pod", shares.join(", ")),
            ("source IP seen by pods", format!("{} (the client's IP)", self.client_seen)),
            ("leader's agent killed", format!("{} of {} requests lost", killed.1, killed.0)),
            ("leader's cable pulled", format!("failover to {next_leader}")),
            (OUTAGE_ROW, format!("failed for {:.2} s", outage.as_secs_f64())),
            (SURVIVORS_ROW, format!("all {survivors} to other nodes' pods survived")),
        ]
        .map(|(what, figure)| [what.to_owned(), figure])
        .to_vec()
    }
}

fn build(progress: &Progress) -> anyhow::Result<Cluster> {
    progress.print("Creating a LAN of network namespaces: a bridge, three nodes, a client, kube-apiserver and etcd.");
    let mut cluster = Cluster::without_agents(RunId::new(std::process::id(), 0), Shape::default())?;
    progress.print("The API server is running, with announcer's CRDs, RBAC rules and ServiceAccount.");
    // The default on veth is tc. The demo shows the hook that physical NICs use.
    cluster.force_xdp()?;
    for number in 1..=3 {
        cluster.start_agent(number, &[])?;
    }
    cluster.wait_agents()?;
    progress.print("An agent is running on each node and has attached its eBPF datapath to eth0 with native XDP.");
    cluster.add_pods(&[1, 2, 3])?;
    progress.print("One pod is running on each node.");
    Ok(cluster)
}

fn run_scenario(progress: &Progress, cluster: &mut Cluster, record: Option<&Path>) -> anyhow::Result<Facts> {
    let (first, last) = (pool_address(0), pool_address(30));
    let blocks = json!([{"start": first.to_string(), "stop": last.to_string()}]);
    cluster.api().apply(&objects::pool("lan", blocks))?;
    cluster.api().apply(&objects::policy("all"))?;
    progress
        .print(&format!("Created pool lan ({first} to {last}) and a policy that lets every node announce its IPs."));

    let begun = Instant::now();
    let vip = cluster.serve("web", &[0, 1, 2])?;
    let address_after = begun.elapsed();
    progress.print(&format!("Created Service web of type LoadBalancer. It was assigned {vip}."));
    let first_leader = cluster.leader(vip)?;
    cluster.wait_served(vip)?;
    let leader_mac = one_answer(cluster, vip)?;
    progress.print(&format!(
        "Node {first_leader} is the leader: an ARP request for {vip} gets one reply, from {leader_mac}."
    ));

    // A node starts receiving traffic shortly after its agent is ready.
    let (shares, client_seen) = wait_until("pods on all nodes answer", Duration::from_secs(20), || {
        let (shares, client) = fetch(cluster, vip)?;
        Ok((shares.len() == cluster.pods.len()).then_some((shares, client)))
    })?;
    progress.print(&format!(
        "The client sent 60 requests. Pods on {} nodes answered, and all saw its source IP, {client_seen}.",
        shares.len()
    ));

    let killed = kill_agent(progress, cluster, vip, &first_leader)?;
    let failover = pull_cable(progress, cluster, vip, &first_leader, record)?;
    put_cable_back(progress, cluster, vip, &first_leader, &failover.next_leader)?;
    Ok(Facts { vip, address_after, first_leader, leader_mac, shares, client_seen, killed, failover })
}

/// Checks that exactly one MAC address answers ARP for the VIP, and returns it.
fn one_answer(cluster: &Cluster, vip: Ipv4Addr) -> anyhow::Result<String> {
    let answers = wire::arp_answers(cluster.lab.client(), vip, Duration::from_millis(300))?;
    ensure!(answers.len() == 1, "one ARP request for {vip} got {} answers: {answers:?}", answers.len());
    Ok(answers[0].sender_mac.to_string())
}

fn fetch(cluster: &Cluster, vip: Ipv4Addr) -> anyhow::Result<(BTreeMap<String, usize>, String)> {
    let (mut shares, mut seen) = (BTreeMap::new(), String::new());
    for _ in 0..60 {
        let answer = traffic::fetch(cluster.lab.client(), (vip, 80).into(), REQUEST_TIMEOUT)?;
        ensure!(answer.client.ip() == client_address(1), "a pod sees the client as {}", answer.client);
        seen = answer.client.ip().to_string();
        *shares.entry(answer.pod).or_default() += 1;
    }
    Ok((shares, seen))
}

fn wait_requests(prober: &Prober, count: usize) -> anyhow::Result<()> {
    let begun = prober.so_far().probes.len();
    wait_until("the client makes requests", Duration::from_secs(30), || {
        Ok((prober.so_far().probes.len() >= begun + count).then_some(()))
    })
}

/// Kills and restarts the leader's agent. Returns the numbers of requests sent and lost.
fn kill_agent(
    progress: &Progress,
    cluster: &mut Cluster,
    vip: Ipv4Addr,
    leader: &str,
) -> anyhow::Result<(usize, usize)> {
    progress.print(&format!(
        "The client now sends a request every {} ms. Killing the agent on {leader} (SIGKILL) ...",
        SEND_INTERVAL.as_millis()
    ));
    let prober = Prober::start(cluster.lab.client(), (vip, 80).into(), SEND_INTERVAL, REQUEST_TIMEOUT);
    wait_requests(&prober, 50)?;
    cluster.agent(leader)?.kill();
    wait_requests(&prober, 150)?;
    let report = prober.finish()?;
    let (made, lost) = (report.probes.len(), report.lost().len());
    progress.print(&format!("... {lost} of {made} requests were lost: the datapath keeps running in the kernel."));
    let number = cluster.node(leader)?.number;
    cluster.start_agent(number, &[])?;
    cluster.wait_agents()?;
    progress.print(&format!("Restarted the agent on {leader}. It adopted the running datapath."));
    Ok((made, lost))
}

/// Disconnects the leader. The clients and the definition of the outage are those of `bench failover`, so the result is
/// comparable with the README's figure.
fn pull_cable(
    progress: &Progress,
    cluster: &Cluster,
    vip: Ipv4Addr,
    leader: &str,
    record: Option<&Path>,
) -> anyhow::Result<Failover> {
    let clients = Clients::start(cluster.lab.client(), (vip, 80).into(), OPEN_CONNECTIONS)?;
    progress.print(&format!("The client keeps {OPEN_CONNECTIONS} connections open, and continues to open new ones."));
    progress.print(&format!(
        "Pulling the network cable of {leader}. The other nodes probe its datapath 20 times per second ..."
    ));
    let cut = Instant::now();
    cluster.lab.set_cable(cluster.node(leader)?, false)?;
    clients.wait_recovered()?;
    let unreachable_pods: Vec<String> =
        cluster.pods.iter().filter(|pod| pod.node == leader).map(|pod| pod.name.clone()).collect();
    let impact = clients.finish(&unreachable_pods)?;
    impact.ensure_none_broken()?;
    let survivors = OPEN_CONNECTIONS - impact.lost_with_pod;
    ensure!(survivors > 0, "all open connections went to the pod on {leader}");
    let outage = impact.outage();
    if let Some(file) = record {
        let chart = chart::draw(&impact.requests.probes, cut, leader, outage)?;
        let is_new = !file.exists();
        fs::write(file, chart).with_context(|| format!("cannot write {}", file.display()))?;
        if is_new {
            sudo_user::transfer(&file.canonicalize()?)?;
        }
    }

    // A reply would update the client's ARP cache and could shorten the outage, so this request comes after it.
    let mac = one_answer(cluster, vip)?;
    let next = cluster.lab.nodes.iter().find(|node| node.mac.to_string() == mac);
    let next_leader = next.context("the ARP reply came from an unknown MAC address")?.name.clone();
    ensure!(next_leader != leader, "the disconnected node still answers ARP");
    progress.print(&format!(
        "... {next_leader} is the new leader. New connections failed for {:.2} s.",
        outage.as_secs_f64()
    ));
    progress.print(&format!(
        "The {survivors} connections to other nodes' pods still carry data. The {} to the pod on {leader} are lost.",
        impact.lost_with_pod
    ));
    Ok(Failover { next_leader, outage, survivors })
}

fn put_cable_back(progress: &Progress, cluster: &Cluster, vip: Ipv4Addr, old: &str, next: &str) -> anyhow::Result<()> {
    cluster.lab.set_cable(cluster.node(old)?, true)?;
    wait_until(&format!("{old} knows that {next} is the leader"), Duration::from_secs(30), || {
        let vips = cluster.agents[old].items("vips")?;
        Ok((vips[0]["leader"] == next && vips[0]["local"]["announcedOn"].as_array().is_some_and(Vec::is_empty))
            .then_some(()))
    })?;
    one_answer(cluster, vip)?;
    let shown = cluster.api().list(Kind::Lease, Some(crate::support::cluster::SYSTEM))?.len();
    progress.print(&format!("Reconnected {old}. {next} remains the leader. The state is recorded in {shown} Leases."));
    Ok(())
}
