//! The IP header fields that the datapath needs, for both families.

use crate::abi::Addr;

/// Parsed by [`super::ipv4::header`] or [`super::ipv6::header`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    pub source: Addr,
    pub destination: Addr,
    /// Bytes of the whole packet, IP header included, as its length field says.
    pub total_len: u32,
    /// Bytes of the IP header with all options or extensions, that is, the offset of the L4 header.
    pub header_len: u32,
    /// The fragments' common identification, as loaded from the packet; 0 if not fragmented.
    pub id: u32,
    /// Protocol of the payload.
    pub protocol: u8,
    /// One of [`UNFRAGMENTED`], [`FIRST_FRAGMENT`], [`LATER_FRAGMENT`].
    pub fragment: u8,
}

/// Not fragmented.
pub const UNFRAGMENTED: u8 = 0;
/// The first fragment, which has the L4 header.
pub const FIRST_FRAGMENT: u8 = 1;
/// Any other fragment, which has no ports.
pub const LATER_FRAGMENT: u8 = 2;

/// IP protocol number of ICMP.
pub const ICMP: u8 = 1;
/// IP protocol number of TCP.
pub const TCP: u8 = 6;
/// IP protocol number of UDP.
pub const UDP: u8 = 17;
/// IP protocol number of ICMPv6.
pub const ICMPV6: u8 = 58;
/// IPv4 in IP (RFC 2003).
pub const IPV4_IN_IP: u8 = 4;
/// IPv6 in IP (RFC 2473).
pub const IPV6_IN_IP: u8 = 41;

/// Maximum length of the IP header, including options or extensions, that is parsed; a multiple of 4.
pub const MAX_LEN: u32 = 252;

/// TTL or hop limit of packets that announcer itself sends; the same as Linux's default.
pub const DEFAULT_TTL: u8 = 64;
