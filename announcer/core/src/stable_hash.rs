//! A hash that is stable across nodes and versions: FNV-1a followed by the MurmurHash3 finaliser, because FNV alone
//! gives similar names similar hashes.
//!
//! It is used to elect leaders, fill Maglev tables and compute table IDs. Golden vectors in the tests for each use pin
//! its output. It is not resistant to attacker-chosen input.

/// The 64-bit FNV-1a offset basis, which is the initial hash value.
pub const FNV_OFFSET_BASIS: u64 = 0xCBF2_9CE4_8422_2325;
const FNV_PRIME: u64 = 0x0000_0100_0000_01B3;

/// Continues an FNV-1a hash with `bytes`; start with [`FNV_OFFSET_BASIS`].
#[must_use]
pub fn fnv1a<'a>(hash: u64, bytes: impl IntoIterator<Item = &'a u8>) -> u64 {
    bytes.into_iter().fold(hash, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME))
}

/// The 64-bit finaliser of MurmurHash3 (`fmix64`): flipping one bit of `h` flips about half of the result's bits.
#[must_use]
pub const fn finalise(mut h: u64) -> u64 {
    h = (h ^ (h >> 33)).wrapping_mul(0xFF51_AFD7_ED55_8CCD);
    h = (h ^ (h >> 33)).wrapping_mul(0xC4CE_B9FE_1A85_EC53);
    h ^ (h >> 33)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks both hash functions against test vectors from the FNV test suite and from SMHasher's `fmix64`.
    #[test]
    fn fnv1a_and_fmix64_match_reference_vectors() {
        assert_eq!(fnv1a(FNV_OFFSET_BASIS, b""), 0xCBF2_9CE4_8422_2325);
        assert_eq!(fnv1a(FNV_OFFSET_BASIS, b"a"), 0xAF63_DC4C_8601_EC8C);
        assert_eq!(fnv1a(FNV_OFFSET_BASIS, b"foobar"), 0x8594_4171_F739_67E8);
        assert_eq!(finalise(0), 0);
        assert_eq!(finalise(1), 0xB456_BCFC_34C2_CB2C);
    }
}
