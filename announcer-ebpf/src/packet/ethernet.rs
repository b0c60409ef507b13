//! Ethernet II, and the constants of VLAN tags.

use super::Frame;

/// Length of the Ethernet header in bytes.
pub const LEN: usize = 14;
/// Offset of the EtherType.
pub const ETHER_TYPE: usize = 12;

/// EtherType of IPv4, in network byte order.
pub const IPV4: u16 = 0x0800_u16.to_be();
/// EtherType of IPv6, in network byte order.
pub const IPV6: u16 = 0x86DD_u16.to_be();
/// EtherType of ARP, in network byte order.
pub const ARP: u16 = 0x0806_u16.to_be();
/// EtherType of an IEEE 802.1Q tag, in network byte order.
pub const VLAN: u16 = 0x8100_u16.to_be();
/// EtherType of an IEEE 802.1ad tag, in network byte order.
pub const SERVICE_VLAN: u16 = 0x88A8_u16.to_be();

/// Length of a VLAN tag in bytes.
pub const TAG_LEN: usize = 4;
/// Mask of the VLAN ID in a tag's control information, in host byte order. A tag with the ID 0 is a priority tag.
pub const VLAN_ID: u16 = 0xFFF;

/// A MAC address as one integer, which BPF can compare and copy in a single instruction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mac(u64);

/// Mask of the 48 bits that a MAC address occupies in a word.
const MAC: u64 = 0xFFFF_FFFF_FFFF;

impl Mac {
    /// Creates a MAC address from its bytes in wire order.
    #[inline(always)]
    #[must_use]
    pub const fn new(bytes: [u8; 6]) -> Self {
        let [a, b, c, d, e, f] = bytes;
        Self(u64::from_ne_bytes([a, b, c, d, e, f, 0, 0]))
    }

    /// Creates a MAC address from the first six bytes of a word.
    #[inline(always)]
    #[must_use]
    pub const fn from_word(word: u64) -> Self {
        Self(word & MAC)
    }

    /// Returns the bytes in wire order.
    #[inline(always)]
    #[must_use]
    pub const fn bytes(self) -> [u8; 6] {
        let [a, b, c, d, e, f, _, _] = self.0.to_ne_bytes();
        [a, b, c, d, e, f]
    }

    /// Returns the MAC address in the first six bytes of a zero-padded word.
    #[inline(always)]
    #[must_use]
    pub const fn word(self) -> u64 {
        self.0
    }

    /// Reads the MAC at `offset`.
    ///
    /// # Safety
    /// The frame must be at least `offset + 8` bytes long.
    #[inline(always)]
    pub unsafe fn load(frame: impl Frame, offset: usize) -> Self {
        // SAFETY: guaranteed by the caller.
        Self::from_word(unsafe { frame.load(offset) })
    }

    /// Writes the MAC at `offset`.
    ///
    /// # Safety
    /// The frame must be at least `offset + 6` bytes long.
    #[inline(always)]
    pub unsafe fn store(self, frame: impl Frame, offset: usize) {
        // SAFETY: guaranteed by the caller.
        unsafe {
            frame.store(offset, self.0 as u32);
            frame.store(offset + 4, (self.0 >> 32) as u16);
        }
    }

    /// Returns the MAC's bit in the Bloom filter of peers.
    #[inline(always)]
    #[must_use]
    pub const fn bit(self) -> u32 {
        crate::abi::mac_bit(self.0)
    }

    /// Returns whether this is a multicast or broadcast address, that is, whether the I/G bit is set.
    #[inline(always)]
    #[must_use]
    pub const fn is_group(self) -> bool {
        self.0 & 1 != 0
    }
}

/// Copies the Ethernet header.
///
/// # Safety
/// Both frames must be at least [`LEN`] bytes long.
#[inline(always)]
pub unsafe fn copy<F: Frame>(from: F, to: F) {
    // SAFETY: guaranteed by the caller. Read whole before it is written, as the two may overlap.
    unsafe {
        let (a, b, c): (u64, u32, u16) = (from.load(0), from.load(8), from.load(12));
        to.store(0, a);
        to.store(8, b);
        to.store(12, c);
    }
}

/// Returns the destination MAC.
///
/// # Safety
/// The frame must be at least [`LEN`] bytes long.
#[inline(always)]
pub unsafe fn destination(frame: impl Frame) -> Mac {
    // SAFETY: guaranteed by the caller.
    unsafe { Mac::load(frame, 0) }
}

/// Returns the source MAC.
///
/// # Safety
/// The frame must be at least [`LEN`] bytes long.
#[inline(always)]
pub unsafe fn source(frame: impl Frame) -> Mac {
    // SAFETY: guaranteed by the caller.
    unsafe { Mac::load(frame, 6) }
}

/// Writes both MACs.
///
/// # Safety
/// The frame must be at least [`LEN`] bytes long.
#[inline(always)]
pub unsafe fn set_addresses(frame: impl Frame, destination: Mac, source: Mac) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        frame.store(0, destination.0 | source.0 << 48);
        frame.store(8, (source.0 >> 16) as u32);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::packet::buffer::Buffer;

    #[test]
    fn macs_are_read_and_written_in_wire_order() {
        let mut bytes = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 8, 0];
        let frame = Buffer::new(&mut bytes);
        // SAFETY: the buffer has 14 bytes.
        unsafe {
            assert_eq!(destination(frame).bytes(), [1, 2, 3, 4, 5, 6]);
            assert_eq!(source(frame), Mac::new([7, 8, 9, 10, 11, 12]));
            set_addresses(frame, source(frame), Mac::new([0xAA; 6]));
        }
        assert_eq!(bytes, [7, 8, 9, 10, 11, 12, 0xAA, 0xAA, 0xAA, 0xAA, 0xAA, 0xAA, 8, 0]);
        assert_eq!(Mac::from_word(u64::from_ne_bytes([2, 0, 0, 1, 2, 3, 9, 9])), Mac::new([2, 0, 0, 1, 2, 3]));
        assert!(Mac::new([0xFF; 6]).is_group() && Mac::new([1, 0, 0x5E, 0, 0, 1]).is_group());
        assert!(!Mac::new([2, 0, 0, 0, 0, 1]).is_group());
    }
}
