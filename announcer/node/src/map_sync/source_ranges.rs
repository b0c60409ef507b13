//! Programs the `loadBalancerSourceRanges` of Services. Each distinct set of ranges is stored once, as a group. Groups
//! are immutable: a Service whose ranges change is moved to another group.
//!
//! Source ranges fail closed: if a Service's new group cannot be written, the Service keeps its old group only if that
//! admits no client that is now excluded.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use announcer_core::{forwarding::Forwarding, state::Moment};
use announcer_ebpf::abi::{MAX_RANGES, MAX_SERVICES, SERVICE_SOURCE_RANGES, ServiceEntry, Ticks, ticks_of_ms};
use ipnet::IpNet;

use super::{Refusal, SyncPass, reserve::Reserve};
use crate::map_sync::{Contents, Error, IndexPool, Store};

/// Time to keep a source range group after the last Service stops using it, because the datapath may still be looking
/// it up.
const GRACE: Ticks = ticks_of_ms(1_000);
/// Delay before retrying when the source range map is full but unused groups are about to be removed. Must be longer
/// than [`GRACE`].
const RETRY_DELAY: Duration = Duration::from_millis(1_100);

type RangeSet = BTreeSet<IpNet>;

/// The source range groups programmed in the map.
#[derive(Debug)]
pub(super) struct Ranges {
    groups: BTreeMap<RangeSet, u32>,
    indices: IndexPool,
    reserve: Reserve,
    /// Number of ranges in the map.
    used: usize,
    /// Unused groups in their grace period, as (time retired, group index, ranges).
    retired: VecDeque<(Ticks, u32, RangeSet)>,
    /// Whether the last [`Self::write`] skipped a group because the map was full.
    is_full: bool,
}

impl Ranges {
    pub(super) fn adopt(contents: &Contents) -> Self {
        let mut sets = BTreeMap::<u32, RangeSet>::new();
        for (group, range) in &contents.ranges {
            sets.entry(*group).or_default().insert(*range);
        }
        // Group 0 stands for the empty set, of which the map has no entry.
        let mut indices = IndexPool::new(MAX_SERVICES);
        indices.reserve(0, 1);
        for group in sets.keys() {
            indices.reserve(*group, 1);
        }
        let mut ranges = Self {
            groups: BTreeMap::new(),
            indices,
            reserve: Reserve::new(MAX_RANGES),
            used: contents.ranges.len(),
            retired: VecDeque::new(),
            is_full: false,
        };
        for (group, set) in sets {
            if let Some(duplicate) = ranges.groups.insert(set.clone(), group) {
                ranges.retired.push_back((0, duplicate, set));
            }
        }
        ranges
    }

    /// Returns the group index for a set of source ranges, or `None` if the set is not programmed.
    pub(super) fn group(&self, set: &RangeSet) -> Option<u32> {
        // Group 0 has no ranges, so it admits no client.
        if set.is_empty() { Some(0) } else { self.groups.get(set).copied() }
    }

    /// Whether every client IP that `entry` allows is also in `wanted`.
    ///
    /// The check is conservative. It may return false if one of the entry's ranges is covered by several ranges in
    /// `wanted` together, but by no single one.
    pub(super) fn admits_only(&self, entry: &ServiceEntry, wanted: &RangeSet) -> bool {
        let is_wanted =
            |range: &IpNet| std::iter::successors(Some(*range), IpNet::supernet).any(|net| wanted.contains(&net));
        let group = entry.source_ranges;
        let current = || self.groups.iter().find(|(_, index)| **index == group);
        entry.flags & SERVICE_SOURCE_RANGES != 0
            && (group == 0
                || self.group(wanted) == Some(group)
                || current().is_some_and(|(set, _)| set.iter().all(is_wanted)))
    }

    /// Writes the source range groups that are missing from the map. Must be called before any Service uses them.
    pub(super) fn write(
        &mut self,
        plan: &Forwarding,
        store: &mut impl Store,
        pass: &mut SyncPass,
    ) -> Result<(), Error> {
        self.is_full = false;
        for backend in plan.services.values() {
            let Some(set) = backend.ranges.as_ref().filter(|set| self.group(set).is_none()) else { continue };
            let room = self.used + set.len() <= MAX_RANGES as usize
                && self.reserve.grant(&backend.service.namespace, set.len(), self.used, 0);
            let Some(group) = room.then(|| self.indices.take(1)).flatten() else {
                self.is_full = true;
                pass.refused.insert(Refusal::Full {
                    of: "source ranges",
                    most: MAX_RANGES,
                    what: format!(
                        "the source ranges of Service {} (traffic from allowed clients may be dropped)",
                        backend.service
                    ),
                    remedy: "reduce the number of loadBalancerSourceRanges in this or other Services (for a deny \
                         list, the remaining allowed ranges count toward the limit)",
                    service: Some(backend.service.clone()),
                });
                continue;
            };
            self.used += set.len();
            let written = set.iter().try_for_each(|range| store.add_range(group, *range));
            if written.is_err() {
                // An incomplete group would admit too few clients, so remove it again.
                self.retired.push_back((pass.ticks, group, set.clone()));
                return written;
            }
            self.groups.insert(set.clone(), group);
            pass.writes += set.len();
        }
        Ok(())
    }

    /// Retires the source range groups that no Service entry in `entries` uses. Schedules another sync pass if a
    /// Service is waiting for free space in the source range map.
    pub(super) fn remove<'e>(&mut self, entries: impl Iterator<Item = &'e ServiceEntry>, pass: &mut SyncPass) {
        let used: BTreeSet<u32> = entries.map(|entry| entry.source_ranges).collect();
        let gone: Vec<RangeSet> =
            self.groups.iter().filter(|(_, group)| !used.contains(group)).map(|(set, _)| set.clone()).collect();
        for set in gone {
            if let Some(group) = self.groups.remove(&set) {
                self.retired.push_back((pass.ticks, group, set));
            }
        }
        if self.is_full && !self.retired.is_empty() {
            pass.recheck_at(Some(Moment(pass.now.0 + RETRY_DELAY)));
        }
    }

    /// Removes unused source range groups from the BPF map once their grace period has expired.
    pub(super) fn reclaim(&mut self, store: &mut impl Store, pass: &mut SyncPass) -> Result<(), Error> {
        self.indices.reclaim(pass.ticks);
        self.reserve.advance(pass.ticks);
        while let Some((since, group, set)) = self.retired.front()
            && pass.ticks.wrapping_sub(*since) > GRACE
        {
            for range in set {
                store.remove_range(*group, *range)?;
            }
            self.used -= set.len();
            self.indices.release(*group, 1);
            self.retired.pop_front();
        }
        Ok(())
    }
}
