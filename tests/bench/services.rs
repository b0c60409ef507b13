//! `announcer-tests bench services`: how the cost of a change grows with the number of Services.
//!
//! Three agents serve a growing number of Services, each with a pod on every node. At each size, the benchmark measures
//! the CPU time that one more Service costs each agent, and the outage when a leader's cable is pulled.

use std::{
    collections::BTreeMap,
    ops::Range,
    thread::sleep,
    time::{Duration, Instant},
};

use announcer_core::names;
use anyhow::{Context, Result};
use clap::Args;
use serde_json::json;

use super::{cpu, failover, ipam, median, resident_mib};
use crate::{
    cases::shared_cluster::Served,
    cluster::{Cluster, SYSTEM},
    kube::{
        Kind,
        objects::{self, State},
    },
    lab::{RunId, Shape, reaper},
    wait::wait_for,
};

/// Number of Services that are added, one at a time, to measure the cost of one.
const SAMPLES: u32 = 5;
/// Time that each of those Services gets. It includes the status updates and the snapshot that follow the allocation.
const SAMPLE_TIME: Duration = Duration::from_secs(4);
const SETUP_TIMEOUT: Duration = Duration::from_secs(600);

/// Options of `bench services`.
#[derive(Debug, Args)]
pub struct Options {
    /// Numbers of Services to measure, in ascending order.
    #[arg(long, num_args = 1.., default_values_t = [10, 1_000, 3_000], value_parser = clap::value_parser!(u32).range(1..=3_000))]
    services: Vec<u32>,
    /// Number of failovers at each size.
    #[arg(long, default_value_t = 3)]
    repeat: u32,
}

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Fails if the lab cannot be created, or the cluster does not recover from a fault.
pub(super) fn run(options: &Options) -> Result<()> {
    reaper::remove_stale();
    let mut served = Served::on(Cluster::new(RunId::new(std::process::id(), 1), Shape { nodes: 3, clients: 2 })?)?;
    add_pool(&served.cluster)?;
    let mut count = 1;
    for &size in &options.services {
        add_services(&served.cluster, count..size)?;
        count = count.max(size);
        wait_for_leaders(&served.cluster, count)?;
        wait_until_idle(&served.cluster)?;
        println!("{count} Services");
        print_cost_of_new_service(&served.cluster, count)?;
        count += SAMPLES;
        let mut outages = Vec::new();
        for _ in 0..options.repeat {
            wait_until_idle(&served.cluster)?;
            outages.push(failover::outage_of_pulled_cable(&mut served)?);
        }
        if let Some(median) = median(&outages) {
            println!("  outage after a pulled cable: {median} ms (all rounds: {outages:?})");
        }
    }
    Ok(())
}

/// Adds [`SAMPLES`] Services to the `count` existing ones, and prints what each costs above the idle CPU usage.
fn print_cost_of_new_service(cluster: &Cluster, count: u32) -> Result<()> {
    let idle = cpu_time_of_samples(cluster, |_| Ok(()))?;
    eprintln!("adding {SAMPLES} Services");
    let busy = cpu_time_of_samples(cluster, |sample| add_services(cluster, count + sample..count + sample + 1))?;
    eprintln!("added {SAMPLES} Services");
    wait_for_leaders(cluster, count + SAMPLES)?;
    for (node, agent) in &cluster.agents {
        let per_service = busy[node].saturating_sub(idle[node]) / SAMPLES;
        let idle_millicores = 1e3 * idle[node].div_duration_f64(SAMPLE_TIME * SAMPLES);
        let (anonymous, _) = resident_mib(agent.id())?;
        println!(
            "  {node}: {} ms of CPU for a new Service; {idle_millicores:.0} millicores when idle; {anonymous:.0} MiB",
            per_service.as_millis()
        );
    }
    Ok(())
}

/// Calls `begin` at the start of each of [`SAMPLES`] periods, and returns the CPU time that each agent has used in all.
fn cpu_time_of_samples(cluster: &Cluster, begin: impl Fn(u32) -> Result<()>) -> Result<BTreeMap<&String, Duration>> {
    let mut used = BTreeMap::new();
    for (node, agent) in &cluster.agents {
        used.insert(node, cpu::time_of(agent.id())?);
    }
    for sample in 0..SAMPLES {
        let begun = Instant::now();
        begin(sample)?;
        sleep(SAMPLE_TIME.saturating_sub(begun.elapsed()));
    }
    for (node, time) in &mut used {
        let agent = cluster.agents.get(*node).context("an agent has been removed")?;
        *time = cpu::time_of(agent.id())?.saturating_sub(*time);
    }
    Ok(used)
}

/// Adds a pool for 4,000 Services. Its IPs are lower than the measured VIP, so a new leader announces them first.
pub(super) fn add_pool(cluster: &Cluster) -> Result<()> {
    cluster.api().apply(&objects::pool("others", json!([{"cidr": "10.24.0.0/20"}]))).map(drop)
}

/// Creates a Service for each of `numbers`, with all of the cluster's pods as its endpoints.
pub(super) fn add_services(cluster: &Cluster, numbers: Range<u32>) -> Result<()> {
    let pods: Vec<_> = cluster.pods.iter().map(|pod| (pod, State::Ready)).collect();
    let names = numbers.map(|number| format!("small-{number}"));
    cluster.api().apply_all(names.flat_map(|name| [objects::slice(&name, &pods), objects::service(&name)]).collect())
}

/// Waits until the Leases of `count` VIPs record a leader.
pub(super) fn wait_for_leaders(cluster: &Cluster, count: u32) -> Result<()> {
    wait_for("every VIP has a leader", SETUP_TIMEOUT, || {
        // Frequent lists would slow the API server down.
        sleep(Duration::from_secs(3));
        let leases = cluster.api().list(Kind::Lease, Some(SYSTEM))?;
        let of_vips = leases.iter().filter(|lease| lease["metadata"]["labels"][names::KIND_LABEL] == names::KIND_VIP);
        Ok(of_vips.filter(|lease| lease["spec"]["holderIdentity"].is_string()).count() == count as usize)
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
