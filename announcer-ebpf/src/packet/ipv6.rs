//! The IPv6 header and extension headers (RFC 8200). All functions take a frame slice that starts at the IPv6 header.

use super::ip::{self, FIRST_FRAGMENT, Header, LATER_FRAGMENT, MAX_LEN, UNFRAGMENTED};
use super::{Field, Frame};
use crate::abi::Addr;

/// Length of the fixed IPv6 header in bytes.
pub const LEN: usize = 40;
/// The Payload Length field.
pub const PAYLOAD_LEN: Field<u16> = Field::at(4);
/// The Next Header field.
pub const NEXT_HEADER: Field<u8> = Field::at(6);
/// The hop limit.
pub const HOP_LIMIT: Field<u8> = Field::at(7);
/// The source address; the destination follows it.
pub const SOURCE: Field<Addr> = Field::at(8);
/// The destination address.
pub const DESTINATION: Field<Addr> = Field::at(24);

const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const DESTINATION_OPTIONS: u8 = 60;

/// Maximum number of extension headers to parse. RFC 8200 4.1 lists six that can precede the L4 header.
const MAX_EXTENSIONS: u32 = 6;

/// Mask of the Fragment Offset field in the IPv6 Fragment header, in network byte order.
const FRAGMENT_OFFSET: u16 = 0xFFF8_u16.to_be();
/// The M (more fragments) flag, in network byte order.
const MORE_FRAGMENTS: u16 = 1_u16.to_be();

/// Returns whether a Next Header value is one of the extension headers that [`header`] skips. If a parsed header's
/// protocol is one, the packet has more of them than the parser's limit, or is a later fragment.
#[inline(always)]
#[must_use]
pub const fn is_extension(next_header: u8) -> bool {
    matches!(next_header, HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION_OPTIONS)
}

/// Parses the header and its extensions. `None` if this is not IPv6, is truncated, or has unreasonably long extensions.
///
/// `big_tcp_len` is the packet length to use if the length field is 0 (Linux BIG TCP), or 0.
#[inline(always)]
pub fn header(ip: impl Frame, big_tcp_len: u32) -> Option<Header> {
    if !ip.has(LEN) {
        return None;
    }
    let (first_byte, payload_len, next_header) = (ip.load(ip::FIRST_BYTE), ip.load(PAYLOAD_LEN), ip.load(NEXT_HEADER));
    let (source, destination) = (ip.load(SOURCE), ip.load(DESTINATION));
    if first_byte >> 4 != 6 {
        return None;
    }
    let total_len = if payload_len == 0 && big_tcp_len != 0 {
        big_tcp_len
    } else {
        LEN as u32 + u32::from(u16::from_be(payload_len))
    };
    let mut header = Header {
        source,
        destination,
        total_len,
        header_len: LEN as u32,
        id: 0,
        protocol: next_header,
        fragment: UNFRAGMENTED,
    };
    for _ in 0..MAX_EXTENSIONS {
        let is_fragment = header.protocol == FRAGMENT;
        // With `is_extension` here, Linux 6.1 verifies twice as many instructions in the egress program.
        if !is_fragment && !matches!(header.protocol, HOP_BY_HOP | ROUTING | DESTINATION_OPTIONS) {
            break;
        }
        let extension = ip.part_at(header.header_len as usize);
        if !extension.has(8) {
            return None;
        }
        header.protocol = extension.read(0);
        if is_fragment {
            let offset_and_flags: u16 = extension.read(2);
            header.id = extension.read(4);
            header.header_len += 8;
            if offset_and_flags & FRAGMENT_OFFSET != 0 {
                header.fragment = LATER_FRAGMENT;
                break;
            }
            // A fragment without an offset and without more fragments is a whole packet (RFC 6946).
            header.fragment = if offset_and_flags & MORE_FRAGMENTS != 0 { FIRST_FRAGMENT } else { UNFRAGMENTED };
        } else {
            header.header_len += 8 + u32::from(extension.read::<u8>(1)) * 8;
        }
        if header.header_len > MAX_LEN {
            return None;
        }
    }
    // A later fragment ends the loop before its length is checked.
    if header.header_len > total_len || header.header_len > MAX_LEN { None } else { Some(header) }
}

/// Writes an IPv6 header without extension headers, for a `protocol` payload of `len` bytes.
#[inline(always)]
pub fn write(ip: impl Frame, source: Addr, destination: Addr, protocol: u8, len: u32) {
    ip.write(0, u32::from_ne_bytes([0x60, 0, 0, 0]));
    ip.store(PAYLOAD_LEN, (len as u16).to_be());
    ip.write(NEXT_HEADER.offset, u16::from_ne_bytes([protocol, ip::DEFAULT_TTL]));
    ip.store(SOURCE, source);
    ip.store(DESTINATION, destination);
}

