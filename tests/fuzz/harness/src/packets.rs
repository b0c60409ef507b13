//! The packet functions of the datapath and of the failure detector. The input is an Ethernet frame.
//!
//! An access beyond the frame panics. Each rewrite must leave a checksum as valid or invalid as it was. The BPF
//! programs that call these functions do not run on the host; `tests/packets/fuzz.rs` covers them.

#[path = "../../../../announcer-ebpf/src/packet/buffer.rs"]
pub(crate) mod buffer;

use announcer_core::state::Mac;
use announcer_ebpf::{
    abi::{Addr, Pod},
    checksum,
    packet::{
        Frame, MAX_PART, arp, ethernet, icmp, ip, ipv4, ipv6,
        liveness::{self, LivenessMessage},
        ndp, transport,
    },
};
use announcer_node::peers::probe::{frames, kernel_probe};
use smoltcp::wire::Ipv4Packet;

use self::buffer::Buffer;
use crate::Target;

pub const TARGET: Target = Target { name: "packets", run, seeds };

const OWN_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const PEER_MAC: [u8; 6] = [2, 0, 0, 0, 0, 2];
const PROBE_KEY: [u64; 2] = [1, 2];
const POD_V4: Addr = Addr::v4(u32::from_ne_bytes([10, 0, 1, 1]));
const POD_V6: Addr = Addr { high: u64::from_ne_bytes([0xfd, 0, 0, 0, 0, 0, 0, 1]), low: 1 };

fn run(input: &[u8]) -> bool {
    let _answer = kernel_probe::parse_answer(input, Mac(OWN_MAC));
    let is_probe = frames::read(input).is_some_and(|frame| frame.is_signed(&[PROBE_KEY]));
    let Some((header, payload)) = input.split_first_chunk::<{ ethernet::LEN }>() else { return false };
    let mut payload = payload.to_vec();
    is_probe
        | match u16::from_ne_bytes([header[12], header[13]]) {
            ethernet::ARP => answer_arp(&mut payload),
            ethernet::IPV4 => forward_v4(&mut payload),
            ethernet::IPV6 => {
                ipv6::header(Buffer::new(&mut payload), 0).is_some_and(|header| deliver(&mut payload, &header, true))
            }
            _ => false,
        }
}

/// Returns the one's complement sum of all parts, computed independently of the code under test.
fn sum(parts: &[&[u8]]) -> u64 {
    let words = parts.iter().flat_map(|part| part.chunks(2));
    words.map(|word| u64::from(word[0]) << 8 | u64::from(word.get(1).copied().unwrap_or(0))).sum::<u64>() % 0xFFFF
}

fn answer_arp(message: &mut [u8]) -> bool {
    let message = Buffer::new(message);
    if !message.has(arp::LEN) {
        return false;
    }
    let Some(request) = arp::parse(message).filter(arp::ArpMessage::wants_reply) else { return false };
    arp::write_reply(message, request, ethernet::Mac::new(OWN_MAC));
    let reply = arp::parse(message).expect("the reply is valid");
    assert!(!reply.wants_reply() && (reply.sender, reply.target) == (request.target, request.sender));
    true
}

fn forward_v4(packet: &mut [u8]) -> bool {
    let header = ipv4::header(Buffer::new(packet), 0);
    if let Ok(other) = Ipv4Packet::new_checked(&*packet)
        && other.version() == 4
        && other.header_len() >= 20
    {
        let header = header.expect("smoltcp accepts the packet");
        assert_eq!((header.header_len, header.total_len), (other.header_len().into(), other.total_len().into()));
        assert_eq!(header.fragment == ip::LATER_FRAGMENT, other.frag_offset() != 0);
    }
    let Some(header) = header else { return false };
    let before = sum(&[&packet[..ipv4::MIN_LEN]]);
    let is_delivered = deliver(packet, &header, false);
    let frame = Buffer::new(packet);
    if let ttl @ 2.. = frame.load(ipv4::TTL) {
        ipv4::decrement_ttl(frame, ttl);
    }
    ipv4::turn_into_reply(frame);
    assert_eq!(sum(&[&packet[..ipv4::MIN_LEN]]), before, "IPv4 header checksum");
    is_delivered
}

