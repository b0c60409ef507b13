//! A simulated LAN with a simulated clock. Each node runs a real [`FailureDetector`], and models the replies of its
//! datapath and kernel.
//!
//! Frames can be delayed, lost or filtered, and are queued while the receiving detector is stalled.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use announcer_core::state::{DatapathHealth, Liveness, Mac, Moment, NodeName, StateEvent};
use announcer_ebpf::{
    abi::{TICK_SHIFT, Ticks},
    packet::liveness::{ALIVE, LivenessMessage, PROBE, STATE, YIELDED},
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{
    detector::FailureDetector,
    frames::{self, FrameKind, mac},
    targets::{InterfaceId, OwnPort, PeerAddress, ProbeTargets},
    timing::Timing,
};

pub(super) const KEY: [u64; 2] = [0x1111, 0x2222];
pub(super) const LINK: &str = "eth0";
/// A second LAN, which tests can connect nodes to.
pub(super) const SECOND_LINK: &str = "eth1";
/// The gateway's node number.
const GATEWAY: u16 = 0xfffe;

pub(super) struct Machine {
    pub(super) detector: FailureDetector,
    pub(super) targets: ProbeTargets,
    pub(super) is_on: bool,
    /// Whether the node is connected to the network. Interfaces in `unplugged_links` are disconnected regardless.
    pub(super) is_connected: bool,
    pub(super) unplugged_links: BTreeSet<&'static str>,
    /// Whether the LAN delivers probes to this node's datapath. `sends_answers` controls the delivery of its replies.
    pub(super) receives_probes: bool,
    pub(super) sends_answers: bool,
    /// Delay of the frames that this node sends, in addition to the LAN's.
    pub(super) extra_delay: Duration,
    /// How long the node's agent has been down.
    pub(super) agent_silence: Duration,
    /// The VIPs that this node is the leader for, with their election terms.
    pub(super) vips: BTreeMap<IpAddr, u64>,
    /// The time until which the node's failure detector is stalled. Received frames are queued until then.
    pub(super) stalled_until: Duration,
    inbox: Vec<(&'static str, Vec<u8>)>,
    wakes_at: Duration,
    /// The other nodes' health, as reported to this node's agent.
    pub(super) health: BTreeMap<String, DatapathHealth>,
    pub(super) claims: Vec<(IpAddr, String, u64)>,
    /// The probes and node states that the node's datapath has accepted, each with the sender's MAC address.
    pub(super) requests: Vec<(Mac, LivenessMessage)>,
}

pub(super) struct Lan {
    pub(super) now: Duration,
    pub(super) machines: BTreeMap<u16, Machine>,
    /// Frames in flight and their interfaces, keyed by arrival time.
    wire: BTreeMap<(Duration, u64), (&'static str, Vec<u8>)>,
    /// Number of frames sent, including ARP replies.
    pub(super) count: u64,
    pub(super) random: SmallRng,
    /// Minimum one-way delay of a frame.
    pub(super) delay: Duration,
    /// Percentage of frames that are lost.
    pub(super) loss: u32,
    pub(super) has_gateway: bool,
    /// All frames sent so far, or `None` if recording is disabled.
    pub(super) record: Option<Vec<Vec<u8>>>,
    /// Every reported failure: the time, the observing node, and the dead node.
    pub(super) deaths: Vec<(Duration, u16, u16)>,
    /// Whether the nodes notify each other of suspected node failures.
    pub(super) sends_probe_hints: bool,
}

pub(super) fn name(n: u16) -> NodeName {
    format!("node-{n:03}").into()
}

fn number(name: &str) -> u16 {
    name[5..].parse().unwrap()
}

pub(super) fn mac_of(n: u16) -> Mac {
    let [high, low] = n.to_be_bytes();
    Mac([2, 0, 0, 0, high, low])
}

pub(super) fn address(n: u16) -> Ipv4Addr {
    let [high, low] = n.to_be_bytes();
    [10, 0, high, low].into()
}

pub(super) fn peer_address(n: u16) -> PeerAddress {
    PeerAddress { mac: mac_of(n), ip: address(n).into(), is_routed: false }
}

/// Returns the probe targets of node `n` in a cluster of `nodes` nodes.
pub(super) fn targets(n: u16, nodes: u16) -> ProbeTargets {
    let port = OwnPort { index: 2, mac: mac_of(n), ipv4: Some(address(n)), ipv6: None, link_local: None };
    let others = (0..nodes).filter(|other| *other != n);
    ProbeTargets {
        // Disables hypervisor firewall detection, which is tested separately.
        tunnel_port: 0,
        uses_tunnels: false,
        services: Vec::new(),
        keys: [KEY, [0; 2]],
        links: [(InterfaceId::direct(LINK), port)].into(),
        nodes: others.map(|other| (name(other), [(InterfaceId::direct(LINK), peer_address(other))].into())).collect(),
        gateways: [(InterfaceId::direct(LINK), [address(GATEWAY).into()].into())].into(),
        ..ProbeTargets::default()
    }
}

impl Machine {
    fn has_link(&self, link: &str) -> bool {
        self.is_on && self.is_connected && !self.unplugged_links.contains(link)
    }
}

impl Lan {
    pub(super) fn new(nodes: u16, seed: u64) -> Self {
        Self::with_timings(&vec![Timing::default(); nodes.into()], seed)
    }

    /// Creates a LAN with one node for each of `timings`.
    pub(super) fn with_timings(timings: &[Timing], seed: u64) -> Self {
        let nodes = timings.len() as u16;
        let mut lan = Self {
            now: Duration::from_secs(1_000),
            machines: BTreeMap::new(),
            wire: BTreeMap::new(),
            count: 0,
            random: SmallRng::seed_from_u64(seed),
            delay: Duration::ZERO,
            loss: 0,
            has_gateway: true,
            record: None,
            deaths: Vec::new(),
            sends_probe_hints: true,
        };
        for n in 0..nodes {
            // Agents start at different times.
            let stalled_until = lan.now + Duration::from_micros(lan.random.random_range(0..50_000));
            let machine = Machine {
                detector: FailureDetector::new(u64::from(n) << 32, timings[usize::from(n)]),
                targets: targets(n, nodes),
                is_on: true,
                is_connected: true,
                unplugged_links: BTreeSet::new(),
                receives_probes: true,
                sends_answers: true,
                extra_delay: Duration::ZERO,
                agent_silence: Duration::ZERO,
                vips: BTreeMap::new(),
                stalled_until,
                inbox: Vec::new(),
                wakes_at: lan.now,
                health: BTreeMap::new(),
                claims: Vec::new(),
                requests: Vec::new(),
            };
            lan.machines.insert(n, machine);
            lan.change_targets(n, |_| {});
        }
        lan
    }

    /// Applies `change` to the probe targets of node `n`.
    pub(super) fn change_targets(&mut self, n: u16, change: impl FnOnce(&mut ProbeTargets)) {
        let now = Moment(self.now);
        let Some(machine) = self.machines.get_mut(&n) else { return };
        change(&mut machine.targets);
        machine.detector.advance(now);
        machine.detector.set_targets(machine.targets.clone());
        machine.wakes_at = self.now;
    }

    pub(super) fn machine(&mut self, n: u16) -> &mut Machine {
        self.machines.get_mut(&n).unwrap()
    }

    pub(super) fn sees(&self, n: u16, other: u16) -> Liveness {
        self.health(n, other).liveness
    }

    pub(super) fn health(&self, n: u16, other: u16) -> DatapathHealth {
        self.machines[&n].health.get(&*name(other)).copied().unwrap_or_default()
    }

    /// Whether every node in `observers` reports the state `liveness` for every node in `nodes` other than itself.
    pub(super) fn all_see(&self, observers: &[u16], nodes: &[u16], liveness: Liveness) -> bool {
        observers
            .iter()
            .all(|n| nodes.iter().filter(|other| *other != n).all(|other| self.sees(*n, *other) == liveness))
    }

    /// Runs the simulation until `done` returns true, and returns the elapsed time. Panics if it exceeds `limit`.
    pub(super) fn run_until(&mut self, limit: Duration, mut done: impl FnMut(&Self) -> bool) -> Duration {
        let start = self.now;
        while !done(self) {
            let health = || self.machines.iter().map(|(n, machine)| (n, &machine.health)).take(5).collect::<Vec<_>>();
            assert!(self.now < start + limit, "not within {limit:?}: {:?}", health());
            self.run_for(Duration::from_millis(1));
        }
        self.now - start
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            let wakes = self.machines.values().filter(|m| m.is_on).map(|m| m.wakes_at.max(m.stalled_until));
            let arrives = self.wire.first_key_value().map(|((at, _), _)| *at);
            self.now = wakes.chain(arrives).min().unwrap_or(end).clamp(self.now, end);
            while let Some(entry) = self.wire.first_entry()
                && entry.key().0 <= self.now
            {
                let (link, frame) = entry.remove();
                self.deliver(link, &frame);
            }
            let is_due = |m: &Machine| m.is_on && m.wakes_at.max(m.stalled_until) <= self.now;
            let due: Vec<u16> = self.machines.iter().filter(|(_, m)| is_due(m)).map(|(n, _)| *n).collect();
            due.into_iter().for_each(|n| self.run_prober(n));
        }
    }

    /// Runs one iteration of the failure detector on node `n`: processes received frames, runs the timers and sends the
    /// resulting frames.
    fn run_prober(&mut self, n: u16) {
        let Some(machine) = self.machines.get_mut(&n) else { return };
        machine.detector.advance(Moment(self.now));
        for (link, frame) in std::mem::take(&mut machine.inbox) {
            for id in machine.targets.links.keys().filter(|id| id.name == link) {
                machine.detector.receive(id, &frame);
            }
        }
        machine.detector.tick();
        machine.wakes_at = machine.detector.wakes_at().map_or(Duration::MAX, |at| at.0);
        assert!(machine.wakes_at > self.now, "the prober would busy-loop");
        for event in machine.detector.take_events() {
            match event {
                StateEvent::Datapaths(paths) => {
                    let dead = |paths: &BTreeMap<String, DatapathHealth>| -> BTreeSet<u16> {
                        paths
                            .iter()
                            .filter(|(_, p)| p.liveness == Liveness::Dead)
                            .map(|(name, _)| number(name))
                            .collect()
                    };
                    let new = dead(&paths);
                    self.deaths.extend(new.difference(&dead(&machine.health)).map(|other| (self.now, n, *other)));
                    machine.health = paths;
                }
                StateEvent::LeaderClaimed { vip, node, term } => machine.claims.push((vip, node, term)),
                // The cluster simulator checks this verdict by its effects.
                StateEvent::PacketLoss(_) | StateEvent::Gateways(_) => {}
                other => panic!("{other:?}"),
            }
        }
        let wanted_sockets = machine.detector.wanted_sockets();
        let outgoing = machine.detector.take_outgoing();
        let probe_hints = machine.detector.take_probe_hints();
        for outgoing in outgoing {
            assert!(wanted_sockets.contains_key(&(outgoing.link.clone(), outgoing.kind)), "no socket for the answer");
            assert!(outgoing.kind != FrameKind::Ndp);
            self.send(n, if outgoing.link.name == LINK { LINK } else { SECOND_LINK }, outgoing.frame);
        }
        if self.sends_probe_hints {
            for hint in probe_hints {
                for (_, other) in self.machines.iter_mut().filter(|(other, m)| **other != n && m.is_on) {
                    other.detector.probe_now(&hint);
                    // The agents' datagram takes 1 ms.
                    other.wakes_at = other.wakes_at.min(self.now + Duration::from_millis(1));
                }
            }
        }
    }

    fn send(&mut self, from: u16, link: &'static str, frame: Vec<u8>) {
        self.count += 1;
        if let Some(record) = &mut self.record {
            record.push(frame.clone());
        }
        let sender = self.machines.get(&from);
        let is_cut = sender.is_some_and(|m| !m.has_link(link));
        if !is_cut && self.random.random_range(0..100) >= self.loss {
            let delay = self.delay + sender.map_or(Duration::ZERO, |m| m.extra_delay);
            let arrival = self.now + delay + Duration::from_micros(self.random.random_range(30..500));
            self.wire.insert((arrival, self.count), (link, frame));
        }
    }

    fn deliver(&mut self, link: &'static str, frame: &[u8]) {
        let to = mac(frame).unwrap();
        if to == Mac([0xff; 6]) && self.has_gateway {
            self.answer_as_kernel(GATEWAY, link, frame);
        }
        let n = u16::from_be_bytes([to.0[4], to.0[5]]);
        let Some(machine) = self.machines.get_mut(&n).filter(|m| m.has_link(link)) else { return };
        let Some(request) = frames::read(frame) else {
            if frame[21] == 1 {
                self.answer_as_kernel(n, link, frame);
            } else {
                machine.inbox.push((link, frame.to_vec()));
                machine.wakes_at = self.now;
            }
            return;
        };
        let mut message = request.message;
        if message.kind == ALIVE || message.kind == YIELDED {
            machine.inbox.push((link, frame.to_vec()));
            machine.wakes_at = self.now;
            return;
        }
        if !machine.receives_probes || !request.is_signed(&[KEY]) {
            return;
        }
        machine.requests.push((request.from, message));
        if !machine.sends_answers || message.kind == STATE {
            return;
        }
        message.silence = (machine.agent_silence.as_nanos() >> TICK_SHIFT) as Ticks;
        answer(&mut message, &mut machine.vips);
        self.send(n, link, frames::write(request.to, request.from, &message, KEY));
    }

    /// Simulates a host kernel's reply to an ARP request.
    fn answer_as_kernel(&mut self, n: u16, link: &'static str, request: &[u8]) {
        if request[38..42] == address(n).octets() {
            let (asks, own) = (&request[22..32], mac_of(n).0);
            let reply = [&request[6..12], &own, &request[12..21], &[2], &own, &address(n).octets(), asks].concat();
            self.send(n, link, reply);
        }
    }
}

/// Turns a liveness message into its reply, as the real datapath does; see
/// `announcer-ebpf/src/programs/responders/liveness.rs`.
fn answer(message: &mut LivenessMessage, vips: &mut BTreeMap<IpAddr, u64>) {
    if message.kind == PROBE {
        message.kind = ALIVE;
        return;
    }
    match vips.get(&message.vip.ip()) {
        Some(term) if *term >= message.term => (message.kind, message.term) = (ALIVE, *term),
        _ => {
            vips.remove(&message.vip.ip());
            message.kind = YIELDED;
        }
    }
}
