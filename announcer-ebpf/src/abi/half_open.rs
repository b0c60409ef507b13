use core::mem::offset_of;

use super::{Addr, FlowEntry, FlowTableKey, REPLIES, SPARE, Ticks, elapsed, plain};
use crate::hash::{addresses_v6, flow_hash};

/// Number of half-open flow slots on a large node; a power of two.
pub const HALF_OPEN_FLOWS: u32 = 131_072;
/// Associativity of the half-open flow table (the `HALF_OPEN` map): the number of slots in which a given flow can be
/// stored.
pub const HALF_OPEN_WAYS: u32 = 2;

/// Value of the `HALF_OPEN` map: a slot that holds one half-open flow. It is the size of one cache line.
///
/// Two CPUs may write a slot concurrently. `flow.check` detects torn entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct HalfOpenFlow {
    pub client: Addr,
    pub flow: FlowEntry,
}

/// Parameters for hashing flows to slots of the `HALF_OPEN` map; part of [`super::Runtime`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct HalfOpenPlaces {
    /// A random per-node hash key, which prevents an attacker from choosing which flows to evict.
    pub key: [u64; 4],
    /// Number of slots minus one.
    pub mask: u32,
    #[doc(hidden)]
    pub _pad: u32,
}

impl HalfOpenPlaces {
    /// Returns the hash of a flow's key.
    #[inline(always)]
    #[must_use]
    pub const fn hash(&self, key: &FlowTableKey) -> u32 {
        let FlowTableKey { client_port, protocol, direction, other_end, .. } = *key;
        let rest = client_port as u64 | (protocol as u64) << 16 | (direction as u64) << 24 | (other_end as u64) << 32;
        flow_hash(&self.key, addresses_v6(&self.key, key.client, Addr { high: 0, low: 0 }), rest)
    }

    /// Returns the index of the first of the [`HALF_OPEN_WAYS`] consecutive slots that `hash` maps to.
    #[inline(always)]
    #[must_use]
    pub const fn first(&self, hash: u32) -> u32 {
        hash & self.mask & !(HALF_OPEN_WAYS - 1)
    }
}

impl HalfOpenFlow {
    /// Builds the `HALF_OPEN` map value for a flow.
    #[must_use]
    pub const fn new(key: &FlowTableKey, hash: u32, flow: &FlowEntry) -> Self {
        let [.., protocol, direction, low, high] = Self::last_word(key, hash, flow).to_le_bytes();
        let flow = FlowEntry { protocol, direction, check: u16::from_le_bytes([low, high]), ..*flow };
        Self { client: key.client, flow }
    }

    /// Returns the last 64-bit word of a flow's slot. This word contains the checksum, so writing it commits the slot.
    #[inline(always)]
    #[must_use]
    pub const fn last_word(key: &FlowTableKey, hash: u32, flow: &FlowEntry) -> u64 {
        let end = (key.protocol as u64) << 32 | (key.direction as u64) << 40 | (check(hash, flow) as u64) << 48;
        flow.answer as u64 | end
    }

    /// Returns a score for storing `key` in this slot. The caller uses the slot with the highest score.
    ///
    /// A slot that already holds `key` scores highest, followed by a free slot. Among the other slots, the one whose
    /// flow has been idle the longest scores highest.
    #[inline(always)]
    #[must_use]
    pub const fn rank(&self, key: &FlowTableKey, hash: u32, now: Ticks) -> u64 {
        if self.is_of(key, hash) {
            u64::MAX
        } else if self.is_free() {
            1 << 32
        } else {
            elapsed(now, self.flow.seen) as u64
        }
    }

    /// Returns whether this slot holds the flow identified by `key` and `hash`.
    #[inline(always)]
    #[must_use]
    pub const fn is_of(&self, key: &FlowTableKey, hash: u32) -> bool {
        let found = self.key();
        found.client.low == key.client.low
            && found.client.high == key.client.high
            && found.client_port == key.client_port
            && found.protocol == key.protocol
            && found.direction == key.direction
            && self.flow.check == check(hash, &self.flow)
    }

    #[inline(always)]
    #[must_use]
    pub const fn is_free(&self) -> bool {
        self.flow.check == 0
    }

    /// Returns the flow's key with [`FlowTableKey::other_end`] set to 0. The slot does not store that field, although
    /// the field contributes to the slot's checksum.
    #[inline(always)]
    #[must_use]
    pub const fn key(&self) -> FlowTableKey {
        let FlowEntry { client_port, port_at_pod, protocol, direction, .. } = self.flow;
        let client_port = if direction == REPLIES { port_at_pod } else { client_port };
        FlowTableKey { client: self.client, client_port, protocol, direction, other_end: 0 }
    }
}

