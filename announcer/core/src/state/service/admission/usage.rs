//! Counts map entries as the map sync allocates them: one for each port of each VIP, and one for each prefix of each
//! distinct list.

use std::collections::BTreeSet;

use crate::state::{
    Counted, PrefixList, SharedMap,
    limits::{Limit, Resource},
};

/// The map entries of a Service.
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

    /// Returns this usage with `ports` more entries for ports.
    pub(super) fn with_ports(&self, ports: usize) -> Self {
        Self { ports: self.ports + ports, ..self.clone() }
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

/// The map entries of a namespace or the cluster.
#[derive(Debug, Clone, Default, PartialEq)]
struct Total {
    ports: usize,
    /// The number of prefixes in `lists`.
    ranges: usize,
    lists: Counted<PrefixList>,
}

impl Total {
    fn ranges_with(&self, more: &Usage) -> usize {
        self.ranges + more.lists.iter().filter(|list| !self.lists.contains(list)).map(|list| list.len()).sum::<usize>()
    }
}

/// The usage of some Services, in each scope that has a limit.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Totals {
    cluster: Total,
    namespaces: SharedMap<String, Total>,
}

impl Totals {
    /// Returns the first limit that `more` would exceed, for a Service in `namespace` that already has `own_ports`.
    pub(super) fn exceeded_by(&self, namespace: &String, own_ports: usize, more: &Usage) -> Option<Limit> {
        let (own, unused) = (Total { ports: own_ports, ..Total::default() }, Total::default());
        let scopes = [&own, self.namespaces.get(namespace).unwrap_or(&unused), &self.cluster];
        let ports = Resource::Ports.exceeded_at(scopes.map(|used| used.ports + more.ports));
        ports.or(Resource::SourceRanges.exceeded_at(scopes.map(|used| used.ranges_with(more))))
    }

    /// Adds `more` unless it exceeds a limit.
    ///
    /// # Errors
    /// Returns the result of [`Self::exceeded_by`].
    pub(super) fn take(&mut self, namespace: &String, own_ports: usize, more: &Usage) -> Result<(), Limit> {
        if let Some(limit) = self.exceeded_by(namespace, own_ports, more) {
            return Err(limit);
        }
        self.add(namespace, more);
        Ok(())
    }

    pub(super) fn add(&mut self, namespace: &str, usage: &Usage) {
        for total in [self.namespaces.get_or_default(namespace.to_owned()), &mut self.cluster] {
            total.ports += usage.ports;
            total.ranges = total.ranges_with(usage);
            usage.lists.iter().for_each(|list| _ = total.lists.add(list.clone()));
        }
    }

    /// Removes a `usage` that was added before.
    pub(super) fn remove(&mut self, namespace: &String, usage: &Usage) {
        for total in [self.namespaces.get_or_default(namespace.clone()), &mut self.cluster] {
            total.ports -= usage.ports;
            for list in &usage.lists {
                let was_last = total.lists.remove(list.clone());
                total.ranges -= if was_last { list.len() } else { 0 };
            }
        }
        if self.namespaces[namespace] == Total::default() {
            self.namespaces.remove(namespace);
        }
    }
}
