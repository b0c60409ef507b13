//! Scans the maps that the datapath fills, and removes entries from them.

use std::io;

use announcer_ebpf::abi::HalfOpenFlow;
use aya::{Pod, maps::MapData};

use super::{
    mmap::{MappedWords, Section, TablesView},
    sys,
};

/// Maximum number of entries to remove from a BPF map in one pass. The limit exists because removal blocks the agent's
/// event loop.
const MAX_REMOVED: usize = 16_384;

/// The `HALF_OPEN` map. It is read through a memory mapping, because bpf(2) would copy each of its mostly free slots.
#[derive(Debug)]
pub(super) struct HalfOpenTable {
    map: MapData,
    memory: TablesView,
    slots: Section<HalfOpenFlow>,
}

impl HalfOpenTable {
    /// # Errors
    /// Fails if the map cannot be mmapped.
    pub(super) fn new(map: MapData) -> io::Result<Self> {
        let len = map.info().map_err(io::Error::other)?.max_entries();
        let parts = [(map, 0)];
        let memory = TablesView(MappedWords::new(&parts, len as usize * size_of::<HalfOpenFlow>())?);
        let [(map, _)] = parts;
        Ok(Self { map, memory, slots: Section::new(0, len) })
    }

    /// Returns the number of slots.
    pub(super) fn capacity(&self) -> u32 {
        self.slots.len()
    }

    /// Frees the used slots for which `keep` returns false, unless the datapath has changed them in the meantime.
    ///
    /// # Errors
    /// Fails if bpf(2) fails.
    pub(super) fn retain(&self, mut keep: impl FnMut(&HalfOpenFlow) -> bool) -> io::Result<()> {
        let mut removed = Vec::new();
        // The last word holds the checksum, which is never 0 in a used slot.
        for index in self.memory.with_last_word_set(self.slots) {
            let slot = self.memory.read(self.slots, index).filter(|slot| !slot.is_free() && !keep(slot));
            removed.extend(slot.filter(|_| removed.len() < MAX_REMOVED).map(|slot| (index, slot)));
        }
        remove_unchanged(&self.map, &removed)
    }
}

/// Removes the map entries for which `keep` returns false. An entry is kept if the datapath has changed it since it was
/// read.
///
/// Returns false if [`MAX_REMOVED`] was reached, in which case there may be more entries to remove.
///
/// # Errors
/// Fails if bpf(2) fails.
pub(super) fn retain<K: Pod, V: Pod>(map: &MapData, mut keep: impl FnMut(&K, &V) -> bool) -> io::Result<bool> {
    let mut removed = Vec::<(K, V)>::new();
    sys::for_each(sys::Map::of(map)?, |key: &K, value: &V| {
        if !keep(key, value) && removed.len() < MAX_REMOVED {
            removed.push((*key, *value));
        }
    })?;
    remove_unchanged(map, &removed)?;
    Ok(removed.len() < MAX_REMOVED)
}

fn remove_unchanged<K: Pod, V: Pod>(map: &MapData, entries: &[(K, V)]) -> io::Result<()> {
    let fd = sys::Map::of(map)?;
    for (key, value) in entries {
        let (key, value) = (sys::bytes_of(key), sys::bytes_of(value));
        let mut now = vec![0; value.len()];
        if sys::lookup(fd, key, &mut now)? && now == value {
            sys::remove(fd, key, &mut now)?;
        }
    }
    Ok(())
}
