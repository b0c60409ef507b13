//! `announcer-tests bench failover`: the impact of faults on clients.
//!
//! A cluster serves a VIP with one pod per node. One client opens a new connection every 20 ms and keeps 1,000 active
//! long-lived connections. Another sends ARP requests for the VIP. Both keep running while a fault is injected and
//! reverted.

mod measured;
mod report;
mod rollout;
mod scenario;

use std::time::{Duration, Instant};

use announcer_schedule::{Fault, Schedule, Step, node_name};
use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};

use self::{measured::Measured, report::Row, scenario::Scenario};
use super::Output;
use crate::support::{
    cluster::{Carrier, Cluster},
    faults::{Clock, Injector, Workload},
    lab::{RunId, Shape, reaper, sampler::ArpSampler, traffic::Clients},
    shared_cluster::Served,
    wait::wait_for,
};

const ARP_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout for the cluster to recover from a fault.
///
/// A new leader updates its Leases one at a time, which takes minutes for thousands of VIPs.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);

/// Options of `bench failover`.
#[derive(Debug, Args)]
pub struct Options {
    /// Number of rounds per scenario.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    repeat: u32,
    /// Scenarios to play. Defaults to all.
    #[arg(long, value_enum, value_name = "SCENARIO", num_args = 1..)]
    only: Vec<Scenario>,
    /// Number of long-lived connections.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: u32,
    /// Number of ports of the Service that rolls out in `leader-link-rollout`. The default is the limit.
    #[arg(long, default_value_t = 2_048, value_parser = clap::value_parser!(u16).range(1..=2_048))]
    rollout_ports: u16,
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

/// Plays each scenario `--repeat` times and prints the report.
///
/// # Errors
/// Fails if a cluster cannot be created, or, after printing the report, if a scenario could not be played.
pub(super) fn run(options: &Options) -> Result<()> {
    reaper::remove_stale();
    let begun = Instant::now();
    let mut scenarios =
        if options.only.is_empty() { Scenario::value_variants().to_vec() } else { options.only.clone() };
    // Scenarios with the same nodes and Services share a cluster.
    scenarios.sort_by_key(|scenario| (scenario.nodes(), scenario.has_rollout(), *scenario));
    scenarios.dedup();
    let mut stage = Stage::default();
    let mut rows = Vec::new();
    for scenario in scenarios {
        let mut row = Row::new(scenario);
        for round in 1..=options.repeat {
            let served = stage.with(scenario, options.rollout_ports)?;
            // Alternate between rounds with and without carrier loss at the switch.
            let carrier = if round % 2 == 1 { Carrier::Lost } else { Carrier::Kept };
            let started = Instant::now();
            let measured = once(served, scenario, carrier, options.connections);
            let took = started.elapsed().as_secs_f64();
            match measured {
                Ok(measured) => {
                    eprintln!("{scenario} {round} of {}: {measured}; {took:.0} s", options.repeat);
                    row.measured.push(measured);
                }
                Err(error) => {
                    eprintln!("{scenario} {round} of {}: FAILED: {error:#}", options.repeat);
                    served.cluster.explain();
                    row.failed.push(format!("{error:#}"));
                    stage.clear();
                }
            }
        }
        rows.push(row);
    }
    drop(stage);
    rows.sort_by_key(|row| row.scenario);
    match options.output {
        Output::Table => report::print(&rows, options.connections, begun.elapsed()),
        Output::Json => println!("{}", serde_json::to_string_pretty(&rows)?),
    }
    let failed: usize = rows.iter().map(|row| row.failed.len()).sum();
    if failed > 0 {
        bail!("{failed} rounds failed; see the errors above");
    }
    Ok(())
}

/// Holds the current test cluster, so that consecutive benchmark rounds can reuse it.
#[derive(Default)]
struct Stage {
    served: Option<Served>,
    /// The current cluster's number of nodes, and whether it has the Services for a rollout.
    size: (u8, bool),
    made: u32,
}

impl Stage {
    /// Returns a cluster for `scenario`, reusing the current one if its size matches.
    fn with(&mut self, scenario: Scenario, rollout_ports: u16) -> Result<&mut Served> {
        let (nodes, has_rollout) = (scenario.nodes(), scenario.has_rollout());
        if self.size != (nodes, has_rollout) {
            self.size = (nodes, has_rollout);
            self.clear();
        }
        let served = match self.served.take() {
            Some(served) => served,
            None => {
                self.made += 1;
                let run = RunId::new(std::process::id(), self.made);
                eprintln!("creating a cluster of {nodes} nodes");
                let served = Served::on(Cluster::new(run, Shape { nodes, clients: 2 })?)?;
                if has_rollout {
                    rollout::add_services(&served.cluster, rollout_ports)?;
                }
                served
            }
        };
        Ok(self.served.insert(served))
    }

