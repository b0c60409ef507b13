//! The IPv4 header (RFC 791). All functions take a frame slice that starts at this header.

use super::ip::{self, DEFAULT_TTL, FIRST_BYTE, FIRST_FRAGMENT, Header, LATER_FRAGMENT, UNFRAGMENTED};
use super::{Field, Frame};
use crate::abi::Addr;
use crate::checksum;

/// Length in bytes of an IPv4 header without options.
pub const MIN_LEN: usize = 20;
/// The first byte of a header without options: version 4, and a length of five words.
pub const NO_OPTIONS: u8 = 0x45;
/// The Total Length field.
pub const TOTAL_LEN: Field<u16> = Field::at(2);
/// The Identification field.
const ID: Field<u16> = Field::at(4);
/// The source address; the destination follows it.
pub const SOURCE: Field<u32> = Field::at(12);
/// The destination address.
pub const DESTINATION: Field<u32> = Field::at(16);
/// The header's checksum.
pub const CHECKSUM: Field<u16> = Field::at(10);
/// The TTL; the protocol follows it.
pub const TTL: Field<u8> = Field::at(8);
/// The protocol.
pub const PROTOCOL: Field<u8> = Field::at(9);

/// Mask of the Fragment Offset field in the 16-bit word that it shares with the IPv4 flags, in network byte order.
pub const FRAGMENT_OFFSET: u16 = 0x1FFF_u16.to_be();
/// The More Fragments (MF) flag, in network byte order.
const MORE_FRAGMENTS: u16 = 0x2000_u16.to_be();
/// The Don't Fragment (DF) flag, in network byte order.
const DONT_FRAGMENT: u16 = 0x4000_u16.to_be();
/// The 16-bit word that holds the IPv4 flags and the Fragment Offset field.
pub const FLAGS: Field<u16> = Field::at(6);
/// Mask of the More Fragments flag and the Fragment Offset field, in network byte order. All of these bits are 0 in an
/// unfragmented packet.
const FRAGMENT_BITS: u16 = FRAGMENT_OFFSET | MORE_FRAGMENTS;

/// Parses the header. `None` if this is not IPv4 or its lengths are inconsistent.
///
/// `big_tcp_len` is the packet length to use if the length field is 0 (Linux BIG TCP), or 0.
#[inline(always)]
pub fn header(ip: impl Frame, big_tcp_len: u32) -> Option<Header> {
    if !ip.has(MIN_LEN) {
        return None;
    }
    let (first_byte, total_len) = (ip.load(FIRST_BYTE), ip.load(TOTAL_LEN));
    let (id, flags, protocol) = (ip.load(ID), ip.load(FLAGS), ip.load(PROTOCOL));
    let (source, destination) = (ip.load(SOURCE), ip.load(DESTINATION));
    // 0x45 to 0x4F: checks the version and the minimum length with one comparison.
    if first_byte.wrapping_sub(0x45) > 0x0A {
        return None;
    }
    let header_len = u32::from(first_byte & 0x0F) * 4;
    let total_len = if total_len == 0 { big_tcp_len } else { u32::from(u16::from_be(total_len)) };
    if total_len < header_len {
        return None;
    }
    let (fragment, id) = match (flags & FRAGMENT_OFFSET, flags & MORE_FRAGMENTS) {
        (0, 0) => (UNFRAGMENTED, 0),
        (0, _) => (FIRST_FRAGMENT, id),
        _ => (LATER_FRAGMENT, id),
    };
    let (source, destination) = (Addr::v4(source), Addr::v4(destination));
    Some(Header { source, destination, total_len, header_len, id: u32::from(id), protocol, fragment })
}

/// Returns whether the packet must not be fragmented. If it is too big, its sender must get an ICMP error.
#[inline(always)]
pub fn has_dont_fragment(ip: impl Frame) -> bool {
    ip.load(FLAGS) & DONT_FRAGMENT != 0
}

/// Returns whether the header has no options and the packet is not a fragment.
#[inline(always)]
pub fn is_plain(ip: impl Frame) -> bool {
    ip.load(FIRST_BYTE) == NO_OPTIONS && ip.load(FLAGS) & FRAGMENT_BITS == 0
}

