//! The steady-state oracle: in an idle cluster, no BPF program is loaded, no leader changes, no link flaps, nothing is
//! logged, no watch restarts, and the only API writes are Lease renewals.

use std::{
    collections::BTreeMap,
    fs,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::support::{
    cluster::{Cluster, SYSTEM},
    kube::Kind,
};

/// The observation period of the default suites. It covers two heartbeats and four rounds of the periodic checks.
pub const SHORT: Duration = Duration::from_secs(20);
/// The observation period of long cases. It also covers the XDP time slots, and timers of a minute.
pub const LONG: Duration = Duration::from_secs(120);
/// How long the effects of the test's last change may continue. Any later activity fails the check.
const SETTLE_TIME: Duration = Duration::from_secs(45);
/// Replaces [`SETTLE_TIME`] after a remedy. `AsymmetricReturnPath` stays reported for 60 s after its cause, and the next
/// periodic check and heartbeat take another 15 s to clear it from the node's Lease.
const REMEDY_SETTLE_TIME: Duration = Duration::from_secs(80);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Counters and identifiers that must not change in an idle cluster, by description.
pub type Sample = BTreeMap<String, String>;

/// Checks that a cluster in network namespaces settles, and then stays idle for `period`.
///
/// # Errors
/// Fails with the values that changed.
pub fn check(cluster: &Cluster, period: Duration) -> anyhow::Result<()> {
    observe_cluster(cluster, SETTLE_TIME, period)
}

/// Like [`check`], for a cluster in which the test has just removed the cause of a finding.
///
/// # Errors
/// Fails with the values that changed.
pub fn check_after_remedy(cluster: &Cluster, period: Duration) -> anyhow::Result<()> {
    observe_cluster(cluster, REMEDY_SETTLE_TIME, period)
}

fn observe_cluster(cluster: &Cluster, settle_time: Duration, period: Duration) -> anyhow::Result<()> {
    // A ready agent has loaded everything, so a load is a fault even while the cluster settles.
    let loaded = || cluster.agents.values().map(|agent| open_programs(agent.id())).collect::<anyhow::Result<Vec<_>>>();
    let before = loaded()?;
    observe(settle_time, period, || {
        ensure!(loaded()? == before, "the agents' BPF programs changed from {before:?} to {:?}", loaded()?);
        Ok(sample_api_server(cluster)?.into_iter().chain(sample_nodes(cluster)?).collect())
    })
}

/// Checks that the result of `sample` stops changing, and then stays the same for `period`.
///
/// # Errors
/// Fails with the values that changed.
pub fn check_samples(period: Duration, sample: impl FnMut() -> anyhow::Result<Sample>) -> anyhow::Result<()> {
    observe(SETTLE_TIME, period, sample)
}

fn observe(
    settle_time: Duration,
    period: Duration,
    mut sample: impl FnMut() -> anyhow::Result<Sample>,
) -> anyhow::Result<()> {
    let started = Instant::now();
    let (mut last, mut changed_at) = (sample()?, Instant::now());
    while changed_at.elapsed() < period {
        sleep(SAMPLE_INTERVAL);
        let new = sample()?;
        if new != last {
            let changes = format!(
                "after {:.0?}, {:?} became {:?}",
                started.elapsed(),
                only_in(&last, &new),
                only_in(&new, &last)
            );
            ensure!(started.elapsed() < settle_time, "the cluster is not idle: {changes}");
            eprintln!("settling: {changes}");
            (last, changed_at) = (new, Instant::now());
        }
    }
    Ok(())
}

fn only_in<'s>(one: &'s Sample, other: &Sample) -> Vec<(&'s String, &'s String)> {
    one.iter().filter(|(key, value)| other.get(*key) != Some(value)).collect()
}

/// Samples the Leases without their renewal times, and the number of writes to all other resources.
///
/// # Errors
/// Fails if the API server does not respond.
pub fn sample_api_server(cluster: &Cluster) -> anyhow::Result<Sample> {
    let mut sample = Sample::new();
    for lease in cluster.api().list(Kind::Lease, Some(SYSTEM))? {
        let (metadata, spec) = (&lease["metadata"], &lease["spec"]);
        let content = format!("{} {} {}", spec["holderIdentity"], spec["leaseTransitions"], metadata["annotations"]);
        sample.insert(format!("Lease {}", metadata["name"]), content);
    }
    for (request, count) in cluster.api().request_counts()? {
        // Of the reads, only a list of EndpointSlices is certain to come from a watch that has restarted.
        let is_read = ["GET ", "LIST ", "WATCH "].iter().any(|verb| request.starts_with(verb));
        if request == "LIST endpointslices" || !is_read && !request.ends_with(" leases") {
            sample.insert(request, count.to_string());
        }
    }
    Ok(sample)
}

fn sample_nodes(cluster: &Cluster) -> anyhow::Result<Sample> {
    let mut sample = Sample::new();
    for (name, agent) in &cluster.agents {
        let node = cluster.node(name)?;
        sample.insert(format!("last log line of {name}"), agent.last_line());
        let links: Vec<Value> = serde_json::from_str(&node.namespace.text("ip -json -stats -stats link show")?)?;
        for link in &links {
            let interface = link["ifname"].as_str().context("an interface has no name")?;
            let flaps = link["stats64"]["tx"]["carrier_changes"].as_u64().context("ip shows no carrier changes")?;
            sample.insert(format!("carrier changes of {name} {interface}"), flaps.to_string());
            sample.insert(format!("programs on {name} {interface}"), format!("{:?}", node.programs(interface)?));
        }
    }
    Ok(sample)
}

/// Lists the IDs of the BPF programs that a process has open. The kernel gives each load a new ID.
fn open_programs(pid: u32) -> anyhow::Result<String> {
    let mut ids = std::collections::BTreeSet::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fdinfo"))? {
        // The descriptor may have been closed since it was listed.
        let info = fs::read_to_string(entry?.path()).unwrap_or_default();
        ids.extend(info.lines().filter_map(|line| line.strip_prefix("prog_id:")?.trim().parse::<u32>().ok()));
    }
    Ok(format!("{ids:?}"))
}
