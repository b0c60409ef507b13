//! Counts map entries as the map sync allocates them: one for each port of each VIP, and one for each prefix of each
//! distinct list.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::{
    PrefixList,
    limits::{Limit, Resource},
};

/// The map entries of a Service, a namespace or the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) ports: usize,
    /// The number of prefixes in `lists`.
    pub(super) ranges: usize,
    lists: BTreeSet<PrefixList>,
}

impl Usage {
    pub(super) fn new(ports: usize, lists: BTreeSet<PrefixList>) -> Self {
        Self { ports, ranges: lists.iter().map(|list| list.len()).sum(), lists }
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.ports += other.ports;
        self.ranges = self.ranges_with(other);
        self.lists.extend(other.lists.iter().cloned());
    }

    fn ranges_with(&self, other: &Self) -> usize {
        self.ranges + other.lists.difference(&self.lists).map(|list| list.len()).sum::<usize>()
    }

    /// Compares a Service's usage with the one that it was last admitted with, if any.
    pub(super) fn growth(&self, before: Option<&Self>) -> Growth {
        match before.filter(|before| self.ports <= before.ports && self.ranges <= before.ranges) {
            Some(before) if self.lists.is_subset(&before.lists) => Growth::None,
            Some(_) => Growth::OtherList,
            None => Growth::Grown,
        }
    }
}

/// How a Service's usage has changed. Services are admitted in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Growth {
    None,
    /// A list was replaced with one that is not longer. This needs room if another Service still uses the old list.
    OtherList,
    /// The Service is new or larger.
    Grown,
}

/// The usage of the Services that have been admitted so far.
#[derive(Debug, Default)]
pub(super) struct Totals<'s> {
    cluster: Usage,
    namespaces: BTreeMap<&'s str, Usage>,
}

impl<'s> Totals<'s> {
    /// Adds `more` for a Service in `namespace` that already uses `own`.
    ///
    /// # Errors
    /// Returns the first limit that would be exceeded, and adds nothing.
    pub(super) fn take(&mut self, namespace: &'s str, own: &mut Usage, more: &Usage) -> Result<(), Limit> {
        let scopes = [own, self.namespaces.entry(namespace).or_default(), &mut self.cluster];
        let ports = Resource::Ports.exceeded_at(scopes.each_ref().map(|used| used.ports + more.ports));
        let ranges = Resource::SourceRanges.exceeded_at(scopes.each_ref().map(|used| used.ranges_with(more)));
        if let Some(limit) = ports.or(ranges) {
            return Err(limit);
        }
        for used in scopes {
            used.add(more);
        }
        Ok(())
    }
}
