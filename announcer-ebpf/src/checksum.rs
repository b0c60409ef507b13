//! Internet checksums (RFC 1071) and their incremental update (RFC 1624, equation 3).
//!
//! One's-complement sums do not depend on byte order, so all values are as loaded from the packet.

use crate::abi::Addr;

/// Adds two 32-bit sums with end-around carry.
#[inline(always)]
const fn add(a: u32, b: u32) -> u32 {
    let sum = a as u64 + b as u64;
    (sum as u32).wrapping_add((sum >> 32) as u32)
}

/// Folds a 32-bit sum to 16 bits with end-around carry. Multiplying by 0x1_0001_0001 leaves the result in bits 32 to
/// 47, which takes fewer instructions than two additions.
#[inline(always)]
const fn fold32(sum: u32) -> u16 {
    ((sum as u64).wrapping_mul(0x1_0001_0001) >> 32) as u16
}

/// Folds a sum of 16- and 32-bit words to 16 bits.
#[inline(always)]
const fn fold(sum: u64) -> u16 {
    fold32(add(sum as u32, (sum >> 32) as u32))
}

/// Updates a checksum after one 16-bit word of the data changed from `old` to `new`.
#[inline(always)]
#[must_use]
pub const fn update16(check: u16, old: u16, new: u16) -> u16 {
    !fold(!check as u64 + !old as u64 + new as u64)
}

/// The difference that a data change makes to a one's-complement sum. Several deltas can be combined and applied to a
/// checksum at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ChecksumDelta(u32);

impl ChecksumDelta {
    /// Returns the delta for replacing a 16-bit word.
    #[inline(always)]
    #[must_use]
    pub const fn word16(old: u16, new: u16) -> Self {
        Self(!old as u32 + new as u32)
    }

    /// Returns the delta for replacing a 32-bit word.
    #[inline(always)]
    #[must_use]
    pub const fn word32(old: u32, new: u32) -> Self {
        Self(add(!old, new))
    }

    /// Returns the delta for replacing an IP address. Both addresses must be of the same family.
    #[inline(always)]
    #[must_use]
    pub const fn addr(old: Addr, new: Addr) -> Self {
        const HALF: u64 = 0xFFFF_FFFF;
        let high = (!old.high & HALF) + (!old.high >> 32) + (new.high & HALF) + (new.high >> 32);
        let low = (!old.low & HALF) + (!old.low >> 32) + (new.low & HALF) + (new.low >> 32);
        let sum = high + low;
        Self(add(sum as u32, (sum >> 32) as u32))
    }

    /// Combines two deltas.
    #[inline(always)]
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(add(self.0, other.0))
    }

    /// Returns the delta as a 32-bit sum, for the kernel's checksum helpers.
    #[inline(always)]
    #[must_use]
    pub const fn sum(self) -> u32 {
        self.0
    }

    /// Returns whether applying this delta leaves a checksum unchanged.
    #[inline(always)]
    #[must_use]
    pub const fn is_none(self) -> bool {
        matches!(fold32(self.0), 0 | 0xFFFF)
    }

    /// Updates a checksum. Not for UDP, where 0 means "no checksum": see [`Self::apply_udp`].
    #[inline(always)]
    #[must_use]
    pub const fn apply(self, check: u16) -> u16 {
        let sum = !check as u32 + fold32(self.0) as u32;
        !((sum + (sum >> 16)) as u16)
    }

    /// Updates a UDP checksum (RFC 768): 0 means "no checksum" and stays 0; a computed 0 is sent as 0xFFFF.
    #[inline(always)]
    #[must_use]
    pub const fn apply_udp(self, check: u16) -> u16 {
        if check == 0 {
            return 0;
        }
        let check = self.apply(check);
        if check == 0 { 0xFFFF } else { check }
    }
}

