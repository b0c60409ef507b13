//! `announcer-tests bench routes`: the impact of faults on clients behind a BGP router.
//!
//! The router balances flows across the nodes with layer 4 ECMP. For each IP family, a client opens a new connection
//! every 20 ms and keeps 1,000 active long-lived connections while pods scale up and down. A node, an agent or the BGP
//! daemon then fails and recovers.
//!
//! For comparison, a third client uses another VIP for the same pods. That VIP uses passthrough mode (kube-proxy NAT
//! on each node), as with other BGP speakers.

use std::{
    collections::BTreeMap,
    fmt,
    net::IpAddr,
    time::{Duration, Instant},
};

use announcer_core::state::Family;
use announcer_schedule::{Change, Fault, ParseError, Schedule, node_name};
use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use serde_json::json;

use super::median;
use crate::support::{
    bgp::{Daemon, Routed, advertise},
    cluster::Cluster,
    faults::{Clock, Injector},
    kube::{KubeProxy, Rules, objects},
    lab::{
        ROUTER, RunId, Shape, reaper,
        traffic::{Clients, Impact},
    },
    wait::wait_until,
};

const WITHIN: Duration = Duration::from_secs(60);
/// Number of pods per node.
const PODS: usize = 2;
/// The dual-stack Service in `dsr` mode.
const DSR_SERVICE: &str = "web";
const PASSTHROUGH_SERVICE: &str = "kernel";
/// The name of each VIP in the report. The first [`DSR_VIPS`] belong to [`DSR_SERVICE`].
const COLUMNS: [&str; 3] = ["dsr, IPv4", "dsr, IPv6", "kernel NAT"];
const DSR_VIPS: usize = 2;

/// Options of `bench routes`.
#[derive(Debug, Args)]
pub struct Options {
    /// Number of rounds per scenario.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    repeat: u32,
    /// Number of long-lived connections to each VIP.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: u32,
    /// Scenarios to play. Defaults to all.
    #[arg(long, value_enum, num_args = 1..)]
    only: Vec<Scenario>,
    /// The routing daemon. BIRD skips the scenarios router-daemon and subnet-power.
    #[arg(long, value_enum, default_value_t = Daemon::Frr)]
    router: Daemon,
    /// Enable BFD, except in the scenario subnet-power.
    #[arg(long)]
    bfd: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// An agent is killed and restarted.
    AgentKilled,
    /// Each agent is upgraded to a version with a different BPF map layout, then rolled back.
    Upgrade,
    /// A node is drained, and its agent is stopped and restarted.
    Drain,
    /// A node loses power and reboots.
    NodePower,
    /// A node's cable is pulled.
    Cable,
    /// A node reboots without a drain.
    Reboot,
    /// A node loses power just after its agent was killed.
    RestartPower,
    /// Two nodes lose power, one after the other.
    SecondFailure,
    /// Each node in turn reboots without a drain.
    RollingReboot,
    /// A node loses power while the API server is down.
    ApiDownPower,
    /// The router's BGP daemon is restarted.
    RouterDaemon,
    /// One of two nodes loses power.
    TwoNodePower,
    /// A node loses power and reboots, with each node on a separate subnet.
    SubnetPower,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Topology {
    ThreeNodes,
    TwoNodes,
    /// Three nodes on separate subnets.
    Subnets,
}

impl Scenario {
    /// Returns the schedule. The benchmark extends each step that has a duration until requests succeed again.
    fn schedule(self) -> Result<Schedule, ParseError> {
        let steps = match self {
            Self::AgentKilled => "at 0 for 1000 stop-agent n2",
            Self::Upgrade => {
                "at 0 for 0 upgrade-agent n1
                 at 1 for 0 upgrade-agent n2
                 at 2 for 0 upgrade-agent n3
                 at 3 for 0 upgrade-agent n1
                 at 4 for 0 upgrade-agent n2
                 at 5 for 0 upgrade-agent n3"
            }
            Self::Drain => {
                "at 0 for 1000 cordon n2
                 at 0 for 1000 replace-agent n2"
            }
            Self::NodePower | Self::TwoNodePower | Self::SubnetPower => "at 0 for 1000 power-loss n2",
            Self::Cable => "at 0 for 1000 unplug n2",
            Self::Reboot => {
                "at 0 for 2000 replace-agent n2
                 at 1000 for 1000 power-loss n2"
            }
            Self::RestartPower => {
                "at 0 for 1200 stop-agent n2
                 at 200 for 1000 power-loss n2"
            }
            Self::SecondFailure => {
                "at 0 for 3500 power-loss n2
                 at 2500 for 1000 power-loss n3"
            }
            Self::RollingReboot => {
                "at 0 for 2000 replace-agent n1
                 at 1000 for 1000 power-loss n1
                 at 3000 for 2000 replace-agent n2
                 at 4000 for 1000 power-loss n2
                 at 6000 for 2000 replace-agent n3
                 at 7000 for 1000 power-loss n3"
            }
            Self::ApiDownPower => {
                "at 0 for 2000 api-down
                 at 1000 for 1000 power-loss n2"
            }
            Self::RouterDaemon => "at 0 for 0 stop-bgp-daemon",
        };
        format!("cluster 3 bgp seed 1\n{steps}").parse()
    }

