//! The half-open flow table: a two-way set-associative array in which a new flow evicts the less recently seen one. A
//! flood of spoofed SYNs therefore has a constant cost per packet and never evicts an established flow.
//!
//! Another CPU can replace a flow while this one reads or updates it, as in the kernel's preallocated hash maps. That
//! requires two new flows for the same slot within nanoseconds, and at worst one of them loses its pod.

use core::ptr::null_mut;

use announcer_ebpf::abi::{FlowEntry, FlowTableKey, HALF_OPEN_WAYS, HalfOpenFlow, HalfOpenPlaces, Ticks};

use crate::{maps::HALF_OPEN, programs::lookup::tables_header};

#[inline(always)]
fn places() -> Option<&'static HalfOpenPlaces> {
    // SAFETY: a map value, which the agent does not change while programs run.
    tables_header().map(|header| unsafe { &(*header).runtime.half_open })
}

/// Looks up a half-open flow by its key.
#[inline(always)]
pub(crate) fn find(key: &FlowTableKey) -> Option<*mut FlowEntry> {
    /// Returns the flow entry, or null. This function is not inlined, so it does not enlarge its callers' stack frames.
    #[inline(never)]
    fn find_or_null(key: &FlowTableKey) -> *mut FlowEntry {
        find_inlined(key).unwrap_or(null_mut())
    }
    let flow = find_or_null(key);
    if flow.is_null() { None } else { Some(flow) }
}

/// Like [`find`], but inlined, for callers that have no stack space left for another call.
#[inline(always)]
pub(crate) fn find_inlined(key: &FlowTableKey) -> Option<*mut FlowEntry> {
    let places = places()?;
    let hash = places.hash(key);
    let first = places.first(hash);
    for way in 0..HALF_OPEN_WAYS {
        let place: *mut HalfOpenFlow = HALF_OPEN.get_ptr_mut(first + way)?;
        // SAFETY: the pointer refers to a valid map value.
        unsafe {
            if (*place).is_of(key, hash) {
                return Some(&raw mut (*place).flow);
            }
        }
    }
    None
}

/// Inserts a half-open flow and returns its entry. Returns `None` only if a map lookup fails.
#[inline(always)]
pub(crate) fn store(key: &FlowTableKey, flow: *const FlowEntry, now: Ticks) -> Option<*mut FlowEntry> {
    let candidates = Candidates::of(key)?;
    let (one, other) = candidates.ranks(key, now);
    Some(candidates.store(if one >= other { candidates.one } else { candidates.other }, key, flow))
}

/// The two slots of the half-open flow table in which a given flow can be stored.
pub(crate) struct Candidates {
    hash: u32,
    one: *mut HalfOpenFlow,
    other: *mut HalfOpenFlow,
}

impl Candidates {
    #[inline(always)]
    pub(crate) fn of(key: &FlowTableKey) -> Option<Self> {
        let places = places()?;
        let hash = places.hash(key);
        let first = places.first(hash);
        Some(Self { hash, one: HALF_OPEN.get_ptr_mut(first)?, other: HALF_OPEN.get_ptr_mut(first + 1)? })
    }

    /// Prefetches both slots, which are rarely in the CPU cache.
    #[inline(always)]
    pub(crate) fn fetch(&self) {
        // SAFETY: the pointers refer to valid map values.
        unsafe {
            (&raw const (*self.one).flow.check).read_volatile();
            (&raw const (*self.other).flow.check).read_volatile();
        }
    }

    /// Inserts a new half-open flow. Returns false if a flow with this key already exists.
    #[inline(always)]
    pub(crate) fn store_new(&self, key: &FlowTableKey, flow: *const FlowEntry, now: Ticks) -> bool {
        let (one, other) = self.ranks(key, now);
        if one == u64::MAX || other == u64::MAX {
            return false;
        }
        self.store(if one >= other { self.one } else { self.other }, key, flow);
        true
    }

    #[inline(always)]
    fn ranks(&self, key: &FlowTableKey, now: Ticks) -> (u64, u64) {
        // SAFETY: the pointers refer to valid map values.
        unsafe { ((*self.one).rank(key, self.hash, now), (*self.other).rank(key, self.hash, now)) }
    }

    #[inline(always)]
    fn store(&self, place: *mut HalfOpenFlow, key: &FlowTableKey, flow: *const FlowEntry) -> *mut FlowEntry {
        // SAFETY: `place` is a map value; `flow` is one, or on the stack.
        unsafe {
            let last = HalfOpenFlow::last_word(key, self.hash, &*flow);
            let (from, to) = (flow.cast::<u64>(), place.cast::<u64>());
            // The last word holds the check, so the slot reads as free until all other words are written.
            to.add(WORDS - 1).write_volatile(0);
            to.write_volatile(key.client.high);
            to.add(1).write_volatile(key.client.low);
            for word in 2..WORDS - 1 {
                to.add(word).write_volatile(from.add(word - 2).read());
            }
            to.add(WORDS - 1).write_volatile(last);
            &raw mut (*place).flow
        }
    }
}

/// Number of 64-bit words in a slot of the half-open flow table.
const WORDS: usize = size_of::<HalfOpenFlow>() / 8;

/// Frees a flow's slot.
#[inline(always)]
pub(crate) fn free(flow: *mut FlowEntry) {
    // SAFETY: the pointer refers to a valid map value.
    unsafe { (&raw mut (*flow).check).write_volatile(0) };
}
