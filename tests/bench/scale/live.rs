//! Measures one real agent, with a real API server, under a sustained rate of endpoint changes.
//!
//! The other nodes exist only as Node objects and heartbeat Leases. The agent is therefore the leader for every VIP and
//! the allocator, which is its worst case, but it exchanges no tables with peers.

use std::{
    net::IpAddr,
    sync::mpsc::{self, RecvTimeoutError},
    time::{Duration, Instant},
};

use announcer_core::names;
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{
    super::{cpu, resident_mib},
    cluster::Cluster as Synthetic,
    latency::{Change, Tables},
};
use crate::support::{
    cluster::{Agent, Cluster, SYSTEM},
    kube::{Kind, objects},
    lab::{RunId, Shape},
    wait::{wait_for, wait_until},
};

/// Endpoint changes per second.
const RATE: u32 = 100;
const DURATION: Duration = Duration::from_secs(60);
/// Interval between metrics scrapes during the measurement.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);
/// Interval between changes to a Service's spec, in the second measurement.
const SPEC_CHANGE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of Services that change. Each alternately loses and regains an endpoint, every 5 s.
const CHANGING: u32 = 500;
/// Target for the 99th percentile of the latency.
const GOAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(1_500);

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

/// Returns a Service's load balancer IP, if it has one.
fn vip(cluster: &Cluster, number: u32) -> Result<Option<IpAddr>> {
    let name = super::cluster::service(number);
    let found = cluster.api().get(Kind::Service, Some(&name.namespace), &name.name)?;
    Ok(found.and_then(|one| one["status"]["loadBalancer"]["ingress"][0]["ip"].as_str()?.parse().ok()))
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
    ensure!(services >= CHANGING && nodes > 1, "--live needs at least {CHANGING} Services and two nodes");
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
    wait_until("the last Service has an IP", TIMEOUT, || {
        std::thread::sleep(Duration::from_secs(1));
        vip(&cluster, services - 1)
    })?;
    let agent = &cluster.agents["n1"];
    wait_idle(agent)?;
    ensure!(cluster.api().list(Kind::Lease, Some(SYSTEM))?.len() > services as usize, "some Services have no IP");

    eprintln!("changing {RATE} EndpointSlices per second; the agent has PID {}", agent.id());
    let load = measure(&cluster, agent, synthetic, false)?;
    println!("One agent, {nodes} nodes, {services} Services, {} endpoints:", synthetic.endpoints());
    load.print();
    let (anonymous, executable) = resident_mib(agent.id())?;
    println!("  anonymous memory and executable: {:.0} MiB", anonymous + executable);
    ensure!(load.rate >= f64::from(RATE) * 0.95, "the API server did not accept {RATE} changes per second");
    let verdict = if load.percentile(99) <= GOAL { "met" } else { "MISSED" };
    println!("99 % of removals within {} ms: {verdict}", GOAL.as_millis());

    // A change to a Service's spec also starts an IP allocation run, and must not delay the endpoint changes.
    println!("The same load, with a change to one Service's spec every {} s:", SPEC_CHANGE_INTERVAL.as_secs());
    measure(&cluster, agent, synthetic, true)?.print();
    Ok(())
}

/// The results of the measurement under load.
struct Load {
    /// The achieved number of changes per second.
    rate: f64,
    /// The agent's CPU usage.
    millicores: f64,
    /// The latency of each endpoint removal, sorted. Additions are not measured, because they are debounced.
    latencies: Vec<Duration>,
}

impl Load {
    fn percentile(&self, percent: usize) -> Duration {
        self.latencies[(self.latencies.len() * percent).div_ceil(100) - 1]
    }

    fn print(&self) {
        let Self { rate, millicores, latencies } = self;
        println!("  {rate:.0} changes per second for {} s, using {millicores:.0} millicores", DURATION.as_secs());
        println!(
            "  time from the API server's response until the BPF maps are updated, for {} removals:",
            latencies.len()
        );
        for percent in [50, 90, 99, 100] {
            println!("    {percent:3} %: {:6.1} ms", self.percentile(percent).as_secs_f64() * 1e3);
        }
    }
}

/// Enables or disables session affinity for one Service.
fn set_affinity(cluster: &Cluster, is_enabled: bool) -> Result<()> {
    let name = super::cluster::service(1);
    let patch = json!({"spec": {"sessionAffinity": if is_enabled { "ClientIP" } else { "None" }}});
    cluster.api().merge(Kind::Service, (Some(&name.namespace), &name.name), patch, false).map(drop)
}

/// Changes EndpointSlices and scrapes the metrics for [`DURATION`]. With `changes_spec`, also changes a Service every
/// [`SPEC_CHANGE_INTERVAL`].
fn measure(cluster: &Cluster, agent: &Agent, synthetic: &Synthetic, changes_spec: bool) -> Result<Load> {
    let numbers = (0..CHANGING).map(|position| position * (synthetic.services / CHANGING));
    let with_vip = |number| Ok((number, vip(cluster, number)?.context("a Service has lost its IP")?));
    let services: Vec<(u32, IpAddr)> = numbers.map(with_vip).collect::<Result<_>>()?;
    let (tables, polled) = (Tables::open(agent.bpffs())?, Tables::open(agent.bpffs())?);
    std::thread::scope(|scope| {
        let ((removals, to_observe), (running, stopped)) = (mpsc::channel(), mpsc::channel::<()>());
        let observer = scope.spawn(move || polled.latencies(&to_observe));
        let scraper = scope.spawn(move || {
            while stopped.recv_timeout(SCRAPE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                agent.metrics()?;
            }
            anyhow::Ok(())
        });
        let (begun, cpu_before) = (Instant::now(), cpu::time_of(agent.id())?);
        let changes = RATE * u32::try_from(DURATION.as_secs())?;
        let per_spec_change = RATE * u32::try_from(SPEC_CHANGE_INTERVAL.as_secs())?;
        for (change, &(number, vip)) in (0..changes).zip(services.iter().cycle()) {
            std::thread::sleep((DURATION * change / changes).saturating_sub(begun.elapsed()));
            if changes_spec && change.is_multiple_of(per_spec_change) {
                set_affinity(cluster, (change / per_spec_change).is_multiple_of(2))?;
            }
            let is_removal = (change / CHANGING + change % CHANGING).is_multiple_of(2);
            let before = tables.newest(vip)?;
            cluster.api().apply(&slice(synthetic, number, is_removal.into()))?;
            // If the observer has failed, joining it returns the reason.
            if is_removal && removals.send(Change { vip, before, written_at: Instant::now() }).is_err() {
                break;
            }
        }
        let seconds = begun.elapsed().as_secs_f64();
        let millicores = (cpu::time_of(agent.id())? - cpu_before).as_secs_f64() * 1e3 / seconds;
        drop((removals, running));
        scraper.join().ok().context("the metrics scraper panicked")??;
        let latencies = observer.join().ok().context("the observer panicked")??;
        Ok(Load { rate: f64::from(changes) / seconds, millicores, latencies })
    })
}
