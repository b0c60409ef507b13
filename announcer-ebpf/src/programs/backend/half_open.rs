//! The half-open flow table: a two-way set-associative array in which a new flow evicts the less recently seen one. A
//! flood of spoofed SYNs therefore has a constant cost per packet and never evicts an established flow.
//!
//! Another CPU can replace a flow while this one reads or updates it, as in the kernel's preallocated hash maps. That
//! requires two new flows for the same slot within nanoseconds, and at worst one of them loses its pod.

use core::ops::Deref;

use announcer_ebpf::abi::{FlowEntry, FlowTableKey, HALF_OPEN_WAYS, HalfOpenFlow, Ticks};

use crate::{
    kernel::{SharedMap, SharedMut, read_once, words, words_mut, write_once},
    maps::HALF_OPEN,
    programs::lookup::tables,
};

/// Number of 64-bit words in a slot of the half-open flow table.
const WORDS: usize = size_of::<HalfOpenFlow>() / 8;

/// Looks up a half-open flow by its key. This function is not inlined, so it does not enlarge its callers' stack
/// frames.
#[inline(never)]
pub(crate) fn find(key: &FlowTableKey) -> Option<SharedMut<FlowEntry>> {
    find_inlined(key)
}

/// Like [`find`], but inlined, for callers that have no stack space left for another call.
#[inline(always)]
pub(crate) fn find_inlined(key: &FlowTableKey) -> Option<SharedMut<FlowEntry>> {
    let runtime = tables()?.runtime();
    let hash = runtime.half_open.hash(key);
    let first = runtime.half_open.first(hash);
    for way in 0..HALF_OPEN_WAYS {
        let slot = HALF_OPEN.lookup_mut(first + way)?;
        if slot.is_of(key, hash) {
            return Some(slot.into_flow());
        }
    }
    None
}

/// Inserts a half-open flow. If `flow` is itself in this table, pass its handle instead of a reference, because the new
/// entry may evict it.
#[inline(always)]
pub(crate) fn store(key: &FlowTableKey, flow: impl Deref<Target = FlowEntry>, now: Ticks) {
    let Some(candidates) = Candidates::of(key) else { return };
    let (one, other) = candidates.ranks(key, now);
    candidates.store(one >= other, key, flow);
}

/// The two slots of the half-open flow table in which a given flow can be stored.
pub(crate) struct Candidates {
    hash: u32,
    one: SharedMut<HalfOpenFlow>,
    other: SharedMut<HalfOpenFlow>,
}

impl Candidates {
    #[inline(always)]
    pub(crate) fn of(key: &FlowTableKey) -> Option<Self> {
        let runtime = tables()?.runtime();
        let hash = runtime.half_open.hash(key);
        let first = runtime.half_open.first(hash);
        Some(Self { hash, one: HALF_OPEN.lookup_mut(first)?, other: HALF_OPEN.lookup_mut(first + 1)? })
    }

    /// Prefetches both slots, which are rarely in the CPU cache.
    #[inline(always)]
    pub(crate) fn fetch(&self) {
        read_once(&self.one.flow.check);
        read_once(&self.other.flow.check);
    }

    /// Inserts a new half-open flow. Returns false if a flow with this key already exists.
    #[inline(always)]
    pub(crate) fn store_new(self, key: &FlowTableKey, flow: &FlowEntry, now: Ticks) -> bool {
        let (one, other) = self.ranks(key, now);
        if one == u64::MAX || other == u64::MAX {
            return false;
        }
        self.store(one >= other, key, flow);
        true
    }

    #[inline(always)]
    fn ranks(&self, key: &FlowTableKey, now: Ticks) -> (u64, u64) {
        (self.one.rank(key, self.hash, now), self.other.rank(key, self.hash, now))
    }

    #[inline(always)]
    fn store(self, uses_first: bool, key: &FlowTableKey, flow: impl Deref<Target = FlowEntry>) {
        let mut slot = if uses_first { self.one } else { self.other };
        let mut write = |index: usize, word| write_once(&mut words_mut(&mut *slot)[index], word);
        let last = HalfOpenFlow::last_word(key, self.hash, &flow);
        // The last word holds the check, so the slot reads as free until all other words are written.
        write(WORDS - 1, 0);
        write(0, key.client.high);
        write(1, key.client.low);
        for index in 2..WORDS - 1 {
            write(index, words(&*flow)[index - 2]);
        }
        write(WORDS - 1, last);
    }
}

/// Frees a flow's slot.
#[inline(always)]
pub(crate) fn free(flow: &mut FlowEntry) {
    write_once(&mut flow.check, 0);
}