    fn topology(self) -> Topology {
        match self {
            Self::TwoNodePower => Topology::TwoNodes,
            Self::SubnetPower => Topology::Subnets,
            _ => Topology::ThreeNodes,
        }
    }

    fn needs_frr(self) -> bool {
        matches!(self, Self::RouterDaemon | Self::SubnetPower)
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().as_ref().map_or("", |value| value.get_name()))
    }
}

/// The test cluster and its BGP router, with one Service forwarded by the datapath and one by kube-proxy.
struct Stage {
    routed: Routed,
    topology: Topology,
    proxies: BTreeMap<String, KubeProxy>,
    /// One VIP for each of [`COLUMNS`].
    vips: Vec<IpAddr>,
}

/// Plays each scenario `--repeat` times and prints the report.
///
/// # Errors
/// Fails if a cluster cannot be created or does not recover, or if a connection through the datapath breaks.
pub(super) fn run(options: &Options) -> Result<()> {
    reaper::remove_stale();
    let all = if options.only.is_empty() { Scenario::value_variants() } else { &options.only };
    let scenarios = all.iter().filter(|scenario| options.router == Daemon::Frr || !scenario.needs_frr());
    let (mut stage, mut broken): (Option<Stage>, usize) = (None, 0);
    println!("{:<14}{}", "", COLUMNS.map(|name| format!("{name:>28}")).concat());
    println!("{:<14}{}", "", format!("{:>20}{:>8}", "outage, ms", "broken").repeat(COLUMNS.len()));
    for (number, scenario) in (1..).zip(scenarios) {
        let stage = match stage.take().filter(|stage| stage.topology == scenario.topology()) {
            Some(same) => stage.insert(same),
            None => stage.insert(Stage::new(RunId::new(std::process::id(), number), scenario.topology(), options)?),
        };
        let schedule = scenario.schedule()?;
        let mut rounds = Vec::new();
        for round in 1..=options.repeat {
            let impacts = stage.once(&schedule, options.connections as usize)?;
            eprintln!("{scenario} {round}: outages of {:.0?}", impacts.iter().map(Impact::outage).collect::<Vec<_>>());
            broken += impacts[..DSR_VIPS].iter().map(|impact| impact.broken.len()).sum::<usize>();
            rounds.push(impacts);
        }
        let cells: String = (0..COLUMNS.len()).map(|column| cell(rounds.iter().map(|round| &round[column]))).collect();
        println!("{scenario:<14}{cells}");
    }
    println!(
        "\nMedian of {} rounds, each with {} long-lived connections per VIP while pods scaled up and down. \
         broken: connections to surviving pods, summed over all rounds. kube-proxy forwards to a failed node's pods \
         until Kubernetes removes them after 40 seconds or more; here the node returned sooner, which ended the outage.",
        options.repeat, options.connections
    );
    ensure!(broken == 0, "{broken} connections through announcer broke although their pod survived");
    Ok(())
}

/// Formats the outages and the broken connections of one VIP over all rounds.
fn cell<'a>(impacts: impl Iterator<Item = &'a Impact> + Clone) -> String {
    let outages: Vec<u128> = impacts.clone().map(|impact| impact.outage().as_millis()).collect();
    let max = outages.iter().max().copied().unwrap_or_default();
    let outage = format!("{} (max {max})", median(&outages).unwrap_or_default());
    format!("{outage:>20}{:>8}", impacts.map(|impact| impact.broken.len()).sum::<usize>())
}

impl Stage {
    fn new(run: RunId, topology: Topology, options: &Options) -> Result<Self> {
        let routed = match topology {
            Topology::ThreeNodes => on_one_subnet(run, 3, options)?,
            Topology::TwoNodes => on_one_subnet(run, 2, options)?,
            Topology::Subnets => Routed::on_subnets(run)?,
        };
        let mut stage = Self { routed, topology, proxies: BTreeMap::new(), vips: Vec::new() };
        let nodes = stage.nodes();
        for _ in 0..PODS {
            stage.routed.cluster.add_pods(&nodes)?;
        }
        nodes.into_iter().try_for_each(|node| stage.start_proxy(node))?;
        let cluster = &stage.routed.cluster;
        cluster.api().apply(&objects::dual_stack_service(DSR_SERVICE, Family::V4))?;
        cluster.api().apply(&objects::service(PASSTHROUGH_SERVICE))?;
        stage.scale(cluster.pods.len())?;
        stage.vips = wait_until("the Services have their addresses", WITHIN, || {
            let vips = [cluster.addresses(DSR_SERVICE)?, cluster.addresses(PASSTHROUGH_SERVICE)?].concat();
            Ok((vips.len() == COLUMNS.len()).then_some(vips))
        })?;
        Ok(stage)
    }

