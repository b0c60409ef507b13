//! Keeps the last eighth of a map for namespaces that use little of it.
//!
//! Admission limits what a namespace holds, but not how fast it changes. A replaced entry stays allocated for a second,
//! so one namespace could otherwise occupy all free entries and delay everyone else's updates.

use std::collections::BTreeMap;

use announcer_ebpf::abi::{Ticks, ticks_of_ms};

/// Minimum time for which an allocation counts against its namespace. It is the grace period of a replaced entry.
const WINDOW: Ticks = ticks_of_ms(1_000);

/// The recent allocations in one map, by namespace.
#[derive(Debug)]
pub(super) struct Reserve {
    capacity: usize,
    window_start: Ticks,
    /// The entries allocated in the current and in the previous window.
    recent: [BTreeMap<String, usize>; 2],
}

impl Reserve {
    pub(super) fn new(capacity: u32) -> Self {
        Self { capacity: capacity as usize, window_start: 0, recent: Default::default() }
    }

    /// Forgets the allocations that are too old to count at `now`.
    pub(super) fn advance(&mut self, now: Ticks) {
        let age = now.wrapping_sub(self.window_start);
        if age > WINDOW {
            let current = std::mem::take(&mut self.recent[0]);
            self.recent[1] = if age > 2 * WINDOW { BTreeMap::new() } else { current };
            self.window_start = now;
        }
    }

    /// Whether a map with `used` entries has reached its reserve.
    pub(super) fn is_reached(&self, used: usize) -> bool {
        used > self.capacity - self.capacity / 8
    }

    /// Returns the maximum number of entries of a namespace that may use the reserve.
    pub(super) fn max_held(&self) -> usize {
        self.capacity / 64
    }

    /// Returns whether `namespace` may allocate `count` entries, and records the allocation if so.
    ///
    /// `used` is the number of entries in use or in their grace period. The reserve is available only while the
    /// namespace's recent allocations, and the `held` entries that it keeps, stay within 1/64 of the map.
    pub(super) fn grant(&mut self, namespace: &str, count: usize, used: usize, held: usize) -> bool {
        if count == 0 {
            return true;
        }
        let recent: usize = self.recent.iter().filter_map(|window| window.get(namespace)).sum();
        if self.is_reached(used + count) && held + recent + count > self.max_held() {
            return false;
        }
        *self.recent[0].entry(namespace.to_owned()).or_default() += count;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_is_denied_to_namespace_with_many_recent_or_held_entries() {
        let mut reserve = Reserve::new(6_400);
        assert!(reserve.grant("busy", 5_600, 0, 0));
        assert!(!reserve.grant("busy", 1, 5_600, 0));
        assert!(!reserve.grant("large", 1, 5_600, 100));
        assert!(reserve.grant("quiet", 100, 5_600, 0) && !reserve.grant("quiet", 1, 5_700, 0));
        reserve.advance(WINDOW + 1);
        assert!(!reserve.grant("busy", 1, 5_700, 0));
        reserve.advance(2 * WINDOW + 2);
        assert!(reserve.grant("busy", 1, 5_700, 0));
    }
}
