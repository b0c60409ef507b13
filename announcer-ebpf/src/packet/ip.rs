//! The IP header fields that the datapath needs, for both families.

use super::{Field, Frame, ethernet, ipv4, ipv6};
use crate::abi::Addr;

/// The byte that holds the version and, in IPv4, the header length.
pub const FIRST_BYTE: Field<u8> = Field::at(0);

/// An IP header, as parsed by [`super::ipv4::header`] or [`super::ipv6::header`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    pub source: Addr,
    pub destination: Addr,
    /// Total packet length in bytes, including the IP header, according to the length field.
    pub total_len: u32,
    /// Length of the IP header in bytes, including options or extension headers. This is the offset of the L4 header.
    pub header_len: u32,
    /// The fragment Identification field in network byte order, or 0 if the packet is not fragmented.
    pub id: u32,
    /// Protocol of the payload.
    pub protocol: u8,
    /// One of [`UNFRAGMENTED`], [`FIRST_FRAGMENT`], [`LATER_FRAGMENT`].
    pub fragment: u8,
}

/// The packet is not fragmented.
pub const UNFRAGMENTED: u8 = 0;
/// The first fragment, which has the L4 header.
pub const FIRST_FRAGMENT: u8 = 1;
/// A non-initial fragment, which has no L4 header.
pub const LATER_FRAGMENT: u8 = 2;

/// IP protocol number of ICMP.
pub const ICMP: u8 = 1;
/// IP protocol number of TCP.
pub const TCP: u8 = 6;
/// IP protocol number of UDP.
pub const UDP: u8 = 17;
/// IP protocol number of ICMPv6.
pub const ICMPV6: u8 = 58;
/// IP protocol number of encapsulated IPv4 (RFC 2003).
pub const IPV4_IN_IP: u8 = 4;
/// IP protocol number of encapsulated IPv6 (RFC 2473).
pub const IPV6_IN_IP: u8 = 41;

/// Maximum IP header length in bytes that the datapath parses, including options or extension headers. It is a multiple
/// of 4.
pub const MAX_LEN: u32 = 252;

/// TTL or hop limit of packets that announcer itself sends; the same as Linux's default.
pub const DEFAULT_TTL: u8 = 64;

/// Returns the length in bytes of a header without options or extensions.
#[inline(always)]
#[must_use]
pub const fn min_len(v6: bool) -> usize {
    if v6 { ipv6::LEN } else { ipv4::MIN_LEN }
}

/// Returns the field that holds the TTL or the hop limit.
#[inline(always)]
#[must_use]
pub const fn ttl_field(v6: bool) -> Field<u8> {
    if v6 { ipv6::HOP_LIMIT } else { ipv4::TTL }
}

/// Returns the protocol that directly follows the fixed header.
#[inline(always)]
pub fn protocol(ip: impl Frame, v6: bool) -> u8 {
    ip.load(if v6 { ipv6::NEXT_HEADER } else { ipv4::PROTOCOL })
}

/// Returns the protocol number of ICMP in an IP family.
#[inline(always)]
#[must_use]
pub const fn icmp(v6: bool) -> u8 {
    if v6 { ICMPV6 } else { ICMP }
}

/// Parses a header of either family; see [`ipv4::header`] and [`ipv6::header`].
#[inline(always)]
pub fn header(ip: impl Frame, v6: bool, big_tcp_len: u32) -> Option<Header> {
    if v6 { ipv6::header(ip, big_tcp_len) } else { ipv4::header(ip, big_tcp_len) }
}

/// Decrements the TTL or the hop limit, whose current value `ttl` must not be 0.
#[inline(always)]
pub fn decrement_ttl(ip: impl Frame, v6: bool, ttl: u8) {
    if v6 { ip.store(ipv6::HOP_LIMIT, ttl - 1) } else { ipv4::decrement_ttl(ip, ttl) }
}

/// Restores the first byte of a packet that another node has handed over; see [`ipv4::restore_first_byte`].
#[inline(always)]
pub fn restore_first_byte(ip: impl Frame, v6: bool, first_byte: u8) {
    if v6 { ip.store(FIRST_BYTE, first_byte) } else { ipv4::restore_first_byte(ip, first_byte) }
}

/// Swaps the source and destination addresses, which changes no checksum.
#[inline(always)]
pub fn swap_addresses(ip: impl Frame, v6: bool) {
    if v6 {
        let (source, destination) = (ip.load(ipv6::SOURCE), ip.load(ipv6::DESTINATION));
        ip.store(ipv6::SOURCE, destination);
        ip.store(ipv6::DESTINATION, source);
    } else {
        ip.write(ipv4::SOURCE.offset, ip.read::<u64>(ipv4::SOURCE.offset).rotate_left(32));
    }
}

/// Returns the source address.
#[inline(always)]
pub fn source(ip: impl Frame, v6: bool) -> Addr {
    if v6 { ip.load(ipv6::SOURCE) } else { Addr::v4(ip.load(ipv4::SOURCE)) }
}

/// Returns the destination address.
#[inline(always)]
pub fn destination(ip: impl Frame, v6: bool) -> Addr {
    if v6 { ip.load(ipv6::DESTINATION) } else { Addr::v4(ip.load(ipv4::DESTINATION)) }
}

/// Returns the destination address of the packet in an Ethernet frame, or `None` if the frame has another EtherType or
/// is too short.
#[inline(always)]
pub fn destination_in(frame: impl Frame) -> Option<Addr> {
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return None;
    }
    let ip = frame.part(ethernet::LEN);
    match frame.load(ethernet::ETHER_TYPE) {
        ethernet::IPV4 => Some(destination(ip, false)),
        ethernet::IPV6 if frame.has(ethernet::LEN + ipv6::LEN) => Some(destination(ip, true)),
        _ => None,
    }
}