    fn nodes(&self) -> Vec<u8> {
        self.routed.cluster.lab.nodes.iter().map(|node| node.number).collect()
    }

    fn start_proxy(&mut self, node: u8) -> Result<()> {
        let cluster = &self.routed.cluster;
        let node = cluster.lab.node(node);
        let proxy = KubeProxy::start(&cluster.lab, &cluster.control, node, Rules::Nftables)?;
        self.proxies.insert(node.name.clone(), proxy);
        Ok(())
    }

    /// Marks the first `ready` pods as ready and the others as draining.
    fn scale(&self, ready: usize) -> Result<()> {
        let Routed { cluster, .. } = &self.routed;
        let state = |at| if at < ready { objects::State::Ready } else { objects::State::Draining };
        let pods: Vec<_> = cluster.pods.iter().enumerate().map(|(at, pod)| (pod, state(at))).collect();
        for family in [Family::V4, Family::V6] {
            cluster.api().apply(&objects::slice_of(DSR_SERVICE, &pods, family))?;
        }
        // Endpoints without a node name use passthrough mode.
        let mut slice = objects::slice(PASSTHROUGH_SERVICE, &pods);
        for endpoint in slice["endpoints"].as_array_mut().into_iter().flatten() {
            endpoint["nodeName"] = json!(null);
        }
        cluster.api().apply(&slice).map(drop)
    }

    /// Waits until all agents are ready, and every node is a next hop for every VIP.
    fn wait_healthy(&mut self) -> Result<()> {
        self.routed.cluster.wait_agents()?;
        self.vips.iter().try_for_each(|vip| self.routed.wait_next_hops(*vip, &self.nodes()))?;
        self.routed.wait_watched()
    }

    /// Plays the schedule, and returns its impact on each of [`COLUMNS`].
    fn once(&mut self, schedule: &Schedule, connections: usize) -> Result<Vec<Impact>> {
        let all = self.routed.cluster.pods.len();
        self.wait_healthy()?;
        let start = |vip: &IpAddr| Clients::start(&self.routed.far.client, (*vip, 80).into(), connections);
        let clients = self.vips.iter().map(start).collect::<Result<Vec<_>>>()?;
        self.scale(all / 2)?;
        let mut stopped_pods = Vec::new();
        let mut injector = Injector::new(None, Vec::new());
        injector.has_far_client = self.topology != Topology::Subnets;
        let mut clock = Clock::new(schedule.start(), Instant::now());
        let (mut previous, mut ready) = (schedule.start(), (all / 2 + 1..=all).cycle());
        for change in schedule.changes() {
            if !change.begins && change.at > previous {
                clients[..DSR_VIPS].iter().try_for_each(Clients::wait_recovered)?;
            }
            previous = change.at;
            clock.sleep_until(change.at);
            self.apply(&mut injector, change)?;
            if let (Fault::PowerLoss(node), true) = (change.fault, change.begins) {
                let pods = self.routed.cluster.pods.iter().filter(|pod| pod.node == node_name(node));
                stopped_pods.extend(pods.map(|pod| pod.name.clone()));
            }
            if !change.begins && injector.is_idle() {
                self.wait_healthy().with_context(|| format!("after the step `{change}`"))?;
                self.scale(ready.next().unwrap_or(all))?;
            }
        }
        self.scale(all)?;
        clients.iter().try_for_each(Clients::wait_recovered)?;
        clients.into_iter().map(|client| client.finish(&stopped_pods)).collect()
    }

    /// Begins or ends a fault, including its effects on the router and on kube-proxy.
    fn apply(&mut self, injector: &mut Injector, change: Change) -> Result<()> {
        let Routed { router, far, cluster } = &mut self.routed;
        match (change.fault, change.begins) {
            (Fault::StopBgpDaemon, true) => router.stop_bgp_daemon(),
            (Fault::StopBgpDaemon, false) => router.restart_bgpd(&cluster.lab, &far.router)?,
            (Fault::PowerLoss(node), false) => {
                self.proxies.remove(&node_name(node));
                injector.apply(cluster, change)?;
                let number = cluster.lab.nodes[node].number;
                self.start_proxy(number)?;
            }
            _ => injector.apply(cluster, change)?,
        }
        Ok(())
    }
}

fn on_one_subnet(run: RunId, nodes: u8, options: &Options) -> Result<Routed> {
    let cluster = Cluster::without_agents(run, Shape { nodes, clients: 1 })?;
    let mut routed = Routed::around(cluster, |cluster, far| options.router.start(cluster, far, options.bfd))?;
    let peer = json!({"bfd": {"enabled": options.bfd}});
    advertise(routed.cluster.api(), json!({"peerAddress": ROUTER.to_string()}), peer)?;
    routed.cluster.restart_agents(&[])?;
    Ok(routed)
}
