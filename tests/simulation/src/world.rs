//! The simulation's event loop, with one thread, one clock and one random number generator.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use announcer_core::state::{Mac, StateEvent};
use announcer_ebpf::packet::liveness::{ALIVE, YIELDED};
use announcer_node::peers::probe::frames;
use announcer_schedule::{Fault, NodeId, Schedule, Watch, node_name};
use rand::{RngExt, SeedableRng};

use crate::{
    api::ApiServer,
    clients::Clients,
    generate::Random,
    kubernetes::Kubernetes,
    lan::{self, Faults, Port, ROUTER},
    node::{
        Node,
        agent::{Output, PEER_PORT},
    },
    oracles::{Observations, Oracle, Violation},
    router::Router,
};

/// Interval at which watches, the router and the clients run.
pub(crate) const STEP: Duration = Duration::from_millis(10);
/// Interval at which the simulated Kubernetes controllers and the cluster-wide invariant checks run.
const SLOW_STEP: Duration = Duration::from_millis(250);
/// Time for which the simulation continues after the last fault has ended.
pub(crate) const COOL_DOWN: Duration = Duration::from_secs(47);
/// Maximum number of frames that a hypervisor queues for a paused VM.
const MAX_QUEUED_FRAMES: usize = 256;
/// Maximum number of times that the agents may run without simulated time advancing. Exceeding it is treated as a busy
/// loop.
const MAX_RUNS_PER_INSTANT: usize = 1_000;

/// A message in transit on the simulated LAN.
#[derive(Debug)]
pub(crate) enum Message {
    /// A liveness message, or an ARP probe or its reply.
    Frame(Vec<u8>),
    /// A message of the peer protocol, with its source IP.
    Datagram(IpAddr, Vec<u8>),
    GratuitousArp(IpAddr),
}

/// What all nodes together have sent to each other.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Traffic {
    /// Number of liveness messages and ARP probes, including the replies.
    pub(crate) frames: usize,
    /// Number of peer protocol datagrams.
    pub(crate) datagrams: usize,
    /// Total UDP payload of the datagrams.
    pub(crate) datagram_bytes: usize,
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) schedule: Schedule,
    pub(crate) now: Duration,
    pub(crate) random: Random,
    pub(crate) faults: Faults,
    pub(crate) nodes: Vec<Node>,
    pub(crate) api: ApiServer,
    pub(crate) kubernetes: Kubernetes,
    pub(crate) router: Router,
    pub(crate) clients: Clients,
    pub(crate) observations: Observations,
    pub(crate) violation: Option<Violation>,
    pub(crate) playback: Playback,
    /// The messages in transit, each with its source and destination port, ordered by arrival time and sequence number.
    wire: BTreeMap<(Duration, u64), (Port, Port, Message)>,
    sent: u64,
    pub(crate) traffic: Traffic,
    /// The messages queued for each paused node until it resumes.
    pub(crate) queued: Vec<Vec<(Port, Message)>>,
}

/// The result of one simulation run.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) violation: Option<Violation>,
    pub(crate) simulated: Duration,
    /// Number of replies that reached a client.
    pub(crate) replies: u64,
}

/// Returns the simulated time that a schedule takes.
pub(crate) fn length(schedule: &Schedule) -> Duration {
    schedule.end() + COOL_DOWN
}

/// Options for running a fault schedule.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Playback {
    /// Whether to print a trace of the simulation's events.
    pub(crate) is_traced: bool,
    /// If set, only violations of this oracle (invariant check) are recorded.
    pub(crate) oracle: Option<Oracle>,
    /// If set, the run ends at this time at the latest.
    pub(crate) until: Option<Duration>,
}

