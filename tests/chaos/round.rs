//! Runs one round of a chaos test: creates a cluster, starts the clients, injects the scheduled faults and waits for
//! the cluster to recover.

use std::{
    net::Ipv4Addr,
    thread::sleep,
    time::{Duration, Instant},
};

use announcer_core::names;
use announcer_schedule::{Schedule, node_name};
use anyhow::ensure;
use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::{
    AgentFlags,
    clients::Clients,
    history::{Assignment, History, REQUEST_TIMEOUT, service_name},
    observe,
    oracle::{self, DEADLINE, HEALING_DEADLINE, PERSISTENCE},
    recorder::FaultRecorder,
    uplink::Uplink,
};
use crate::support::{
    cluster::Cluster,
    faults::{Clock, Injector, Workload},
    kube::{Gate, objects},
    lab::{FAR_CLIENT, RunId, Shape, client_address},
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

/// Runs the fault schedule in a new test cluster and returns the recorded history. The cluster is removed before this
/// function returns.
///
/// # Errors
/// Fails if the lab cannot play the schedule, or if an agent exits unexpectedly.
pub(super) fn play(run: RunId, flags: AgentFlags, schedule: &Schedule, is_soak: bool) -> anyhow::Result<History> {
    ensure!(
        !schedule.keyless && !schedule.nat_networks,
        "chaos tests do not support `keyless` and `nat-networks` in the schedule's first line"
    );
    let has_passthrough = schedule.services.iter().any(|spec| spec.is_passthrough);
    ensure!(!(schedule.bgp && has_passthrough), "chaos tests support the Service option `passthrough` only with `l2`");
    let is_supported =
        schedule.services.iter().all(|spec| !(spec.is_ipv6 || spec.is_shared || spec.has_ranges || spec.has_egress));
    ensure!(is_supported, "chaos tests do not support the Service options `ipv6`, `shared`, `ranges` and `egress`");
    schedule.steps.iter().try_for_each(|step| Injector::check(step.fault))?;
    let Site { cluster, gate, vips, uplink } = create_cluster(run, flags, schedule)?;
    let setup_writes = gate.writes();
    let epoch = Instant::now();
    eprintln!("time 0 of the history is {:.3}; the first step begins {WARM_UP:?} later", Timestamp::now());
    let (host, source) = match &uplink {
        Some(uplink) => (&uplink.far.client, FAR_CLIENT),
        None => (cluster.lab.client(), client_address(1)),
    };
    let clients = Clients::start(host, source, schedule.services.iter().cloned().zip(vips.clone()).collect(), epoch)?;
    let services = schedule.services.iter().enumerate();
    let workloads = services.map(|(index, spec)| Workload { name: service_name(index), pods: spec.pods.clone() });
    let mut injector = Injector::new(Some(gate), workloads.collect());
    injector.has_far_client = uplink.is_some();
    let mut round = Round {
        uplink,
        cluster,
        vips,
        faults: FaultRecorder::new(injector, schedule, epoch),
        history: History {
            nodes: schedule.nodes.try_into()?,
            services: schedule.services.clone(),
            fails_back: schedule.preferred.is_some() && !schedule.without_failback,
            max_moves: schedule.max_moves,
            ..History::default()
        },
        epoch,
        next_usage: is_soak.then_some(epoch),
    };
    round.observe()?;
    round.inject(schedule)?;
    round.heal(&clients)?;
    let traffic = clients.finish()?;
    let api_writes = round.faults.api_writes() - setup_writes;
    let (episodes, endpoints) = round.faults.finish()?;
    Ok(History { traffic, episodes, endpoints, api_writes, ..round.history })
}

/// A cluster that serves the schedule's Services.
struct Site {
    /// `None` in layer 2 mode.
    uplink: Option<Uplink>,
    cluster: Cluster,
    gate: Gate,
    /// The VIP of each Service.
    vips: Vec<Ipv4Addr>,
}

fn create_cluster(run: RunId, flags: AgentFlags, schedule: &Schedule) -> anyhow::Result<Site> {
    let nodes = u8::try_from(schedule.nodes)?;
    let mut cluster = Cluster::without_agents(run, Shape { nodes, clients: 1 })?;
    cluster.set_flags(flags)?;
    let gate = cluster.control.put_gate()?;
    let (mut cluster, uplink) = if schedule.bgp {
        Uplink::connect(cluster, schedule.bfd).map(|(cluster, uplink)| (cluster, Some(uplink)))?
    } else {
        cluster.start_pool()?;
        (cluster, None)
    };
    let leader = schedule.preferred.map(node_name);
    let mut policy = objects::policy("all");
    if let Some(leader) = &leader {
        let selector = json!({"matchLabels": {"kubernetes.io/hostname": leader}});
        policy["spec"]["preferredNodes"] = json!([{"weight": 100, "selector": selector}]);
        // On a busy machine, a spurious suspicion can move a VIP during the setup.
        policy["spec"]["failback"] = "Auto".into();
    }
    if !schedule.bgp {
        cluster.api().apply(&policy)?;
    }
    if schedule.services.iter().any(|spec| spec.is_passthrough) {
        (0..schedule.nodes).try_for_each(|node| cluster.start_kube_proxy(&node_name(node)))?;
    }
    cluster.restart_agents(&[])?;
    cluster.add_pods(&(1..=nodes).collect::<Vec<_>>())?;
    wait_until_healthy(&cluster, &[])?;

    for (service, spec) in schedule.services.iter().enumerate() {
        // The pod of each node has that node's index.
        let pods: Vec<usize> = (0..schedule.nodes).filter(|node| spec.pods.contains(node)).collect();
        cluster.set_pods(&service_name(service), &pods)?;
        let mut object = objects::service(&service_name(service));
        if spec.is_sticky {
            object["spec"]["sessionAffinity"] = "ClientIP".into();
        }
        if spec.is_local {
            object["spec"]["externalTrafficPolicy"] = "Local".into();
        }
        if spec.is_passthrough {
            object["metadata"]["annotations"] = json!({names::FORWARDING_ANNOTATION: "passthrough"});
        }
        cluster.api().apply(&object)?;
    }
    let mut vips = Vec::new();
    for service in 0..schedule.services.len() {
        let vip = cluster.address(&service_name(service), SETUP_TIMEOUT)?;
        match &uplink {
            Some(uplink) => uplink.wait_served(vip)?,
            None => cluster.wait_served(vip)?,
        }
        vips.push(vip);
    }
    if schedule.bgp {
        return Ok(Site { uplink, cluster, gate, vips });
    }
    if let Some(leader) = schedule.preferred {
        wait_for("the preferred node is the leader wherever it is eligible", SETUP_TIMEOUT, || {
            let services = schedule.services.iter().zip(&vips);
            let mut eligible = services.filter(|(spec, _)| !spec.is_local || spec.pods.contains(&leader));
            eligible.try_fold(true, |all, (_, vip)| Ok(all && cluster.leader(*vip)? == node_name(leader)))
        })?;
    }
    if schedule.without_failback {
        policy["spec"]["failback"] = "Never".into();
        cluster.api().apply(&policy)?;
    }
    wait_until_healthy(&cluster, &vips.iter().map(|vip| (*vip).into()).collect::<Vec<_>>())?;
    Ok(Site { uplink, cluster, gate, vips })
}

fn wait_until_healthy(cluster: &Cluster, vips: &[std::net::IpAddr]) -> anyhow::Result<()> {
    wait_for("the new cluster is healthy", SETUP_TIMEOUT, || {
        let violations = oracle::convergence(&observe::views(cluster), vips);
        ensure!(violations.is_empty(), "{violations:?}");
        Ok(true)
    })
}

struct Round {
    uplink: Option<Uplink>,
    cluster: Cluster,
    /// The VIP of each Service.
    vips: Vec<Ipv4Addr>,
    faults: FaultRecorder,
    history: History,
    epoch: Instant,
    /// When to sample resource usage next, or `None` if the round is not a soak test.
    next_usage: Option<Instant>,
}

impl Round {
    fn inject(&mut self, schedule: &Schedule) -> anyhow::Result<()> {
        let mut clock = Clock::new(schedule.start(), self.epoch + WARM_UP);
        for change in schedule.changes() {
            while clock.time_until(change.at) > 2 * OBSERVE_INTERVAL {
                self.observe()?;
                sleep(OBSERVE_INTERVAL);
            }
            clock.sleep_until(change.at);
            self.faults.apply(&mut self.cluster, change)?;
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
            self.cluster.ensure_agents_run()?;
            self.observe()?;
            self.history.views = observe::views(&self.cluster);
            if let Some(uplink) = &self.uplink {
                self.history.next_hops = Some(uplink.next_hops(&self.cluster, &self.vips)?);
            }
            let has_converged = oracle::convergence(&self.history.views, &self.history.announced_vips()).is_empty()
                && oracle::routes(&self.history).is_empty();
            if has_converged && !clients.is_stalled() || healed.elapsed() > HEALING_DEADLINE {
                return Ok(());
            }
            sleep(OBSERVE_INTERVAL);
        }
    }

    fn observe(&mut self) -> anyhow::Result<()> {
        let cluster = &self.cluster;
        let addresses = observe::addresses(cluster)?;
        if self.history.assignments.last().is_none_or(|last| last.addresses != addresses) {
            self.history.assignments.push(Assignment { at: self.epoch.elapsed(), addresses });
        }
        self.history.leases.extend(observe::leases(cluster, &self.vips, self.epoch.elapsed())?);
        if self.next_usage.is_some_and(|due| due <= Instant::now()) {
            self.next_usage = Some(Instant::now() + USAGE_INTERVAL);
            for (resource, used) in observe::usage(cluster)? {
                self.history.usage.entry(resource).or_default().push(used);
            }
        }
        Ok(())
    }
}
