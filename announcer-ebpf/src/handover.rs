//! Handover: forwarding a packet that has no local flow entry (a flow miss) to another node that may have one.
//! [`crate::steering`] decides where the packet goes.

/// The wire format of handover packets, which a node forwards to another node when it has no entry for their flow.
///
/// These packets have a dedicated EtherType or, in a tunnel, a dedicated IP protocol number. Their IP version field
/// carries the address family and the state of the search for the flow's node ([`crate::steering::Route::state`]).
///
/// A coalesced (GRO or GSO) packet must be segmented before it reaches a cable, which is impossible with that EtherType
/// or protocol number. It travels in a UDP tunnel ([`wire::encode_coalesced`]) or in standard IP-in-IP
/// ([`wire::encode_in_version`]) instead.
pub mod wire {
    use crate::packet::ip;

    /// EtherType of a packet that is forwarded after a flow miss (IEEE 802 Local Experimental EtherType 1), in network
    /// byte order.
    pub const ETHER_TYPE_HANDOVER: u16 = 0x88B5_u16.to_be();
    /// EtherType of a forwarded packet for which no node has a flow entry. The receiving node must accept it as a new
    /// flow. The value is IEEE 802 Local Experimental EtherType 2, in network byte order.
    pub const ETHER_TYPE_NEW_FLOW: u16 = 0x88B6_u16.to_be();

    /// Returns whether announcer's nodes send frames with this EtherType to each other.
    #[inline(always)]
    #[must_use]
    pub const fn is_between_nodes(ether_type: u16) -> bool {
        ether_type == ETHER_TYPE_HANDOVER || ether_type == ETHER_TYPE_NEW_FLOW
    }

    /// The IP protocol number that replaces [`ETHER_TYPE_HANDOVER`] in a tunnel. It is reserved for experiments (RFC
    /// 3692 2.1).
    pub const PROTOCOL_HANDOVER: u8 = 253;
    /// The IP protocol number that replaces [`ETHER_TYPE_NEW_FLOW`] in a tunnel.
    pub const PROTOCOL_NEW_FLOW: u8 = 254;

    /// Returns whether tunnels between nodes use an IP protocol number: 4, 41, 253 or 254. The reserved number 255
    /// matches too.
    #[inline(always)]
    #[must_use]
    pub const fn is_tunnel_protocol(protocol: u8) -> bool {
        protocol == ip::IPV4_IN_IP || protocol == ip::IPV6_IN_IP || protocol >= PROTOCOL_HANDOVER
    }

    /// The inner protocol number of a liveness message in a UDP tunnel.
    pub const PROTOCOL_LIVENESS: u8 = 255;

    /// Encapsulation overhead of a UDP tunnel in bytes: IPv4 and UDP headers, [`TUNNEL_MARK`], the inner protocol
    /// number, and two zero bytes.
    pub const UDP_TUNNEL_LEN: usize = 32;
    /// Length of the same headers with IPv6, in bytes. Only liveness messages use them.
    pub const UDP_TUNNEL_V6_LEN: usize = 52;
    /// The TTL with which nodes send tunnel packets. A lower TTL means that the sender is not a node on this L2
    /// segment (GTSM, RFC 5082).
    ///
    /// The TTL check keeps pods from sending tunnel packets. A pod's datagram has its node's MAC address and often its
    /// node's IP address, but the node has routed it and therefore decremented its TTL.
    pub const TUNNEL_TTL: u8 = 255;
    /// The first payload byte of a UDP tunnel packet. It distinguishes tunnelled packets from datagrams between agents,
    /// which begin with a version number.
    pub const TUNNEL_MARK: u8 = 0xA4;
    /// The urgent pointer value (with URG clear) that identifies a TCP segment to a VIP as a liveness probe. Probes are
    /// sent in this form so that firewalls between the nodes treat them like client packets.
    pub const PROBE_IN_SEGMENT: u16 = u16::from_ne_bytes([TUNNEL_MARK, PROTOCOL_LIVENESS]);

    /// The third payload byte of the UDP reply to a probe in a TCP segment, if the probe's source was translated.
    pub const SOURCE_TRANSLATED: u8 = 1;

    /// Returns the Window field of a probe in a TCP segment, from which the receiver can tell whether the source was
    /// translated on the way. `ip` is the last 32 bits of the source IP, and all values are in network byte order.
    /// The result is never 0xFFFF, which disables the check.
    #[inline(always)]
    #[must_use]
    pub const fn source_digest(ip: u32, port: u16) -> u16 {
        (((ip >> 16) + (ip & 0xFFFF) + port as u32) % 0xFFFF) as u16
    }

    /// Encodes the address family (1 bit) and the state of the search for the flow's node (3 bits) into the Version
    /// field, the high nibble of an IP header's first byte. The low nibble is preserved.
    #[inline(always)]
    #[must_use]
    pub const fn encode_first_byte(first_byte: u8, v6: bool, search: u8) -> u8 {
        (v6 as u8) << 7 | (search & 7) << 4 | first_byte & 0x0F
    }

