//! `announcer-tests bench explain`: the time that `kubectl announcer explain` takes for a healthy Service.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::median;
use crate::support::{
    cluster::{Cluster, plugin::Plugin},
    lab::{RunId, Shape, reaper},
    shared_cluster::Served,
};

/// Target time for a healthy Service.
const GOAL: Duration = Duration::from_secs(3);
const RUNS: usize = 5;
/// Longer than the time for which an agent keeps its copy of the datapath, so that every run has to load it.
const PAUSE: Duration = Duration::from_secs(11);

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Fails if the lab cannot be created or a check does not pass.
pub(super) fn run() -> Result<()> {
    reaper::remove_stale();
    let served = Served::on(Cluster::new(RunId::new(std::process::id(), 1), Shape { nodes: 3, clients: 1 })?)?;
    let plugin = Plugin::new(&served.cluster)?;
    for pods in [&[0][..], &[0, 1, 2]] {
        served.cluster.set_pods("web", pods)?;
        let mut times = Vec::new();
        for _ in 0..RUNS {
            std::thread::sleep(PAUSE);
            let begun = Instant::now();
            let output = plugin.run(&["explain", "svc/web", "-n", "default"])?;
            times.push(begun.elapsed());
            ensure!(output.status.success(), "{output:?}");
        }
        let (median, slowest) = median(&times).zip(times.iter().max()).context("no runs")?;
        println!(
            "two ports, pods on {} of 3 nodes: median {median:.1?}, slowest {slowest:.1?} (goal {GOAL:?})",
            pods.len()
        );
    }
    Ok(())
}
