//! Encodes and parses [`liveness`] frames in userspace, including the Ethernet header.

use std::net::{IpAddr, SocketAddr};

use announcer_core::state::Mac;
use announcer_ebpf::{
    abi::Addr,
    handover::wire,
    packet::{
        ethernet, ip, ipv4, ipv6,
        liveness::{self, LivenessMessage},
        transport,
    },
};
use smoltcp::{
    phy::ChecksumCapabilities,
    wire::{EthernetFrame, UdpRepr},
};

use crate::encode::{Ethernet, IpHeaders, TcpHeader};

/// The EtherType of liveness frames, in host byte order.
pub const ETHER_TYPE: u16 = u16::from_be(wire::ETHER_TYPE_HANDOVER);

const IPV4: [u8; 2] = [8, 0];
pub(super) const IPV6: [u8; 2] = [0x86, 0xdd];

/// The kinds of frames that the failure detector sends and receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::EnumIter)]
pub enum FrameKind {
    /// Liveness messages and their replies, in raw Ethernet frames.
    Datapath,
    /// Liveness messages and their replies, encapsulated in UDP over IPv4.
    DatapathByUdp,
    /// Liveness messages and their replies, encapsulated in UDP over IPv6.
    DatapathByUdpV6,
    /// ARP probes of a peer's kernel, and their replies. `Ndp` is the IPv6 equivalent.
    Arp,
    Ndp,
}

/// A received liveness frame. It is unauthenticated until checked with [`Self::is_signed`].
#[derive(Debug, Clone, Copy)]
pub struct Frame {
    pub from: Mac,
    pub to: Mac,
    pub message: LivenessMessage,
    /// Whether this is the reply to a [`ClientPacket`] that arrived with another source than it was sent with.
    pub was_translated: bool,
    /// Whether this is a reply over UDP that has passed no router.
    pub was_bridged: bool,
    tag: u64,
}

impl Frame {
    /// Whether the frame was signed with one of the keys.
    pub fn is_signed(&self, keys: &[[u64; 2]]) -> bool {
        let mut keys = keys.iter().filter(|key| **key != [0; 2]);
        keys.any(|key| self.message.tag(*key, ethernet_mac(self.from), ethernet_mac(self.to)) == self.tag)
    }
}

pub fn write(from: Mac, to: Mac, message: &LivenessMessage, key: [u64; 2]) -> Vec<u8> {
    let tag = message.tag(key, ethernet_mac(from), ethernet_mac(to));
    let first = u64::from(message.kind) | u64::from(message.silence) << 32;
    let words = [first, message.nonce, message.vip.high, message.vip.low, message.term, tag, 0];
    Ethernet { from, to }.frame(ETHER_TYPE.into(), words.map(u64::to_le_bytes).as_flattened())
}

/// Encapsulates the message of a liveness frame in UDP. `port` is both the source and the destination port.
///
/// The format is that of the tunnels that are used behind hypervisor firewalls; see [`wire::UDP_TUNNEL_LEN`].
pub fn in_udp(frame: &[u8], from: IpAddr, to: IpAddr, port: u16) -> Vec<u8> {
    let payload = [&[wire::TUNNEL_MARK, wire::PROTOCOL_LIVENESS, 0, 0], &frame[ethernet::LEN..]].concat();
    // The UDP checksum is optional only over IPv4.
    let checksums = if to.is_ipv4() { ChecksumCapabilities::ignored() } else { ChecksumCapabilities::default() };
    ip_headers(frame, from, to).udp(UdpRepr { src_port: port, dst_port: port }, &payload, &checksums)
}

/// Encapsulates the IP packet of a frame in IP-in-IP (RFC 2003, RFC 2473), and pads the outer packet to at least `len`
/// bytes.
pub fn in_ip(frame: &[u8], from: IpAddr, to: IpAddr, protocol: u8, len: u16) -> Vec<u8> {
    let mut inner = frame[ethernet::LEN..].to_vec();
    let outer_len = if to.is_ipv4() { ipv4::MIN_LEN } else { ipv6::LEN };
    inner.resize(usize::from(len).saturating_sub(outer_len).max(inner.len()), 0);
    ip_headers(frame, from, to).frame(protocol.into(), &inner)
}

/// A synthetic TCP SYN or ACK from a client to a Service, with a liveness message as its payload (see
/// [`wire::PROBE_IN_SEGMENT`]). It is used to detect hypervisor firewalls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientPacket {
    pub client: SocketAddr,
    pub service: SocketAddr,
    /// The TCP flags, either SYN or ACK.
    pub flags: u8,
}

