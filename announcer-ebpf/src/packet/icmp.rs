//! ICMP and ICMPv6 echo and error messages (RFC 792, RFC 4443). All functions take a frame slice that starts at the
//! ICMP header.

use super::{Field, Frame};
use crate::checksum;

/// Length of the ICMP header in bytes.
pub const LEN: usize = 8;
/// The message type.
pub const TYPE: Field<u8> = Field::at(0);
/// The message type and the code.
pub const TYPE_AND_CODE: Field<u16> = Field::at(0);
/// The last four bytes of the header, whose meaning depends on the type.
pub const REST: Field<u32> = Field::at(4);
/// The checksum.
pub const CHECKSUM: Field<u16> = Field::at(2);

/// Returns the type and code of an echo request and of an echo reply, each as one word in network byte order.
const fn echo(v6: bool) -> (u16, u16) {
    if v6 { (u16::from_ne_bytes([128, 0]), u16::from_ne_bytes([129, 0])) } else { (u16::from_ne_bytes([8, 0]), 0) }
}

/// Returns whether this is an echo request.
#[inline(always)]
pub fn is_echo_request(icmp: impl Frame, v6: bool) -> bool {
    icmp.load(TYPE_AND_CODE) == echo(v6).0
}

/// Turns an echo request into its reply. The checksum is updated incrementally, so a corrupt request produces a reply
/// with an invalid checksum.
#[inline(always)]
pub fn answer_echo(icmp: impl Frame, v6: bool) {
    let (request, reply) = echo(v6);
    icmp.store(TYPE_AND_CODE, reply);
    let check = checksum::update16(icmp.load(CHECKSUM), request, reply);
    // In one's complement 0 and 0xFFFF are the same sum, and the update cannot tell which is right. 0xFFFF is valid
    // for every message, 0 is not if the message is all zeros.
    icmp.store(CHECKSUM, if check == 0 { u16::MAX } else { check });
}

/// Returns whether messages of this type are errors that quote a packet. In IPv4 these are unreachable, source quench,
/// time exceeded and parameter problem; redirects are left to the kernel. In IPv6 all types below 128 are errors.
#[inline(always)]
#[must_use]
pub const fn is_error(kind: u8, v6: bool) -> bool {
    if v6 { kind >= 1 && kind < 128 } else { matches!(kind, 3 | 4 | 11 | 12) }
}

/// The header of an ICMP error that announcer sends, in network byte order. `rest` is the last four header bytes, which
/// hold the MTU in a "packet too big" error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Error {
    pub type_and_code: u16,
    pub rest: u32,
}

impl Error {
    /// Returns a "port unreachable" error, or "protocol unreachable" for protocols other than TCP and UDP.
    #[inline(always)]
    #[must_use]
    pub const fn unreachable(v6: bool, has_ports: bool) -> Self {
        let type_and_code = match (v6, has_ports) {
            (false, true) => [3, 3],
            (false, false) => [3, 2],
            (true, true) => [1, 4],
            // RFC 4443 3.4: unrecognized next header.
            (true, false) => [4, 1],
        };
        // A parameter problem points to the field in question: here the "next header" field.
        let rest = if v6 && !has_ports { (super::ipv6::NEXT_HEADER.offset as u32).to_be() } else { 0 };
        Self { type_and_code: u16::from_ne_bytes(type_and_code), rest }
    }

    /// Returns a "packet too big" error that reports `mtu`.
    #[inline(always)]
    #[must_use]
    pub const fn too_big(v6: bool, mtu: u32) -> Self {
        // In IPv4 the MTU is in the lower half (RFC 1191).
        Self { type_and_code: u16::from_ne_bytes(if v6 { [2, 0] } else { [3, 4] }), rest: mtu.to_be() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::packet::buffer::Buffer;

    #[test]
    fn echo_reply_preserves_identifier_and_payload() {
        for (v6, request, reply) in [(false, 8, 0), (true, 128, 129)] {
            let mut message = [request, 0, 0, 0, 0x12, 0x34, 0, 1, b'p', b'i', b'n', b'g'];
            let check = checksum::of(&message).to_ne_bytes();
            message[2..4].copy_from_slice(&check);
            let icmp = Buffer::new(&mut message);
            assert!(is_echo_request(icmp, v6) && !is_echo_request(icmp, !v6));
            answer_echo(icmp, v6);
            assert!(!is_echo_request(icmp, v6));
            let rest = &[0x12, 0x34, 0, 1, b'p', b'i', b'n', b'g'][..];
            assert_eq!((message[0], message[1], &message[4..]), (reply, 0, rest));
            assert_eq!(checksum::of(&message), 0);
        }
    }

    #[test]
    fn all_zero_echo_reply_has_valid_checksum() {
        let mut message = [8, 0, 0xF7, 0xFF, 0, 0, 0, 0];
        answer_echo(Buffer::new(&mut message), false);
        assert_eq!(checksum::of(&message), 0);
    }

    #[test]
    fn distinguishes_icmp_errors_from_informational_messages() {
        assert!([3, 4, 11, 12].into_iter().all(|kind| is_error(kind, false)));
        assert!([0, 5, 8, 13, 14].into_iter().all(|kind| !is_error(kind, false)));
        assert!([1, 2, 3, 4].into_iter().all(|kind| is_error(kind, true)));
        assert!([0, 128, 129, 135, 136].into_iter().all(|kind| !is_error(kind, true)));
    }
}