/// Translates a TCP or UDP packet, or answers an echo request or Neighbor Solicitation. Returns false for all others.
fn deliver(packet: &mut [u8], header: &ip::Header, v6: bool) -> bool {
    let (offset, protocol) = (header.header_len as usize, header.protocol);
    assert!(header.header_len <= header.total_len.min(ip::MAX_LEN));
    if header.fragment == ip::LATER_FRAGMENT || packet.len() < offset + transport::min_len(protocol) {
        return false;
    }
    let destination = if v6 { ipv6::DESTINATION.offset..ipv6::LEN } else { ipv4::DESTINATION.offset..ipv4::MIN_LEN };
    let transport_sum = |packet: &[u8]| sum(&[&packet[destination.clone()], &packet[offset..]]);
    let lacks_checksum = |packet: &[u8]| protocol == ip::UDP && packet[offset + 6..offset + 8] == [0, 0];
    let (before, lacked_checksum) = (transport_sum(packet), lacks_checksum(packet));
    let frame = Buffer::new(packet);
    let l4 = frame.part_at(offset);
    match protocol {
        ip::TCP | ip::UDP => {
            let to = transport::Target { addr: if v6 { POD_V6 } else { POD_V4 }, port: 8_080, client_port: 1_024 };
            transport::rewrite_target(frame, l4, v6, protocol, to);
        }
        ip::ICMP | ip::ICMPV6 if icmp::is_echo_request(l4, v6) => icmp::answer_echo(l4, v6),
        ip::ICMP | ip::ICMPV6 if icmp::is_error(l4.load(icmp::TYPE), v6) => {
            let quoted = frame.part_at(offset + icmp::LEN);
            return ip::header(quoted, v6, 0).is_some();
        }
        ip::ICMPV6 if v6 && l4.has(ndp::MIN_LEN) => {
            let Some(message) = ndp::parse(frame, l4, header) else { return false };
            let answer = advertisement(message.target, header.source);
            let pseudo_header = [0, 0, 0, ndp::ADVERTISEMENT_LEN as u8, 0, ip::ICMPV6];
            assert_eq!(sum(&[&answer[ipv6::SOURCE.offset..], &pseudo_header]), 0, "Neighbor Advertisement checksum");
            return true;
        }
        _ => return false,
    }
    assert_eq!(lacks_checksum(packet), lacked_checksum, "a UDP checksum of 0 means that there is none");
    assert!(lacked_checksum || transport_sum(packet) == before, "transport checksum");
    true
}

fn advertisement(target: Addr, requester: Addr) -> Vec<u8> {
    let mut packet = vec![0; ipv6::LEN + ndp::ADVERTISEMENT_LEN];
    ndp::write_advertisement(Buffer::new(&mut packet), target, requester, ethernet::Mac::new(OWN_MAC));
    packet
}

fn seeds() -> Vec<Vec<u8>> {
    let frame = |ether_type: u16, packet: &[u8]| [&OWN_MAC[..], &PEER_MAC, &ether_type.to_ne_bytes(), packet].concat();
    let v4 = |protocol: u8, payload: &[u8]| {
        let length = 20 + payload.len() as u8;
        let mut header = [0x45, 0, 0, length, 0, 0, 0, 0, 64, protocol, 0, 0, 192, 0, 2, 9, 192, 0, 2, 200];
        let check = checksum::of(&header);
        header[10..12].copy_from_slice(&check.to_ne_bytes());
        [&header, payload].concat()
    };
    let v6 = |next_header: u8, payload: &[u8]| {
        let header = [0x60, 0, 0, 0, 0, payload.len() as u8, next_header, 64];
        [&header[..], &POD_V6.octets(), &POD_V6.octets(), payload].concat()
    };
    let tcp = [4, 0, 0, 80, 0, 0, 0, 1, 0, 0, 0, 0, 0x50, transport::SYN, 1, 0, 1, 2, 0, 0];
    let udp = [4, 0, 0, 53, 0, 8, 1, 2];
    let options_and_fragment = [44, 0, 1, 4, 0, 0, 0, 0, ip::UDP, 0, 0, 1, 0, 0, 0, 7];
    let request = [&[0, 1, 8, 0, 6, 4, 0, 1][..], &PEER_MAC, &[192, 0, 2, 9], &[0; 6], &[192, 0, 2, 200]].concat();
    let probe = LivenessMessage { kind: liveness::YIELD_REQUEST, silence: 0, nonce: 7, vip: POD_V4, term: 3 };
    let probe = frames::write(Mac(PEER_MAC), Mac(OWN_MAC), &probe, PROBE_KEY);
    vec![
        frame(ethernet::ARP, &request),
        frame(ethernet::IPV4, &v4(ip::TCP, &tcp)),
        frame(ethernet::IPV4, &v4(ip::ICMP, &[8, 0, 1, 2, 0, 1, 0, 1])),
        frame(ethernet::IPV4, &v4(ip::ICMP, &[&[3, 4, 0, 0, 0, 0, 5, 0][..], &v4(ip::UDP, &udp)].concat())),
        frame(ethernet::IPV6, &v6(ip::TCP, &tcp)),
        frame(ethernet::IPV6, &v6(0, &[&options_and_fragment[..], &udp].concat())),
        frame(ethernet::IPV6, &advertisement(POD_V6, POD_V6)),
        frames::in_udp(&probe, [2_u16; 8].into(), [1_u16; 8].into(), 7_962),
        frames::in_udp(&probe, [192, 0, 2, 2].into(), [192, 0, 2, 1].into(), 7_962),
        probe,
    ]
}
