//! ARP for IPv4 over Ethernet (RFC 826, RFC 5227). All functions take a frame slice that starts at the ARP header.

use super::ethernet::Mac;
use super::{Field, Frame};

/// Length of an ARP message in bytes.
pub const LEN: usize = 28;

/// Hardware type Ethernet, protocol type IPv4, address lengths 6 and 4, in network byte order.
const ETHERNET_IPV4: [u8; 6] = [0, 1, 8, 0, 6, 4];
const REQUEST: u16 = 1_u16.to_be();
const REPLY: u16 = 2_u16.to_be();
const OPERATION: Field<u16> = Field::at(6);
const SENDER_MAC: usize = 8;
const SENDER: Field<u32> = Field::at(14);
const TARGET_MAC: usize = 18;
const TARGET: Field<u32> = Field::at(24);

/// A parsed ARP request or reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArpMessage {
    pub is_request: bool,
    pub sender_mac: Mac,
    /// The sender IP address in network byte order. It is 0 in an ARP probe (RFC 5227).
    pub sender: u32,
    /// The target IP address in network byte order.
    pub target: u32,
}

impl ArpMessage {
    /// Returns whether this is a request that must be answered. A gratuitous ARP request announces the sender's own
    /// address and is never answered.
    #[inline(always)]
    #[must_use]
    pub const fn wants_reply(&self) -> bool {
        self.is_request && self.sender != self.target
    }
}

/// Parses a message. `None` for other hardware types, protocol types or operations.
#[inline(always)]
pub fn parse(arp: impl Frame) -> Option<ArpMessage> {
    let operation: u16 = arp.load(OPERATION);
    if Mac::load(arp, 0) != Mac::new(ETHERNET_IPV4) || (operation != REQUEST && operation != REPLY) {
        return None;
    }
    Some(ArpMessage {
        is_request: operation == REQUEST,
        sender_mac: Mac::load(arp, SENDER_MAC),
        sender: arp.load(SENDER),
        target: arp.load(TARGET),
    })
}

/// Turns a request into a reply that maps the requested address to `mac`. In the reply to a probe, the target address
/// is 0 like the probe's sender address.
#[inline(always)]
pub fn write_reply(arp: impl Frame, request: ArpMessage, mac: Mac) {
    arp.store(OPERATION, REPLY);
    mac.store(arp, SENDER_MAC);
    arp.store(SENDER, request.target);
    request.sender_mac.store(arp, TARGET_MAC);
    arp.store(TARGET, request.sender);
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::packet::buffer::Buffer;

    const REQUEST_BYTES: [u8; 28] =
        [0, 1, 8, 0, 6, 4, 0, 1, 2, 0, 0, 0, 0, 7, 192, 168, 1, 7, 0, 0, 0, 0, 0, 0, 192, 168, 1, 222];

    fn parsed(mut bytes: [u8; 28]) -> Option<ArpMessage> {
        parse(Buffer::new(&mut bytes))
    }

    #[test]
    fn arp_reply_contains_given_mac() {
        let mut bytes = REQUEST_BYTES;
        let asked = parsed(bytes).unwrap();
        assert!(asked.wants_reply());
        write_reply(Buffer::new(&mut bytes), asked, Mac::new([2, 0, 0, 0, 0, 9]));
        let expected = [0, 1, 8, 0, 6, 4, 0, 2, 2, 0, 0, 0, 0, 9, 192, 168, 1, 222, 2, 0, 0, 0, 0, 7, 192, 168, 1, 7];
        assert_eq!(bytes, expected);
        assert!(!parsed(bytes).unwrap().wants_reply(), "a reply must not be answered");
    }

    #[test]
    fn arp_probe_needs_reply_but_gratuitous_arp_does_not() {
        let mut probe = REQUEST_BYTES;
        probe[14..18].fill(0);
        assert!(parsed(probe).unwrap().wants_reply());
        let mut announcement = REQUEST_BYTES;
        announcement[14..18].copy_from_slice(&[192, 168, 1, 222]);
        assert!(!parsed(announcement).unwrap().wants_reply());
    }

    #[test]
    fn arp_with_unsupported_hardware_type_protocol_or_operation_is_rejected() {
        for (at, value) in [(1, 6), (2, 0x86), (4, 8), (5, 16), (7, 3), (6, 1)] {
            let mut bytes = REQUEST_BYTES;
            bytes[at] = value;
            assert_eq!(parsed(bytes), None, "byte {at} = {value}");
        }
    }
}
