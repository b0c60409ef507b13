//! `announcer-tests bench services`: how the cost of a change grows with the number of Services.
//!
//! Three agents serve a growing number of Services, each with a pod on every node, first in layer 2 mode and then with
//! BGP. At each size, the benchmark measures the CPU time that a new Service and a moved pod cost above the idle usage,
//! and the outage when a node's cable is pulled. A working leader keeps its VIPs, so in layer 2 mode each failover moves
//! more of them than the previous one, until one node has all.
//!
//! That is the case `pod-per-node`. In the case [`one_pod`], each Service has one pod, and its leader follows that pod.

mod one_pod;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    ops::Range,
    thread::sleep,
    time::{Duration, Instant},
};

use announcer_core::names;
use announcer_schedule::Schedule;
use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use super::{cpu, failover, ipam, median, resident_mib};
use crate::support::{
    bgp::{Daemon, Routed},
    cluster::{Cluster, SYSTEM},
    faults::Injector,
    kube::{
        Kind,
        objects::{self, State},
    },
    lab::{RunId, Shape, reaper, traffic::Clients},
    shared_cluster::Served,
    wait::wait_for,
};

/// Number of changes that are made, one at a time, to measure the cost of one.
const SAMPLES: u32 = 4;
/// Time that each of those changes gets. It includes the status updates and the snapshot that follow. Together, the
/// samples last a multiple of the agents' periods, so the idle usage is the same in each measurement.
const SAMPLE_TIME: Duration = Duration::from_secs(5);
const SETUP_TIMEOUT: Duration = Duration::from_secs(600);
/// The Service whose only pod moves.
const MOVING: &str = "moving";
/// The pool of all Services except the measured one.
const POOL: &str = "others";

