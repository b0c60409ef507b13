use super::{ServiceKey, hash_addr, plain};

/// Number of buckets in the hash index, which maps Service and VIP keys to their entries. The index takes 2 MiB and is
/// less than a third full with 65,536 Services and 16,384 VIPs.
pub const BUCKETS: u32 = 32_768;
/// Number of entries per bucket.
pub const BUCKET_ENTRIES: usize = 8;

/// A bucket in [`super::Tables::hash_index`]: one cache line of entries.
///
/// A key can be stored in either of two buckets ([`KeyHash`]). As a result, a bucket overflows only when all buckets
/// are nearly full (Azar et al., Balanced Allocations, 1994).
///
/// The upper 32 bits of an entry are the key's tag, a fingerprint taken from its hash. The lower 32 bits are an index
/// into the Service array or, for a key with protocol 0, into the VIP array. An entry of 0 is free. Tags can collide,
/// so a lookup must also compare the full key in the Service or VIP entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C, align(64))]
pub struct Bucket(pub [u64; BUCKET_ENTRIES]);
plain!(Bucket = 64);

/// The hash of a lookup key, from which its two candidate buckets and its tag are derived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyHash(u64);

impl KeyHash {
    /// Hashes the lookup key of a Service port or VIP, given its address hash (see [`hash_addr`]), port (in network
    /// byte order) and protocol.
    #[inline(always)]
    #[must_use]
    pub const fn new(addr_hash: u32, port: u16, protocol: u8) -> Self {
        let word = (addr_hash ^ protocol as u32) as u64 | (port as u64) << 32;
        Self(word.wrapping_mul(0x9E37_79B9_7F4A_7C15))
    }

    #[must_use]
    pub const fn of(key: &ServiceKey) -> Self {
        Self::new(hash_addr(key.addr), key.port, key.protocol)
    }

    /// Returns the index of the first of the two hash buckets that may hold the key.
    #[inline(always)]
    #[must_use]
    pub const fn first_bucket(self) -> u32 {
        (self.0 >> 49) as u32
    }

    /// Returns the index of the second of the two hash buckets that may hold the key. It can be the same as the first.
    #[inline(always)]
    #[must_use]
    pub const fn second_bucket(self) -> u32 {
        (self.0.wrapping_mul(0xD6E8_FEB8_6659_FD93) >> 49) as u32
    }

    /// Returns the key's tag: a 32-bit fingerprint that is stored in the upper half of the key's bucket entry.
    #[inline(always)]
    #[must_use]
    pub const fn tag(self) -> u32 {
        (self.0 >> 17) as u32
    }
}

#[cfg(test)]
mod tests {
    use core::net::{Ipv4Addr, Ipv6Addr};

    use super::*;
    use crate::abi::Addr;

    fn fill(keys: impl Iterator<Item = ServiceKey>) -> usize {
        let mut used = vec![0_usize; BUCKETS as usize];
        for key in keys {
            let at = KeyHash::of(&key);
            let (first, second) = (at.first_bucket() as usize, at.second_bucket() as usize);
            let emptier = if used[first] <= used[second] { first } else { second };
            used[emptier] += 1;
        }
        used.into_iter().max().unwrap()
    }

    #[test]
    fn maximum_number_of_services_fits_without_bucket_overflow() {
        let key = |addr: Addr, port: u16, protocol| ServiceKey {
            addr,
            port: port.to_be(),
            protocol,
            ..ServiceKey::default()
        };
        let v4 = |n: u32| Addr::from(Ipv4Addr::from_bits(0x0A00_0000 + n));
        let v6 = |n: u32| Addr::from(Ipv6Addr::from_bits(0x2001_0DB8_0000_0001_0000_0000_0000_0000 + u128::from(n)));
        let most = BUCKET_ENTRIES - 1;
        assert!(fill((0..32_768).flat_map(|n| [6, 17].map(|protocol| key(v4(n), 53, protocol)))) <= most);
        assert!(fill((0..32_768).flat_map(|n| [6, 17].map(|protocol| key(v6(n), 53, protocol)))) <= most);
        assert!(fill((0..65_535).map(|port| key(v4(1), port, 6))) <= most);
        assert!(fill((0..65_535).map(|port| key(v6(1), port, 17))) <= most);
        let addresses = (0..16_384).map(|n| key(v4(n), 0, 0));
        assert!(fill(addresses.chain((0..65_536).map(|n| key(v4(n / 4), 80 + (n % 4) as u16, 6)))) <= most);
    }
}
