//! Tests which node-to-node traffic a hypervisor firewall drops, without needing a client.
//!
//! This node sends synthetic packets, first as a client and then as a leader that forwards a client's packet. The other
//! node's datapath intercepts each one and replies over UDP, which such firewalls allow. The first step without a reply
//! identifies what is filtered:
//!
//! 1. A probe over UDP: the node is up and tunnels would reach it. (If only a raw frame is answered, they would not.)
//! 2. A probe in a raw frame with announcer's EtherType.
//! 3. A SYN to a Service: the firewall allows that port.
//! 4. The ACK that a client would send after a SYN-ACK that came through another node.
//! 5. A SYN with another host's source address.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddrV4},
    time::Duration,
};

use announcer_core::state::{HypervisorFirewall, Mac, Moment};
use announcer_ebpf::packet::transport::{ACK, SYN};

use super::{
    frames::ClientSegment,
    outbox::{Outbox, Transport},
    targets::{OwnPort, PeerAddress, ProbeTargets},
};

/// Interval between hypervisor firewall tests on each interface. It is short because clients lose packets, and TCP
/// backs off, until a newly enabled firewall is detected.
const TRIAL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between firewall tests while filtering is detected, and between spoofed-source probes, which switches may
/// log.
const SLOW_TRIAL_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before the next firewall test after an inconclusive result, or after a new result that needs confirmation.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Time to wait for a reply before retransmitting, up to `MAX_ATTEMPTS` transmissions in total.
const REPLY_TIMEOUT: Duration = Duration::from_millis(100);
const MAX_ATTEMPTS: usize = 3;
/// Maximum number of Services with filtered ports to try at the short retry interval.
const MAX_FAST_RETRIES: usize = 16;
/// Hold-down time: the firewall is considered disabled only after no filtering has been detected for this long.
const HOLD_DOWN: Duration = Duration::from_secs(25);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    InUdp,
    /// A raw-frame probe that is sent only if the other node does not reply over UDP.
    InFrameAlone,
    InFrame,
    Syn,
    Ack,
    SpoofedSyn,
}

#[derive(Debug)]
struct Trial {
    link: String,
    port: OwnPort,
    peer: PeerAddress,
    /// The synthetic client's address, which is this node's own.
    client: SocketAddrV4,
    /// The spoofed source address for the last step of the firewall test.
    other: Option<Ipv4Addr>,
    service: Option<SocketAddrV4>,
    step: Step,
    /// The nonces of the packets sent in the current step of the firewall test.
    nonces: Vec<u64>,
    sent_at: Moment,
}

/// Hypervisor firewall detection state for all interfaces. Each is tested separately, because often only some of a VM's
/// NICs have a firewall.
#[derive(Debug, Default)]
pub(super) struct FirewallTrials {
    links: BTreeMap<String, LinkTrials>,
    reported: HypervisorFirewall,
}

#[derive(Debug, Default)]
struct LinkTrials {
    trial: Option<Trial>,
    next_at: Moment,
    /// Number of unresponsive neighbours skipped. `closed` counts the Services whose port was filtered.
    skipped: usize,
    closed: usize,
    /// A newly detected hypervisor firewall state that the next firewall trial must confirm.
    suspected: HypervisorFirewall,
    found: HypervisorFirewall,
    refused_at: Moment,
    /// When the next spoofed-source probe is due.
    sources_at: Moment,
    /// When live nodes first became unreachable over UDP. Reset to `None` by any reply over UDP.
    unreached_since: Option<Moment>,
}

impl FirewallTrials {
    pub(super) fn run_on(&self, link: &str) -> bool {
        self.links.get(link).is_some_and(|trials| trials.trial.is_some())
    }

    pub(super) fn is_pending(&self, link: &str, nonce: u64) -> bool {
        let trial = self.links.get(link).and_then(|trials| trials.trial.as_ref());
        trial.is_some_and(|trial| trial.nonces.contains(&nonce))
    }