/// Options of `bench services`.
#[derive(Debug, Args)]
pub struct Options {
    /// Numbers of Services to measure, in ascending order.
    #[arg(long, num_args = 1.., default_values_t = [10, 1_000, 3_000], value_parser = clap::value_parser!(u32).range(2..=3_000))]
    services: Vec<u32>,
    /// Where the Services have their pods.
    #[arg(long, value_enum, num_args = 1.., default_values = ["pod-per-node", "one-pod"])]
    case: Vec<Case>,
    /// Number of failovers at each size.
    #[arg(long, default_value_t = 3)]
    repeat: u32,
    /// How clients reach the VIPs.
    #[arg(long, value_enum, num_args = 1.., default_values = ["layer2", "bgp"])]
    mode: Vec<Mode>,
    /// In layer 2 mode, cut the leader's power instead of pulling its cable. Its agent then does not compete with the
    /// others for this machine's CPUs.
    #[arg(long)]
    power_loss: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Case {
    /// Each Service has a pod on every node. Measures a new Service, a moved pod and a failover.
    PodPerNode,
    /// Each Service has one pod. Measures a moved pod and the move of its leader, always in layer 2 mode.
    OnePod,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Mode {
    Layer2,
    Bgp,
}

/// A cluster with the Service `web`, whose outage is measured.
enum Stage {
    Layer2(Served),
    Bgp(Routed, SocketAddr),
}

/// The figures for one number of Services, each with its label.
type Column = Vec<(String, f64)>;

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Fails if the lab cannot be created, or the cluster does not recover from a fault.
pub(super) fn run(options: &Options) -> Result<()> {
    reaper::remove_stale();
    if options.case.contains(&Case::PodPerNode) {
        run_pod_per_node(options)?;
    }
    if options.case.contains(&Case::OnePod) {
        one_pod::run(&options.services, RunId::new(std::process::id(), 0))?;
    }
    Ok(())
}

fn run_pod_per_node(options: &Options) -> Result<()> {
    for (number, mode) in (1..).zip(&options.mode) {
        let mut stage = Stage::new(*mode, RunId::new(std::process::id(), number))?;
        let (mut count, mut columns) = (2, Vec::new());
        for &size in &options.services {
            add_services(stage.cluster(), count..size)?;
            count = count.max(size);
            wait_for_addresses(stage.cluster(), count)?;
            eprintln!("measuring {size} Services");
            let mut column = costs(stage.cluster(), count)?;
            count += SAMPLES;
            let outages =
                (0..options.repeat).map(|_| stage.outage(count, options.power_loss)).collect::<Result<Vec<_>>>()?;
            column.extend(median(&outages).map(|outage| ("outage of the last VIP, ms".to_owned(), f64::from(outage))));
            eprintln!("{size} Services: outages of {outages:?} ms");
            columns.push(column);
        }
        print_table(&format!("{mode:?}"), &options.services, &columns);
    }
    Ok(())
}

fn print_table(title: &str, sizes: &[u32], columns: &[Column]) {
    let heading = sizes.iter().map(|size| format!("{size:>10}")).collect::<Vec<_>>().concat();
    println!("{:<52}{heading}", format!("{title}, by number of Services"));
    for (row, (label, _)) in columns.first().into_iter().flatten().enumerate() {
        let cells: Vec<_> = columns.iter().map(|column| format!("{:>10.1}", column[row].1)).collect();
        println!("{label:<52}{}", cells.concat());
    }
    println!();
}

impl Stage {
    fn new(mode: Mode, run: RunId) -> Result<Self> {
        let stage = match mode {
            Mode::Layer2 => Self::Layer2(Served::on(Cluster::new(run, Shape { nodes: 3, clients: 2 })?)?),
            Mode::Bgp => {
                let mut routed =
                    Routed::new(run, |cluster, far| Daemon::Frr.start(cluster, far, false), json!({}), &[])?;
                let web = routed.serve()?;
                Self::Bgp(routed, web)
            }
        };
        add_pool(stage.cluster())?;
        move_pod(stage.cluster(), 0)?;
        stage.cluster().api().apply(&service(MOVING))?;
        Ok(stage)
    }

    fn cluster(&self) -> &Cluster {
        match self {
            Self::Layer2(Served { cluster, .. }) | Self::Bgp(Routed { cluster, .. }, _) => cluster,
        }
    }

    /// Makes a node fail among `count` Services, and returns the outage of `web` in milliseconds.
    fn outage(&mut self, count: u32, loses_power: bool) -> Result<u32> {
        wait_until_idle(self.cluster())?;
        let outage = match self {
            Self::Layer2(served) => {
                ensure_announced_last(&served.cluster, served.vip.into())?;
                eprintln!("moving {} of {count} VIPs", vips_of(&served.cluster, &served.cluster.leader(served.vip)?)?);
                failover::outage_of_lost_leader(served, loses_power)?.into()
            }
            Self::Bgp(routed, web) => {
                ensure_announced_last(&routed.cluster, web.ip())?;
                outage_behind_router(routed, *web, &format!("small-{}", count - 1))?.as_millis()
            }
        };
        Ok(outage.try_into()?)
    }
}

/// Checks that `vip` is the highest of its family. Agents announce and advertise VIPs in ascending order.
fn ensure_announced_last(cluster: &Cluster, vip: IpAddr) -> Result<()> {
    let services = cluster.api().list(Kind::Service, None)?;
    let ingress = services.iter().filter_map(|service| service["status"]["loadBalancer"]["ingress"].as_array());
    let all = ingress.flatten().filter_map(|entry| entry["ip"].as_str()?.parse::<IpAddr>().ok());
    let highest = all.filter(|ip| ip.is_ipv4() == vip.is_ipv4()).max();
    ensure!(highest == Some(vip), "the measured VIP {vip} is not the last to be announced: {highest:?} is");
    Ok(())
}

/// Returns the number of VIPs whose Lease names `node` as the leader.
fn vips_of(cluster: &Cluster, node: &str) -> Result<usize> {
    Ok(vip_leases(cluster)?.iter().filter(|lease| lease["spec"]["holderIdentity"] == node).count())
}

fn vip_leases(cluster: &Cluster) -> Result<Vec<Value>> {
    let mut leases = cluster.api().list(Kind::Lease, Some(SYSTEM))?;
    leases.retain(|lease| lease["metadata"]["labels"][names::KIND_LABEL] == names::KIND_VIP);
    Ok(leases)
}

/// Returns the outage of `web` when one of its next hops loses its cable. `newest` is the last Service that was added.
fn outage_behind_router(routed: &mut Routed, web: SocketAddr, newest: &str) -> Result<Duration> {
    let newest = *routed.cluster.addresses(newest)?.first().context("the newest Service has no IP")?;
    [newest, web.ip()].into_iter().try_for_each(|vip| routed.wait_next_hops(vip, &[1, 2, 3]))?;
    routed.wait_watched()?;
    let clients = Clients::start(&routed.far.client, web, 100)?;
    let mut injector = Injector::new(None, Vec::new());
    injector.has_far_client = true;
    let schedule: Schedule = "cluster 3 bgp seed 1\nat 0 for 1000 unplug n2".parse()?;
    let [unplug, reconnect] = schedule.changes()[..] else { bail!("the schedule must have one fault") };
    eprintln!("moving all routes away from n2");
    injector.apply(&mut routed.cluster, unplug)?;
    clients.wait_recovered()?;
    // The node's return is no part of the failover.
    let unreachable = routed.cluster.pods.iter().filter(|pod| pod.node == "n2").map(|pod| pod.name.clone());
    let impact = clients.finish(&unreachable.collect::<Vec<_>>())?;
    injector.apply(&mut routed.cluster, reconnect)?;
    routed.cluster.wait_agents()?;
    impact.ensure_none_broken()?;
    Ok(impact.outage())
}

/// The CPU time of an agent, in milliseconds.
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    event_loop: f64,
    total: f64,
}

/// Measures a new Service and a moved pod among `count` Services. This adds [`SAMPLES`] Services.
fn costs(cluster: &Cluster, count: u32) -> Result<Column> {
    // The last snapshot of the earlier changes may still be due.
    usage_per_sample(cluster, |_| Ok(()))?;
    let idle = usage_per_sample(cluster, |_| Ok(()))?;
    let new_service = usage_per_sample(cluster, |sample| add_services(cluster, count + sample..count + sample + 1))?;
    wait_for_addresses(cluster, count + SAMPLES)?;
    let moved_pod = usage_per_sample(cluster, |sample| move_pod(cluster, sample + 1))?;

    let lease = cluster.api().get(Kind::Lease, Some(SYSTEM), names::ALLOCATOR_LEASE)?.context("no allocator")?;
    let (allocator, others): (Vec<_>, _) =
        cluster.agents.keys().partition(|node| lease["spec"]["holderIdentity"] == **node);
    let mut column = Column::new();
    for (role, nodes) in [("other nodes", others), ("allocator", allocator)] {
        let mean = |of: &dyn Fn(&String) -> f64| nodes.iter().map(|node| of(node)).sum::<f64>() / nodes.len() as f64;
        for (change, busy) in [("new Service", &new_service), ("moved pod", &moved_pod)] {
            let event_loop = mean(&|node| busy[node].event_loop - idle[node].event_loop);
            column.push((format!("{role}: {change}, event loop, ms"), event_loop));
            column.push((
                format!("{role}: {change}, whole agent, ms"),
                mean(&|node| busy[node].total - idle[node].total),
            ));
        }
        column.push((format!("{role}: idle, millicores"), mean(&|node| idle[node].total) / SAMPLE_TIME.as_secs_f64()));
    }
    let memory = cluster.agents.values().map(|agent| Ok(resident_mib(agent.id())?.0)).collect::<Result<Vec<_>>>()?;
    column.push(("largest anonymous memory, MiB".to_owned(), memory.into_iter().fold(0.0, f64::max)));
    Ok(column)
}

/// Calls `begin` at the start of each of [`SAMPLES`] periods, and returns each agent's mean usage in a period.
fn usage_per_sample(cluster: &Cluster, begin: impl Fn(u32) -> Result<()>) -> Result<BTreeMap<&String, Usage>> {
    let read = || -> Result<Vec<_>> {
        cluster
            .agents
            .values()
            .map(|agent| Ok([cpu::time_of_main_thread(agent.id())?, cpu::time_of(agent.id())?]))
            .collect()
    };
    let before = read()?;
    for sample in 0..SAMPLES {
        let begun = Instant::now();
        begin(sample)?;
        sleep(SAMPLE_TIME.saturating_sub(begun.elapsed()));
    }
    let usage = read()?.into_iter().zip(before).map(|(after, before)| {
        let [event_loop, total] = [0, 1].map(|at| 1e3 * (after[at].saturating_sub(before[at]) / SAMPLES).as_secs_f64());
        Usage { event_loop, total }
    });
    Ok(cluster.agents.keys().zip(usage).collect())
}

/// Puts the only pod of the Service [`MOVING`] on another node than in the previous `step`.
fn move_pod(cluster: &Cluster, step: u32) -> Result<()> {
    let pod = &cluster.pods[step as usize % 2];
    cluster.api().apply(&objects::slice(MOVING, &[(pod, State::Ready)])).map(drop)
}

/// Waits until `count` Services have an IP, and the agents have recorded all changes.
fn wait_for_addresses(cluster: &Cluster, count: u32) -> Result<()> {
    wait_for("every Service has an IP", SETUP_TIMEOUT, || {
        // Frequent lists would slow the API server down.
        sleep(Duration::from_secs(3));
        let services = cluster.api().list(Kind::Service, None)?;
        Ok(services.iter().filter(|service| service["status"]["loadBalancer"]["ingress"].is_array()).count()
            == count as usize)
    })?;
    wait_until_idle(cluster)
}

/// Adds a pool for 4,000 Services. Its IPs are lower than the measured VIP, so a new leader announces them first.
pub(super) fn add_pool(cluster: &Cluster) -> Result<()> {
    cluster.api().apply(&objects::pool(POOL, json!([{"cidr": "10.24.0.0/20"}]))).map(drop)
}

/// Returns a Service that requests its IP from [`POOL`].
fn service(name: &str) -> Value {
    let mut service = objects::service(name);
    service["metadata"]["annotations"][names::POOL_ANNOTATION] = POOL.into();
    service
}

/// Creates a Service for each of `numbers`, with all of the cluster's pods as its endpoints.
pub(super) fn add_services(cluster: &Cluster, numbers: Range<u32>) -> Result<()> {
    let pods: Vec<_> = cluster.pods.iter().map(|pod| (pod, State::Ready)).collect();
    let names = numbers.map(|number| format!("small-{number}"));
    cluster.api().apply_all(names.flat_map(|name| [objects::slice(&name, &pods), service(&name)]).collect())
}

/// Waits until the Leases of `count` VIPs record a leader.
pub(super) fn wait_for_leaders(cluster: &Cluster, count: u32) -> Result<()> {
    wait_for("every VIP has a leader", SETUP_TIMEOUT, || {
        // Frequent lists would slow the API server down.
        sleep(Duration::from_secs(3));
        Ok(vip_leases(cluster)?.iter().filter(|lease| lease["spec"]["holderIdentity"].is_string()).count()
            == count as usize)
    })
}

/// Waits until the agents have recorded all earlier changes.
pub(super) fn wait_until_idle(cluster: &Cluster) -> Result<()> {
    cluster.agents.values().try_for_each(|agent| {
        wait_for("the agent only renews its Leases", SETUP_TIMEOUT, || {
            let before = ipam::writes(agent)?;
            sleep(Duration::from_secs(2));
            Ok(ipam::writes(agent)? <= before + 2)
        })
    })
}
