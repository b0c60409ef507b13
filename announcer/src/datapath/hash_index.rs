//! The hash index of `TABLES`, which maps the key of a Service or VIP to the index of its entry.
//!
//! Each key occupies one word and every update writes one word, so the datapath always finds either the old entry or
//! the new one. In this module, a slot is a position in a bucket.

use announcer_ebpf::abi::{Addr, BUCKET_ENTRIES, BUCKETS, KeyHash, ServiceKey};

use super::mmap::{HASH_INDEX, SERVICES, TablesView, VIPS, WordStore};

const SLOTS_PER_BUCKET: u32 = BUCKET_ENTRIES as u32;

/// Number of used slots at which a key's first bucket counts as nearly full.
///
/// Each key has two candidate buckets. A new key goes into the first, because the datapath searches that one first. If
/// the first is nearly full, the key goes into the bucket with fewer used slots.
const FIRST_BUCKET_LIMIT: usize = BUCKET_ENTRIES - 2;

/// Error returned when both hash buckets for a key are full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Full;

/// Returns the hash index key for a VIP, which has the address but no port or protocol.
pub(super) fn vip_key(addr: Addr) -> ServiceKey {
    ServiceKey { addr, ..ServiceKey::default() }
}

/// Whether the Service or VIP entry at `index` has this key.
fn has_key<W: WordStore>(memory: &TablesView<W>, index: u32, key: &ServiceKey) -> bool {
    if key.protocol == 0 {
        memory.read(VIPS, index).is_some_and(|entry| entry.addr == key.addr)
    } else {
        memory.read(SERVICES, index).is_some_and(|entry| entry.key == *key)
    }
}

fn word(hash: KeyHash, index: u32) -> u64 {
    u64::from(hash.tag()) << 32 | u64::from(index)
}

/// Iterates over a bucket's slots, yielding each slot's index in [`HASH_INDEX`] and its value.
fn bucket<W: WordStore>(memory: &TablesView<W>, bucket: u32) -> impl Iterator<Item = (u32, u64)> {
    let first = bucket * SLOTS_PER_BUCKET;
    (first..first + SLOTS_PER_BUCKET).map(|slot| (slot, memory.read(HASH_INDEX, slot).unwrap_or_default()))
}

/// Looks up a key, and returns its hash slot and the index of its entry.
fn find_slot<W: WordStore>(memory: &TablesView<W>, key: &ServiceKey) -> Option<(u32, u32)> {
    let hash = KeyHash::of(key);
    let mut slots = [hash.first_bucket(), hash.second_bucket()].into_iter().flat_map(|number| bucket(memory, number));
    slots.find_map(|(slot, word)| {
        let (tag, index) = ((word >> 32) as u32, word as u32);
        (index != 0 && tag == hash.tag() && has_key(memory, index, key)).then_some((slot, index))
    })
}

/// Looks up a key, and returns the index of its Service or VIP entry.
pub(super) fn find<W: WordStore>(memory: &TablesView<W>, key: &ServiceKey) -> Option<u32> {
    find_slot(memory, key).map(|(_, index)| index)
}

/// Maps `key` to the entry at `index`, and returns the entry index that the key previously mapped to. The entry must
/// already be fully written, and `index` must not be 0.
///
/// # Errors
/// Fails if the key is new and both of its buckets are full.
pub(super) fn insert<W: WordStore>(
    memory: &mut TablesView<W>,
    key: &ServiceKey,
    index: u32,
) -> Result<Option<u32>, Full> {
    let hash = KeyHash::of(key);
    if let Some((slot, before)) = find_slot(memory, key) {
        memory.write(HASH_INDEX, slot, &word(hash, index));
        return Ok(Some(before));
    }
    let taken = |number| bucket(memory, number).filter(|(_, word)| *word != 0).count();
    let (first, second) = (taken(hash.first_bucket()), taken(hash.second_bucket()));
    let chosen = if first < FIRST_BUCKET_LIMIT || first <= second { hash.first_bucket() } else { hash.second_bucket() };
    let (free, _) = bucket(memory, chosen).find(|(_, word)| *word == 0).ok_or(Full)?;
    memory.write(HASH_INDEX, free, &word(hash, index));
    Ok(None)
}

