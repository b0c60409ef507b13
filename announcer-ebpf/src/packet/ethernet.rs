//! Ethernet II, and the constants of VLAN tags.

use super::{Field, Frame};

/// Length of the Ethernet header in bytes.
pub const LEN: usize = 14;
/// The EtherType.
pub const ETHER_TYPE: Field<u16> = Field::at(12);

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

    /// Reads the MAC at `offset`. The frame must have two more bytes after it.
    #[inline(always)]
    pub fn load(frame: impl Frame, offset: usize) -> Self {
        Self::from_word(frame.read(offset))
    }

    /// Writes the MAC at `offset`.
    #[inline(always)]
    pub fn store(self, frame: impl Frame, offset: usize) {
        frame.write(offset, self.0 as u32);
        frame.write(offset + 4, (self.0 >> 32) as u16);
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
#[inline(always)]
pub fn copy<F: Frame>(from: F, to: F) {
    // The two headers may overlap, so all bytes are read before any is written.
    let (a, b, c): (u64, u32, u16) = (from.read(0), from.read(8), from.read(12));
    to.write(0, a);
    to.write(8, b);
    to.write(12, c);
}

/// Returns the destination MAC.
#[inline(always)]
pub fn destination(frame: impl Frame) -> Mac {
    Mac::load(frame, 0)
}

/// Returns the source MAC.
#[inline(always)]
pub fn source(frame: impl Frame) -> Mac {
    Mac::load(frame, 6)
}

/// Writes both MACs.
#[inline(always)]
pub fn set_addresses(frame: impl Frame, destination: Mac, source: Mac) {
    frame.write(0, destination.0 | source.0 << 48);
    frame.write(8, (source.0 >> 16) as u32);
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::packet::buffer::Buffer;

    #[test]
    fn macs_are_read_and_written_in_wire_order() {
        let mut bytes = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 8, 0];
        let frame = Buffer::new(&mut bytes);
        assert_eq!(destination(frame).bytes(), [1, 2, 3, 4, 5, 6]);
        assert_eq!(source(frame), Mac::new([7, 8, 9, 10, 11, 12]));
        set_addresses(frame, source(frame), Mac::new([0xAA; 6]));
        assert_eq!(bytes, [7, 8, 9, 10, 11, 12, 0xAA, 0xAA, 0xAA, 0xAA, 0xAA, 0xAA, 8, 0]);
        assert_eq!(Mac::from_word(u64::from_ne_bytes([2, 0, 0, 1, 2, 3, 9, 9])), Mac::new([2, 0, 0, 1, 2, 3]));
        assert!(Mac::new([0xFF; 6]).is_group() && Mac::new([1, 0, 0x5E, 0, 0, 1]).is_group());
        assert!(!Mac::new([2, 0, 0, 0, 0, 1]).is_group());
    }
}
