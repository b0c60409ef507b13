//! SipHash-2-4 (Aumasson and Bernstein, 2012), the keyed hash that authenticates liveness messages between nodes. It is
//! implemented here because BPF programs cannot use the slice-based crates.

/// Computes the SipHash-2-4 of a message that consists of whole 64-bit words.
///
/// The function is not inlined, because its state would enlarge the stack frame of a BPF caller for each call.
#[inline(never)]
#[must_use]
pub fn siphash<const N: usize>(key: [u64; 2], words: [u64; N]) -> u64 {
    let mut v = [
        key[0] ^ 0x736F_6D65_7073_6575,
        key[1] ^ 0x646F_7261_6E64_6F6D,
        key[0] ^ 0x6C79_6765_6E65_7261,
        key[1] ^ 0x7465_6462_7974_6573,
    ];
    for word in words {
        block(&mut v, word);
    }
    block(&mut v, (N as u64 * 8) << 56);
    v[2] ^= 0xFF;
    for _ in 0..4 {
        round(&mut v);
    }
    v[0] ^ v[1] ^ v[2] ^ v[3]
}

#[inline(always)]
fn block(v: &mut [u64; 4], word: u64) {
    v[3] ^= word;
    round(v);
    round(v);
    v[0] ^= word;
}

#[inline(always)]
fn round(v: &mut [u64; 4]) {
    v[0] = v[0].wrapping_add(v[1]);
    v[2] = v[2].wrapping_add(v[3]);
    v[1] = v[1].rotate_left(13) ^ v[0];
    v[3] = v[3].rotate_left(16) ^ v[2];
    v[0] = v[0].rotate_left(32);
    v[2] = v[2].wrapping_add(v[1]);
    v[0] = v[0].wrapping_add(v[3]);
    v[1] = v[1].rotate_left(17) ^ v[2];
    v[3] = v[3].rotate_left(21) ^ v[0];
    v[2] = v[2].rotate_left(32);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The vectors are from the reference implementation: key 00 01 … 0f, with messages 00 01 … of 0 and 8 bytes.
    #[test]
    fn siphash_matches_reference_vectors() {
        let key = [0x0706_0504_0302_0100, 0x0F0E_0D0C_0B0A_0908];
        assert_eq!(siphash(key, []).to_le_bytes(), [0x31, 0x0E, 0x0E, 0xDD, 0x47, 0xDB, 0x6F, 0x72]);
        let eight = siphash(key, [0x0706_0504_0302_0100]);
        assert_eq!(eight.to_le_bytes(), [0x62, 0x24, 0x93, 0x9A, 0x79, 0xF5, 0xF5, 0x93]);
    }
}