/// Removes a key from the hash index, and returns the index of the Service or VIP entry that it mapped to.
pub(super) fn remove<W: WordStore>(memory: &mut TablesView<W>, key: &ServiceKey) -> Option<u32> {
    let (slot, index) = find_slot(memory, key)?;
    memory.write(HASH_INDEX, slot, &0);
    Some(index)
}

/// Calls `each` for every used slot of the hash index. The arguments are the entry index stored in the slot, and a
/// predicate that tests whether a given key hashes to that slot.
pub(super) fn for_each<W: WordStore>(memory: &TablesView<W>, mut each: impl FnMut(u32, &dyn Fn(&ServiceKey) -> bool)) {
    for number in 0..BUCKETS {
        for (_, word) in bucket(memory, number).filter(|(_, word)| *word != 0) {
            each(word as u32, &|key| {
                let hash = KeyHash::of(key);
                (word >> 32) as u32 == hash.tag() && (hash.first_bucket() == number || hash.second_bucket() == number)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use announcer_ebpf::abi::{MAX_SERVICES, MAX_VIPS, ServiceEntry, VipEntry};

    use super::*;
    use crate::datapath::mmap::tests::Watched;

    fn key(n: u32) -> ServiceKey {
        // The VIPs' own keys, then their ports.
        let addr = std::net::Ipv4Addr::from(0x0A00_0000 + n % MAX_VIPS).into();
        let port = (n / MAX_VIPS) as u16;
        ServiceKey { addr, port: port.to_be(), protocol: if port == 0 { 0 } else { 6 }, ..ServiceKey::default() }
    }

    /// Writes an entry for test key `n`, and inserts the key into the hash index.
    fn add(memory: &mut TablesView<Watched>, n: u32) -> Result<Option<u32>, Full> {
        let (key, index) = (key(n), n % MAX_VIPS + 1);
        if key.protocol == 0 {
            memory.write(VIPS, index, &VipEntry { addr: key.addr, ..VipEntry::default() });
        } else {
            memory.write(SERVICES, n - MAX_VIPS + 1, &ServiceEntry { key, ..ServiceEntry::default() });
        }
        insert(memory, &key, if key.protocol == 0 { index } else { n - MAX_VIPS + 1 })
    }

    #[test]
    fn full_hash_index_stores_90_percent_of_keys_in_first_choice_bucket() {
        let mut memory = TablesView(Watched::new());
        // No entry has index 0.
        let all: Vec<u32> = (0..MAX_VIPS - 1).chain(MAX_VIPS..MAX_VIPS + MAX_SERVICES - 1).collect();
        for n in &all {
            assert_eq!(add(&mut memory, *n), Ok(None), "{n}");
        }
        let in_first = all.iter().filter(|n| {
            let hash = KeyHash::of(&key(**n));
            bucket(&memory, hash.first_bucket()).any(|(_, word)| (word >> 32) as u32 == hash.tag())
        });
        assert!(in_first.count() > all.len() * 9 / 10);
        for n in &all {
            assert!(remove(&mut memory, &key(*n)).is_some());
        }
        for_each(&memory, |index, _| panic!("index {index} was not removed"));
    }

    #[test]
    fn hash_index_insert_fails_when_both_candidate_buckets_are_full() {
        let mut memory = TablesView(Watched::new());
        let hash = KeyHash::of(&key(7));
        for number in [hash.first_bucket(), hash.second_bucket()] {
            let first = number * SLOTS_PER_BUCKET;
            (first..first + SLOTS_PER_BUCKET).for_each(|slot| memory.write(HASH_INDEX, slot, &(1 << 32 | 9)));
        }
        assert_eq!(add(&mut memory, 7), Err(Full));
        assert_eq!(find(&memory, &key(7)), None);
    }
}
