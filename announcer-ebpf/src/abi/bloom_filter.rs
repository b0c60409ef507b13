use super::{Addr, plain};

/// Number of bits in the VIP filter, and in the local endpoint filter.
pub const FILTER_ADDR_BITS: u32 = 65_536;
/// Number of bits in the peer MAC filter.
pub const FILTER_MAC_BITS: u32 = 4_096;

/// Bloom filters in [`super::TablesHeader`]. A clear bit rules out an address with a single memory read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct BloomFilter {
    /// Indexed by [`addr_bit`] of a VIP.
    pub vips: [u64; (FILTER_ADDR_BITS / 64) as usize],
    /// Indexed by [`addr_bit`] of a local endpoint. At egress, only packets of these addresses are looked up. Their node ports
    /// have bits here too: the port in network byte order is the index.
    pub endpoints: [u64; (FILTER_ADDR_BITS / 64) as usize],
    /// Indexed by [`mac_bit`] of a peer.
    pub peers: [u64; (FILTER_MAC_BITS / 64) as usize],
}
plain!(BloomFilter = 16_896);

impl Default for BloomFilter {
    fn default() -> Self {
        Self { vips: [0; 1024], endpoints: [0; 1024], peers: [0; 64] }
    }
}

/// A 32-bit hash of an IPv4 address as loaded from the packet, for the Bloom filter and the hash index. Fibonacci
/// hashing: adjacent addresses get distant hashes.
#[inline(always)]
#[must_use]
pub const fn hash_addr_v4(addr: u32) -> u32 {
    addr.wrapping_mul(0x9E37_79B1)
}

/// A 32-bit hash of an IPv6 address, for the Bloom filter and the hash index.
#[inline(always)]
#[must_use]
pub const fn hash_addr_v6(addr: Addr) -> u32 {
    let folded = addr.high.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ addr.low;
    ((folded ^ folded >> 32).wrapping_mul(0xD6E8_FEB8_6659_FD93) >> 32) as u32
}

/// [`hash_addr_v4`] or [`hash_addr_v6`], depending on the family.
#[inline(always)]
#[must_use]
pub const fn hash_addr(addr: Addr) -> u32 {
    if addr.is_v4() { hash_addr_v4(addr.as_v4()) } else { hash_addr_v6(addr) }
}

/// The Bloom filter's bit for an address with this [`hash_addr`], below [`FILTER_ADDR_BITS`].
#[inline(always)]
#[must_use]
pub const fn addr_bit(addr_hash: u32) -> u32 {
    addr_hash >> 16
}

/// The Bloom filter's bit for a MAC, below [`FILTER_MAC_BITS`]. The word's lowest byte is the first byte of the MAC as
/// sent.
#[inline(always)]
#[must_use]
pub const fn mac_bit(mac: u64) -> u32 {
    (mac.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 52) as u32
}