/// Runs a fault schedule until it ends or an invariant is violated.
pub(crate) fn run(schedule: &Schedule, playback: Playback) -> Report {
    let mut world = World::new(schedule, playback);
    let end = length(schedule).min(playback.until.unwrap_or(Duration::MAX));
    let mut changes = schedule.changes().into_iter().peekable();
    while world.now < end && world.violation.is_none() {
        let step = world.now + STEP;
        while let Some(change) = changes.next_if(|change| change.at < step) {
            world.run_until(change.at);
            world.change_fault(change.fault, change.begins);
        }
        world.run_until(step);
        world.step();
    }
    Report { violation: world.violation, simulated: world.now, replies: world.clients.replies }
}

impl World {
    pub(crate) fn new(schedule: &Schedule, playback: Playback) -> Self {
        let mut world = Self {
            schedule: schedule.clone(),
            now: Duration::ZERO,
            random: Random::seed_from_u64(schedule.seed),
            faults: Faults::default(),
            nodes: (0..schedule.nodes).map(|_| Node::default()).collect(),
            api: ApiServer::new(schedule),
            kubernetes: Kubernetes::new(schedule.nodes),
            router: Router::default(),
            clients: Clients::default(),
            observations: Observations::new(schedule.nodes),
            violation: None,
            playback,
            wire: BTreeMap::new(),
            sent: 0,
            traffic: Traffic::default(),
            queued: (0..schedule.nodes).map(|_| Vec::new()).collect(),
        };
        schedule.services.iter().for_each(|spec| world.kubernetes.add_service(spec, &mut world.api, Duration::ZERO));
        world.kubernetes.reconcile(&mut world.api, &world.faults, Duration::ZERO);
        (0..schedule.nodes).for_each(|node| world.update_agent(node));
        world
    }

    /// Advances the simulation by one [`STEP`].
    pub(crate) fn advance(&mut self) {
        self.run_until(self.now + STEP);
        self.step();
    }

    /// Prints a line with the current simulated time, if tracing is enabled.
    pub(crate) fn trace(&self, line: impl FnOnce() -> String) {
        if self.playback.is_traced {
            println!("{:>8.3}  {}", self.now.as_secs_f64(), line());
        }
    }

    /// Delivers messages and runs the agents, in time order, until `end`.
    fn run_until(&mut self, end: Duration) {
        let mut runs = 0;
        let mut due: Vec<Option<Duration>> = (0..self.nodes.len()).map(|node| self.agent_due(node)).collect();
        let mut queue: BTreeSet<(Duration, NodeId)> =
            due.iter().enumerate().filter_map(|(node, at)| Some(((*at)?, node))).collect();
        loop {
            let agent = queue.first().map(|(at, node)| (*at, Some(*node)));
            let arrival = self.wire.first_key_value().map(|((at, _), _)| (*at, None));
            let Some((at, node)) = agent.into_iter().chain(arrival).min().filter(|(at, _)| *at < end) else { break };
            runs = if at > self.now { 0 } else { runs + 1 };
            if runs > MAX_RUNS_PER_INSTANT * self.nodes.len() {
                return self.violate(Oracle::BusyLoop, "an agent keeps running without waiting for input".to_owned());
            }
            self.now = at;
            let affected = if let Some(id) = node {
                self.run_agent(id);
                id
            } else {
                let Some((_, (from, to, message))) = self.wire.pop_first() else { break };
                self.receive(from, to, message);
                to
            };
            if affected != ROUTER {
                let at = self.agent_due(affected);
                let before = std::mem::replace(&mut due[affected], at);
                if before != at {
                    before.into_iter().for_each(|before| _ = queue.remove(&(before, affected)));
                    queue.extend(at.map(|at| (at, affected)));
                }
            }
        }
        self.now = end;
    }