/// Turns an IPv6 header into that of a reply: swaps the source and destination addresses, which does not change any
/// checksum, and resets the hop limit to the default.
#[inline(always)]
pub fn turn_into_reply(ip: impl Frame) {
    ip::swap_addresses(ip, true);
    ip.store(HOP_LIMIT, ip::DEFAULT_TTL);
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::packet::buffer::Buffer;
    use crate::packet::ip::{TCP, UDP};

    /// Returns a packet with these extension headers and `rest` more bytes.
    fn packet(next: u8, extensions: &[&[u8]], rest: usize) -> Vec<u8> {
        let mut bytes = vec![0x60, 0, 0, 0, 0, 0, next, 64];
        bytes.extend("2001:db8::7".parse::<core::net::Ipv6Addr>().unwrap().octets());
        bytes.extend("2001:db8::222".parse::<core::net::Ipv6Addr>().unwrap().octets());
        extensions.iter().for_each(|extension| bytes.extend(*extension));
        bytes.resize(bytes.len() + rest, 0);
        let payload = (bytes.len() - LEN) as u16;
        bytes[PAYLOAD_LEN.offset..][..2].copy_from_slice(&payload.to_be_bytes());
        bytes
    }

    fn parsed(mut bytes: Vec<u8>) -> Option<Header> {
        header(Buffer::new(&mut bytes), 0)
    }

    #[test]
    fn parses_ipv6_header_without_extensions() {
        let header = parsed(packet(TCP, &[], 20)).unwrap();
        assert_eq!(
            (header.header_len, header.total_len, header.protocol, header.fragment),
            (40, 60, TCP, UNFRAGMENTED)
        );
        assert_eq!(header.source.ip().to_string(), "2001:db8::7");
        assert_eq!(header.destination.ip().to_string(), "2001:db8::222");
    }

    #[test]
    fn extension_headers_are_skipped_up_to_limit() {
        let options = [DESTINATION_OPTIONS, 0, 1, 4, 0, 0, 0, 0];
        let last = [UDP, 1, 1, 12, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let header = parsed(packet(HOP_BY_HOP, &[&options, &last], 8)).unwrap();
        assert_eq!((header.header_len, header.protocol), (64, UDP));
        let many = [&options[..]; 7];
        assert_eq!(parsed(packet(DESTINATION_OPTIONS, &many, 8)).unwrap().protocol, DESTINATION_OPTIONS);
        let mut long = vec![TCP, 31];
        long.resize(256, 0);
        assert_eq!(parsed(packet(ROUTING, &[&long], 20)), None, "the extension header is too long");
    }

    #[test]
    fn distinguishes_first_later_and_atomic_fragments() {
        let part = |place: u16| {
            let [a, b] = place.to_be_bytes();
            let header = parsed(packet(FRAGMENT, &[&[UDP, 0, a, b, 1, 2, 3, 4]], 16)).unwrap();
            assert_eq!((header.id.to_ne_bytes(), header.header_len, header.protocol), ([1, 2, 3, 4], 48, UDP));
            header.fragment
        };
        assert_eq!(
            (part(1), part(8 | 1), part(8), part(0)),
            (FIRST_FRAGMENT, LATER_FRAGMENT, LATER_FRAGMENT, UNFRAGMENTED)
        );
    }

    #[test]
    fn ipv6_header_round_trips_with_swapped_addresses() {
        let (from, to) = (Addr { high: 1, low: 2 }, Addr { high: 3, low: 4 });
        let mut bytes = vec![0xFF; 60];
        let ip = Buffer::new(&mut bytes);
        write(ip, from, to, TCP, 20);
        turn_into_reply(ip);
        let read = header(ip, 0);
        let header = Header {
            source: to,
            destination: from,
            total_len: 60,
            header_len: 40,
            id: 0,
            protocol: TCP,
            fragment: UNFRAGMENTED,
        };
        assert_eq!((read, bytes[HOP_LIMIT.offset]), (Some(header), 64));
    }

    #[test]
    fn wrong_version_or_truncated_packet_is_rejected() {
        let mut other = packet(TCP, &[], 20);
        other[0] = 0x40;
        assert_eq!(parsed(other), None);
        let mut short = packet(HOP_BY_HOP, &[&[TCP, 0, 1, 4, 0, 0, 0, 0]], 0);
        short.truncate(44);
        assert_eq!(parsed(short), None);
        let mut lying = packet(HOP_BY_HOP, &[&[TCP, 0, 1, 4, 0, 0, 0, 0]], 0);
        lying[5] = 4;
        assert_eq!(parsed(lying), None);
        assert_eq!(parsed(vec![0x60; 39]), None);
    }
}
