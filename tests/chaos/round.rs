//! Runs one round of a chaos test: creates a cluster, starts the clients, injects the scheduled faults and waits for
//! the cluster to recover.

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::ensure;
use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::{
    AgentFlags,
    clients::Clients,
    faults::{Injector, set_endpoints},
    history::{Assignment, History, REQUEST_TIMEOUT},
    observe,
    oracle::{self, DEADLINE, HEALING_DEADLINE, PERSISTENCE},
    schedule::{Fault, Schedule},
    services::Service,
};
use crate::{
    cluster::Cluster,
    kube::{Gate, objects},
    lab::{RunId, Shape},
    wait::wait_for,
};

/// Maximum time for a new cluster to serve all Services.
const SETUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Length of the fault-free period at the start of a test. During this period, the test learns which pod serves each
/// UDP flow and each client with session affinity.
const WARM_UP: Duration = PERSISTENCE.saturating_add(Duration::from_secs(1));
/// Interval between samples of the cluster state. Sampling is skipped shortly before a fault starts or ends, so that it
/// cannot delay the schedule.
const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);
const USAGE_INTERVAL: Duration = Duration::from_secs(10);

/// The start or the end of a fault.
#[derive(Clone, Copy)]
enum Step {
    Start(Fault),
    End(Fault),
}

/// Runs the fault schedule in a new test cluster and returns the recorded history. The cluster is removed before this
/// function returns.
///
/// # Errors
/// Fails if the lab cannot be created or changed, or if an agent exits unexpectedly.
pub(super) fn play(run: RunId, flags: AgentFlags, schedule: &Schedule) -> anyhow::Result<History> {
    let (cluster, gate, vips) = create_cluster(run, flags, schedule)?;
    let epoch = Instant::now();
    eprintln!("time 0 of the history is {:.3}; the schedule starts {WARM_UP:?} later", Timestamp::now());
    let clients = Clients::start(cluster.lab.client(), &vips, epoch)?;
    let mut round = Round {
        injector: Injector::new(cluster, gate, epoch),
        history: History { nodes: schedule.nodes, ..History::default() },
        epoch,
        next_usage: schedule.is_soak.then_some(epoch),
    };
    round.observe()?;
    round.inject(schedule)?;
    round.heal(&clients)?;
    let Round { injector, history, .. } = round;
    Ok(History { traffic: clients.finish()?, episodes: injector.finish()?, ..history })
}

fn create_cluster(
    run: RunId,
    flags: AgentFlags,
    schedule: &Schedule,
) -> anyhow::Result<(Cluster, Gate, BTreeMap<Service, Ipv4Addr>)> {
    let mut cluster = Cluster::without_agents(run, Shape { nodes: schedule.nodes, clients: 1 })?;
    cluster.set_flags(flags)?;
    let gate = cluster.control.put_gate()?;
    cluster.start_pool()?;
    let leader = schedule.leader.map(|node| cluster.lab.node(node).name.clone());
    let mut policy = objects::policy("all");
    if let Some(leader) = &leader {
        let selector = json!({"matchLabels": {"kubernetes.io/hostname": leader}});
        policy["spec"]["preferredNodes"] = json!([{"weight": 100, "selector": selector}]);
        // On a busy machine, a spurious suspicion can move a VIP during the setup.
        policy["spec"]["failback"] = "Auto".into();
    }
    cluster.api().apply(&policy)?;
    cluster.restart_agents(&[])?;
    cluster.add_pods(&(1..=schedule.nodes).collect::<Vec<_>>())?;
    wait_until_healthy(&cluster, &[])?;

    let services = Service::all(schedule.nodes);
    for service in &services {
        set_endpoints(&cluster, *service, |node| service.has_pod_on(node))?;
        let mut object = objects::service(&service.name());
        if *service == Service::Sticky {
            object["spec"]["sessionAffinity"] = "ClientIP".into();
        }
        cluster.api().apply(&object)?;
    }
    let mut vips = BTreeMap::new();
    for service in services {
        let vip = cluster.address(&service.name(), SETUP_TIMEOUT)?;
        cluster.wait_served(vip)?;
        vips.insert(service, vip);
    }
    if let Some(leader) = &leader {
        wait_for("the preferred node is the leader of every VIP", SETUP_TIMEOUT, || {
            vips.values().try_fold(true, |all, vip| Ok(all && cluster.leader(*vip)? == *leader))
        })?;
        policy["spec"]["failback"] = "Never".into();
        cluster.api().apply(&policy)?;
    }
    wait_until_healthy(&cluster, &vips.values().map(|vip| (*vip).into()).collect::<Vec<_>>())?;
    Ok((cluster, gate, vips))
}