    /// Runs a node's agent once, and removes it if it has exited.
    pub(crate) fn run_agent(&mut self, id: NodeId) {
        let node = &mut self.nodes[id];
        let (uptime, mut output) = (node.uptime(self.now), Vec::new());
        let Some(agent) = &mut node.agent else { return };
        agent.run(&mut node.run_directory, uptime, &mut output);
        let outdated_plan = agent.outdated_plan.take();
        if agent.has_exited() {
            if self.schedule.bgp {
                // The speaker sends its last UPDATEs before the process exits.
                self.update_session(id);
            }
            self.nodes[id].agent = None;
        }
        if let Some(difference) = outdated_plan {
            self.violate(Oracle::PlanOutdated, format!("{}: {difference}", node_name(id)));
        }
        output.into_iter().for_each(|output| self.send(id, output));
    }

    /// Returns the simulation time at which a node's agent must run next, or `None` if the agent is stopped or stalled.
    fn agent_due(&self, node: NodeId) -> Option<Duration> {
        let due = self.nodes[node].running_agent()?.due();
        Some(self.now + due.saturating_sub(self.nodes[node].uptime(self.now)))
    }

    fn step(&mut self) {
        let is_slow_step = self.now.as_millis().is_multiple_of(SLOW_STEP.as_millis());
        if is_slow_step {
            self.continue_drains();
            self.kubernetes.reconcile(&mut self.api, &self.faults, self.now);
        }
        let is_vip_lease_missing = (0..self.kubernetes.services.len())
            .any(|service| self.vip_of(service).is_some_and(|vip| self.api.vip_lease(vip).is_none()));
        for (id, node) in self.nodes.iter_mut().enumerate().filter(|(_, node)| !node.is_agent_stalled) {
            if let Some(report) = node.unsent_report.take_if(|_| self.faults.reaches_api(id)) {
                self.api.renew_heartbeat(&node_name(id), report);
            }
            let Some(agent) = &mut node.agent else { continue };
            let events = agent.api.poll(id, (&mut self.api, &self.faults), &mut self.random, self.now);
            if events.iter().any(|event| matches!(event, StateEvent::EndpointSlices(_)))
                || !agent.driver.is_programmed()
            {
                node.endpoints_received_at = self.now;
            }
            // After a reboot, an agent learns of the other nodes and the VIPs only from their Leases.
            let gets_leases = self.faults.reaches_api(id) && !self.faults.is_watch_late(id, Watch::Leases);
            let lacks = |lacked: bool, is_missing: &dyn Fn() -> bool| {
                lacked && !gets_leases || (lacked || node.endpoints_version == 0) && is_missing()
            };
            (node.lacks_nodes, node.lacks_vips) = (
                lacks(node.lacks_nodes, &|| self.api.heartbeats() < self.schedule.nodes),
                lacks(node.lacks_vips, &|| is_vip_lease_missing),
            );
            node.misses_vip = agent.api.misses_vip(id, node.misses_vip, &self.api, &self.faults);
            if node.lacks_nodes || node.lacks_vips || node.misses_vip {
                node.endpoints_received_at = self.now;
            }
            agent.events.extend(events);
            if agent.driver.is_programmed() && !self.faults.has(Fault::FailMapWrites(id)) {
                node.endpoints_version = node.endpoints_version.max(agent.api.version(Watch::EndpointSlices));
                let vips_version = agent.api.version(Watch::Services).min(agent.api.version(Watch::Leases));
                node.vips_version = node.vips_version.max(vips_version);
            }
        }
        if self.schedule.bgp {
            self.update_routes();
        }
        self.observe();
        self.run_clients();
        if is_slow_step {
            self.check_cluster();
        }
    }

