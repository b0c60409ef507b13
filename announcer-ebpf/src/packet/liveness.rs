//! Liveness messages, with which nodes probe each other's datapath. The reply comes from BPF rather than a process, so
//! it proves that the program, the interface and the maps work. The frames use the handover EtherType, so a LAN that
//! drops handovers is detected.
//!
//! The first byte distinguishes them from a handover, because no IPv4 header is shorter than five words. All functions
//! take the part of the frame after the Ethernet header.

use super::Frame;
use super::ethernet::Mac;
use crate::abi::Addr;
use crate::siphash::siphash;

/// Length of a liveness message in bytes, excluding the Ethernet header.
pub const LEN: usize = 56;

/// The kind of liveness message that reports another node's health to a datapath whose agent is not running. It has no
/// reply.
pub const STATE: u8 = 0;
/// The kind of liveness message that checks whether the receiver's datapath is alive.
pub const PROBE: u8 = 1;
/// The kind of liveness message that replies to a [`PROBE`], or that rejects a [`YIELD_REQUEST`].
///
/// A node rejects the request if it is still the VIP's leader with an equal or higher election term. The reply then
/// carries that term.
pub const ALIVE: u8 = 2;
/// The kind of liveness message that notifies a VIP's former leader that the sender is now the leader.
pub const YIELD_REQUEST: u8 = 3;
/// The reply that accepts a [`YIELD_REQUEST`].
pub const YIELDED: u8 = 4;

/// A flag that a request can carry in [`LivenessMessage::silence`].
///
/// In a [`PROBE`], it means that the sender does not consider the receiver alive. In a [`STATE`] message, it means that
/// the node whose health is reported is suspected of having failed.
pub const NOT_UP: u32 = 1;

/// Returns whether a node-to-node frame whose payload starts with this byte is a liveness message, as opposed to a
/// forwarded client packet.
#[inline(always)]
#[must_use]
pub const fn is_liveness_message(first_byte: u8) -> bool {
    first_byte & 0x8F < 5 && first_byte & 0x70 == 0
}

/// Returns the value of [`LivenessMessage::term`] in a message that is routed to `addr`: an IPv4 address in network
/// byte order, or a non-zero digest of an IPv6 address.
#[inline(always)]
#[must_use]
pub const fn routed_term(addr: Addr) -> u64 {
    // Spreads the subnet ID over all bits, so that a small interface ID cannot cancel it out.
    const GOLDEN_RATIO: u64 = 0x9E37_79B9_7F4A_7C15;
    if addr.is_v4() { addr.as_v4() as u64 } else { (u64::from_be(addr.high).wrapping_mul(GOLDEN_RATIO) ^ addr.low) | 1 }
}

/// The content of a liveness message. On the wire, it consists of words in host byte order (all targets are
/// little-endian), followed by the authentication tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LivenessMessage {
    /// [`STATE`], [`PROBE`], [`ALIVE`], [`YIELD_REQUEST`] or [`YIELDED`].
    pub kind: u8,
    /// In a reply, the time in ticks since the last heartbeat of the replying node's agent. In a request, the field
    /// instead holds the flag [`NOT_UP`], or 0.
    pub silence: u32,
    /// A unique value chosen by the requester and echoed in the reply.
    pub nonce: u64,
    /// In a yield request, the VIP that is taken over. In a [`STATE`] message, an IP address of the node whose
    /// health is reported. Unspecified in a probe.
    pub vip: Addr,
    /// In a yield request or its reply, the election term of the sender's claim to the VIP.
    ///
    /// Probes, probe replies and [`STATE`] messages use this field differently. If the message passes through a router,
    /// the field holds the [`routed_term`] of the address that the request is sent to. Otherwise, it is 0.
    pub term: u64,
}

impl LivenessMessage {
    #[inline(always)]
    const fn first_word(&self) -> u64 {
        self.kind as u64 | (self.silence as u64) << 32
    }

    /// Returns whether a [`PROBE`] or [`STATE`] has the flag [`NOT_UP`].
    #[inline(always)]
    #[must_use]
    pub const fn is_not_up(&self) -> bool {
        self.silence & NOT_UP != 0
    }

    /// Returns whether this is a probe, a probe reply or a [`STATE`] message that is sent through a router, instead of
    /// directly on the L2 segment.
    #[inline(always)]
    #[must_use]
    pub const fn is_routed(&self) -> bool {
        self.term != 0 && (self.kind == STATE || self.vip.is_unspecified())
    }

