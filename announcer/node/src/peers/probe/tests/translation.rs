//! Tests when the failure detector sends a probe with the address and port of a real client.

use std::time::Duration;

use announcer_core::state::{Mac, Moment};
use announcer_ebpf::packet::{
    ethernet,
    liveness::{self, ALIVE, LivenessMessage},
    transport::SYN,
};
use smoltcp::wire::{EthernetFrame, EthernetProtocol, IpProtocol, Ipv4Packet, TcpPacket};

use crate::peers::probe::{
    detector::FailureDetector,
    frames::{self, ClientPacket, FrameKind},
    simulation::{KEY, mac_of, targets},
    targets::ProbeTargets,
    timing::Timing,
};

const CLIENT: [u8; 4] = [192, 0, 2, 1];
const SERVICE: &str = "10.0.1.1:80";
const STEP: Duration = Duration::from_millis(5);

/// The firewall in front of the peers.
#[derive(Debug, Clone, Copy)]
enum Firewall {
    Disabled,
    /// Drops the ACK of a connection whose SYN-ACK it has not seen.
    Stateful,
    /// Does not admit the nodes on the Service's port, so the firewall test is inconclusive.
    OnlyClients,
}

/// A node with two peers, whose datapaths answer every probe that the firewall admits.
struct Node {
    detector: FailureDetector,
    targets: ProbeTargets,
    now: Moment,
    dead_peer: Option<Mac>,
}

impl Node {
    fn new() -> Self {
        let targets = ProbeTargets { services: vec![SERVICE.parse().unwrap()], tunnel_port: 7_962, ..targets(0, 3) };
        let mut detector = FailureDetector::new(0, Timing::default());
        let now = Moment(Duration::from_secs(100));
        detector.advance(now);
        detector.set_targets(targets.clone());
        Self { detector, targets, now, dead_peer: None }
    }

    fn stall_handshake(&mut self, port: u16) {
        let packet = ClientPacket { client: (CLIENT, port).into(), service: SERVICE.parse().unwrap(), flags: SYN };
        self.detector.set_targets(ProbeTargets { stalled_handshake: Some(packet), ..self.targets.clone() });
    }

    /// Runs the detector, and returns the number of packets that it has sent with the client's IP as their source.
    fn run(&mut self, duration: Duration, firewall: Firewall) -> usize {
        let end = self.now + duration;
        let mut count = 0;
        while self.now < end {
            self.now.0 += STEP;
            self.detector.advance(self.now);
            self.detector.tick();
            for sent in self.detector.take_outgoing() {
                let segment = Segment::parse(&sent.frame);
                count += usize::from(segment.is_some_and(|segment| segment.is_from_client));
                if sent.kind == FrameKind::Arp || frames::mac(&sent.frame) == self.dead_peer {
                    continue;
                }
                if segment.is_none_or(|segment| segment.passes(firewall)) {
                    self.detector.receive(&sent.link, &reply_to(&sent.frame));
                }
            }
        }
        count
    }
}

#[derive(Clone, Copy)]
struct Segment {
    is_from_client: bool,
    is_syn: bool,
}

impl Segment {
    fn parse(frame: &[u8]) -> Option<Self> {
        let frame = EthernetFrame::new_unchecked(frame);
        let packet = Ipv4Packet::new_unchecked(frame.payload());
        if frame.ethertype() != EthernetProtocol::Ipv4 || packet.next_header() != IpProtocol::Tcp {
            return None;
        }
        let is_syn = TcpPacket::new_unchecked(packet.payload()).syn();
        Some(Self { is_from_client: packet.src_addr().octets() == CLIENT, is_syn })
    }

    fn passes(self, firewall: Firewall) -> bool {
        match firewall {
            Firewall::Disabled => true,
            Firewall::Stateful => self.is_syn,
            Firewall::OnlyClients => self.is_from_client,
        }
    }
}

/// Returns a datapath's reply to a probe. In every encapsulation, the message is at the end of the frame.
fn reply_to(probe: &[u8]) -> Vec<u8> {
    let message = &probe[probe.len() - liveness::LEN..];
    let raw = [&probe[..ethernet::ETHER_TYPE.offset], &frames::ETHER_TYPE.to_be_bytes(), message].concat();
    let probe = frames::read(&raw).unwrap();
    frames::write(probe.to, probe.from, &LivenessMessage { kind: ALIVE, ..probe.message }, KEY)
}

#[test]
fn each_stalled_handshake_is_probed_once_even_if_firewall_test_is_inconclusive() {
    for (firewall, max_delay_ms) in [(Firewall::Disabled, 100), (Firewall::OnlyClients, 3_100)] {
        let mut node = Node::new();
        for port in 40_000..40_010 {
            assert_eq!(node.run(Duration::from_secs(5), firewall), 0, "{firewall:?}");
            node.stall_handshake(port);
            assert_eq!(node.run(Duration::from_millis(max_delay_ms), firewall), 2, "{firewall:?}");
        }
    }
}

/// The firewall is enabled at different times between two periodic tests, so the latest result is out of date.
#[test]
fn client_is_not_imitated_behind_newly_enabled_stateful_firewall() {
    for tenths in 30..55 {
        let mut node = Node::new();
        node.run(Duration::from_millis(100 * tenths), Firewall::Disabled);
        for port in 40_000..40_003 {
            node.stall_handshake(port);
            assert_eq!(node.run(Duration::from_secs(5), Firewall::Stateful), 0);
        }
    }
}

#[test]
fn client_is_not_imitated_while_firewall_test_skips_dead_neighbour() {
    let mut node = Node::new();
    node.run(Duration::from_secs(3), Firewall::Disabled);
    node.dead_peer = Some(mac_of(1));
    node.stall_handshake(40_000);
    assert_eq!(node.run(Duration::from_secs(5), Firewall::Stateful), 0);
}
