//! Neighbor Discovery for IPv6 (RFC 4861). `ip` is the part of the frame that begins with the IPv6 header, `message`
//! the part that begins with the ICMPv6 header.

use super::ethernet::Mac;
use super::{Field, Frame, icmp, ip, ipv6};
use crate::abi::Addr;
use crate::checksum;

/// Length in bytes of an NDP message without options.
pub const MIN_LEN: usize = 24;
/// Length in bytes of a Neighbor Advertisement with a Target Link-Layer Address option.
pub const ADVERTISEMENT_LEN: usize = 32;

const SOLICITATION: u16 = u16::from_ne_bytes([135, 0]);
const ADVERTISEMENT: u16 = u16::from_ne_bytes([136, 0]);
const FLAGS: Field<u32> = Field::at(4);
/// The Target Address field.
pub const TARGET: Field<Addr> = Field::at(8);
const OPTIONS: usize = 24;

const SOLICITED: u32 = u32::from_ne_bytes([0x40, 0, 0, 0]);
const OVERRIDE: u32 = u32::from_ne_bytes([0x20, 0, 0, 0]);
/// Type and length of the Target Link-Layer Address option (type 2, 8 bytes).
const TARGET_MAC: u16 = u16::from_ne_bytes([2, 1]);

/// The hop limit of all NDP messages. Hosts accept no other value, because 255 proves that no router has forwarded the
/// message (RFC 4861 7.1).
const HOP_LIMIT: u8 = 255;

/// The link-local all-nodes multicast address, `ff02::1`.
pub const ALL_NODES: Addr =
    Addr { high: u64::from_ne_bytes([0xFF, 2, 0, 0, 0, 0, 0, 0]), low: u64::from_ne_bytes([0, 0, 0, 0, 0, 0, 0, 1]) };
/// The MAC of [`ALL_NODES`].
pub const ALL_NODES_MAC: Mac = Mac::new([0x33, 0x33, 0, 0, 0, 1]);

/// Maximum accepted length of an NDP message in bytes, enough for five 8-byte options. Hosts send at most two. The
/// limit bounds the checksum loop.
const MAX_LEN: u32 = 64;

/// A parsed Neighbor Solicitation or Neighbor Advertisement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NdpMessage {
    pub is_solicitation: bool,
    pub target: Addr,
}

/// Parses a message. `None` for other messages, and for those that hosts must ignore (wrong hop limit, code, checksum
/// or length). `message` must have at least [`MIN_LEN`] bytes.
#[inline(always)]
pub fn parse<F: Frame>(ip: F, message: F, header: &ip::Header) -> Option<NdpMessage> {
    let (kind, hop_limit, target) = (message.load(icmp::TYPE_AND_CODE), ip.load(ipv6::HOP_LIMIT), message.load(TARGET));
    let len = header.total_len.wrapping_sub(header.header_len);
    if (kind != SOLICITATION && kind != ADVERTISEMENT) || hop_limit != HOP_LIMIT || len < MIN_LEN as u32 {
        return None;
    }
    let pseudo = checksum::pseudo_header(header.source, header.destination, ip::ICMPV6, len);
    let mut sum = u64::from(pseudo);
    // The length of each option is a multiple of 8 bytes.
    let mut offset = 0;
    while offset < MAX_LEN && offset < len {
        let words = message.part_at(offset as usize);
        if !words.has(8) {
            return None;
        }
        sum += u64::from(words.read::<u32>(0)) + u64::from(words.read::<u32>(4));
        offset += 8;
    }
    if offset != len || checksum::complete(sum) != 0 {
        return None;
    }
    Some(NdpMessage { is_solicitation: kind == SOLICITATION, target })
}

/// Overwrites a solicitation with an advertisement that maps `target` to `mac`. Duplicate address detection sends
/// solicitations from the unspecified address (RFC 4862 5.4); the reply then goes to all nodes.
#[inline(always)]
pub fn write_advertisement(ip: impl Frame, target: Addr, requester: Addr, mac: Mac) {
    let solicited = !requester.is_unspecified();
    let to = if solicited { requester } else { ALL_NODES };
    ipv6::write(ip, target, to, ip::ICMPV6, ADVERTISEMENT_LEN as u32);
    ip.store(ipv6::HOP_LIMIT, HOP_LIMIT);
    let message = ip.part(ipv6::LEN);
    message.store(icmp::TYPE_AND_CODE, ADVERTISEMENT);
    message.store(icmp::CHECKSUM, 0_u16);
    message.store(FLAGS, if solicited { SOLICITED | OVERRIDE } else { OVERRIDE });
    message.store(TARGET, target);
    message.write(OPTIONS, TARGET_MAC);
    mac.store(message, OPTIONS + 2);
    let mut sum = u64::from(checksum::pseudo_header(target, to, ip::ICMPV6, ADVERTISEMENT_LEN as u32));
    let mut offset = 0;
    while offset < ADVERTISEMENT_LEN {
        sum += u64::from(message.read::<u32>(offset));
        offset += 4;
    }
    message.store(icmp::CHECKSUM, checksum::complete(sum));
}

