//! `announcer-tests bench ipam`: the cost of allocating IPs to 10,000 Services at once, against a real API server.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::{Value, json};

use super::{cpu, resident_mib};
use crate::support::{
    cluster::{Agent, Cluster},
    kube::{
        Kind,
        objects::{self, NAMESPACE},
    },
    lab::{RunId, Shape, reaper},
    wait::{wait_for, wait_until},
};

/// Target time for all Services to get an IP.
const ADDRESSED_GOAL: Duration = Duration::from_secs(35);
/// Target for the total time spent computing allocations.
const PLANS_GOAL: Duration = Duration::from_secs(1);
/// Target for the number of API writes per Service, from the expansion of the pool until all Services have an IP.
const WRITES_GOAL: u64 = 3;
/// Number of addresses in the initial pool, which is deliberately too small for all Services.
const SMALL_POOL_SIZE: u32 = 254;
/// Timeout for each phase of the benchmark.
const LIMIT: Duration = Duration::from_secs(600);
/// Time without API writes, other than heartbeats, after which the agent is considered idle.
const REST: Duration = Duration::from_secs(5);
/// Length of the period during which the API writes of an idle agent are counted.
const IDLE: Duration = Duration::from_secs(30);

/// Options of `bench ipam`.
#[derive(Debug, Args)]
pub struct Options {
    /// Number of LoadBalancer Services.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(i64::from(SMALL_POOL_SIZE) + 1..=10_240))]
    services: u32,
}

/// Measurements of the agent's work during one benchmark phase.
struct Work {
    /// Time until every Service had the expected status.
    took: Duration,
    /// Wall-clock time spent computing allocations.
    plans: Duration,
    writes: u64,
}

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Fails if the lab cannot be created or a Service does not get the expected status.
pub(super) fn run(options: &Options) -> Result<()> {
    reaper::remove_stale();
    let mut cluster = Cluster::without_agents(RunId::new(std::process::id(), 1), Shape { nodes: 1, clients: 1 })?;
    let measured = measure(&mut cluster, options.services);
    if measured.is_err() {
        cluster.explain();
    }
    measured
}

fn measure(cluster: &mut Cluster, services: u32) -> Result<()> {
    eprintln!("creating {services} Services");
    cluster.api().apply(&objects::policy("all"))?;
    cluster.api().apply(&objects::pool("lan", json!([{"start": "10.25.192.1", "stop": "10.25.192.254"}])))?;
    let service = |n| {
        let mut service = objects::service(&format!("s{n:05}"));
        // With two ports each, half of the Services would exceed the namespace's limit.
        service["spec"]["ports"] = json!([{"name": "http", "port": 80}]);
        service
    };
    cluster.api().apply_all((0..services).map(service).collect())?;

    eprintln!("starting an agent with a pool of {SMALL_POOL_SIZE} addresses");
    let begun = Instant::now();
    cluster.start_agent(1, &[])?;
    cluster.wait_agents()?;
    let took = answered(cluster, services, begun, |status| !status["conditions"].is_null())?;
    let few = work(cluster, took, Work::none())?;
    ensure!(addresses(cluster)?.len() == SMALL_POOL_SIZE as usize, "the pool was not fully allocated");
    let before = writes(agent(cluster)?)?;
    let watched = Instant::now();
    wait_for("the idle period ends", IDLE * 2, || Ok(watched.elapsed() >= IDLE))?;
    let idle = writes(agent(cluster)?)? - before;
    println!("{services} Services, pool of {SMALL_POOL_SIZE} addresses:");
    println!("  all have an IP or a condition after     {:6.1} s", few.took.as_secs_f64());
    println!("  time spent computing allocations        {:6.2} s", few.plans.as_secs_f64());
    println!("  writes, Events included                 {:6}", few.writes);
    println!("  writes in the next {} s, heartbeats included {idle:3}", IDLE.as_secs());

    eprintln!("expanding the pool");
    let (before, cpu_before) = (Work::so_far(agent(cluster)?)?, cpu_seconds(cluster)?);
    let begun = Instant::now();
    cluster.api().apply(&objects::pool("lan", json!([{"start": "10.25.192.1", "stop": "10.25.255.254"}])))?;
    let took = answered(cluster, services, begun, |status| !status["loadBalancer"]["ingress"].is_null())?;
    let (cpu_after, measured) = (cpu_seconds(cluster)?, begun.elapsed().as_secs_f64());
    let until_addressed = writes(agent(cluster)?)? - before.writes;
    let all = work(cluster, took, before)?;
    let given = addresses(cluster)?;
    ensure!(given.len() == services as usize, "only {} of {services} Services have a unique IP", given.len());
    println!("after expanding the pool:");
    println!("  all have an address after               {:6.1} s", all.took.as_secs_f64());
    println!("  CPU time in the first {measured:.1} s, which include the benchmark's own requests:");
    println!("    the agent                             {:6.1} s", cpu_after[0] - cpu_before[0]);
    println!("    the API server and etcd               {:6.1} s", cpu_after[1] - cpu_before[1]);
    println!("  time spent computing allocations        {:6.2} s", all.plans.as_secs_f64());
    println!("  writes until then, Events included      {until_addressed:6}");
    println!("  writes until all leaders are recorded   {:6}", all.writes);

    eprintln!("restarting the agent");
    let begun = Instant::now();
    cluster.start_agent(1, &[])?;
    cluster.wait_agents()?;
    let ready = begun.elapsed();
    let restarted = work(cluster, ready, Work::none())?;
    ensure!(addresses(cluster)? == given, "a restart changed addresses");
    let (anonymous, executable) = resident_mib(agent(cluster)?.id())?;
    println!("after restarting the agent:");
    println!(
        "  ready after                             {:6.1} s, with {} writes",
        ready.as_secs_f64(),
        restarted.writes
    );
    println!("  anonymous memory and executable         {:6.1} MiB", anonymous + executable);
    let met = |is_met: bool| if is_met { "met" } else { "not met" };
    println!(
        "goals: all IPs allocated within {} s: {}; at most {WRITES_GOAL} writes per Service until then: {}; \
         allocations computed within {} s: {}",
        ADDRESSED_GOAL.as_secs(),
        met(few.took.max(all.took) < ADDRESSED_GOAL),
        met(until_addressed <= WRITES_GOAL * u64::from(services)),
        PLANS_GOAL.as_secs(),
        met(few.plans.max(all.plans) < PLANS_GOAL),
    );
    Ok(())
}