/// Returns the L4 pseudo-header sum (RFC 9293 3.1, RFC 8200 8.1), folded but not complemented. With checksum offload, a
/// packet's checksum field holds exactly this value. `len` is the length of the L4 header and payload in bytes.
#[inline(always)]
#[must_use]
pub const fn pseudo_header(source: Addr, destination: Addr, protocol: u8, len: u32) -> u16 {
    const HALF: u64 = 0xFFFF_FFFF;
    // IPv4-mapped addresses have extra words, 0 and 0xFFFF. Both are zero in one's complement.
    let source = (source.high & HALF) + (source.high >> 32) + (source.low & HALF) + (source.low >> 32);
    let destination =
        (destination.high & HALF) + (destination.high >> 32) + (destination.low & HALF) + (destination.low >> 32);
    fold(source + destination + ((protocol as u16).to_be() as u64) + (len as u16).to_be() as u64)
}

/// Folds and complements a sum of at most 2^31 words to produce the final checksum.
#[inline(always)]
#[must_use]
pub const fn complete(sum: u64) -> u16 {
    !fold(sum)
}

/// Updates the IPv4 header checksum after a TTL decrement, by adding 0x0100 with end-around carry (RFC 1141).
#[inline(always)]
#[must_use]
pub const fn ttl_decremented(check: u16) -> u16 {
    let sum = check as u32 + u16::from_ne_bytes([1, 0]) as u32;
    (sum + (sum >= 0xFFFF) as u32) as u16
}

