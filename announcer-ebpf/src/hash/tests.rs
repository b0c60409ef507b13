use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use proptest::prelude::*;

use super::*;

const KEY: [u64; 4] = [0x243F_6A88_85A3_08D3, 0x1319_8A2E_0370_7344, 0xA409_3822_299F_31D0, 0x082E_FA98_EC4E_6C89];

fn flow(client: IpAddr, vip: IpAddr, from: u16, to: u16, protocol: u8) -> FlowKey {
    let (client_port, port) = (from.to_be(), to.to_be());
    FlowKey { client: client.into(), vip: vip.into(), client_port, port, protocol, _pad: [0; 3] }
}

fn v4(n: u32) -> IpAddr {
    Ipv4Addr::from_bits(n).into()
}

fn v6(n: u128) -> IpAddr {
    Ipv6Addr::from_bits(0x2001_0DB8_0000_0000_0000_0000_0000_0000 + n).into()
}

const VIP: u32 = u32::from_be_bytes([10, 25, 150, 222]);
const CLIENT: u32 = u32::from_be_bytes([192, 168, 1, 7]);

#[test]
fn flow_hash_matches_golden_vectors() {
    let hash = |client, from, to, protocol| hash_flow(&KEY, &flow(v4(client), v4(VIP), from, to, protocol), false);
    assert_eq!(hash(CLIENT, 40_000, 80, 6), 0x57E3_A888);
    assert_eq!(hash(CLIENT, 40_000, 80, 17), 0x56EB_A7E1);
    assert_eq!(hash(CLIENT, 40_001, 80, 6), 0x7B08_EFD0);
    assert_eq!(hash(CLIENT + 1, 40_000, 443, 6), 0x14A8_D879);
    assert_eq!(hash_flow(&KEY, &flow(v4(CLIENT), v4(VIP), 1, 2, 6), true), 0x2CD5_0863);
    assert_eq!(flow_hash(&[0; 4], 0, 0), 0);
    assert_eq!(remix(0x1234_5678), 0xF599_8B4F);
    let hash = |client, from, to, protocol| hash_flow(&KEY, &flow(v6(client), v6(0x222), from, to, protocol), false);
    assert_eq!(hash(7, 40_000, 80, 6), 0x9058_B758);
    assert_eq!(hash(7, 40_000, 80, 17), 0xC9BB_E76A);
    assert_eq!(hash(7 << 64, 40_000, 80, 6), 0x533F_98AD);
    assert_eq!(hash_flow(&KEY, &flow(v6(7), v6(0x222), 1, 2, 6), true), 0x3887_8EAD);
}

/// Flips each input bit of many flows and checks that each output bit changes about half of the time.
fn assert_mixed(bits: u32, flipped: impl Fn(u32, Option<u32>) -> FlowKey) {
    const FLOWS: u32 = 4_000;
    for bit in 0..bits {
        let mut changed = [0_u32; 32];
        for n in 0..FLOWS {
            let (before, after) =
                (hash_flow(&KEY, &flipped(n, None), false), hash_flow(&KEY, &flipped(n, Some(bit)), false));
            for (out, count) in changed.iter_mut().enumerate() {
                *count += (before ^ after) >> out & 1;
            }
        }
        for (out, count) in changed.into_iter().enumerate() {
            let ratio = f64::from(count) / f64::from(FLOWS);
            assert!((0.4..0.6).contains(&ratio), "input bit {bit} changes output bit {out} in {ratio:.3} of the cases");
        }
    }
}

fn ports_flipped(n: u32, bit: Option<u32>) -> (u16, u16, u8) {
    let flip = bit.map_or(0_u64, |bit| 1 << bit);
    (n.wrapping_mul(31_337) as u16 ^ flip as u16, 80 ^ (flip >> 16) as u16, 6 ^ (flip >> 32) as u8)
}

