//! A Service's Maglev table history: the newest table, which assigns new flows to nodes, and the previous tables that
//! existing flows may still need. See `docs/design/table-history.md`.
//!
//! A table is identified by its inputs, so it is the same on all nodes and is shared by Services with equal inputs.
//! Three mechanisms keep the history short. Unused tables are dropped. Endpoint additions are batched. If the history
//! is full and covers at most [`MAX_SINGLE_NODE_TABLES`] nodes, the oldest tables are replaced by one single-node table
//! per node. Every flow then still reaches its backend node, at the cost of more hops, so no sequence of changes loses
//! a flow.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use announcer_ebpf::abi::{MAX_EARLIER_TABLES, TableRef, Ticks};

use super::maglev::{Weights, rows_for};
use crate::state::{Moment, NodeName};

/// How long endpoint additions are batched before a new Maglev table is computed.
pub const ADDITION_BATCH_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of nodes for which a table history can be compacted.
///
/// Compaction replaces previous Maglev tables with single-node tables, one for each node. A single-node table maps
/// every flow to its node.
pub const MAX_SINGLE_NODE_TABLES: usize = 8;

/// A Maglev table, identified by its inputs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MaglevTable {
    /// A Maglev table of size `rows`, computed from `weights`. The weights are normalized by [`Weights::reduced`].
    Computed { weights: Weights, rows: u32 },
    /// A table that was found in the BPF maps at startup, and whose inputs are unknown.
    Adopted(TableRef),
}

impl Default for MaglevTable {
    fn default() -> Self {
        Self::Computed { weights: Weights::default(), rows: 0 }
    }
}

impl MaglevTable {
    /// Returns the Maglev table for `weights`. `previous` is the size of the current table.
    #[must_use]
    pub fn of(weights: &Weights, previous: u32) -> Self {
        Self::Computed { weights: weights.reduced(), rows: rows_for(weights.len(), previous) }
    }

    /// Returns a Maglev table that maps every flow to `node`.
    #[must_use]
    pub fn single(node: NodeName) -> Self {
        Self::Computed { weights: [(node, 1)].into_iter().collect(), rows: 1 }
    }

    #[must_use]
    pub fn rows(&self) -> u32 {
        match self {
            Self::Computed { rows, .. } => *rows,
            Self::Adopted(table) => table.rows,
        }
    }

    /// Returns the nodes in this Maglev table, or `None` if its inputs are unknown.
    #[must_use]
    pub fn nodes(&self) -> Option<impl Iterator<Item = &NodeName>> {
        match self {
            Self::Computed { weights, .. } => Some(weights.iter().map(|(name, _)| name)),
            Self::Adopted(_) => None,
        }
    }
}

/// A Maglev table that has been superseded by a newer one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EarlierTable {
    pub table: MaglevTable,
    /// When the table was superseded.
    pub superseded: Ticks,
}

/// The current and previous Maglev tables of one Service port.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct History {
    pub newest: MaglevTable,
    /// The previous Maglev tables, newest first. There are at most [`MAX_EARLIER_TABLES`], all distinct from each other
    /// and from `newest`.
    pub earlier: Vec<EarlierTable>,
    /// When a Maglev table was last added to the history or became the newest table. Removing a table does not update
    /// this time.
    pub added: Ticks,
    /// The node weights from which `newest` was computed, before normalization.
    weights: Weights,
    /// When the current batch of endpoint additions began.
    adding_since: Option<Moment>,
}

/// Counts of this node's flows for one Service port, as of the last flow table scan.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FlowCounts {
    /// Number of flows that depend on each previous Maglev table.
    pub by_table: BTreeMap<MaglevTable, u64>,
    /// Number of UDP flows and session affinities that this node holds although the Maglev table selects another node
    /// for them, because this node acted as a fallback.
    pub displaced: u64,
}

impl FlowCounts {
    /// Returns the number of flows that depend on a previous table. A table that was superseded after the scan is
    /// assumed to be in use.
    #[must_use]
    pub fn needing(&self, table: &MaglevTable) -> u64 {
        self.by_table.get(table).copied().unwrap_or(1)
    }

    /// Forgets the counts that may be too low for `history`, which has just changed.
    ///
    /// A previous table that is the newest again gets new flows. After compaction, the single-node tables also stand for
    /// the tables that they have replaced.
    pub fn forget_outdated(&mut self, history: &History) {
        // Compaction fills the history, except for the place of a single-node table that is the newest.
        let may_be_compacted = history.earlier.len() >= MAX_EARLIER_TABLES - 1;
        self.by_table.retain(|table, _| *table != history.newest && !(may_be_compacted && table.rows() == 1));
    }
}