    /// Handles a reply to the current step of the firewall trial on interface `link`.
    pub(super) fn on_answer(&mut self, link: &str, now: Moment) {
        self.links.get_mut(link).into_iter().for_each(|trials| trials.on_answer(now));
    }

    /// Sends the firewall trial packets that are due, and returns the next deadline.
    pub(super) fn tick(&mut self, targets: &ProbeTargets, now: Moment, outbox: &mut Outbox) -> Option<Moment> {
        // Keep a recent result while the interface is briefly down.
        self.links.retain(|link, trials| targets.links.contains_key(link) || trials.has_refused_lately(now));
        let ticks = targets
            .links
            .iter()
            .map(|(link, port)| self.links.entry(link.clone()).or_default().tick(targets, (link, port), now, outbox));
        ticks.flatten().min()
    }

    /// Returns the hypervisor firewall state, combined across all interfaces, if it has changed since the last call.
    pub(super) fn take_changed_result(&mut self) -> Option<HypervisorFirewall> {
        let found = self.links.values().map(|trials| trials.found).max().unwrap_or_default();
        (std::mem::replace(&mut self.reported, found) != found).then_some(found)
    }
}

impl LinkTrials {
    fn has_refused_lately(&self, now: Moment) -> bool {
        self.found.refuses() && now.since(self.refused_at) < HOLD_DOWN
    }

    fn on_answer(&mut self, now: Moment) {
        let Some(trial) = &mut self.trial else { return };
        let next = match trial.step {
            Step::InUdp => {
                self.unreached_since = None;
                Some(Step::InFrame)
            }
            Step::InFrameAlone => return self.finish(Some(Step::InUdp), now),
            Step::InFrame => Some(Step::Syn),
            Step::Syn => Some(Step::Ack),
            Step::Ack => trial.other.map(|_| Step::SpoofedSyn),
            Step::SpoofedSyn => {
                self.sources_at = Moment(now.0 + SLOW_TRIAL_INTERVAL);
                None
            }
        };
        trial.nonces.clear();
        match next {
            Some(step) => trial.step = step,
            None => self.finish(None, now),
        }
    }

    fn tick(
        &mut self,
        targets: &ProbeTargets,
        on: (&String, &OwnPort),
        now: Moment,
        outbox: &mut Outbox,
    ) -> Option<Moment> {
        if self.trial.is_none() {
            if self.next_at > now {
                return Some(self.next_at);
            }
            self.trial = Some(self.start(targets, on, now, outbox.next_nonce())?);
        }
        let trial = self.trial.as_mut()?;
        let is_awaited = !trial.nonces.is_empty() && now.since(trial.sent_at) < REPLY_TIMEOUT;
        let is_refused = !is_awaited && trial.nonces.len() >= MAX_ATTEMPTS;
        if is_refused && trial.step == Step::InUdp {
            (trial.step, trial.nonces) = (Step::InFrameAlone, Vec::new());
        } else if is_refused || trial.step == Step::Syn && trial.service.is_none() {
            let step = trial.step;
            self.finish(Some(step), now);
            return Some(self.next_at);
        }
        if !is_awaited {
            let transport = trial.transport()?;
            trial.nonces.push(outbox.send_probe(&trial.link, &trial.port, &trial.peer, transport));
            trial.sent_at = now;
        }
        Some(Moment(trial.sent_at.0 + REPLY_TIMEOUT))
    }

    fn start(
        &self,
        targets: &ProbeTargets,
        (link, port): (&String, &OwnPort),
        now: Moment,
        seed: u64,
    ) -> Option<Trial> {
        // Without a port there are no tunnels that could help.
        (targets.tunnel_port != 0).then_some(())?;
        let peer = neighbour(targets, link, port, self.skipped)?;
        // Stay below the kernel's ephemeral port range.
        let client = SocketAddrV4::new(port.ipv4?, 1_024 + (seed % 30_000) as u16);
        let is_other = |ip: &IpAddr| *ip != IpAddr::V4(*client.ip()) && *ip != peer.ip;
        let nodes = targets.nodes.values().filter_map(|links| links.get(link)).map(|address| address.ip);
        let gateways = targets.gateways.get(link).into_iter().flatten().copied();
        let mut others = nodes.chain(gateways).filter(is_other).filter_map(v4);
        let service = targets.services.get(self.closed % targets.services.len().max(1)).copied();
        Some(Trial {
            link: link.clone(),
            port: *port,
            peer: *peer,
            client,
            other: others.next().filter(|_| now >= self.sources_at),
            service,
            step: Step::InUdp,
            nonces: Vec::new(),
            sent_at: Moment::default(),
        })
    }