#[test]
fn flow_hash_satisfies_avalanche_criterion() {
    assert_mixed(104, |n, bit| {
        let addresses = bit.filter(|bit| *bit < 64).map_or(0_u64, |bit| 1 << bit);
        let (from, to, protocol) = ports_flipped(n, bit.and_then(|bit| bit.checked_sub(64)));
        let client = v4(n.wrapping_mul(0x9E37_79B1) ^ addresses as u32);
        flow(client, v4(VIP ^ (addresses >> 32) as u32), from, to, protocol)
    });
    assert_mixed(40 + 128, |n, bit| {
        let client = bit.filter(|bit| *bit < 128).map_or(0_u128, |bit| 1 << bit);
        let (from, to, protocol) = ports_flipped(n, bit.and_then(|bit| bit.checked_sub(128)));
        let hosts = u128::from(n.wrapping_mul(0x9E37_79B1)) << 32;
        flow(v6(hosts ^ client), v6(0x222), from, to, protocol)
    });
}

/// Runs a chi-square test to check that the flow hashes are spread evenly over a table of size `rows`.
fn assert_even(rows: u32, flows: impl Iterator<Item = u32>) {
    let mut counts = vec![0_u32; rows as usize];
    let mut total = 0_u32;
    for hash in flows {
        counts[row(hash, rows) as usize] += 1;
        total += 1;
    }
    let expected = f64::from(total) / f64::from(rows);
    let chi: f64 = counts.iter().map(|&n| (f64::from(n) - expected).powi(2) / expected).sum();
    let free = f64::from(rows - 1);
    // Six standard deviations of the chi-square distribution. A value far below the mean is not random either, but
    // spreads better.
    assert!(chi < free + 6.0 * (2.0 * free).sqrt(), "{rows} rows: chi-square {chi:.0} for {free} degrees of freedom");
}

#[test]
fn similar_flows_spread_evenly_over_maglev_slots_and_endpoints() {
    let hash = |client, vip, from, affinity| hash_flow(&KEY, &flow(client, vip, from, 80, 6), affinity);
    for rows in [2, 3, 10, 251, 1021, 4093] {
        assert_even(rows, (1024..65_535).map(|from| hash(v4(CLIENT), v4(VIP), from, false)));
        assert_even(rows, (1024..65_535).map(|from| hash(v6(7), v6(0x222), from, false)));
        for affinity in [false, true] {
            assert_even(rows, (0..65_536).map(|n| hash(v4(0x0A00_0000 + n), v4(VIP), 40_000, affinity)));
            assert_even(rows, (0..65_536).map(|n| hash(v6(n), v6(0x222), 40_000, affinity)));
            assert_even(rows, (0..65_536).map(|n| hash(v6(n << 64), v6(0x222), 40_000, affinity)));
        }
    }
    // The flows of one node, which are those of some rows, spread over its pods.
    let here = (0..1_000_000_u32)
        .map(|n| hash(v4(0x0A00_0000 + n / 16), v4(VIP), 40_000 + (n % 16) as u16, false))
        .filter(|&hash| row(hash, 251).is_multiple_of(3))
        .map(remix);
    assert_even(7, here);
}

proptest! {
    #[test]
    fn maglev_slot_index_is_within_table_bounds(hash: u32, rows in 1..=65_537_u32) {
        prop_assert!(row(hash, rows) < rows);
    }

    #[test]
    fn different_hash_keys_produce_different_flow_hashes(key: [u64; 4], other: [u64; 4], client: u32, from: u16) {
        // Keys that differ only in the bit that the hash forces to 1 are equivalent. That is rare.
        prop_assume!(key != other && key.map(|k| k | 1)[1..] != other.map(|k| k | 1)[1..]);
        let flows = (0..64_u16).map(|n| flow(v4(client), v4(VIP), from ^ n, 80, 6));
        prop_assert!(flows.into_iter().any(|flow| hash_flow(&key, &flow, false) != hash_flow(&other, &flow, false)));
    }
}