    fn clear(&mut self) {
        self.served = None;
    }
}

/// Pulls the leader's cable or cuts its power once, and returns the outage for new connections in milliseconds.
pub(super) fn outage_of_lost_leader(served: &mut Served, loses_power: bool) -> Result<u64> {
    const CONNECTIONS: u32 = 100;
    let scenario = if loses_power { Scenario::LeaderPower3 } else { Scenario::LeaderLink };
    let measured = once(served, scenario, Carrier::Lost, CONNECTIONS)?;
    ensure!(measured.broken == 0, "connections to surviving pods broke: {measured}");
    Ok(measured.outage)
}

/// Plays a scenario once, from a healthy cluster to a healthy cluster.
fn once(served: &mut Served, scenario: Scenario, carrier: Carrier, connections: u32) -> Result<Measured> {
    if scenario.has_rollout() {
        rollout::prepare(&served.cluster)?;
    }
    wait_healthy(served)?;
    let leader = served.cluster.leader(served.vip)?;
    let leader = served.cluster.lab.nodes.iter().position(|node| node.name == leader).context("unknown leader")?;
    let mut schedule = scenario.schedule(leader)?;
    if carrier == Carrier::Lost {
        unplug_during_power_loss(&mut schedule);
    }
    let mut injector =
        Injector::new(None, vec![Workload { name: "web".to_owned(), pods: (0..schedule.nodes).collect() }]);
    let lab = &served.cluster.lab;
    // Sample from the second client, because the replies would update the first client's ARP cache.
    let arp = ArpSampler::start(&lab.clients[1], served.vip, ARP_INTERVAL)?;
    let clients = Clients::start(lab.client(), served.http(), connections as usize)?;
    let mut clock = Clock::new(schedule.start(), Instant::now());
    let (mut died, mut has_recovered) = (Vec::new(), true);
    for change in schedule.changes() {
        if !change.begins {
            has_recovered &= clients.wait_recovered().is_ok();
            clients.give_up(&died);
        } else if let Fault::PowerLoss(node) | Fault::Unplug(node) | Fault::KillPods(node) = change.fault {
            let pods = served.cluster.pods.iter().filter(|pod| pod.node == node_name(node));
            died.extend(pods.map(|pod| pod.name.clone()));
        }
        clock.sleep_until(change.at);
        if scenario.has_rollout() && change.begins {
            rollout::run(&mut served.cluster, |cluster| injector.apply(cluster, change))?;
        } else {
            injector.apply(&mut served.cluster, change)?;
        }
        if injector.is_idle() {
            served.cluster.wait_agents()?;
        }
    }
    wait_healthy(served)?;
    clients.wait_recovered()?;
    let arp = arp.finish()?;
    Measured::new(&clients.finish(&died)?, &arp, has_recovered)
}

fn unplug_during_power_loss(schedule: &mut Schedule) {
    for step in schedule.steps.clone() {
        if let Fault::PowerLoss(node) = step.fault {
            schedule.steps.insert(0, Step { fault: Fault::Unplug(node), ..step });
        }
    }
}

/// Waits until all agents and pods are serving and all agents agree on the leader.
fn wait_healthy(served: &mut Served) -> Result<()> {
    served.cluster.wait_agents()?;
    let pods: Vec<&str> = served.cluster.pods.iter().map(|pod| pod.name.as_str()).collect();
    served.wait_pods(&pods)?;
    let (cluster, address) = (&served.cluster, served.vip.to_string());
    wait_for("all agents agree with the Lease on the leader, and only the leader announces", RECOVERY_TIMEOUT, || {
        let leader = cluster.leader(served.vip)?;
        for (node, agent) in &cluster.agents {
            let vips = agent.items("vips")?;
            let vip = vips.as_array().into_iter().flatten().find(|vip| vip["address"] == address.as_str());
            let vip = vip.with_context(|| format!("{node} does not list {address}"))?;
            let announces = vip["local"]["announcedOn"].as_array().is_some_and(|links| !links.is_empty());
            ensure!(vip["leader"] == leader.as_str() && announces == (*node == leader), "{node} reports {vip}");
        }
        Ok(true)
    })
}
