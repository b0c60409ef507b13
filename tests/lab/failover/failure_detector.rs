//! Tests the failure detector against real datapaths, without agents. The prober runs on node 1.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use announcer::{datapath, peers::probe::Prober};
use announcer_core::state::{DatapathHealth, Liveness, Moment, StateEvent};
use announcer_ebpf::abi::EventKind;
use announcer_node::peers::probe::{Failover, InterfaceId, OwnPort, PeerAddress, ProbeTargets, Timing};
use anyhow::{Context, bail, ensure};
use tokio::sync::mpsc;

use crate::support::{
    datapath::{Machine, link, start},
    lab::{GATEWAY, GATEWAY_V6, Lab, Shape, lan_v6, node_address, node_mac},
    runner::{Case, Scope, Suite},
    wait::wait_until,
};

const KEYS: [[u64; 2]; 2] = [[0x1111, 0x2222], [0; 2]];
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to detect a node failure. The documented bound is 250 ms; the margin allows for CPU load from other
/// tests.
const MAX_DETECTION_TIME: Duration = Duration::from_millis(400);

pub(crate) fn cases() -> Vec<Case> {
    let case = |name, body: fn(&mut Scope) -> anyhow::Result<()>| Case::new(Suite::Lab, name, body).limit(120);
    vec![
        case("power_loss_is_detected_in_under_one_second", dies).alone().long(),
        case("cpu_load_causes_no_false_failure_detection", busy).alone().long(),
        case("node_answering_arp_but_not_probes_is_reported_as_possibly_firewalled", filtered),
        case("isolated_node_declares_no_peer_dead", cut_off).long(),
        case("probing_resumes_on_recreated_interface", made_again),
        case("node_releases_vip_to_leader_with_higher_election_term", yields),
    ]
}

/// The failure detector's prober on node 1, and the latest liveness states that it reported.
struct Watch {
    prober: Prober,
    targets: ProbeTargets,
    events: mpsc::Receiver<StateEvent>,
    shown: BTreeMap<String, DatapathHealth>,
    claims: usize,
}

impl Watch {
    fn start(lab: &Lab, v6: bool) -> anyhow::Result<Self> {
        let (to, events) = mpsc::channel(64);
        let now = || Moment(datapath::monotonic());
        let prober = lab.node(1).namespace.run(|| Prober::start(Timing::default(), now, to))?;
        let link = link(lab.node(1))?;
        let link_local = lab.node(1).namespace.text("ip -6 -o addr show dev eth0 scope link")?;
        let link_local = link_local.split_whitespace().nth(3).and_then(|net| net.split('/').next()?.parse().ok());
        let port = OwnPort { index: link.index, mac: link.mac, ipv4: link.ipv4(), ipv6: None, link_local };
        ensure!(port.link_local.is_some(), "node 1 has no link-local address");
        let address = |n| if v6 { IpAddr::from(lan_v6(node_address(n))) } else { node_address(n).into() };
        let place = |n| {
            BTreeMap::from([(
                InterfaceId::direct("eth0"),
                PeerAddress { mac: node_mac(n), ip: address(n), is_routed: false },
            )])
        };
        let gateway = if v6 { GATEWAY_V6.into() } else { IpAddr::from(GATEWAY) };
        let targets = ProbeTargets {
            tunnel_port: 0,
            uses_tunnels: false,
            services: Vec::new(),
            keys: KEYS,
            links: [(InterfaceId::direct("eth0"), port)].into(),
            nodes: lab.nodes[1..].iter().map(|node| (node.name.as_str().into(), place(node.number))).collect(),
            gateways: [(InterfaceId::direct("eth0"), [gateway].into())].into(),
            ..ProbeTargets::default()
        };
        prober.set_targets(targets.clone());
        Ok(Self { prober, targets, events, shown: BTreeMap::new(), claims: 0 })
    }

    /// Processes the prober's events until `done` returns true, and returns the elapsed time.
    fn until(&mut self, what: &str, done: impl Fn(&Self) -> bool) -> anyhow::Result<Duration> {
        let start = Instant::now();
        while !done(self) {
            match self.events.try_recv() {
                Ok(StateEvent::Datapaths(paths)) => self.shown = without_agent_silence(paths),
                Ok(StateEvent::LeaderClaimed { .. }) => self.claims += 1,
                Ok(other) => bail!("unexpected: {other:?}"),
                Err(mpsc::error::TryRecvError::Empty) => thread::sleep(Duration::from_micros(500)),
                Err(error) => return Err(error).context("the prober has stopped"),
            }
            ensure!(
                start.elapsed() < WAIT_TIMEOUT,
                "timed out after {WAIT_TIMEOUT:?} waiting until {what}: {:?}",
                self.shown
            );
        }
        Ok(start.elapsed())
    }