fn agent(cluster: &mut Cluster) -> Result<&Agent> {
    let node = cluster.lab.node(1).name.clone();
    cluster.agent(&node).map(|agent| &*agent)
}

/// Returns the CPU time that the agent and the control plane have used so far, in that order.
fn cpu_seconds(cluster: &mut Cluster) -> Result<[f64; 2]> {
    let control_plane: Duration = cluster.control.process_ids().map(cpu::time_of).sum::<Result<_>>()?;
    Ok([cpu::time_of(agent(cluster)?.id())?, control_plane].map(|time| time.as_secs_f64()))
}

/// Returns the time from `begun` until the status of every Service satisfies `is_there`.
fn answered(cluster: &Cluster, services: u32, begun: Instant, is_there: fn(&Value) -> bool) -> Result<Duration> {
    // Poll only the last Service at first, because listing all of them would slow down the API server.
    let last = format!("s{:05}", services - 1);
    wait_until("the last Service has a status", LIMIT, || {
        std::thread::sleep(Duration::from_millis(500));
        Ok(is_there(&cluster.service_status(&last)?).then_some(()))
    })?;
    wait_until("every Service has a status", LIMIT, || {
        let asked = begun.elapsed();
        let all = cluster.api().list(Kind::Service, Some(NAMESPACE))?;
        let asking = all.iter().filter(|one| one["spec"]["type"] == "LoadBalancer");
        Ok(asking.into_iter().all(|one| is_there(&one["status"])).then_some(asked))
    })
}

/// Waits until the agent is idle, then returns the time spent on allocation and the number of API writes since the
/// measurement `before`.
///
/// `took` is the time that it took for every Service to reach the expected status.
fn work(cluster: &mut Cluster, took: Duration, before: Work) -> Result<Work> {
    let agent = agent(cluster)?;
    let (mut seen, mut last) = (before.writes, Instant::now());
    wait_until("the agent is idle", LIMIT, || {
        let now = writes(agent)?;
        // Ignore single writes, which are heartbeats.
        if now > seen + 1 {
            last = Instant::now();
        }
        seen = now;
        std::thread::sleep(Duration::from_millis(200));
        Ok((last.elapsed() > REST).then_some(()))
    })?;
    let after = Work::so_far(agent)?;
    Ok(Work { took, plans: after.plans - before.plans, writes: after.writes - before.writes })
}

impl Work {
    fn none() -> Self {
        Self { took: Duration::ZERO, plans: Duration::ZERO, writes: 0 }
    }

    fn so_far(agent: &Agent) -> Result<Self> {
        let plans = sum(&agent.metrics()?, "announcer_allocation_seconds_sum")?;
        Ok(Self { took: Duration::ZERO, plans: Duration::from_secs_f64(plans), writes: writes(agent)? })
    }
}

/// Returns the number of mutating API requests that the agent has sent.
pub(super) fn writes(agent: &Agent) -> Result<u64> {
    let metrics = agent.metrics()?;
    let requests = metrics.lines().filter(|line| line.starts_with("announcer_api_requests_total{"));
    let writing: String =
        requests.filter(|line| !line.contains("method=\"GET\"")).flat_map(|line| [line, "\n"]).collect();
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a count")]
    Ok(sum(&writing, "announcer_api_requests_total").unwrap_or_default() as u64)
}

/// Sums all series of a metric.
fn sum(metrics: &str, name: &str) -> Result<f64> {
    let series = metrics.lines().filter(|line| line.starts_with(name));
    let values = series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    values.reduce(|a, b| a + b).with_context(|| format!("the agent has no metric {name}"))
}

/// Returns the distinct load balancer IPs of all Services.
fn addresses(cluster: &Cluster) -> Result<BTreeSet<String>> {
    let services = cluster.api().list(Kind::Service, Some(NAMESPACE))?;
    let shown = services.iter().filter_map(|one| one["status"]["loadBalancer"]["ingress"][0]["ip"].as_str());
    Ok(shown.map(str::to_owned).collect())
}