/// The inputs of [`History::advance`].
#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    /// Number of ready endpoints on each node.
    pub weights: &'a Weights,
    pub now: Moment,
    /// The current time in datapath ticks.
    pub ticks: Ticks,
    /// How long to keep a superseded Maglev table that no known flow uses.
    ///
    /// The table may still be used by flows that were not counted, but those have expired after this time. If `None`,
    /// the table is kept until all nodes have reported their flow counts.
    pub timeout: Option<Ticks>,
    pub table_use: TableUse<'a>,
}

/// Flow counts for the previous Maglev tables.
#[derive(Debug, Clone, Copy, Default)]
pub struct TableUse<'a> {
    /// Number of known flows that depend on each table in [`History::earlier`]. Missing entries count as 0.
    ///
    /// A flow depends on a table if no newer table selects the node that serves the flow.
    pub flows: &'a [u64],
    /// Whether the flow counts cover every node that may have flows. If so, an unused Maglev table is dropped
    /// immediately. Otherwise, it is dropped only when it times out or the table history is full.
    pub complete: bool,
}

/// The result of [`History::advance`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HistoryChange {
    /// Whether the Maglev table history changed.
    pub changed: bool,
    /// When to call [`History::advance`] again, if endpoint additions are pending.
    pub recheck_at: Option<Moment>,
    /// Number of known flows that may break, because a previous Maglev table that they depend on was evicted from the
    /// full table history. `None` if no such table was evicted.
    pub lost_flows: Option<u64>,
}

impl History {
    /// Creates a table history from the Maglev tables found in the BPF maps.
    #[must_use]
    pub fn adopted(newest: MaglevTable, earlier: Vec<EarlierTable>, added: Ticks) -> Self {
        let weights = match &newest {
            MaglevTable::Computed { weights, .. } => weights.clone(),
            MaglevTable::Adopted(_) => Weights::default(),
        };
        Self { newest, earlier, added, weights, adding_since: None }
    }