/// Decrements the TTL, which must not be 0, and updates the checksum.
#[inline(always)]
pub fn decrement_ttl(ip: impl Frame, ttl: u8) {
    ip.store(TTL, ttl.wrapping_sub(1));
    ip.store(CHECKSUM, checksum::ttl_decremented(ip.load(CHECKSUM)));
}

/// Writes an IPv4 header with the DF flag and no options, for a `protocol` payload of `len` bytes.
#[inline(always)]
pub fn write(ip: impl Frame, source: u32, destination: u32, (ttl, protocol): (u8, u8), len: u32) {
    let total = ((MIN_LEN as u32 + len) as u16).to_be();
    let first = u32::from_ne_bytes([0x45, 0, 0, 0]) | (total as u32) << 16;
    let second = (DONT_FRAGMENT as u32) << 16;
    let ttl = u16::from_ne_bytes([ttl, protocol]);
    let sum = first as u64 + second as u64 + ttl as u64 + source as u64 + destination as u64;
    ip.write(0, first);
    ip.write(4, second);
    ip.write(TTL.offset, ttl);
    ip.store(CHECKSUM, checksum::complete(sum));
    ip.store(SOURCE, source);
    ip.store(DESTINATION, destination);
}

/// Turns an IPv4 header into that of a reply: swaps the source and destination addresses, resets the TTL to the
/// default, and updates the checksum.
#[inline(always)]
pub fn turn_into_reply(ip: impl Frame) {
    ip::swap_addresses(ip, false);
    // TTL and protocol are one word of the checksum.
    let [old_ttl, protocol]: [u8; 2] = ip.read(TTL.offset);
    let (old, new) = (u16::from_ne_bytes([old_ttl, protocol]), u16::from_ne_bytes([DEFAULT_TTL, protocol]));
    ip.store(TTL, DEFAULT_TTL);
    ip.store(CHECKSUM, checksum::update16(ip.load(CHECKSUM), old, new));
}