    /// Ends the firewall trial. `silent` is the step that got no reply, if any.
    fn finish(&mut self, silent: Option<Step>, now: Moment) {
        self.trial = None;
        self.next_at = Moment(now.0 + self.judge(silent, now));
    }

    /// Records a trial's result, and returns the delay before the next trial.
    fn judge(&mut self, silent: Option<Step>, now: Moment) -> Duration {
        let refused = match silent {
            Some(Step::InFrameAlone) => {
                self.skipped += 1;
                return RETRY_INTERVAL;
            }
            // A stateful firewall may allow UDP only after both nodes have sent a datagram.
            Some(Step::InUdp) => {
                self.skipped += 1;
                if now.since(*self.unreached_since.get_or_insert(now)) >= HOLD_DOWN {
                    self.found = HypervisorFirewall::Tunnels;
                }
                return RETRY_INTERVAL;
            }
            // A closed port reveals nothing about connection tracking.
            Some(Step::Syn) => {
                self.closed += 1;
                if matches!(self.found, HypervisorFirewall::Tunnels | HypervisorFirewall::EtherTypes) {
                    self.on_all_passed(now);
                }
                return if self.closed < MAX_FAST_RETRIES { RETRY_INTERVAL } else { SLOW_TRIAL_INTERVAL };
            }
            Some(Step::InFrame) => HypervisorFirewall::EtherTypes,
            Some(Step::Ack) => HypervisorFirewall::Connections,
            Some(Step::SpoofedSyn) => HypervisorFirewall::Sources,
            None => {
                self.on_all_passed(now);
                return if self.found.refuses() { SLOW_TRIAL_INTERVAL } else { TRIAL_INTERVAL };
            }
        };
        if !self.found.refuses() && self.suspected != refused {
            self.suspected = refused;
            return RETRY_INTERVAL;
        }
        (self.found, self.refused_at) = (refused, now);
        SLOW_TRIAL_INTERVAL
    }

    fn on_all_passed(&mut self, now: Moment) {
        self.suspected = HypervisorFirewall::Unknown;
        if !self.has_refused_lately(now) {
            self.found = HypervisorFirewall::Open;
        }
    }
}

impl Trial {
    /// Returns how this step's packet is sent, or `None` if the step cannot run.
    fn transport(&self) -> Option<Transport> {
        let segment = |client, flags| Some(Transport::Segment(ClientSegment { client, service: self.service?, flags }));
        match self.step {
            Step::InUdp => Some(Transport::Udp),
            Step::InFrame | Step::InFrameAlone => Some(Transport::Frame),
            Step::Syn => segment(self.client, SYN),
            Step::Ack => segment(self.client, ACK),
            Step::SpoofedSyn => segment(SocketAddrV4::new(self.other?, self.client.port()), SYN),
        }
    }
}

/// Returns this node's successor on an interface, in MAC address order. Every node's firewall is thus tested in both
/// directions, always by the same nodes.
fn neighbour<'t>(targets: &'t ProbeTargets, link: &str, port: &OwnPort, skipped: usize) -> Option<&'t PeerAddress> {
    let distance = |Mac(mac): Mac| {
        let number = |mac: [u8; 6]| mac.into_iter().fold(0_u64, |number, byte| number << 8 | u64::from(byte));
        number(mac).wrapping_sub(number(port.mac.0))
    };
    let addresses = targets.nodes.values().filter_map(|links| links.get(link));
    let mut ring: Vec<_> =
        addresses.filter(|address| address.ip.is_ipv4() && !address.is_routed && port.ipv4.is_some()).collect();
    ring.sort_unstable_by_key(|address| distance(address.mac));
    ring.get(skipped % ring.len().max(1)).copied()
}