#[cfg(test)]
mod tests {
    use core::net::Ipv6Addr;

    use etherparse::{IpNumber, Ipv6Header};

    use super::*;
    use crate::packet::buffer::Buffer;

    fn solicitation(source: &str, options: &[u8]) -> Vec<u8> {
        let (source, target): (Ipv6Addr, Ipv6Addr) = (source.parse().unwrap(), "2001:db8::222".parse().unwrap());
        let destination: Ipv6Addr = "ff02::1:ff00:222".parse().unwrap();
        let mut message = vec![135, 0, 0, 0, 0, 0, 0, 0];
        message.extend(target.octets());
        message.extend(options);
        let header = Ipv6Header {
            payload_length: message.len() as u16,
            next_header: IpNumber::IPV6_ICMP,
            hop_limit: 255,
            source: source.octets(),
            destination: destination.octets(),
            ..Ipv6Header::default()
        };
        let mut covered = [source.octets(), destination.octets()].concat();
        covered.extend([0, 0, 0, message.len() as u8, 0, 0, 0, 58]);
        covered.extend(&message);
        message[2..4].copy_from_slice(&checksum::of(&covered).to_ne_bytes());
        let mut bytes = header.to_bytes().to_vec();
        bytes.extend(message);
        bytes
    }

    fn read(mut bytes: Vec<u8>) -> Option<NdpMessage> {
        let ip = Buffer::new(&mut bytes);
        let header = ipv6::header(ip, 0).unwrap();
        parse(ip, ip.part(40), &header)
    }

    #[test]
    fn parses_solicitations_with_and_without_options() {
        for options in [&[][..], &[1, 1, 2, 0, 0, 0, 0, 7], &[14, 1, 1, 2, 3, 4, 5, 6, 1, 1, 2, 0, 0, 0, 0, 7]] {
            let message = read(solicitation("fe80::7", options)).unwrap();
            assert!(message.is_solicitation);
            assert_eq!(message.target.ip().to_string(), "2001:db8::222");
        }
    }

    #[test]
    fn invalid_solicitations_are_rejected() {
        let good = solicitation("fe80::7", &[1, 1, 2, 0, 0, 0, 0, 7]);
        // Hop limit, code, checksum, another message.
        for (at, value) in [(7, 254), (41, 1), (42, 0), (43, 0xFF), (40, 133)] {
            let mut bytes = good.clone();
            if bytes[at] == value {
                bytes[at] ^= 1;
            } else {
                bytes[at] = value;
            }
            assert_eq!(read(bytes), None, "byte {at}");
        }
        assert_eq!(read(solicitation("fe80::7", &[14, 1, 1, 2])), None, "truncated option");
        assert_eq!(read(solicitation("fe80::7", &[0; 48])), None, "too many options");
    }

    #[test]
    fn neighbor_advertisement_has_target_mac_and_valid_checksum() {
        let mac = Mac::new([2, 0, 0, 0, 0, 9]);
        let target = Addr::from("2001:db8::222".parse::<Ipv6Addr>().unwrap());
        for (from, to, flags) in [("fe80::7", "fe80::7", 0x60), ("::", "ff02::1", 0x20)] {
            let mut bytes = vec![0; 72];
            let ip = Buffer::new(&mut bytes);
            write_advertisement(ip, target, Addr::from(from.parse::<Ipv6Addr>().unwrap()), mac);
            let read = parse(ip, ip.part(40), &ipv6::header(ip, 0).unwrap());
            assert_eq!(read, Some(NdpMessage { is_solicitation: false, target }));
            let header = Ipv6Header::from_slice(&bytes).unwrap().0;
            assert_eq!(Ipv6Addr::from(header.destination), to.parse::<Ipv6Addr>().unwrap());
            assert_eq!((header.hop_limit, bytes[44], &bytes[64..]), (255, flags, &[2, 1, 2, 0, 0, 0, 0, 9][..]));
        }
    }
}