    fn sees(&self, node: &str, life: Liveness) -> bool {
        self.shown.get(node).is_some_and(|path| path.liveness == life)
    }

    fn all(&mut self, life: Liveness) -> anyhow::Result<Duration> {
        let all = |watch: &Self| watch.targets.nodes.keys().all(|node| watch.sees(node, life));
        self.until(&format!("all are {life:?}"), all)
    }

    /// Passes the new interface index to the prober after the interface was re-created.
    fn follow_link(&mut self, lab: &Lab) -> anyhow::Result<()> {
        let port = self.targets.links.get_mut(&InterfaceId::direct("eth0")).context("no link")?;
        port.index = link(lab.node(1))?.index;
        self.prober.set_targets(self.targets.clone());
        Ok(())
    }

    /// Checks that the prober reports no change for `time`.
    fn stays(&mut self, time: Duration) -> anyhow::Result<()> {
        let (end, before) = (Instant::now() + time, self.shown.clone());
        while Instant::now() < end {
            match self.events.try_recv() {
                Ok(StateEvent::Datapaths(paths)) => {
                    let after = without_agent_silence(paths);
                    ensure!(after == before, "{before:?} became {after:?}");
                }
                Ok(event) => bail!("{before:?} became {event:?}"),
                Err(_) => thread::sleep(Duration::from_millis(5)),
            }
        }
        Ok(())
    }
}

/// Clears the `is_agent_silent` flag in every node's health state.
///
/// These tests run no agents, so the flag changes shortly after startup. Without this function, a test would mistake
/// that for a change in the node's liveness.
fn without_agent_silence(mut paths: BTreeMap<String, DatapathHealth>) -> BTreeMap<String, DatapathHealth> {
    for path in paths.values_mut() {
        path.is_agent_silent = false;
    }
    paths
}

/// Starts the datapath on every node and configures it to answer liveness probes.
fn answering(lab: &Lab) -> anyhow::Result<Vec<Machine<'_>>> {
    let mut machines = start(lab, 3, &[])?;
    for machine in &mut machines {
        machine.forwarder.map_sync.set_peer_keys(KEYS)?;
        machine.forwarder.write_agent_heartbeat(false)?;
    }
    Ok(machines)
}

fn dies(scope: &mut Scope) -> anyhow::Result<()> {
    // The witness is another node, only the gateway, or the gateway over IPv6.
    for (nodes, v6, rounds) in [(3, false, 10), (2, false, 5), (2, true, 5)] {
        let lab = Lab::new(scope.run, Shape { nodes, clients: 1 })?;
        let _machines = answering(&lab)?;
        let mut watch = Watch::start(&lab, v6)?;
        watch.all(Liveness::Alive)?;
        let mut times = Vec::new();
        for round in 0..rounds {
            // Vary the time of the failure within the probe interval.
            watch.stays(Duration::from_millis(300 + 7 * round))?;
            lab.set_cable(lab.node(2), false)?;
            times.push(watch.until("node 2 is dead", |watch| watch.sees("n2", Liveness::Dead))?);
            ensure!(nodes == 2 || watch.sees("n3", Liveness::Alive), "{:?}", watch.shown);
            lab.set_cable(lab.node(2), true)?;
            watch.all(Liveness::Alive)?;
        }
        times.sort_unstable();
        let family = if v6 { "IPv6" } else { "IPv4" };
        eprintln!("{nodes} nodes, {family}: dead after {times:?}");
        ensure!(times[times.len() / 2] < MAX_DETECTION_TIME, "{times:?}");
    }
    Ok(())
}

/// Busy-looping threads that saturate all CPUs.
struct Burners(Arc<AtomicBool>, Vec<thread::JoinHandle<()>>);

impl Burners {
    fn start() -> anyhow::Result<Self> {
        let ends = Arc::new(AtomicBool::new(false));
        let burn = || {
            let ends = Arc::clone(&ends);
            thread::spawn(move || while !ends.load(Ordering::Relaxed) {})
        };
        let threads = (0..3 * thread::available_parallelism()?.get()).map(|_| burn()).collect();
        Ok(Self(ends, threads))
    }
}

impl Drop for Burners {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
        for thread in self.1.drain(..) {
            let _ended = thread.join();
        }
    }
}

/// Returns the CPU time used by the prober's thread.
fn processor_time() -> anyhow::Result<Duration> {
    for task in std::fs::read_dir("/proc/self/task")? {
        let task = task?.path();
        if std::fs::read_to_string(task.join("comm"))?.trim() == "probe" {
            let times = std::fs::read_to_string(task.join("schedstat"))?;
            return Ok(Duration::from_nanos(times.split(' ').next().context("no times")?.parse()?));
        }
    }
    bail!("no such thread")
}