    /// Returns the authentication tag of a message.
    ///
    /// The tag covers the source and destination MAC addresses, so the message cannot be replayed to another node or
    /// back to its sender. Routers rewrite MAC addresses, so the tag of a routed probe covers the probed node's IP
    /// address instead.
    #[inline(always)]
    #[must_use]
    pub fn tag(&self, key: [u64; 2], from: Mac, to: Mac) -> u64 {
        let (from, to) = if self.is_routed() { (0, 0) } else { (from.word(), to.word()) };
        siphash(key, [from, to, self.first_word(), self.nonce, self.vip.high, self.vip.low, self.term])
    }

    /// Writes the message and its tag.
    #[inline(always)]
    pub fn write(&self, frame: impl Frame, tag: u64) {
        frame.write(0, self.first_word());
        frame.write(8, self.nonce);
        frame.write(16, self.vip.high);
        frame.write(24, self.vip.low);
        frame.write(32, self.term);
        frame.write(40, tag);
        frame.write(48, 0_u64);
    }

    /// Reads a message and its tag.
    #[inline(always)]
    #[must_use]
    pub fn read(frame: impl Frame) -> (Self, u64) {
        let first_word: u64 = frame.read(0);
        let vip = Addr { high: frame.read(16), low: frame.read(24) };
        let message = Self {
            kind: first_word as u8,
            silence: (first_word >> 32) as u32,
            nonce: frame.read(8),
            vip,
            term: frame.read(32),
        };
        (message, frame.read(40))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::packet::buffer::Buffer;

    const KEY: [u64; 2] = [1, 2];
    const A: Mac = Mac::new([2, 0, 0, 0, 0, 1]);
    const B: Mac = Mac::new([2, 0, 0, 0, 0, 2]);

    #[test]
    fn liveness_message_round_trips_and_is_not_mistaken_for_forwarded_packet() {
        let message =
            LivenessMessage { kind: YIELD_REQUEST, silence: 7, nonce: 8, vip: Addr { high: 9, low: 10 }, term: 11 };
        let mut bytes = [0xFF; LEN];
        let tag = message.tag(KEY, A, B);
        let read = {
            message.write(Buffer::new(&mut bytes), tag);
            LivenessMessage::read(Buffer::new(&mut bytes))
        };
        assert_eq!(read, (message, tag));
        assert!(is_liveness_message(bytes[0]));
        for first in [0x05, 0x0F, 0x75, 0x80, 0x84, 0xF4, 0x45, 0x60] {
            assert!(!is_liveness_message(first), "{first:#x}");
        }
    }

    #[test]
    fn routed_term_distinguishes_hosts_of_neighbouring_subnets() {
        let addr = |n: u16| Addr::from(core::net::IpAddr::from([0xfd00, 0, 0, n >> 5, 0, 0, 0, n & 31]));
        for n in 0..1_024 {
            assert!((0..n).all(|other| routed_term(addr(other)) != routed_term(addr(n))), "{:?}", addr(n));
        }
    }

    #[test]
    fn authentication_tag_of_routed_health_message_excludes_mac_addresses() {
        let state = LivenessMessage { kind: STATE, silence: NOT_UP, nonce: 8, vip: Addr { high: 9, low: 10 }, term: 7 };
        assert!(is_liveness_message(state.kind) && state.is_not_up());
        assert_eq!(state.tag(KEY, A, B), state.tag(KEY, B, A));
        for bound_to_macs in [LivenessMessage { term: 0, ..state }, LivenessMessage { kind: YIELD_REQUEST, ..state }] {
            assert_ne!(bound_to_macs.tag(KEY, A, B), bound_to_macs.tag(KEY, B, A));
        }
    }

    #[test]
    fn authentication_tag_depends_on_direction_key_and_content() {
        let message = LivenessMessage { kind: PROBE, silence: 0, nonce: 8, vip: Addr::default(), term: 0 };
        let tag = message.tag(KEY, A, B);
        assert_ne!(tag, message.tag(KEY, B, A));
        assert_ne!(tag, message.tag([1, 3], A, B));
        for other in [
            LivenessMessage { kind: ALIVE, ..message },
            LivenessMessage { nonce: 9, ..message },
            LivenessMessage { term: 1, ..message },
            LivenessMessage { silence: 1, ..message },
            LivenessMessage { vip: Addr { high: 0, low: 1 }, ..message },
        ] {
            assert_ne!(tag, other.tag(KEY, A, B), "{other:?}");
        }
    }
}
