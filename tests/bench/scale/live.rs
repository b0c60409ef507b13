//! Measures one real agent, with a real API server, under a sustained rate of endpoint changes.
//!
//! The other nodes exist only as Node objects and heartbeat Leases. The agent is therefore the leader for every VIP and
//! the allocator, which is its worst case, but it exchanges no tables with peers.

use std::time::{Duration, Instant};

use announcer_core::names;
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{super::field, cluster::Cluster as Synthetic};
use crate::{
    cluster::{Agent, Cluster, SYSTEM},
    kube::{Kind, objects},
    lab::{RunId, Shape},
    wait::{wait_for, wait_until},
};

/// Endpoint changes per second.
const RATE: u32 = 100;
const DURATION: Duration = Duration::from_secs(30);
/// Number of Services that change. Each alternately loses and regains an endpoint.
const CHANGING: u32 = 500;
/// Upper bound of the histogram bucket in which 99 % of the reconciles must be, in seconds.
const GOAL: f64 = 0.05;
const TIMEOUT: Duration = Duration::from_secs(900);

fn service(number: u32) -> Value {
    let name = super::cluster::service(number);
    let mut service = objects::service(&name.name);
    service["metadata"]["namespace"] = name.namespace.into();
    service["spec"]["ports"] = json!([{"name": "http", "port": 80}]);
    service
}

/// Builds a Service's EndpointSlice without its first `missing` endpoints.
fn slice(synthetic: &Synthetic, number: u32, missing: usize) -> Value {
    let (name, slice) = synthetic.slice(number);
    let endpoints =
        slice.endpoints.iter().skip(missing).map(|one| json!({"addresses": [one.ip], "nodeName": one.node}));
    let labels = json!({"kubernetes.io/service-name": slice.service.name});
    json!({
        "kind": "EndpointSlice",
        "metadata": {"name": name.name, "namespace": name.namespace, "labels": labels},
        "addressType": "IPv4",
        "ports": slice.ports.iter().map(|one| json!({"name": one.name, "port": one.port})).collect::<Value>(),
        "endpoints": endpoints.collect::<Value>(),
    })
}

fn other_node(number: u8) -> [Value; 2] {
    let name = format!("n{number}");
    let lease =
        json!({"name": names::node_lease(&name), "namespace": SYSTEM, "labels": {names::KIND_LABEL: names::KIND_NODE}});
    [
        json!({"kind": "Node", "metadata": {"name": name}, "spec": {"podCIDR": format!("10.244.{number}.0/24")}}),
        json!({"kind": "Lease", "metadata": lease, "spec": {"holderIdentity": name}}),
    ]
}

/// Returns the agent's histogram of reconcile times, as (upper bound in seconds, cumulative count).
fn reconciles(agent: &Agent) -> Result<Vec<(f64, u64)>> {
    let bucket = |line: &str| {
        let (bound, count) = line.strip_prefix("announcer_reconcile_seconds_bucket{le=\"")?.split_once("\"} ")?;
        Some((bound.parse().ok()?, count.parse().ok()?))
    };
    Ok(agent.metrics()?.lines().filter_map(bucket).collect())
}

/// Waits until the agent has not written a Service or a VIP Lease for a while.
fn wait_idle(agent: &Agent) -> Result<()> {
    let (mut last, mut since) = (0, Instant::now());
    wait_for("the agent is idle", TIMEOUT, || {
        // A scrape assesses the health of every Service, so frequent ones would slow the agent down.
        std::thread::sleep(Duration::from_secs(5));
        let writes = super::super::ipam::writes(agent)?;
        // A few writes are Lease renewals.
        if writes > std::mem::replace(&mut last, writes) + 4 {
            since = Instant::now();
        }
        Ok(since.elapsed() > Duration::from_secs(15))
    })
}

/// Runs the benchmark and prints the results.
pub(super) fn run(synthetic: &Synthetic) -> Result<()> {
    let Synthetic { nodes, services } = *synthetic;
    let mut cluster = Cluster::without_agents(RunId::new(std::process::id(), 1), Shape { nodes: 1, clients: 1 })?;
    eprintln!("creating {services} Services and their EndpointSlices");
    let api = cluster.api();
    let namespace = |n| json!({"kind": "Namespace", "metadata": {"name": super::cluster::service(n).namespace}});
    api.apply_all((0..100).map(namespace).chain((2..=nodes).flat_map(other_node)).collect())?;
    api.apply(&objects::pool("lan", json!([{"start": "10.25.192.1", "stop": "10.25.255.254"}])))?;
    api.apply_all((0..services).flat_map(|n| [service(n), slice(synthetic, n, 0)]).collect())?;

    eprintln!("starting the agent");
    cluster.start_agent(1, &[])?;
    cluster.agent("n1")?.wait_ready(TIMEOUT)?;
    let last = super::cluster::service(services - 1);
    wait_until("the last Service has an IP", TIMEOUT, || {
        std::thread::sleep(Duration::from_secs(1));
        let found = cluster.api().get(Kind::Service, Some(&last.namespace), &last.name)?;
        Ok(found.filter(|one| !one["status"]["loadBalancer"]["ingress"].is_null()))
    })?;
    let agent = &cluster.agents["n1"];
    wait_idle(agent)?;
    ensure!(cluster.api().list(Kind::Lease, Some(SYSTEM))?.len() > services as usize, "some Services have no IP");

    eprintln!("changing {RATE} EndpointSlices per second; the agent has PID {}", agent.id());
    let (before, begun, changing) = (reconciles(agent)?, Instant::now(), CHANGING.min(services));
    let changes = RATE * u32::try_from(DURATION.as_secs())?;
    for change in 0..changes {
        std::thread::sleep((DURATION * change / changes).saturating_sub(begun.elapsed()));
        let is_removal = (change / changing + change % changing).is_multiple_of(2);
        cluster.api().apply(&slice(synthetic, change % changing * (services / changing), is_removal.into()))?;
    }
    let rate = f64::from(changes) / begun.elapsed().as_secs_f64();
    let buckets: Vec<_> = reconciles(agent)?.iter().zip(before).map(|(new, old)| (new.0, new.1 - old.1)).collect();
    let total = buckets.last().filter(|(_, count)| *count > 0).context("the agent has not reconciled")?.1;
    let percentile = |percent| buckets.iter().find(|(_, count)| count * 100 >= total * percent).map_or(0.0, |b| b.0);
    println!("One agent, {nodes} nodes, {services} Services, {} endpoints:", synthetic.endpoints());
    println!("  {rate:.0} changes per second for {} s, applied in {total} reconciles", begun.elapsed().as_secs());
    for (bound, count) in buckets.iter().filter(|(bound, _)| bound.is_finite()) {
        println!("  within {:7.1} ms: {:5.1} %", bound * 1e3, *count as f64 * 100.0 / total as f64);
    }
    println!("  anonymous memory: {} MiB", field(&format!("/proc/{}/status", agent.id()), "RssAnon:")? >> 10);
    println!("99 % within 50 ms: {}", if percentile(99) <= GOAL { "met" } else { "MISSED" });
    Ok(())
}
