use super::{Addr, plain};

/// Number of bits in each address Bloom filter (VIPs and local endpoints).
pub const FILTER_ADDR_BITS: u32 = 65_536;
/// Number of bits in the Bloom filter of peer MAC addresses.
pub const FILTER_MAC_BITS: u32 = 4_096;

/// The Bloom filters of VIPs, local endpoints and peer MAC addresses in [`super::TablesHeader`]. A clear bit rules out
/// an address with a single memory read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct BloomFilter {
    /// The Bloom filter of VIPs, indexed by [`addr_bit`].
    pub vips: [u64; (FILTER_ADDR_BITS / 64) as usize],
    /// The Bloom filter of local endpoint addresses, indexed by [`addr_bit`].
    ///
    /// At egress, a packet is looked up in the flow table only if its source address matches this filter. The filter
    /// also holds the node ports of the local endpoints. The bit index of a node port is the port number in network
    /// byte order.
    pub endpoints: [u64; (FILTER_ADDR_BITS / 64) as usize],
    /// The Bloom filter of peer MAC addresses, indexed by [`mac_bit`].
    pub peers: [u64; (FILTER_MAC_BITS / 64) as usize],
}
plain!(BloomFilter = 16_896);

impl Default for BloomFilter {
    fn default() -> Self {
        Self { vips: [0; 1024], endpoints: [0; 1024], peers: [0; 64] }
    }
}

/// Returns a 32-bit hash of an IPv4 address in network byte order, for the Bloom filter and the hash index.
///
/// The function uses Fibonacci hashing, so the hashes of adjacent addresses are far apart.
#[inline(always)]
#[must_use]
pub const fn hash_addr_v4(addr: u32) -> u32 {
    addr.wrapping_mul(0x9E37_79B1)
}

/// Returns a 32-bit hash of an IPv6 address, for the Bloom filter and the hash index.
#[inline(always)]
#[must_use]
pub const fn hash_addr_v6(addr: Addr) -> u32 {
    let folded = addr.high.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ addr.low;
    ((folded ^ folded >> 32).wrapping_mul(0xD6E8_FEB8_6659_FD93) >> 32) as u32
}

/// Hashes an address with [`hash_addr_v4`] or [`hash_addr_v6`], depending on its family.
#[inline(always)]
#[must_use]
pub const fn hash_addr(addr: Addr) -> u32 {
    if addr.is_v4() { hash_addr_v4(addr.as_v4()) } else { hash_addr_v6(addr) }
}

/// Returns the Bloom filter bit index for an address hash (see [`hash_addr`]). The index is less than
/// [`FILTER_ADDR_BITS`].
#[inline(always)]
#[must_use]
pub const fn addr_bit(addr_hash: u32) -> u32 {
    addr_hash >> 16
}

/// Returns the Bloom filter bit index for a MAC address, which is less than [`FILTER_MAC_BITS`]. The least significant
/// byte of `mac` is the first byte on the wire.
#[inline(always)]
#[must_use]
pub const fn mac_bit(mac: u64) -> u32 {
    (mac.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 52) as u32
}
