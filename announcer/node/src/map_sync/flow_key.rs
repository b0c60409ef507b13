//! Derives the key of the flow hash from the cluster's UID.

use announcer_core::stable_hash::{FNV_OFFSET_BASIS, finalise, fnv1a};

/// Derives the flow hash key from the UID of the kube-system namespace. All nodes of a cluster get the same key, and
/// each cluster gets a different one.
///
/// Each of the four key words is computed with MurmurHash3's finaliser from the word index and two 64-bit FNV-1a hashes
/// (of the UID and of the reversed UID), so that all 122 random bits of the UID contribute. The key prevents clients
/// that do not know the UID from targeting a specific node. Nothing else relies on its secrecy.
#[must_use]
pub fn flow_key(uid: &str) -> [u64; 4] {
    let forward = fnv1a(FNV_OFFSET_BASIS, uid.as_bytes());
    let backward = fnv1a(FNV_OFFSET_BASIS, uid.as_bytes().iter().rev());
    let word = |n: u64| {
        let seed = if n.is_multiple_of(2) { forward } else { backward };
        finalise(finalise(seed ^ n.wrapping_mul(0x9E37_79B9_7F4A_7C15)) ^ forward.rotate_left(32) ^ backward)
    };
    // In the datapath, all zeros mean that there is no key yet.
    [word(1) | 1, word(2), word(3), word(4)]
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "2c1f6ed4-9a55-4a4f-8f5e-0f2d3f6f8a11";

    #[test]
    fn flow_hash_key_matches_golden_value() {
        assert_eq!(flow_key(UID), PINNED);
    }
    const PINNED: [u64; 4] =
        [10_255_037_164_241_596_589, 1_972_574_796_915_035_149, 11_881_512_634_183_102_499, 15_799_266_693_325_322_911];

    #[test]
    fn every_word_of_flow_hash_key_depends_on_cluster_uid() {
        let other = flow_key("2c1f6ed4-9a55-4a4f-8f5e-0f2d3f6f8a12");
        assert!(flow_key(UID).iter().zip(other).all(|(a, b)| (a ^ b).count_ones() > 8));
    }
}