    /// Whether there are no previous Maglev tables and no pending endpoint additions.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.earlier.is_empty() && self.adding_since.is_none()
    }

    /// Iterates over the current and previous Maglev tables, newest first.
    pub fn tables(&self) -> impl Iterator<Item = &MaglevTable> {
        std::iter::once(&self.newest).chain(self.earlier.iter().map(|earlier| &earlier.table))
    }

    /// Updates the Maglev table history from `inputs`. Endpoint removals take effect immediately, and additions after
    /// [`ADDITION_BATCH_DELAY`].
    pub fn advance(&mut self, inputs: &Inputs<'_>) -> HistoryChange {
        let mut flows = inputs.table_use.flows.to_vec();
        flows.resize(self.earlier.len(), 0);
        let mut step = HistoryChange { changed: self.drop_unneeded(inputs, &mut flows), ..HistoryChange::default() };
        let is_current = *inputs.weights == self.weights && matches!(self.newest, MaglevTable::Computed { .. });
        let wanted = if is_current { self.newest.clone() } else { MaglevTable::of(inputs.weights, self.newest.rows()) };
        if wanted == self.newest {
            self.weights = inputs.weights.clone();
            self.adding_since = None;
        } else {
            let only_adds = !self.weights.is_empty() && inputs.weights.only_adds_to(&self.weights);
            let due = self.adding_since.unwrap_or(inputs.now) + ADDITION_BATCH_DELAY;
            if only_adds && inputs.now < due {
                self.adding_since.get_or_insert(inputs.now);
                step.recheck_at = Some(due);
            } else if let Some(earlier) = self.supersede(&wanted, inputs.ticks, flows, only_adds, &mut step.lost_flows)
            {
                let added = if wanted.rows() > 0 { inputs.ticks } else { self.added };
                *self = Self::adopted(wanted, earlier, added);
                self.weights = inputs.weights.clone();
                step.changed = true;
            } else {
                step.recheck_at = Some(inputs.now + ADDITION_BATCH_DELAY);
            }
        }
        step
    }

    /// Removes the tables for which `is_stored` returns false, because the datapath has no room for them.
    ///
    /// If that includes the newest table, the previous one takes its place, provided that all of its nodes still have
    /// endpoints in `weights`. Otherwise, new flows go to `node`, whose single-node table needs no room. The next
    /// [`Self::advance`] tries the full table again.
    pub fn keep_stored(
        &mut self,
        is_stored: impl Fn(&MaglevTable) -> bool,
        weights: &Weights,
        node: Option<&NodeName>,
    ) {
        self.earlier.retain(|earlier| is_stored(&earlier.table));
        if is_stored(&self.newest) {
            return;
        }
        let is_usable = |table: &&MaglevTable| {
            table.rows() > 1 && table.nodes().is_some_and(|mut nodes| nodes.all(|node| weights.get(node) > 0))
        };
        let previous = self.earlier.first().map(|earlier| &earlier.table).filter(is_usable);
        self.newest = previous.cloned().or_else(|| node.cloned().map(MaglevTable::single)).unwrap_or_default();
        self.earlier.retain(|earlier| earlier.table != self.newest);
        (self.weights, self.adding_since) = (Weights::default(), None);
    }

    /// Replaces the previous Maglev tables with single-node tables, one for each node. The datapath then searches every
    /// node for a flow, regardless of the flow's hash.
    ///
    /// Does nothing and returns false if there are fewer than 2 or more than [`MAX_SINGLE_NODE_TABLES`] nodes.
    pub(super) fn assume_earlier_owners(&mut self, now: Ticks) -> bool {
        let nodes: BTreeSet<NodeName> = self.tables().filter_map(MaglevTable::nodes).flatten().cloned().collect();
        if !(2..=MAX_SINGLE_NODE_TABLES).contains(&nodes.len()) {
            return false;
        }
        self.earlier.retain(|earlier| earlier.table.nodes().is_none());
        self.earlier.truncate(MAX_EARLIER_TABLES - nodes.len());
        let singles = nodes.into_iter().map(MaglevTable::single).filter(|single| *single != self.newest);
        self.earlier.extend(singles.map(|table| EarlierTable { table, superseded: now }));
        self.added = now;
        true
    }

    /// Removes the Maglev tables that no flow needs, and their entries in `flows`. Returns whether any were removed.
    fn drop_unneeded(&mut self, inputs: &Inputs<'_>, flows: &mut Vec<u64>) -> bool {
        let needed = |earlier: &EarlierTable, flows: u64| {
            let age = inputs.ticks.wrapping_sub(earlier.superseded);
            let timed_out = inputs.timeout.is_some_and(|timeout| age > timeout);
            flows > 0 || !timed_out && !inputs.table_use.complete
        };
        let len_before = self.earlier.len();
        let all = std::mem::take(&mut self.earlier).into_iter().zip(std::mem::take(flows));
        (self.earlier, *flows) = all.filter(|(earlier, flows)| needed(earlier, *flows)).unzip();
        self.earlier.len() < len_before
    }

    /// Returns what the list of previous Maglev tables will be once `wanted` has become the newest table.
    ///
    /// Returns `None` to defer the change. This happens if the table history is full and the change only adds endpoints
    /// (`only_adds`).
    fn supersede(
        &self,
        wanted: &MaglevTable,
        ticks: Ticks,
        flows: Vec<u64>,
        only_adds: bool,
        lost_flows: &mut Option<u64>,
    ) -> Option<Vec<EarlierTable>> {
        let mut list: Vec<(EarlierTable, u64)> = self.earlier.iter().cloned().zip(flows).collect();
        list.retain(|(earlier, _)| earlier.table != *wanted);
        if self.newest.rows() > 0 {
            // Flows that need the newest table are not counted, so assume the maximum.
            list.insert(0, (EarlierTable { table: self.newest.clone(), superseded: ticks }, u64::MAX));
        }
        if list.len() > MAX_EARLIER_TABLES {
            if let Some(collapsed) = collapsed_to_nodes(&list, wanted) {
                return Some(collapsed);
            }
            let (least_needed, flows) =
                list.iter().enumerate().rev().map(|(at, (_, flows))| (at, *flows)).min_by_key(|(_, flows)| *flows)?;
            if flows > 0 {
                if only_adds {
                    return None;
                }
                *lost_flows = Some(flows);
            }
            list.remove(least_needed);
        }
        Some(list.into_iter().map(|(earlier, _)| earlier).collect())
    }
}

/// Shortens a list of previous Maglev tables by replacing the oldest ones with single-node tables, one for each node. A
/// single-node table maps every flow to its node.
///
/// Returns `None` if a table's nodes are unknown, or if there are more than [`MAX_SINGLE_NODE_TABLES`] nodes.
pub(super) fn collapsed_to_nodes(list: &[(EarlierTable, u64)], wanted: &MaglevTable) -> Option<Vec<EarlierTable>> {
    let mut nodes: BTreeSet<&NodeName> = wanted.nodes()?.collect();
    for (earlier, _) in list {
        nodes.extend(earlier.table.nodes()?);
    }
    if nodes.len() > MAX_SINGLE_NODE_TABLES {
        return None;
    }
    let is_single = |table: &MaglevTable| matches!(table, MaglevTable::Computed { rows: 1, .. });
    let (kept, replaced): (Vec<_>, Vec<_>) = {
        let mut room = MAX_EARLIER_TABLES - nodes.len();
        list.iter().map(|(earlier, _)| earlier).partition(|earlier| {
            let fits = room > 0 && !is_single(&earlier.table);
            room -= usize::from(fits);
            fits
        })
    };
    // Use the timestamp of the newest replaced table, so that no UDP flow loses its table too early.
    let superseded = replaced.first()?.superseded;
    let singles = nodes.into_iter().map(|node| EarlierTable { table: MaglevTable::single(node.clone()), superseded });
    let singles = singles.filter(|single| single.table != *wanted);
    Some(kept.into_iter().cloned().chain(singles).collect())
}

#[cfg(test)]
mod tests;
