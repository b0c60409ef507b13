//! The failure detector's queue of outgoing frames.

use announcer_ebpf::{
    abi::Addr,
    packet::liveness::{LivenessMessage, PROBE},
};

use super::{
    frames::{self, ClientPacket, FrameKind},
    kernel_probe::KernelProbe,
    targets::{InterfaceId, OwnPort, PeerAddress},
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outgoing {
    pub link: InterfaceId,
    pub kind: FrameKind,
    pub frame: Vec<u8>,
}

/// The encapsulation in which a liveness message is sent to another node's datapath.
#[derive(Debug, Clone, Copy)]
pub(super) enum Transport {
    /// In a raw frame with announcer's EtherType.
    Frame,
    /// Over UDP if the peer is routed or both ends have an IPv4 address, otherwise in a raw frame.
    Udp,
    /// Over UDP inside an IP-in-IP packet with this protocol number, which is padded to `len` bytes.
    IpInIp { protocol: u8, len: u16 },
    /// Inside a synthetic client TCP segment to a Service.
    ClientPacket(ClientPacket),
}

#[derive(Debug)]
pub(super) struct Outbox {
    pub(super) frames: Vec<Outgoing>,
    /// The key that signs all liveness messages.
    pub(super) key: [u64; 2],
    /// The source and destination port of messages that are encapsulated in UDP. See
    /// [`ProbeTargets::tunnel_port`](super::targets::ProbeTargets::tunnel_port).
    pub(super) tunnel_port: u16,
    pub(super) uses_tunnels: bool,
    /// The next probe nonce. It starts at a random value, so that a restarted agent does not reuse nonces.
    next_nonce: u64,
}

impl Outbox {
    pub(super) fn new(next_nonce: u64) -> Self {
        Self { frames: Vec::new(), key: [0; 2], tunnel_port: 0, uses_tunnels: false, next_nonce }
    }

    pub(super) fn next_nonce(&self) -> u64 {
        self.next_nonce
    }

    fn push(&mut self, link: &InterfaceId, kind: FrameKind, frame: Vec<u8>) {
        self.frames.push(Outgoing { link: link.clone(), kind, frame });
    }

    pub(super) fn send_kernel_probe(&mut self, link: &InterfaceId, probe: KernelProbe) {
        self.push(link, probe.kind, probe.frame);
    }

    /// Sends one probe to a datapath over the given transport. Returns the probe's nonce.
    pub(super) fn send_probe(
        &mut self,
        link: &InterfaceId,
        from: &OwnPort,
        to: &PeerAddress,
        transport: Transport,
    ) -> u64 {
        let message = LivenessMessage { kind: PROBE, silence: 0, nonce: 0, vip: Addr::default(), term: to.term() };
        self.send(link, from, to, transport, message)
    }

    /// Queues a liveness message for another node's datapath, and returns the nonce assigned to the message.
    pub(super) fn send(
        &mut self,
        link: &InterfaceId,
        from: &OwnPort,
        to: &PeerAddress,
        transport: Transport,
        message: LivenessMessage,
    ) -> u64 {
        let nonce = self.next_nonce;
        self.next_nonce = nonce.wrapping_add(1);
        let message = LivenessMessage { nonce, ..message };
        let frame = frames::write(from.mac, to.mac, &message, self.key);
        let source = from.source_for(to.ip).filter(|ip| ip.is_ipv4() || to.is_routed);
        let by_udp = if to.ip.is_ipv4() { FrameKind::DatapathByUdp } else { FrameKind::DatapathByUdpV6 };
        match (transport, source) {
            (Transport::Udp, Some(from)) => {
                self.push(link, by_udp, frames::in_udp(&frame, from, to.ip, self.tunnel_port))
            }
            (Transport::IpInIp { protocol, len }, Some(from)) => {
                let frame = frames::in_udp(&frame, from, to.ip, self.tunnel_port);
                self.push(link, by_udp, frames::in_ip(&frame, from, to.ip, protocol, len));
            }
            // The reply arrives over UDP.
            (Transport::ClientPacket(packet), _) => self.push(link, FrameKind::DatapathByUdp, packet.around(&frame)),
            _ => self.push(link, FrameKind::Datapath, frame),
        }
        nonce
    }
}
