//! What clients behind a BGP router notice: `announcer-tests bench routes`.
//!
//! FRR spreads clients over three nodes by address and port. One client makes a request on a new connection every 20 ms and holds a
//! thousand connections that talk, while pods are scaled up and down. Then a node, an agent or the router's daemon ends, and comes
//! back.
//!
//! A second client does the same at the same time with another address of the same pods. announcer leaves that one to the kernel:
//! kube-proxy's NAT on each node, as it is behind other BGP speakers.

use std::{
    collections::BTreeMap,
    fmt,
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::median;
use crate::{
    cases::bgp::{Routed, frr, router::Router},
    cluster::{Build, Carrier, Cluster},
    kube::{Kind, KubeProxy, Rules, objects},
    lab::{
        Far, Namespace, Process, RunId, reaper,
        traffic::{Held, Prober},
    },
    wait::wait_for,
};

const PACE: Duration = Duration::from_millis(20);
/// Less than the first retransmission of a SYN, which would mend a lost one after a second.
const PATIENCE: Duration = Duration::from_millis(900);
const CALM: Duration = Duration::from_secs(1);
const WITHIN: Duration = Duration::from_secs(60);
/// On each node.
const PODS: usize = 2;
/// The Service that announcer serves, and the one that it leaves to the kernel.
const SERVICES: [&str; 2] = ["web", "kernel"];

impl Happening {
    const fn is_power_loss(self) -> bool {
        matches!(self, Self::NodePower | Self::SubnetPower)
    }
}

/// What is measured.
#[derive(Debug, Args)]
pub struct Options {
    /// Times that each thing happens.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    repeat: u32,
    /// Connections that are held meanwhile.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: u32,
    /// Only these; default: all.
    #[arg(long, value_enum, num_args = 1..)]
    only: Vec<Happening>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Happening {
    /// An agent is killed, and started again.
    AgentKilled,
    /// Each agent in turn is replaced by a version with another layout of the maps, and then by the first one again.
    Upgrade,
    /// A node is drained, its agent ends, and comes back.
    Drain,
    /// A node loses its power, and boots again.
    NodePower,
    /// The router's daemon ends, and is started again.
    RouterDaemon,
    /// A node loses its power, and boots again, where each is on a subnet of its own.
    SubnetPower,
}

impl fmt::Display for Happening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().as_ref().map_or("", |value| value.get_name()))
    }
}

/// One round.
struct Measured {
    /// Of each of [`SERVICES`].
    seen: [Seen; 2],
    /// How long the router took to change the route.
    left: Duration,
    /// After what time its BFD noticed that a node had lost its power.
    noticed: Duration,
}

/// What the clients of a Service noticed.
#[derive(Clone, Copy)]
struct Seen {
    /// The longest time in which new connections failed.
    outage: Duration,
    /// Held connections that broke although their pod lived.
    broken: usize,
}

/// The lab with its two Services.
struct Stage {
    routed: Routed,
    on_subnets: bool,
    proxies: BTreeMap<String, KubeProxy>,
    /// Tell when the router's routes change, and when a node's port does.
    routes: Process,
    ports: Process,
    /// Of each of [`SERVICES`].
    to: [SocketAddr; 2],
}

/// The clients of one Service.
struct Client {
    held: Held,
    requests: Prober,
}

/// Makes each happen as often as asked, and prints the table.
///
/// # Errors
/// No cluster can be made, something does not come back, or a connection through announcer breaks.
pub(super) fn run(options: &Options) -> Result<()> {
    reaper::remove_stale();
    let all = if options.only.is_empty() { Happening::value_variants() } else { &options.only };
    let (mut stage, mut broken): (Option<Stage>, usize) = (None, 0);
    println!("{:<14} {:>20} {:^33} {:^33}", "", "", "announcer", "the kernel's NAT");
    let columns = format!("{:>20} {:>12}", "outage, ms", "broken");
    println!("{:<14} {:>20} {columns} {columns}", "", "route changed, ms");
    for (number, happening) in (1..).zip(all) {
        let on_subnets = *happening == Happening::SubnetPower;
        let same = stage.take().filter(|stage| stage.on_subnets == on_subnets);
        let stage = match same {
            Some(same) => stage.insert(same),
            None => stage.insert(Stage::new(RunId::new(std::process::id(), number), on_subnets)?),
        };
        let mut rounds = Vec::new();
        for round in 1..=options.repeat {
            let measured = stage.once(*happening, options.connections)?;
            let [own, kernel] = measured.seen;
            eprintln!(
                "{happening} {round}: route after {} ms; outage {} ms, {} broken; by the kernel {} ms, {} broken",
                measured.left.as_millis(),
                own.outage.as_millis(),
                own.broken,
                kernel.outage.as_millis(),
                kernel.broken
            );
            broken += own.broken;
            rounds.push(measured);
        }
        let spread = |of: &dyn Fn(&Measured) -> Duration| {
            let values: Vec<u128> = rounds.iter().map(|round| of(round).as_millis()).collect();
            let max = values.iter().max().copied().unwrap_or_default();
            format!("{} (at most {max})", median(&values).unwrap_or_default())
        };
        let seen = |service: usize| {
            let broken: usize = rounds.iter().map(|round| round.seen[service].broken).sum();
            format!("{:>20} {broken:>12}", spread(&|round| round.seen[service].outage))
        };
        println!("{happening:<14} {:>20} {} {}", spread(&|round| round.left), seen(0), seen(1));
        if happening.is_power_loss() {
            println!("  of that until the router's BFD noticed: {} ms", spread(&|round| round.noticed));
        }
    }
    println!(
        "\nMedian of {} rounds. Each had {} held connections to either address, while pods were scaled up and down; broken: all rounds \
         together, those whose pod lived. subnet-power: as node-power, with each node on a subnet of its own. In both, kube-proxy sends clients to \
         the dead node's pods until Kubernetes removes these after 40 seconds or more; here the node was back sooner, and the outage ends with that.",
        options.repeat, options.connections
    );
    ensure!(broken == 0, "{broken} connections through announcer broke although their pod lived");
    Ok(())
}

