//! The IP header fields that the datapath needs, for both families.

use crate::abi::Addr;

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