/// Returns a checksum over the flow's key and its immutable fields; never 0.
#[inline(always)]
const fn check(hash: u32, flow: &FlowEntry) -> u16 {
    let FlowEntry { vip, port, port_at_pod, endpoint, generation, vip_index, .. } = *flow;
    let pod = generation as u64 | (endpoint as u64) << 32 | (port_at_pod as u64) << 48;
    let words = pod ^ vip.low ^ vip.high.rotate_left(24) ^ ((port as u64) << 16 | vip_index as u64);
    ((words.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 48) as u16 ^ (hash >> 16) as u16) | 1
}

const _: () = assert!(HALF_OPEN_FLOWS.is_power_of_two());
const _: () = assert!(offset_of!(FlowEntry, answer) + 8 == size_of::<FlowEntry>(), "see `last_word`");
plain!(HalfOpenFlow = 64 + SPARE, HalfOpenPlaces = 40);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::abi::{FlowKey, ReplyKey};

    const PLACES: HalfOpenPlaces = HalfOpenPlaces { key: [3, 0x9E37_79B9, 5 << 40, 7 << 50], mask: 1_023, _pad: 0 };

    fn place(key: &FlowTableKey, flow: FlowEntry) -> HalfOpenFlow {
        HalfOpenFlow::new(key, PLACES.hash(key), &flow)
    }

    fn keys(client: u32, client_port: u16, port: u16) -> [FlowTableKey; 3] {
        let (client, vip) = (Addr::v4(client), Addr::v4(9));
        let flow = FlowKey { client, vip, client_port, port, protocol: 6, _pad: [0; 3] };
        let reply = ReplyKey { pod: vip, client, pod_port: port, client_port, protocol: 6 };
        [FlowTableKey::of_port(client, client_port, 6), FlowTableKey::of_request(&flow), FlowTableKey::of_reply(&reply)]
    }

    proptest! {
        #[test]
        fn half_open_entry_matches_only_the_key_it_was_created_with(client: u32, client_port: u16, port: u16, endpoint: u16, generation: u32) {
            let flow = FlowEntry { client_port, port_at_pod: client_port, port, endpoint, generation, ..FlowEntry::default() };
            let keys = keys(client, client_port, port);
            for key in &keys {
                let place = place(key, flow);
                prop_assert!(!place.is_free());
                prop_assert_eq!(FlowTableKey { other_end: key.other_end, ..place.key() }, *key);
                for other in &keys {
                    prop_assert_eq!(place.is_of(other, PLACES.hash(other)), key == other);
                }
            }
        }
    }

    /// When two CPUs write a slot concurrently, the slot can end up with words from both flows.
    #[test]
    fn half_open_entry_torn_by_concurrent_writes_matches_no_flow() {
        let (mut found, mut mixtures) = (0, 0);
        for n in 0..20_000_u32 {
            let flow = |n: u32| FlowEntry {
                vip: Addr::v4(n % 7),
                endpoint: n as u16 % 300,
                generation: n / 3,
                vip_index: n as u16 % 7,
                client_port: n as u16,
                port_at_pod: n as u16,
                ..FlowEntry::default()
            };
            let [key, ..] = keys(n, n as u16, 80);
            let [other, ..] = keys(n, !n as u16, 80);
            let (one, two) = (place(&key, flow(n)), place(&other, flow(n.wrapping_mul(0x85EB_CA6B))));
            if one.flow.endpoint == two.flow.endpoint || one.flow.generation == two.flow.generation {
                continue;
            }
            for mixture in [
                FlowEntry { endpoint: two.flow.endpoint, ..one.flow },
                FlowEntry { generation: two.flow.generation, ..one.flow },
                FlowEntry { check: one.flow.check, ..two.flow },
            ] {
                mixtures += 1;
                found += u32::from(HalfOpenFlow { flow: mixture, ..one }.is_of(&key, PLACES.hash(&key)));
            }
        }
        assert!(mixtures > 50_000 && found < 10, "{found} of {mixtures} torn entries matched a flow");
    }

    /// Under a flood of a million SYNs per second, a flow keeps its slot for longer than a LAN round trip.
    #[test]
    fn half_open_connection_is_not_evicted_by_syn_flood_within_one_round_trip() {
        let places = HalfOpenPlaces { mask: HALF_OPEN_FLOWS - 1, ..PLACES };
        let mut newer = vec![0_u8; HALF_OPEN_FLOWS as usize];
        let flows_in_10_ms = 10_000;
        for n in 0..flows_in_10_ms {
            let [key, ..] = keys(n / 40_000, (n % 40_000) as u16, 80);
            newer[places.first(places.hash(&key)) as usize] += 1;
        }
        let lost = newer.iter().filter(|count| u32::from(**count) >= HALF_OPEN_WAYS).count();
        let share = lost as f64 / f64::from(HALF_OPEN_FLOWS / HALF_OPEN_WAYS);
        assert!(share < 0.015, "{share} of all flows are evicted within 10 ms");
    }
}