impl Client {
    fn start(routed: &Routed, to: SocketAddr, connections: u32) -> Result<Self> {
        let from = &routed.far.client;
        let held = Held::open_patiently(from, to, connections as usize, Duration::from_secs(1), WITHIN)?;
        Ok(Self { held, requests: Prober::start(from, to, PACE, PATIENCE) })
    }

    /// `died`: pods that lost their power.
    fn finish(self, died: &[String]) -> Result<Seen> {
        let (held, requests) = (self.held.finish()?, self.requests.finish()?);
        let died: Vec<&str> = died.iter().map(String::as_str).collect();
        let broken = held.broken_but_for(&died);
        broken.iter().take(3).for_each(|why| eprintln!("broken: {why}"));
        ensure!(held.exchanged > 0, "no connection was held");
        ensure!(!requests.pods().is_empty(), "no request was answered");
        Ok(Seen { outage: requests.longest_trouble(CALM), broken: broken.len() })
    }
}

/// The time with which a line of a log begins, in UTC: `[2026-12-23T04:37:51.532002]`, or `2026/12/23 04:37:51.532`.
fn time_of(line: &str) -> Option<Timestamp> {
    let mut words = line.trim_start_matches('[').split([' ', 'T', ']']);
    format!("{}T{}Z", words.next()?.replace('/', "-"), words.next()?).parse().ok()
}

/// Waits until new connections work again for all of these.
fn wait_calm(clients: &[Client]) -> Result<()> {
    let since = Instant::now();
    let is_long_ago = |at: Instant| at.elapsed() > CALM + PATIENCE;
    wait_for("no request is lost any more", WITHIN, || {
        Ok(is_long_ago(since) && clients.iter().all(|client| client.requests.last_lost().is_none_or(is_long_ago)))
    })
}

impl Stage {
    fn new(run: RunId, on_subnets: bool) -> Result<Self> {
        let daemons = |cluster: &Cluster, far: &Far| {
            Router::frr(&cluster.lab, &far.router, &frr("neighbor k8s bfd 3 100 100")?)?.undisturbed()
        };
        let mut routed = if on_subnets {
            Routed::on_subnets(run)?
        } else {
            Routed::new(run, daemons, json!({"bfd": {"enabled": true}}), &[])?
        };
        for _ in 0..PODS {
            routed.cluster.add_pods(&[1, 2, 3])?;
        }
        let services = SERVICES.map(|name| routed.cluster.api().apply(&objects::service(name)).map(drop));
        services.into_iter().collect::<Result<()>>()?;
        let monitor = |inside: &Namespace, what| {
            let mut command = inside.command("ip");
            command.args(["-ts", "monitor", what]).env("TZ", "UTC");
            Process::start(routed.cluster.lab.run, what, command)
        };
        let (routes, ports) = (monitor(&routed.far.router, "route")?, monitor(&routed.cluster.lab.lan, "link")?);
        let to = [SocketAddr::from(([0, 0, 0, 0], 80)); 2];
        let mut stage = Self { routed, on_subnets, proxies: BTreeMap::new(), routes, ports, to };
        for node in 1..=3 {
            stage.start_proxy(node)?;
        }
        stage.scale(stage.routed.cluster.pods.len())?;
        for (name, to) in SERVICES.iter().zip(&mut stage.to) {
            to.set_ip(stage.routed.cluster.address(name, WITHIN)?.into());
        }
        Ok(stage)
    }

    fn start_proxy(&mut self, node: u8) -> Result<()> {
        let cluster = &self.routed.cluster;
        let node = cluster.lab.node(node);
        let proxy = KubeProxy::start(&cluster.lab, &cluster.control, node, Rules::Nftables)?;
        self.proxies.insert(node.name.clone(), proxy);
        Ok(())
    }

