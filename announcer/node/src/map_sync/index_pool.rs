//! An allocator for indices of map entries that the datapath reads. A freed index is reused only after a grace period.

use std::collections::VecDeque;

use announcer_ebpf::abi::{Ticks, ticks_of_ms};

use super::FreeRanges;

/// Delay before a freed index is reused. A BPF program runs for microseconds, but it may be interrupted while reading
/// an entry.
const GRACE: Ticks = ticks_of_ms(1_000);

/// An allocator for BPF map indices that delays the reuse of freed indices.
#[derive(Debug)]
pub struct IndexPool {
    free: FreeRanges,
    /// Freed index ranges that are in their grace period, as (time freed, first index, count).
    retired: VecDeque<(Ticks, u32, u32)>,
}

impl IndexPool {
    /// Creates a pool in which all indices in `0..size` are free.
    #[must_use]
    pub fn new(size: u32) -> Self {
        Self { free: FreeRanges::new(size), retired: VecDeque::new() }
    }

    /// Returns the number of indices that are allocated, or freed but still in their grace period.
    #[must_use]
    pub fn used(&self) -> u32 {
        self.free.used()
    }

    /// Allocates exactly `first..first + count`. Returns false if a part of it is already allocated.
    pub fn reserve(&mut self, first: u32, count: u32) -> bool {
        self.free.reserve(first, count)
    }

    /// Allocates `count` consecutive indices and returns the first.
    pub fn take(&mut self, count: u32) -> Option<u32> {
        self.free.take(count)
    }

    /// Frees indices immediately. Their entries must never have been visible to the datapath.
    pub fn release(&mut self, first: u32, count: u32) {
        self.free.release(first, count);
    }

    /// Frees indices after a grace period that starts at `now`, because the datapath may still be reading their
    /// entries.
    pub fn retire(&mut self, first: u32, count: u32, now: Ticks) {
        self.retired.push_back((now, first, count));
    }

    /// Makes freed indices available for reuse if their grace period has expired at `now`.
    pub fn reclaim(&mut self, now: Ticks) {
        while let Some((since, first, count)) = self.retired.front().copied()
            && now.wrapping_sub(since) > GRACE
        {
            self.retired.pop_front();
            self.free.release(first, count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_index_of_deleted_entry_is_not_reused_during_grace_period() {
        let mut pool = IndexPool::new(1);
        assert_eq!((pool.take(1), pool.take(1)), (Some(0), None));
        let then = Ticks::MAX - 3;
        pool.retire(0, 1, then);
        pool.reclaim(then.wrapping_add(GRACE));
        assert_eq!(pool.take(1), None);
        pool.reclaim(then.wrapping_add(GRACE + 1));
        assert_eq!(pool.take(1), Some(0));
    }

    #[test]
    fn map_index_freed_without_grace_period_is_reusable_immediately() {
        let mut pool = IndexPool::new(1);
        pool.take(1);
        pool.release(0, 1);
        assert_eq!(pool.take(1), Some(0));
    }
}