    /// Decodes the first byte of the IP header of a packet that was forwarded after a flow miss. Returns the original
    /// byte, whether the packet is IPv6, and the state of the search for the flow's node.
    #[inline(always)]
    #[must_use]
    pub const fn decode_first_byte(encoded: u8) -> (u8, bool, u8) {
        let v6 = encoded & 0x80 != 0;
        ((if v6 { 0x60 } else { 0x40 }) | encoded & 0x0F, v6, encoded >> 4 & 7)
    }

    /// The first of the 32 inner protocol numbers of coalesced handovers in a UDP tunnel.
    const PROTOCOL_COALESCED: u8 = 0x80;

    /// Returns the inner protocol number that carries a handover's `protocol` and the state in its `encoded` first
    /// byte. The IP header then stays valid, which a NIC needs in order to segment the packet.
    #[inline(always)]
    #[must_use]
    pub const fn encode_coalesced(protocol: u8, encoded: u8) -> u8 {
        PROTOCOL_COALESCED | ((protocol == PROTOCOL_NEW_FLOW) as u8) << 4 | encoded >> 4
    }

    /// Reverses [`encode_coalesced`], given the inner protocol number and the first byte of a packet from a UDP tunnel.
    /// Returns the arguments for any other protocol number.
    #[inline(always)]
    #[must_use]
    pub const fn decode_coalesced(protocol: u8, first_byte: u8) -> (u8, u8) {
        if protocol & 0xE0 != PROTOCOL_COALESCED {
            return (protocol, first_byte);
        }
        (if protocol & 0x10 == 0 { PROTOCOL_HANDOVER } else { PROTOCOL_NEW_FLOW }, protocol << 4 | first_byte & 0x0F)
    }

    /// Returns the first byte of a coalesced handover in standard IP-in-IP, whose protocol number gives only the
    /// family. The Version field carries the handover's `protocol` and the state in its `encoded` first byte. It is 8
    /// to 15 for [`PROTOCOL_HANDOVER`], and 0 to 3 for [`PROTOCOL_NEW_FLOW`], which never has the highest state bit.
    #[inline(always)]
    #[must_use]
    pub const fn encode_in_version(protocol: u8, encoded: u8) -> u8 {
        if protocol == PROTOCOL_HANDOVER { encoded | 0x80 } else { encoded & 0x3F }
    }

    /// Reverses [`encode_in_version`], given the outer protocol number and the first byte of the inner packet. Returns
    /// the arguments for any other packet.
    #[inline(always)]
    #[must_use]
    pub const fn decode_in_version(protocol: u8, first_byte: u8) -> (u8, u8) {
        let v6 = protocol == ip::IPV6_IN_IP;
        if (!v6 && protocol != ip::IPV4_IN_IP) || first_byte & 0xC0 == 0x40 {
            return (protocol, first_byte);
        }
        (
            if first_byte & 0x80 == 0 { PROTOCOL_NEW_FLOW } else { PROTOCOL_HANDOVER },
            (v6 as u8) << 7 | first_byte & 0x7F,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::wire::*;
    use crate::{packet::ip, steering::Route};

    #[test]
    fn coalesced_handover_state_round_trips_through_standard_ip_in_ip() {
        let searches = (0..8).map(|state| (PROTOCOL_HANDOVER, state));
        for (protocol, state) in searches.chain([0, Route::INCOMPLETE].map(|state| (PROTOCOL_NEW_FLOW, state))) {
            for (outer, original) in [(ip::IPV4_IN_IP, 0x45), (ip::IPV6_IN_IP, 0x6B)] {
                let encoded = encode_first_byte(original, outer == ip::IPV6_IN_IP, state);
                assert_eq!(decode_in_version(outer, encode_in_version(protocol, encoded)), (protocol, encoded));
                assert_eq!(decode_in_version(outer, original), (outer, original));
                assert_eq!(decode_in_version(protocol, encoded), (protocol, encoded));
            }
        }
    }

    #[test]
    fn coalesced_handover_state_round_trips_through_protocol_number() {
        for protocol in [PROTOCOL_HANDOVER, PROTOCOL_NEW_FLOW] {
            for encoded in 0..=u8::MAX {
                let (original, ..) = decode_first_byte(encoded);
                assert_eq!(decode_coalesced(encode_coalesced(protocol, encoded), original), (protocol, encoded));
                assert_eq!(decode_coalesced(protocol, encoded), (protocol, encoded));
            }
        }
    }

    #[test]
    fn node_to_node_forwarding_metadata_round_trips_through_ip_version_field() {
        assert_eq!((encode_first_byte(0x45, false, 3), decode_first_byte(0x35)), (0x35, (0x45, false, 3)));
        assert_eq!((encode_first_byte(0x6B, true, 7), decode_first_byte(0xFB)), (0xFB, (0x6B, true, 7)));
        assert_eq!(encode_first_byte(0x45, false, 12), 0x45, "never into the family bit");
    }
}
