use rand::{RngExt, SeedableRng, rngs::SmallRng};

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
    other_ports: bool,
    connections: bool,
    /// Sources outside the nodes' subnet.
    sources: bool,
}

const OPEN: Firewall =
    Firewall { udp: true, frames: true, port: true, other_ports: true, connections: true, sources: true };

impl Firewall {
    fn passes(self, frame: &[u8]) -> bool {
        match (frame[12], frame[23]) {
            (8, 17) => self.udp,
            (8, 6) => {
                let (is_syn, is_from_subnet) = (frame[47] == SYN, frame[26..28] == [10, 0]);
                let is_open = if frame[36..38] == [0, 80] { self.port } else { self.other_ports };
                is_open && (is_syn || self.connections) && (is_from_subnet || self.sources)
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
    /// Percentage of frames that are lost in each direction.
    loss: u32,
    random: SmallRng,
    /// Whether filtering has ever been reported.
    has_refused: bool,
    has_egress: bool,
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
            loss: 0,
            random: SmallRng::seed_from_u64(0),
            has_refused: false,
            has_egress: false,
        }
    }

    fn on(&mut self, seconds: u64, firewall: Firewall) -> HypervisorFirewall {
        self.on_links(seconds, &[(LINK, firewall)])
    }

    /// Runs firewall tests for `seconds`, with one interface per entry of `firewalls`. Returns the detected firewall
    /// state.
    fn on_links(&mut self, seconds: u64, firewalls: &[(&str, Firewall)]) -> HypervisorFirewall {
        let services = vec!["10.0.1.1:80".parse().unwrap()];
        let mut targets = ProbeTargets { services, has_egress: self.has_egress, tunnel_port: 7_962, ..targets(0, 3) };
        let port = targets.links[&InterfaceId::direct(LINK)];
        targets.links = firewalls.iter().map(|(link, _)| (InterfaceId::direct(link), port)).collect();
        for links in targets.nodes.values_mut() {
            let address = links[&InterfaceId::direct(LINK)];
            *links = firewalls.iter().map(|(link, _)| (InterfaceId::direct(link), address)).collect();
        }
        let end = Moment(self.now.0 + Duration::from_secs(seconds));
        while self.now < end {
            let first = self.outbox.next_nonce();
            self.trials.tick(&targets, self.now, &mut self.outbox);
            for (nonce, sent) in (first..).zip(std::mem::take(&mut self.outbox.frames)) {
                let (_, firewall) = firewalls.iter().find(|(link, _)| *link == sent.link.name).unwrap();
                let is_lost = (0..2).any(|_| self.random.random_range(0..100) < self.loss);
                if firewall.passes(&sent.frame) && !is_lost && self.trials.is_pending(&sent.link, nonce) {
                    self.trials.on_answer(&sent.link, nonce, self.now);
                }
                self.sent.push(sent);
            }
            self.reported = self.trials.take_changed_result().unwrap_or(self.reported);
            self.has_refused |= self.reported.refuses();
            self.now.0 += Duration::from_millis(10);
        }
        self.reported
    }
}

#[test]
fn hypervisor_firewall_is_detected_in_seconds_and_its_removal_within_one_minute() {
    for (firewall, expected) in [
        (OPEN, HypervisorFirewall::Open),
        (Firewall { udp: false, ..OPEN }, HypervisorFirewall::Unknown),
        (Firewall { udp: false, frames: false, ..OPEN }, HypervisorFirewall::Unknown),
        (Firewall { port: false, ..OPEN }, HypervisorFirewall::Unknown),
        (Firewall { frames: false, ..OPEN }, HypervisorFirewall::EtherTypes),
        (Firewall { connections: false, ..OPEN }, HypervisorFirewall::Connections),
        (Firewall { sources: false, ..OPEN }, HypervisorFirewall::Sources),
        (Firewall { connections: false, sources: false, ..OPEN }, HypervisorFirewall::Sources),
    ] {
        let mut simulation = Simulation::new();
        assert_eq!(simulation.on(3, firewall), expected);
        if expected.refuses() {
            assert_eq!(simulation.on(20, OPEN), expected, "the result is held down in case the filtering returns");
            assert_eq!(simulation.on(25, OPEN), HypervisorFirewall::Open);
            assert!(simulation.on(12, firewall).refuses());
            assert_eq!(simulation.on(10, firewall), expected, "sources are tested only every 10 s");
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
fn packet_loss_is_not_mistaken_for_firewall() {
    for (loss, seed) in [10, 30, 50, 70].into_iter().flat_map(|loss| (0..5).map(move |seed| (loss, seed))) {
        let mut simulation = Simulation { loss, random: SmallRng::seed_from_u64(seed), ..Simulation::new() };
        simulation.on(600, OPEN);
        assert!(!simulation.has_refused, "{loss} % loss, seed {seed}");
    }
}

#[test]
fn firewall_is_detected_despite_packet_loss() {
    for seed in 0..10 {
        let mut simulation = Simulation { loss: 30, random: SmallRng::seed_from_u64(seed), ..Simulation::new() };
        assert_eq!(simulation.on(10, Firewall { connections: false, ..OPEN }), HypervisorFirewall::Connections);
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
fn firewall_is_not_reported_after_only_one_failed_test() {
    let mut simulation = Simulation::new();
    assert_eq!(simulation.on(1, Firewall { connections: false, ..OPEN }), HypervisorFirewall::Unknown);
    assert_eq!(simulation.on(5, OPEN), HypervisorFirewall::Open);
}

#[test]
fn firewall_that_blocks_udp_is_reported_as_blocking_tunnels() {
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

#[test]
fn closed_ephemeral_ports_need_tunnels_only_with_egress() {
    let (mut simulation, firewall) = (Simulation::new(), Firewall { other_ports: false, ..OPEN });
    assert_eq!(simulation.on(10, firewall), HypervisorFirewall::Open);
    simulation.has_egress = true;
    assert_eq!(simulation.on(10, OPEN), HypervisorFirewall::Open);
    assert_eq!(simulation.on(5, firewall), HypervisorFirewall::Connections);
}
