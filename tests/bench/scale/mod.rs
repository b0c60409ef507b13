//! `announcer-tests bench scale`: the agent's time and memory for 10,000 ports with 100,000 endpoints.
//!
//! Runs the agent's driver against real BPF maps: it applies watch events to the cluster state, elects leaders, plans
//! forwarding and writes the maps. The agent's background tasks and sockets are left out. `--live` runs a whole agent
//! against a real API server instead.

mod agent;
mod cluster;
mod latency;
mod live;

use std::{path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use aya::maps::MapData;
use clap::Args;
use serde::{Deserialize, Serialize};

use super::{Output, field, median};
use crate::support::lab::reaper;

/// Default cluster sizes to benchmark, in nodes.
const NODES: [u8; 3] = [3, 10, 100];
/// Target time for the initial sync, in milliseconds.
const SYNC_GOAL_MS: f64 = 5_000.0;
const CHANGE_GOAL_MS: f64 = 50.0;
const SPEC_CHANGE_GOAL_MS: f64 = 100.0;
const MAPS_GOAL_MIB: f64 = 200.0;

const NOTES: &str = "\nfirst sync: from in-memory API lists until all maps are written. one change: one endpoint is \
     removed.\nspec change: one Service's port changes.\n\
     rollout: one of the 16 pods of a Service with 2,000 ports is replaced.\n\
     agent: anonymous memory (RssAnon) with the full cluster state, without an API client.\nPer-CPU maps \
     grow with the CPU count: VIP_COUNTERS takes 1 MiB per CPU.";

/// Options of `bench scale`.
#[derive(Debug, Args)]
pub struct Options {
    /// Number of nodes. Defaults to 3, 10 and 100, each in a separate process.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=200))]
    nodes: Option<u8>,
    /// Number of Services, with one port each.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=12_288))]
    services: u32,
    /// Number of sequential changes. Each removes one endpoint.
    #[arg(long, default_value_t = 21, value_parser = clap::value_parser!(u32).range(1..))]
    changes: u32,
    /// Run a real agent and API server, with 100 endpoint changes per second. `--nodes` then defaults to 200.
    #[arg(long, conflicts_with_all = ["changes", "output"])]
    live: bool,
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

/// The results for one cluster size.
#[derive(Debug, Serialize, Deserialize)]
struct Row {
    nodes: u8,
    services: u32,
    endpoints: usize,
    sync: Steps,
    /// Timings of the reconciliations that each removed one endpoint, fastest first.
    changes: Vec<Steps>,
    /// Timings of changing one Service's port.
    spec_change: Steps,
    /// Timings of replacing a pod of a Service with 2,000 ports. `None` if the cluster has no room for that Service.
    rollout: Option<Steps>,
    /// Number of distinct Maglev tables.
    tables: usize,
    slots: u32,
    /// Pinned maps and their sizes in bytes, as accounted by the kernel.
    maps: Vec<(String, u64)>,
    /// Anonymous memory of the process, in bytes.
    memory: u64,
}

/// Timings of one reconciliation in milliseconds: the total wall-clock time, and the CPU time of each stage.
#[derive(Debug, Clone, Copy, Default, PartialEq, PartialOrd, Serialize, Deserialize)]
struct Steps {
    clock: f64,
    /// CPU time spent applying watch events to the cluster state.
    fold: f64,
    /// CPU time spent on the election and the forwarding plan.
    plan: f64,
    /// CPU time spent writing the changes to the BPF maps.
    write: f64,
    /// CPU time spent preparing announcements, NAT rules, probe targets and messages to peers.
    publish: f64,
}

impl Steps {
    fn cpu(self) -> f64 {
        self.fold + self.plan + self.write + self.publish
    }
}

/// Measures each cluster size and prints the report.
///
/// # Errors
/// Fails if the datapath cannot be set up or rejects an entry.
pub(super) fn run(options: &Options) -> Result<()> {
    reaper::remove_stale();
    if options.live {
        return live::run(&cluster::Cluster { nodes: options.nodes.unwrap_or(200), services: options.services });
    }
    let rows = match options.nodes {
        Some(nodes) => vec![agent::measure(nodes, options.services, options.changes)?],
        None => NODES.into_iter().map(|nodes| apart(nodes, options)).collect::<Result<_>>()?,
    };
    match options.output {
        Output::Table => print(&rows),
        Output::Json => println!("{}", serde_json::to_string(&rows)?),
    }
    Ok(())
}

/// Runs the benchmark for one cluster size in a child process, so that its memory usage is measured in isolation.
fn apart(nodes: u8, options: &Options) -> Result<Row> {
    eprintln!("measuring: {nodes} nodes");
    let mut command = Command::new("/proc/self/exe");
    command.args(["bench", "scale", "--output", "json", "--nodes", &nodes.to_string()]);
    command.args(["--services", &options.services.to_string(), "--changes", &options.changes.to_string()]);
    let output = command.stderr(std::process::Stdio::inherit()).output().context("cannot start the child process")?;
    ensure!(output.status.success(), "the benchmark with {nodes} nodes exited with {}", output.status);
    let rows: Vec<Row> = serde_json::from_slice(&output.stdout)?;
    rows.into_iter().next().context("nothing was measured")
}

/// Returns the maps pinned in `directory` and their sizes in bytes, largest first.
pub(super) fn pinned(directory: &Path) -> Result<Vec<(String, u64)>> {
    let mut maps = Vec::new();
    for entry in std::fs::read_dir(directory).with_context(|| directory.display().to_string())? {
        let path = entry?.path();
        if path.is_dir() {
            continue;
        }
        let map = MapData::from_pin(&path).with_context(|| path.display().to_string())?;
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        maps.push((name, bytes(&map)?));
    }
    maps.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    Ok(maps)
}

/// Returns the memory that the kernel charges for a map, in bytes.
fn bytes(map: &MapData) -> Result<u64> {
    use std::os::fd::{AsFd, AsRawFd};
    let path = format!("/proc/self/fdinfo/{}", map.fd().as_fd().as_raw_fd());
    field(&path, "memlock:")
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

impl Row {
    fn maps_mib(&self) -> f64 {
        mib(self.maps.iter().map(|(_, bytes)| bytes).sum())
    }
}

fn print(rows: &[Row]) {
    if cfg!(debug_assertions) {
        println!("DEBUG BUILD: these times are not representative. Use `cargo xtask bench scale`.\n");
    }
    let Some(first) = rows.first() else { return };
    println!("{} Services with a VIP and a port each, {} endpoints.", first.services, first.endpoints);
    println!("Milliseconds: wall clock, total CPU time and CPU time per stage.\n");
    println!(
        "{:>5} {:<12} {:>7} {:>7} {:>7} {:>7} {:>7} {:>7}",
        "nodes", "", "clock", "CPU", "fold", "plan", "write", "publish"
    );
    for row in rows {
        let change = median(&row.changes).unwrap_or_default();
        let worst = row.changes.last().copied().unwrap_or_default();
        let rollout = row.rollout.map(|steps| ("rollout", steps));
        let lines =
            [("first sync", row.sync), ("one change", change), ("slowest", worst), ("spec change", row.spec_change)];
        for (name, steps) in lines.into_iter().chain(rollout) {
            let Steps { clock, fold, plan, write, publish } = steps;
            println!(
                "{:>5} {name:<12} {clock:>7.1} {:>7.1} {fold:>7.1} {plan:>7.1} {write:>7.1} {publish:>7.1}",
                row.nodes,
                steps.cpu()
            );
        }
    }
    println!("\nMemory in MiB.\n");
    println!("{:>5} {:>7} {:>10} {:>6} {:>6}", "nodes", "tables", "slots", "maps", "agent");
    for row in rows {
        let (maps, agent) = (row.maps_mib(), mib(row.memory));
        println!("{:>5} {:>7} {:>10} {maps:>6.0} {agent:>6.0}", row.nodes, row.tables, row.slots);
    }
    println!("\nMaps of the last row, as the kernel accounts them:");
    for (name, bytes) in rows.last().into_iter().flat_map(|row| &row.maps) {
        println!("{name:>14} {:>6.1}", mib(*bytes));
    }
    let met = |name: &str, is: bool| println!("{name}: {}", if is { "met" } else { "MISSED" });
    println!();
    met("first sync below 5 s", rows.iter().all(|row| row.sync.clock < SYNC_GOAL_MS));
    let quick = |row: &Row| median(&row.changes).is_some_and(|steps| steps.clock < CHANGE_GOAL_MS);
    met("one change below 50 ms", rows.iter().all(quick));
    met("spec change below 100 ms", rows.iter().all(|row| row.spec_change.clock < SPEC_CHANGE_GOAL_MS));
    met("maps below 200 MiB", rows.iter().all(|row| row.maps_mib() < MAPS_GOAL_MIB));
    println!("{NOTES}");
}
