//! Rendezvous hashing, which ranks the nodes for a VIP or for the allocator role. The ranking is the same on every node
//! and in every version.

use std::{cmp::Reverse, net::IpAddr};

use crate::stable_hash::{FNV_OFFSET_BASIS, finalise, fnv1a};

fn score(parts: [&[u8]; 2]) -> u64 {
    // 0xff ends each part, since it cannot occur in a node's name, which is UTF-8.
    finalise(parts.into_iter().fold(FNV_OFFSET_BASIS, |hash, part| fnv1a(hash, part.iter().chain(&[0xff]))))
}

/// A node's sort key. The node with the highest score sorts first, and ties are broken by name.
pub(crate) type Rank<'a> = (Reverse<u64>, &'a str);

pub(crate) fn vip_rank(ip: IpAddr, node: &str) -> Rank<'_> {
    let score = match ip {
        IpAddr::V4(ip) => score([&ip.octets(), node.as_bytes()]),
        IpAddr::V6(ip) => score([&ip.octets(), node.as_bytes()]),
    };
    (Reverse(score), node)
}

pub(super) fn allocator_rank(node: &str) -> Rank<'_> {
    (Reverse(score([b"allocator", node.as_bytes()])), node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rendezvous_hash_scores_match_golden_values() {
        let (Reverse(a), _) = vip_rank("10.0.0.1".parse().unwrap(), "n1");
        let (Reverse(b), _) = allocator_rank("n1");
        assert_eq!((a, b), (GOLDEN_VIP, GOLDEN_ALLOCATOR));
    }

    const GOLDEN_VIP: u64 = 1_977_916_136_614_516_987;
    const GOLDEN_ALLOCATOR: u64 = 13_333_019_352_092_792_613;

    #[test]
    fn rendezvous_hash_spreads_vips_evenly_over_nodes_with_similar_names() {
        let nodes = ["node-1", "node-2", "node-3", "node-4"];
        let mut led = [0_u32; 4];
        for last in 0..=255_u8 {
            let ip = IpAddr::from([192, 0, 2, last]);
            let first = (0..4).min_by_key(|i| vip_rank(ip, nodes[*i])).unwrap();
            led[first] += 1;
        }
        assert!(led.iter().all(|n| (40..90).contains(n)), "{led:?}");
    }
}