fn busy(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape::default())?;
    let _machines = answering(&lab)?;
    let mut watch = Watch::start(&lab, false)?;
    watch.all(Liveness::Alive)?;
    let before = processor_time()?;
    watch.stays(Duration::from_secs(5))?;
    eprintln!("probing two nodes for 5 s used {:?} of CPU time", processor_time()? - before);
    let burners = Burners::start()?;
    watch.stays(Duration::from_secs(10))?;
    lab.set_cable(lab.node(2), false)?;
    let took = watch.until("node 2 is dead", |watch| watch.sees("n2", Liveness::Dead))?;
    eprintln!("dead after {took:?} while all processors are busy");
    ensure!(watch.sees("n3", Liveness::Alive));
    drop(burners);
    Ok(())
}

fn filtered(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape::default())?;
    let mut machines = answering(&lab)?;
    let mut watch = Watch::start(&lab, false)?;
    watch.all(Liveness::Alive)?;
    // Without a key the datapath ignores probes, which simulates their loss.
    machines[1].forwarder.map_sync.set_peer_keys([[0; 2]; 2])?;
    let is_filtered = |watch: &Watch, node: &str| watch.sees(node, Liveness::Dead) && watch.shown[node].may_be_filtered;
    watch.until("node 2 may be filtered", |watch| is_filtered(watch, "n2"))?;
    ensure!(watch.sees("n3", Liveness::Alive), "{:?}", watch.shown);
    watch.stays(Duration::from_secs(3))?;
    machines[2].forwarder.map_sync.set_peer_keys([[0; 2]; 2])?;
    watch.until("node 3 may be filtered", |watch| is_filtered(watch, "n3"))?;
    watch.stays(Duration::from_secs(3))?;
    machines.iter_mut().try_for_each(|machine| machine.forwarder.map_sync.set_peer_keys(KEYS))?;
    watch.all(Liveness::Alive)?;
    Ok(())
}

fn cut_off(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape::default())?;
    let _machines = answering(&lab)?;
    let mut watch = Watch::start(&lab, false)?;
    watch.all(Liveness::Alive)?;
    for away in [50, 150, 3_000] {
        lab.set_cable(lab.node(1), false)?;
        thread::sleep(Duration::from_millis(away));
        lab.set_cable(lab.node(1), true)?;
        let never = |watch: &Watch| !watch.shown.values().any(|path| path.liveness == Liveness::Dead);
        let end = Instant::now() + Duration::from_secs(2);
        watch.until("two seconds pass", |watch| Instant::now() > end || !never(watch))?;
        ensure!(never(&watch), "disconnected for {away} ms: {:?}", watch.shown);
        watch.all(Liveness::Alive)?;
    }
    Ok(())
}

fn made_again(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape::default())?;
    let _machines = answering(&lab)?;
    let mut watch = Watch::start(&lab, false)?;
    watch.all(Liveness::Alive)?;
    let node = lab.node(1);
    lab.lan.ip(&["link del n1".to_owned()])?;
    watch.all(Liveness::Unknown)?;
    let add = format!("link add n1 type veth peer name eth0 netns {}", node.namespace.name());
    lab.lan.ip(&[add, "link set n1 master br0 up".to_owned()])?;
    let address = format!("addr add {}/24 dev eth0", node.address);
    node.namespace.ip(&[format!("link set eth0 address {}", node.mac), address, "link set eth0 up".to_owned()])?;
    watch.follow_link(&lab)?;
    watch.all(Liveness::Alive)?;
    lab.set_cable(lab.node(2), false)?;
    watch.until("node 2 is dead", |watch| watch.sees("n2", Liveness::Dead))?;
    Ok(())
}

fn yields(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape::default())?;
    let mut machines = answering(&lab)?;
    let vip = crate::support::datapath::vip().ip();
    let mut watch = Watch::start(&lab, false)?;
    watch.all(Liveness::Alive)?;
    // Node 3 is the leader with term 1.
    let take = |watch: &mut Watch, term| {
        watch.targets.failovers = [(vip, Failover { from: "n3".into(), term })].into();
        watch.prober.set_targets(watch.targets.clone());
    };
    take(&mut watch, 1);
    watch.until("node 3 claims the VIP", |watch| watch.claims > 0)?;
    // The datapath may report unrelated events as well.
    let mut yielded = || {
        let mut events = std::iter::from_fn(|| machines[2].forwarder.map_sync.store_mut().next_event());
        events.find(|event| event.kind == EventKind::Yielded as u32)
    };
    ensure!(yielded().is_none());
    take(&mut watch, 2);
    let event = wait_until("node 3 yields", WAIT_TIMEOUT, || Ok(yielded()))?;
    ensure!(event.addr.ip() == vip && event.mac == node_mac(1).0, "{event:?}");
    Ok(())
}