fn wait_until_healthy(cluster: &Cluster, vips: &[std::net::IpAddr]) -> anyhow::Result<()> {
    wait_for("the new cluster is healthy", SETUP_TIMEOUT, || {
        let violations = oracle::convergence(&observe::views(cluster), vips);
        ensure!(violations.is_empty(), "{violations:?}");
        Ok(true)
    })
}

struct Round {
    injector: Injector,
    history: History,
    epoch: Instant,
    /// When to sample resource usage next, or `None` if the round is not a soak test.
    next_usage: Option<Instant>,
}

impl Round {
    fn inject(&mut self, schedule: &Schedule) -> anyhow::Result<()> {
        let mut steps = Vec::new();
        for episode in &schedule.episodes {
            steps.push((episode.during.start, Step::Start(episode.fault)));
            steps.push((episode.during.end, Step::End(episode.fault)));
        }
        steps.sort_by_key(|(at, _)| *at);
        let mut origin = self.epoch + WARM_UP;
        for (at, step) in steps {
            while (origin + at).saturating_duration_since(Instant::now()) > 2 * OBSERVE_INTERVAL {
                self.observe()?;
                sleep(OBSERVE_INTERVAL);
            }
            sleep((origin + at).saturating_duration_since(Instant::now()));
            // A late step delays the remaining ones, so that short faults keep their length.
            origin += Instant::now().saturating_duration_since(origin + at);
            match step {
                Step::Start(fault) => self.injector.start(fault)?,
                Step::End(fault) => self.injector.end(fault)?,
            }
        }
        Ok(())
    }

    /// Waits for the cluster to recover after the last fault.
    ///
    /// First waits long enough for any persistent failure to show in the clients' traffic. Then waits until the cluster
    /// has converged or the recovery deadline has passed.
    ///
    /// This function does not fail if the deadline passes. The later check of the recorded history reports that as a
    /// violation.
    fn heal(&mut self, clients: &Clients) -> anyhow::Result<()> {
        let healed = Instant::now();
        sleep(DEADLINE + PERSISTENCE + REQUEST_TIMEOUT);
        loop {
            self.injector.cluster.ensure_agents_run()?;
            self.observe()?;
            self.history.views = observe::views(&self.injector.cluster);
            let has_converged = oracle::convergence(&self.history.views, &self.history.vips()).is_empty();
            if has_converged && !clients.is_stalled() || healed.elapsed() > HEALING_DEADLINE {
                return Ok(());
            }
            sleep(OBSERVE_INTERVAL);
        }
    }

    fn observe(&mut self) -> anyhow::Result<()> {
        let cluster = &self.injector.cluster;
        let addresses = observe::addresses(cluster)?;
        if self.history.assignments.last().is_none_or(|last| last.addresses != addresses) {
            self.history.assignments.push(Assignment { at: self.epoch.elapsed(), addresses });
        }
        if self.next_usage.is_some_and(|due| due <= Instant::now()) {
            self.next_usage = Some(Instant::now() + USAGE_INTERVAL);
            for (resource, used) in observe::usage(cluster)? {
                self.history.usage.entry(resource).or_default().push(used);
            }
        }
        Ok(())
    }
}
