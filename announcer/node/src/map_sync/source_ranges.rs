//! Programs the `loadBalancerSourceRanges` of Services. Each distinct set of ranges is stored once, as a group. Groups
//! are immutable: a Service whose ranges change is moved to another group.
//!
//! Source ranges fail closed: if a Service's new group cannot be written, the Service keeps its old group only if that
//! admits no client that is now excluded. An incomplete deny list would admit denied clients, so a group is written
//! before any entry refers to it, and is removed only after the last one has stopped doing so.

use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
};

use announcer_core::{
    forwarding::Forwarding,
    state::{Counted, PrefixList, SourceFilter},
};
use announcer_ebpf::abi::{
    MAX_RANGES, MAX_SERVICES, RANGES_DENY, SERVICE_SOURCE_RANGES, ServiceEntry, Ticks, ticks_of_ms,
};
use ipnet::IpNet;

use super::{CapacityError, SyncPass, reserve::Reserve};
use crate::map_sync::{Contents, Error, IndexPool, Store};

/// Time to keep a source range group after the last Service stops using it, because the datapath may still be looking
/// it up.
const GRACE: Ticks = ticks_of_ms(1_000);

/// The prefixes of one group.
#[derive(Debug)]
struct Group {
    list: PrefixList,
    /// The prefixes in the map. Those of an adopted group can overlap, unlike those in `list`.
    keys: Vec<IpNet>,
}

/// The source range groups programmed in the map.
#[derive(Debug)]
pub(super) struct Ranges {
    /// The groups that are not retired, by index. After a restart, several can have the same list.
    groups: BTreeMap<u32, Group>,
    /// The group that new entries use for each list.
    by_list: BTreeMap<PrefixList, u32>,
    /// The results of [`Self::admits_only`] in this pass, by [`ServiceEntry::source_ranges`] and wanted filter. Comparing
    /// two long lists for each of their ports would stall the event loop.
    compared: RefCell<BTreeMap<(u32, SourceFilter), bool>>,
    indices: IndexPool,
    reserve: Reserve,
    /// Number of ranges in the map.
    used: usize,
    /// Unused groups in their grace period, as (time retired, group index, ranges).
    retired: VecDeque<(Ticks, u32, Vec<IpNet>)>,
    /// The group of each Service entry.
    pub(super) in_use: Counted<u32>,
}

impl Ranges {
    pub(super) fn adopt(contents: &Contents) -> Self {
        let mut sets = BTreeMap::<u32, Vec<IpNet>>::new();
        for (group, range) in &contents.ranges {
            sets.entry(*group).or_default().push(*range);
        }
        // Group 0 stands for the empty set, of which the map has no entry.
        let mut indices = IndexPool::new(MAX_SERVICES);
        indices.reserve(0, 1);
        for group in sets.keys() {
            indices.reserve(*group, 1);
        }
        let groups: BTreeMap<u32, Group> = sets
            .into_iter()
            .map(|(index, keys)| (index, Group { list: keys.iter().copied().collect(), keys }))
            .collect();
        Self {
            by_list: groups.iter().map(|(index, group)| (group.list.clone(), *index)).collect(),
            groups,
            compared: RefCell::default(),
            indices,
            reserve: Reserve::new(MAX_RANGES),
            used: contents.ranges.len(),
            retired: VecDeque::new(),
            in_use: Counted::default(),
        }
    }

    /// Returns the value of [`ServiceEntry::source_ranges`] for `filter`, or `None` if its list is not programmed.
    pub(super) fn group(&self, filter: &SourceFilter) -> Option<u32> {
        let group = if filter.prefixes.is_empty() { 0 } else { *self.by_list.get(&filter.prefixes)? };
        Some(if filter.is_deny_list { group | RANGES_DENY } else { group })
    }

    /// Whether `wanted` admits every client that `entry` admits. The check is [conservative](SourceFilter::is_subset).
    pub(super) fn admits_only(&self, entry: &ServiceEntry, wanted: &SourceFilter) -> bool {
        let is_subset = |group: &Group| {
            let current = SourceFilter { is_deny_list: entry.has_deny_list(), prefixes: group.list.clone() };
            let mut compared = self.compared.borrow_mut();
            *compared.entry((entry.source_ranges, wanted.clone())).or_insert_with(|| current.is_subset(wanted))
        };
        entry.flags & SERVICE_SOURCE_RANGES != 0
            && (entry.source_ranges == 0 || self.groups.get(&entry.range_group()).is_some_and(is_subset))
    }

    /// Writes the source range groups that are missing from the map. Must be called before any Service uses them.
    pub(super) fn write(
        &mut self,
        plan: &Forwarding,
        store: &mut impl Store,
        pass: &mut SyncPass<'_>,
    ) -> Result<(), Error> {
        for (frontend, backend) in pass.frontends(&plan.services) {
            let Some(filter) = backend.ranges.as_ref().filter(|filter| self.group(filter).is_none()) else { continue };
            let set = &filter.prefixes;
            let room = self.used + set.len() <= MAX_RANGES as usize
                && self.reserve.grant(&backend.service.namespace, set.len(), self.used, 0);
            let Some(group) = room.then(|| self.indices.take(1)).flatten() else {
                pass.refuse(
                    frontend.vip,
                    CapacityError::Full {
                        of: "source ranges",
                        most: MAX_RANGES,
                        what: format!(
                            "the source ranges of Service {} (traffic from allowed clients may be dropped)",
                            backend.service
                        ),
                        remedy: "reduce the number of loadBalancerSourceRanges in this or other Services",
                        service: Some(backend.service.clone()),
                    },
                );
                continue;
            };
            self.used += set.len();
            let written = set.iter().try_for_each(|range| store.add_range(group, *range));
            if written.is_err() {
                // An incomplete group would admit the wrong clients, so remove it again.
                self.retired.push_back((pass.ticks, group, set.to_vec()));
                return written;
            }
            self.groups.insert(group, Group { list: set.clone(), keys: set.to_vec() });
            self.by_list.insert(set.clone(), group);
            pass.writes += set.len();
        }
        Ok(())
    }

    /// Retires the source range groups that no Service entry uses.
    pub(super) fn remove(&mut self, now: Ticks) {
        for (index, group) in self.groups.extract_if(.., |index, _| !self.in_use.contains(index)) {
            if self.by_list.get(&group.list) == Some(&index) {
                self.by_list.remove(&group.list);
            }
            self.retired.push_back((now, index, group.keys));
        }
    }

    /// Removes unused source range groups from the BPF map once their grace period has expired.
    pub(super) fn reclaim(&mut self, store: &mut impl Store, pass: &mut SyncPass<'_>) -> Result<(), Error> {
        self.compared.get_mut().clear();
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