impl ClientPacket {
    pub fn around(&self, frame: &[u8]) -> Vec<u8> {
        let message = &frame[ethernet::LEN..];
        let is_first = self.flags == transport::SYN;
        let digest = wire::source_digest(Addr::from(self.client.ip()).as_v4(), self.client.port().to_be());
        let header = TcpHeader {
            from_port: self.client.port(),
            to_port: self.service.port(),
            sequence: if is_first { 0 } else { 1 + message.len() as u32 },
            acknowledged: if is_first { 0 } else { 1 },
            flags: self.flags,
            window: u16::from_be(digest),
            urgent_pointer: u16::from_be(wire::PROBE_IN_SEGMENT),
        };
        ip_headers(frame, self.client.ip(), self.service.ip()).tcp(header, message)
    }
}

/// Returns headers with the MAC addresses of `frame` and the given IP addresses.
fn ip_headers(frame: &[u8], from: IpAddr, to: IpAddr) -> IpHeaders {
    let frame = EthernetFrame::new_unchecked(frame);
    Ethernet { from: Mac(frame.src_addr().0), to: Mac(frame.dst_addr().0) }.ip(from, to)
}

/// Parses a liveness frame. Returns `None` for any other frame.
pub fn read(frame: &[u8]) -> Option<Frame> {
    let (header, content) = frame.split_at_checked(ethernet::LEN)?;
    let was_translated =
        header[ethernet::ETHER_TYPE.offset..] == IPV4 && content.get(30) == Some(&wire::SOURCE_TRANSLATED);
    let (content, ttl) = match header[ethernet::ETHER_TYPE.offset..].try_into() {
        Ok(IPV4) => (behind_udp(content, ipv4::MIN_LEN)?, content.get(ipv4::TTL.offset)),
        Ok(IPV6) => (behind_udp(content, ipv6::LEN)?, content.get(ipv6::HOP_LIMIT.offset)),
        Ok(ether_type) if ether_type == ETHER_TYPE.to_be_bytes() => (content, None),
        _ => return None,
    };
    let was_bridged = ttl == Some(&ip::DEFAULT_TTL);
    let (words, _) = content.get(..liveness::LEN)?.as_chunks::<8>();
    let [first, nonce, high, low, term, tag] = words.first_chunk::<6>()?.map(u64::from_le_bytes);
    let [kind, ..] = first.to_le_bytes();
    // The tag does not cover the three bytes behind the kind.
    if first as u32 != u32::from(kind) || !liveness::is_liveness_message(kind) {
        return None;
    }
    let message = LivenessMessage { kind, silence: (first >> 32) as u32, nonce, vip: Addr { high, low }, term };
    Some(Frame { from: mac(&header[6..])?, to: mac(header)?, message, was_translated, was_bridged, tag })
}

/// Returns the liveness message in an IP packet whose header has `ip_len` bytes, or `None` if it carries none.
fn behind_udp(packet: &[u8], ip_len: usize) -> Option<&[u8]> {
    packet.get(ip_len + transport::UDP_LEN..)?.strip_prefix(&[wire::TUNNEL_MARK, wire::PROTOCOL_LIVENESS])?.get(2..)
}

/// Reads a MAC address from the first six bytes of `bytes`. Returns `None` if there are fewer.
pub fn mac(bytes: &[u8]) -> Option<Mac> {
    bytes.first_chunk().copied().map(Mac)
}

fn ethernet_mac(mac: Mac) -> ethernet::Mac {
    ethernet::Mac::new(mac.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Mac = Mac([2, 0, 0, 0, 0, 1]);
    const B: Mac = Mac([2, 0, 0, 0, 0, 2]);
    const KEY: [u64; 2] = [1, 2];

    #[test]
    fn liveness_frame_has_expected_wire_format_and_verifies_only_with_its_key() {
        let message = LivenessMessage {
            kind: liveness::YIELD_REQUEST,
            silence: 7,
            nonce: 8,
            vip: Addr { high: 9, low: 10 },
            term: 11,
        };
        let bytes = write(A, B, &message, KEY);
        assert_eq!(bytes.len(), 70);
        assert_eq!(bytes[..18], [2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1, 0x88, 0xb5, 3, 0, 0, 0]);
        assert_eq!(bytes[18..31], [7, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 9]);
        let frame = read(&bytes).unwrap();
        assert_eq!((frame.from, frame.to, frame.message), (A, B, message));
        assert!(
            frame.is_signed(&[[0; 2], KEY]) && !frame.is_signed(&[[0; 2], [1, 3]]) && !frame.is_signed(&[[0; 2]; 2])
        );
        assert!(read(&bytes[..69]).is_none());
        let by_udp = in_udp(&bytes, [192, 0, 2, 1].into(), [192, 0, 2, 2].into(), 7_962);
        let in_udp = read(&by_udp).unwrap();
        assert_eq!((in_udp.from, in_udp.to, in_udp.message, by_udp.len()), (A, B, message, 102));
        assert!(in_udp.is_signed(&[KEY]) && read(&by_udp[..101]).is_none());
        let mut handover_forwarded = bytes;
        handover_forwarded[14] = 0x45;
        assert!(read(&handover_forwarded).is_none());
    }
}