fn v4(ip: IpAddr) -> Option<Ipv4Addr> {
    match ip {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::probe::{
        frames,
        outbox::Outgoing,
        simulation::{LINK, SECOND_LINK, targets},
    };

    /// The kinds of traffic that a simulated firewall between two nodes allows.
    #[derive(Clone, Copy)]
    struct Firewall {
        udp: bool,
        frames: bool,
        port: bool,
        connections: bool,
        sources: bool,
    }

    const OPEN: Firewall = Firewall { udp: true, frames: true, port: true, connections: true, sources: true };

    impl Firewall {
        fn passes(self, frame: &[u8]) -> bool {
            match (frame[12], frame[23]) {
                (8, 17) => self.udp,
                (8, 6) => {
                    let (is_syn, is_own) = (frame[47] == SYN, frame[26..30] == [10, 0, 0, 0]);
                    self.port && (is_syn || self.connections) && (is_own || self.sources)
                }
                _ => self.frames,
            }
        }
    }

    struct Simulation {
        trials: FirewallTrials,
        /// The hypervisor firewall state last reported to the agent.
        reported: HypervisorFirewall,
        outbox: Outbox,
        /// All frames sent so far.
        sent: Vec<Outgoing>,
        now: Moment,
    }

    impl Simulation {
        fn new() -> Self {
            let mut outbox = Outbox::new(0);
            (outbox.key, outbox.tunnel_port) = ([1, 2], 7_962);
            let now = Moment(Duration::from_secs(100));
            Self {
                trials: FirewallTrials::default(),
                reported: HypervisorFirewall::Unknown,
                outbox,
                sent: Vec::new(),
                now,
            }
        }

        fn on(&mut self, seconds: u64, firewall: Firewall) -> HypervisorFirewall {
            self.on_links(seconds, &[(LINK, firewall)])
        }

        /// Runs firewall trials for `seconds`, with one interface per entry of `firewalls`. Returns the detected
        /// firewall state.
        fn on_links(&mut self, seconds: u64, firewalls: &[(&str, Firewall)]) -> HypervisorFirewall {
            let services = vec!["10.0.1.1:80".parse().unwrap()];
            let mut targets = ProbeTargets { services, tunnel_port: 7_962, ..targets(0, 3) };
            let port = targets.links[LINK];
            targets.links = firewalls.iter().map(|(link, _)| ((*link).to_owned(), port)).collect();
            for links in targets.nodes.values_mut() {
                let address = links[LINK];
                *links = firewalls.iter().map(|(link, _)| ((*link).to_owned(), address)).collect();
            }
            let end = Moment(self.now.0 + Duration::from_secs(seconds));
            while self.now < end {
                let first = self.outbox.next_nonce();
                self.trials.tick(&targets, self.now, &mut self.outbox);
                for (nonce, sent) in (first..).zip(std::mem::take(&mut self.outbox.frames)) {
                    let (link, firewall) = firewalls.iter().find(|(link, _)| *link == sent.link).unwrap();
                    if firewall.passes(&sent.frame) {
                        assert!(self.trials.is_pending(link, nonce));
                        self.trials.on_answer(link, self.now);
                    }
                    self.sent.push(sent);
                }
                self.reported = self.trials.take_changed_result().unwrap_or(self.reported);
                self.now.0 += Duration::from_millis(10);
            }
            self.reported
        }
    }

    #[test]
    fn firewall_status_is_set_within_seconds_and_cleared_within_one_minute() {
        for (firewall, expected) in [
            (OPEN, HypervisorFirewall::Open),
            (Firewall { udp: false, ..OPEN }, HypervisorFirewall::Unknown),
            (Firewall { udp: false, frames: false, ..OPEN }, HypervisorFirewall::Unknown),
            (Firewall { port: false, ..OPEN }, HypervisorFirewall::Unknown),
            (Firewall { frames: false, ..OPEN }, HypervisorFirewall::EtherTypes),
            (Firewall { connections: false, ..OPEN }, HypervisorFirewall::Connections),
            (Firewall { sources: false, ..OPEN }, HypervisorFirewall::Sources),
            (Firewall { connections: false, sources: false, ..OPEN }, HypervisorFirewall::Connections),
        ] {
            let mut simulation = Simulation::new();
            assert_eq!(simulation.on(3, firewall), expected);
            if expected.refuses() {
                assert_eq!(simulation.on(20, OPEN), expected, "the result is held down in case the filtering returns");
                assert_eq!(simulation.on(25, OPEN), HypervisorFirewall::Open);
                assert_eq!(simulation.on(12, firewall), expected);
            }
        }
    }

    #[test]
    fn newly_enabled_firewall_is_detected_within_four_seconds() {
        let mut simulation = Simulation::new();
        for seconds in 11..40 {
            assert_eq!(simulation.on(seconds, OPEN), HypervisorFirewall::Open);
            assert_eq!(simulation.on(4, Firewall { connections: false, ..OPEN }), HypervisorFirewall::Connections);
            simulation.on(40, OPEN);
        }
    }

    #[test]
    fn spoofed_source_probes_are_rate_limited() {
        let mut simulation = Simulation::new();
        simulation.on(100, OPEN);
        let is_foreign = |sent: &&Outgoing| sent.frame[23] == 6 && sent.frame[26..30] != [10, 0, 0, 0];
        assert!((9..=11).contains(&simulation.sent.iter().filter(is_foreign).count()));
    }

    #[test]
    fn single_failed_firewall_check_is_not_reported() {
        let mut simulation = Simulation::new();
        assert_eq!(simulation.on(1, Firewall { connections: false, ..OPEN }), HypervisorFirewall::Unknown);
        assert_eq!(simulation.on(5, OPEN), HypervisorFirewall::Open);
    }

    #[test]
    fn tunnels_are_disabled_when_udp_is_blocked() {
        let mut simulation = Simulation::new();
        assert_eq!(simulation.on(3, Firewall { connections: false, ..OPEN }), HypervisorFirewall::Connections);
        assert_eq!(simulation.on(20, Firewall { udp: false, frames: false, ..OPEN }), HypervisorFirewall::Connections);
        assert_eq!(simulation.on(40, Firewall { udp: false, ..OPEN }), HypervisorFirewall::Tunnels);
        assert_eq!(simulation.on(4, Firewall { port: false, ..OPEN }), HypervisorFirewall::Open);
        assert_eq!(simulation.on(4, Firewall { connections: false, ..OPEN }), HypervisorFirewall::Connections);
    }

    #[test]
    fn firewall_on_any_one_interface_is_detected() {
        let refusing = Firewall { connections: false, ..OPEN };
        for firewalls in [[(LINK, OPEN), (SECOND_LINK, refusing)], [(LINK, refusing), (SECOND_LINK, OPEN)]] {
            let mut simulation = Simulation::new();
            assert_eq!(simulation.on_links(3, &firewalls), HypervisorFirewall::Connections);
            assert_eq!(simulation.on_links(60, &firewalls), HypervisorFirewall::Connections);
            assert_eq!(simulation.on_links(45, &[(LINK, OPEN), (SECOND_LINK, OPEN)]), HypervisorFirewall::Open);
        }
    }

    #[test]
    fn firewall_detection_skips_unresponsive_neighbour() {
        let (mut trials, mut outbox) = (FirewallTrials::default(), Simulation::new().outbox);
        let mut probed = Vec::new();
        let targets = ProbeTargets { tunnel_port: 7_962, ..targets(1, 4) };
        for tenths in 0..30 {
            trials.tick(&targets, Moment(Duration::from_millis(100 * tenths)), &mut outbox);
            probed.extend(outbox.frames.drain(..).filter_map(|sent| frames::mac(&sent.frame)));
        }
        probed.dedup();
        assert_eq!(probed.iter().map(|mac| mac.0[5]).collect::<Vec<_>>(), [2, 3, 0]);
    }
}