/// Computes the Internet checksum (RFC 1071) of `bytes`.
#[must_use]
pub fn of(bytes: &[u8]) -> u16 {
    let mut sum = 0_u64;
    let (pairs, rest) = bytes.as_chunks::<2>();
    for pair in pairs {
        sum += u64::from(u16::from_ne_bytes(*pair));
    }
    if let [last] = rest {
        sum += u64::from(u16::from_ne_bytes([*last, 0]));
    }
    !fold(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    use proptest::prelude::*;

    proptest! {
        /// Changing a packet has a different effect on a complete checksum than on a partial one (a pseudo-header sum).
        /// The datapath uses this difference to detect partial checksums.
        ///
        /// Both formulas are from Linux (`inet_proto_csum_replace_by_diff`).
        #[test]
        fn update_gives_different_results_for_complete_and_offloaded_checksums(old: u16, from: u32, to: u32) {
            let change = ChecksumDelta::word32(from, to);
            prop_assume!(!change.is_none());
            let complete = !fold32(add(change.sum(), !u32::from(old)));
            prop_assert_eq!(change.apply(old), complete);
            prop_assert_ne!(change.apply(old), fold32(add(change.sum(), old.into())));
            let udp = |check| if old == 0 { 0 } else if check == 0 { 0xFFFF } else { check };
            prop_assert_eq!(change.apply_udp(old), udp(complete));
            prop_assert!(old == 0 || change.apply_udp(old) != udp(fold32(add(change.sum(), old.into()))));
        }

        #[test]
        fn checksum_folding_matches_modulo_arithmetic(sum: u64) {
            // Only a sum of zeros is 0, and every other multiple of 0xFFFF is 0xFFFF.
            let expected = if sum == 0 { 0 } else { (sum - 1) % 0xFFFF + 1 };
            prop_assert_eq!(u64::from(fold(sum)), expected);
            prop_assert_eq!(fold(sum >> 32), fold32((sum >> 32) as u32));
        }
    }

    #[test]
    fn checksum_matches_rfc_1071_example() {
        assert_eq!(of(&[0x00, 0x01, 0xF2, 0x03, 0xF4, 0xF5, 0xF6, 0xF7]), u16::from_ne_bytes([0x22, 0x0D]));
        assert_eq!(of(&[0xFF]), u16::from_ne_bytes([0x00, 0xFF]));
    }

    /// An echo request (ICMP type 8) becomes a reply (type 0). Trying all 65,536 identifiers covers every carry.
    #[test]
    fn echo_reply_checksum_is_correct_for_every_identifier() {
        for id in 0..=u16::MAX {
            let [high, low] = id.to_be_bytes();
            let mut message = [8, 0, 0, 0, high, low, 0x12, 0x34, 0xAB, 0xCD];
            let check = of(&message);
            let reply = update16(check, u16::from_ne_bytes([8, 0]), 0);
            message[0] = 0;
            assert_eq!(reply, of(&message), "identifier {id:#06x}");
        }
    }

    #[test]
    fn udp_checksum_update_keeps_zero_and_sends_computed_zero_as_ffff() {
        assert_eq!(ChecksumDelta::word32(1, 2).apply_udp(0), 0);
        // A change that makes the computed checksum 0.
        let found = (0..=u16::MAX).map(|port| ChecksumDelta::word16(1, port)).find(|change| change.apply(1) == 0);
        assert_eq!(found.expect("some port gives zero").apply_udp(1), 0xFFFF);
    }

    proptest! {
        #[test]
        fn incremental_checksum_for_changed_word_matches_recomputation(
            mut bytes in proptest::collection::vec(any::<u8>(), 20..64),
            at in 0..4_usize,
            new: [u8; 4],
        ) {
            // A header is never all zeros.
            bytes[19] |= 1;
            let at = at * 4;
            let old = [bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]];
            let check = of(&bytes);
            bytes[at..at + 4].copy_from_slice(&new);
            let change = ChecksumDelta::word32(u32::from_ne_bytes(old), u32::from_ne_bytes(new));
            prop_assert_eq!(change.apply(check), of(&bytes));
            let [a, b, c, d] = old;
            let [e, f, g, h] = new;
            let halves = update16(check, u16::from_ne_bytes([a, b]), u16::from_ne_bytes([e, f]));
            prop_assert_eq!(update16(halves, u16::from_ne_bytes([c, d]), u16::from_ne_bytes([g, h])), of(&bytes));
        }

        #[test]
        fn incremental_checksum_for_changed_address_and_port_matches_recomputation(
            mut bytes in proptest::collection::vec(any::<u8>(), 40..64),
            new: [u8; 16],
            ports: [u8; 4],
        ) {
            bytes[39] |= 1;
            let addr = |bytes: &[u8]| Addr::from(core::net::Ipv6Addr::from(<[u8; 16]>::try_from(bytes).unwrap()));
            let word = |bytes: &[u8]| u32::from_ne_bytes(bytes.try_into().unwrap());
            let change = ChecksumDelta::addr(addr(&bytes[..16]), addr(&new))
                .and(ChecksumDelta::word32(word(&bytes[16..20]), word(&ports)));
            let check = of(&bytes);
            bytes[..16].copy_from_slice(&new);
            bytes[16..20].copy_from_slice(&ports);
            prop_assert_eq!(change.apply(check), of(&bytes));
            prop_assert_eq!(ChecksumDelta(change.sum()).apply(check), of(&bytes));
        }

        #[test]
        fn pseudo_header_sum_matches_wire_format_for_both_families(source: [u8; 4], destination: [u8; 4], len: u16) {
            let [a, b] = len.to_be_bytes();
            let bytes = [&source[..], &destination[..], &[0, 6, a, b]].concat();
            let (from, to) = (core::net::Ipv4Addr::from(source), core::net::Ipv4Addr::from(destination));
            prop_assert_eq!(!pseudo_header(from.into(), to.into(), 6, len.into()), of(&bytes));
            let (from, to) = (from.to_ipv6_compatible(), to.to_ipv6_compatible());
            prop_assert_eq!(!pseudo_header(from.into(), to.into(), 6, len.into()), of(&bytes));
        }

        #[test]
        fn incremental_checksum_for_changed_ttl_matches_recomputation(mut header: [u8; 20], ttl in 1..=255_u8) {
            header[0] = 0x45;
            header[8] = ttl;
            header[10..12].fill(0);
            let check = of(&header);
            header[8] -= 1;
            prop_assert_eq!(ttl_decremented(check), of(&header));
        }
    }
}