/// Restores the version/IHL byte, which a node overwrites when it forwards a packet for which it has no flow entry.
///
/// If the kernel or a NIC segmented a GRO packet in transit, it computed the header checksum from the overwritten byte.
/// In that case, this function also corrects the checksum. Only headers without IP options need this correction,
/// because GRO packets have no options.
#[inline(always)]
pub fn restore_first_byte(ip: impl Frame, first_byte: u8) {
    let old: [u8; 2] = ip.read(0);
    let words: [u32; 5] = [ip.read(0), ip.read(4), ip.read(8), ip.load(SOURCE), ip.load(DESTINATION)];
    let sum = words[0] as u64 + words[1] as u64 + words[2] as u64 + words[3] as u64 + words[4] as u64;
    ip.store(FIRST_BYTE, first_byte);
    if first_byte == NO_OPTIONS && checksum::complete(sum) == 0 {
        let (old, new) = (u16::from_ne_bytes(old), u16::from_ne_bytes([first_byte, old[1]]));
        ip.store(CHECKSUM, checksum::update16(ip.load(CHECKSUM), old, new));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::packet::buffer::Buffer;
    use crate::packet::ip::TCP;

    fn packet() -> [u8; 20] {
        let mut bytes = [0x45, 0, 0, 40, 0x12, 0x34, 0x40, 0, 64, 6, 0, 0, 192, 168, 1, 7, 10, 25, 150, 222];
        let check = checksum::of(&bytes).to_ne_bytes();
        bytes[10..12].copy_from_slice(&check);
        bytes
    }

    fn parsed(mut bytes: [u8; 20]) -> Option<Header> {
        header(Buffer::new(&mut bytes), 0)
    }

    #[test]
    fn parses_ipv4_header_without_options() {
        let header = parsed(packet()).unwrap();
        assert_eq!(
            (header.header_len, header.total_len, header.fragment, header.protocol),
            (20, 40, UNFRAGMENTED, TCP)
        );
        assert_eq!(header.source.ip().to_string(), "192.168.1.7");
        assert_eq!(header.destination.ip().to_string(), "10.25.150.222");
    }

    #[test]
    fn header_length_includes_options() {
        let mut bytes = packet();
        bytes[0] = 0x4F;
        bytes[3] = 60;
        assert_eq!(parsed(bytes).unwrap().header_len, 60);
    }

    #[test]
    fn fragments_are_classified_by_offset_and_mf_flag_only() {
        let parts = [
            ([0x40, 0], UNFRAGMENTED),
            ([0x80, 0], UNFRAGMENTED),
            ([0x20, 0], FIRST_FRAGMENT),
            ([0x20, 1], LATER_FRAGMENT),
            ([0x1F, 0xFF], LATER_FRAGMENT),
        ];
        for (flags, part) in parts {
            let mut bytes = packet();
            bytes[6..8].copy_from_slice(&flags);
            assert_eq!(parsed(bytes).unwrap().fragment, part, "{flags:?}");
        }
    }

    #[test]
    fn ipv4_header_with_wrong_version_or_invalid_lengths_is_rejected() {
        for (at, value) in [(0, 0x44), (0, 0x60), (0, 0x35), (0, 0x55), (3, 19)] {
            let mut bytes = packet();
            bytes[at] = value;
            assert_eq!(parsed(bytes), None, "byte {at} = {value:#x}");
        }
    }

    #[test]
    fn ipv4_checksum_is_valid_after_forwarding_metadata_is_removed_from_header() {
        for made_over_mark in [false, true] {
            let mut bytes = packet();
            bytes[0] = 0x25;
            if made_over_mark {
                bytes[10..12].fill(0);
                let check = checksum::of(&bytes).to_ne_bytes();
                bytes[10..12].copy_from_slice(&check);
            }
            restore_first_byte(Buffer::new(&mut bytes), 0x45);
            assert_eq!(bytes, packet(), "checksum computed over the encoded byte: {made_over_mark}");
        }
    }

    #[test]
    fn removing_forwarding_metadata_does_not_repair_corrupt_ipv4_checksum() {
        let mut bytes = packet();
        (bytes[0], bytes[10]) = (0x25, bytes[10] ^ 0x10);
        restore_first_byte(Buffer::new(&mut bytes), 0x45);
        assert_ne!(checksum::of(&bytes), 0);
    }

    #[test]
    fn checksum_stays_valid_after_ttl_decrement_and_address_swap() {
        for from in 2..=255 {
            let mut bytes = packet();
            bytes[8] = from;
            bytes[10..12].fill(0);
            let check = checksum::of(&bytes).to_ne_bytes();
            bytes[10..12].copy_from_slice(&check);
            let ip = Buffer::new(&mut bytes);
            decrement_ttl(ip, ip.load(TTL));
            assert_eq!(ip.load(TTL), from - 1);
            assert_eq!(checksum::of(&bytes), 0);
            turn_into_reply(Buffer::new(&mut bytes));
            assert_eq!((bytes[8], checksum::of(&bytes)), (64, 0));
            assert_eq!((&bytes[12..16], &bytes[16..]), (&[10, 25, 150, 222][..], &[192, 168, 1, 7][..]));
        }
    }

    #[test]
    fn ipv4_header_round_trips_with_valid_checksum() {
        let mut bytes = [0xFF; 20];
        let (from, to) = (u32::from_ne_bytes([192, 168, 1, 7]), u32::from_ne_bytes([10, 25, 150, 222]));
        write(Buffer::new(&mut bytes), from, to, (DEFAULT_TTL, TCP), 1_000);
        let header = parsed(bytes).unwrap();
        assert_eq!((header.source, header.destination), (Addr::v4(from), Addr::v4(to)));
        assert_eq!((header.total_len, header.protocol, header.fragment, bytes[8]), (1_020, TCP, UNFRAGMENTED, 64));
        assert_eq!((checksum::of(&bytes), &bytes[4..8]), (0, &[0, 0, 0x40, 0][..]));
    }
}