    /// Makes the first pods the Services' ready ones. The others finish what they have.
    fn scale(&self, ready: usize) -> Result<()> {
        let Routed { cluster, .. } = &self.routed;
        let state = |at| if at < ready { objects::State::Ready } else { objects::State::Draining };
        let pods: Vec<_> = cluster.pods.iter().enumerate().map(|(at, pod)| (pod, state(at))).collect();
        for name in SERVICES {
            let mut slice = objects::slice(name, &pods);
            // Endpoints that are on no node are the kernel's business.
            for endpoint in slice["endpoints"].as_array_mut().into_iter().flatten().filter(|_| name == SERVICES[1]) {
                endpoint["nodeName"] = json!(null);
            }
            cluster.api().apply(&slice)?;
        }
        Ok(())
    }

    fn wait_route(&self, nodes: &[u8]) -> Result<()> {
        self.to.iter().try_for_each(|to| self.routed.wait_next_hops(to.ip(), nodes))
    }

    fn once(&mut self, happening: Happening, connections: u32) -> Result<Measured> {
        const NODE: &str = "n2";
        let all = self.routed.cluster.pods.len();
        self.wait_route(&[1, 2, 3])?;
        self.routed.wait_watched()?;
        let [own, kernel] = self.to.map(|to| Client::start(&self.routed, to, connections));
        let clients = [own?, kernel?];
        self.scale(all / 2)?;
        let begun = Instant::now();
        let [mut left, mut noticed] = [Duration::ZERO; 2];
        let mut died = Vec::new();
        match happening {
            Happening::AgentKilled => {
                self.routed.cluster.agent(NODE)?.kill();
                wait_calm(&clients)?;
                self.scale(all)?;
                self.routed.cluster.start_agent(2, &[])?;
            }
            Happening::Upgrade => {
                for (build, number) in
                    [Build::NextLayout, Build::Usual].into_iter().flat_map(|build| [1, 2, 3].map(|n| (build, n)))
                {
                    let node = format!("n{number}");
                    self.routed.cluster.agent(&node)?.terminate(WITHIN)?;
                    self.routed.cluster.replace_agent(&node, build, &[])?;
                    self.routed.cluster.wait_agents()?;
                    self.scale(all / 2 + number)?;
                }
            }
            Happening::Drain => {
                let spec = |unschedulable: bool| json!({"spec": {"unschedulable": unschedulable}});
                self.routed.cluster.api().merge(Kind::Node, (None, NODE), spec(true), false)?;
                self.routed.cluster.agent(NODE)?.terminate(WITHIN)?;
                self.wait_route(&[1, 3])?;
                left = begun.elapsed();
                self.scale(all)?;
                wait_calm(&clients)?;
                self.routed.cluster.api().merge(Kind::Node, (None, NODE), spec(false), false)?;
                self.routed.cluster.start_agent(2, &[])?;
            }
            Happening::NodePower | Happening::SubnetPower => {
                let pods = self.routed.cluster.pods.iter().filter(|pod| pod.node == NODE);
                died = pods.map(|pod| pod.name.clone()).collect();
                [left, noticed] = self.power_off(NODE)?;
                // kube-proxy sends clients to the dead node's pods until somebody removes them.
                wait_calm(&clients[..1])?;
                clients.iter().for_each(|client| client.held.give_up(&died));
                self.scale(all)?;
                self.proxies.remove(NODE);
                self.power_on(NODE)?;
            }
            Happening::RouterDaemon => {
                let Routed { router, far, cluster } = &mut self.routed;
                router.stop_speaking();
                router.speak_again(&cluster.lab, &far.router)?;
            }
        }
        self.routed.cluster.wait_agents()?;
        self.wait_route(&[1, 2, 3])?;
        if happening == Happening::RouterDaemon {
            left = begun.elapsed();
        }
        self.scale(all)?;
        wait_calm(&clients)?;
        let [own, kernel] = clients.map(|client| client.finish(&died));
        Ok(Measured { seen: [own?, kernel?], left, noticed })
    }

    /// Gives the time until the router sends no more packets to the node, and of that the time until its BFD noticed.
    fn power_off(&mut self, name: &str) -> Result<[Duration; 2]> {
        let begun = Timestamp::now();
        self.routed.cluster.power_off(name, Carrier::Kept)?;
        self.wait_route(&[1, 3])?;
        let first = |log: &str, what: &str| {
            let times = log.lines().filter(|line| line.contains(what)).filter_map(time_of);
            times.into_iter().find(|at| *at >= begun).with_context(|| format!("no log has {what:?} after {begun}"))
        };
        let cut = first(&self.ports.log(), &format!(" {name}@"))?;
        let left = first(&self.routes.log(), &format!(" {} ", self.to[0].ip()))?;
        let noticed = first(&Router::log(&self.routed.cluster.lab, "bfdd")?, "up -> down")?;
        Ok([left, noticed].map(|at| cut.duration_until(at).unsigned_abs()))
    }

    fn power_on(&mut self, name: &str) -> Result<()> {
        let cluster = &mut self.routed.cluster;
        cluster.power_on(name)?;
        let node = cluster.node(name)?;
        if !self.on_subnets {
            Far::add_way_back(node)?;
        }
        let number = node.number;
        self.start_proxy(number)
    }
}