    pub(crate) fn send(&mut self, from: NodeId, output: Output) {
        match output {
            Output::Frame(frame) => {
                // The only broadcast frames are ARP probes for the router.
                let to = frames::mac(&frame).and_then(lan::port_of_mac).unwrap_or(ROUTER);
                if !self.faults.has(if to == ROUTER { Fault::RouterDown } else { Fault::MisrouteProbes }) {
                    self.transmit(from, to, Message::Frame(frame));
                }
            }
            Output::Datagram(to, bytes) => {
                let source = if to.is_ipv4() { lan::address(from) } else { lan::ipv6_address(from) };
                let to = lan::port_of_address(to.ip()).filter(|to| !self.faults.has(Fault::BlockPeerPort(from, *to)));
                to.into_iter().for_each(|to| self.transmit(from, to, Message::Datagram(source, bytes.clone())));
            }
            Output::GratuitousArp(vip) => {
                self.observations.rates.count_announcement(vip);
                // The switch floods a broadcast, so loss on the sender's link affects all receivers alike.
                if self.faults.loses_frame(from, &mut self.random) {
                    return;
                }
                for to in (0..self.nodes.len()).chain([ROUTER]) {
                    if to != from && self.faults.connects(from, to) && !self.faults.loses_frame(to, &mut self.random) {
                        self.put_on_wire(from, to, Message::GratuitousArp(vip));
                    }
                }
            }
        }
    }

    fn transmit(&mut self, from: Port, to: Port, message: Message) {
        match &message {
            Message::Frame(_) => self.traffic.frames += 1,
            Message::Datagram(_, bytes) => {
                self.traffic.datagrams += 1;
                self.traffic.datagram_bytes += bytes.len();
            }
            Message::GratuitousArp(_) => {}
        }
        if self.faults.carries(from, to, &mut self.random) {
            self.put_on_wire(from, to, message);
        }
    }

    fn put_on_wire(&mut self, from: Port, to: Port, message: Message) {
        let delay = Duration::from_micros(self.random.random_range(50..400));
        self.sent += 1;
        self.wire.insert((self.now + delay, self.sent), (from, to, message));
    }

    pub(crate) fn receive(&mut self, from: Port, to: Port, message: Message) {
        if to != ROUTER && self.faults.is_paused(to) {
            if self.queued[to].len() < MAX_QUEUED_FRAMES {
                self.queued[to].push((from, message));
            }
            return;
        }
        match message {
            Message::GratuitousArp(vip) if to == ROUTER => {
                self.trace(|| format!("n{} announces {vip}", from + 1));
                self.check_announcement(vip, from);
                self.router.on_announcement(vip, from, self.now);
            }
            Message::GratuitousArp(vip) => self.nodes[to].on_announcement(vip, lan::mac(from), self.now),
            Message::Datagram(source, bytes) => {
                let source = SocketAddr::new(source, PEER_PORT);
                if let Some(agent) = self.nodes.get_mut(to).and_then(|node| node.agent.as_mut()) {
                    agent.datagrams.push((source, bytes));
                }
            }
            Message::Frame(frame) => self.receive_frame(from, to, frame),
        }
    }

    fn receive_frame(&mut self, from: Port, to: Port, frame: Vec<u8>) {
        let reply = match frames::read(&frame) {
            Some(_) if self.faults.has(Fault::FilterEtherType) => return,
            Some(request) if ![ALIVE, YIELDED].contains(&request.message.kind) => {
                self.nodes[to].on_liveness_message(&request, self.now)
            }
            None if is_arp_request(&frame) => Some(arp_reply(&frame, lan::mac(to))),
            _ => return self.nodes[to].agent.iter_mut().for_each(|agent| agent.frames.push(frame.clone())),
        };
        reply.into_iter().for_each(|reply| self.transmit(to, from, Message::Frame(reply)));
    }
}

pub(crate) fn is_arp_request(frame: &[u8]) -> bool {
    frame[12..14] == [0x08, 0x06] && frame[20..22] == [0, 1]
}

/// Returns a kernel's reply to an ARP request for its own address (RFC 826).
pub(crate) fn arp_reply(request: &[u8], own: Mac) -> Vec<u8> {
    let (sender, target_ip) = (&request[22..32], &request[38..42]);
    [&request[6..12], &own.0, &request[12..20], &[0, 2], &own.0, target_ip, sender].concat()
}
