//! Allocates Maglev and endpoint tables in the arena, a shared array of slots. Services with identical Maglev tables
//! share one copy.

use std::collections::{BTreeMap, BTreeSet};

use announcer_core::{
    forwarding::{
        maglev::{self, Weights},
        table_history::MaglevTable,
    },
    state::NodeName,
};
use announcer_ebpf::abi::{NO_NODE, SLOTS_PER_WORD, TableRef, Ticks};

use super::{journal::IndexJournal, nodes::Nodes, reserve::Reserve};
use crate::map_sync::{IndexPool, Store};

/// Error returned when there are not enough contiguous free slots for a Maglev or endpoint table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ArenaFull;

#[derive(Debug)]
struct TableUsers {
    at: TableRef,
    users: u32,
}

/// The slot allocator for Maglev and endpoint tables, with a reference count for each Maglev table.
#[derive(Debug)]
pub(super) struct TableArena {
    /// The underlying allocator. It allocates whole words, each of which holds four slots.
    pool: IndexPool,
    words: u32,
    reserve: Reserve,
    tables: BTreeMap<MaglevTable, TableUsers>,
}

fn words(slots: u32) -> u32 {
    slots.div_ceil(SLOTS_PER_WORD)
}

/// Computes the slot contents for the Maglev table at `at`: the node index for each row, followed by the list of
/// fallback nodes. `indices` are the map indices of the nodes in `weights`.
pub(super) fn slots_of(weights: &Weights, at: TableRef, indices: &[u16]) -> Vec<u16> {
    let index = |node: u16| indices[usize::from(node)];
    let mut slots: Vec<u16> = maglev::table(weights, at.rows).into_iter().map(index).collect();
    slots.resize(at.fallbacks_offset() as usize, NO_NODE);
    slots.extend(maglev::fallbacks(weights).into_iter().map(|node| node.map_or(NO_NODE, index)));
    slots
}

impl TableArena {
    pub(super) fn new(slots: u32) -> Self {
        let words = slots / SLOTS_PER_WORD;
        Self { pool: IndexPool::new(words), words, reserve: Reserve::new(slots), tables: BTreeMap::new() }
    }

    /// Returns the number of used slots and the total number of slots.
    pub(super) fn slots(&self) -> [u32; 2] {
        [self.pool.used() * SLOTS_PER_WORD, self.words * SLOTS_PER_WORD]
    }

    /// The number of distinct Maglev tables in use.
    pub(super) fn len(&self) -> usize {
        self.tables.len()
    }

    /// Makes the slots of removed tables available for reuse once their grace period has expired.
    pub(super) fn reclaim(&mut self, now: Ticks) {
        self.pool.reclaim(now);
        self.reserve.advance(now);
    }

    /// Whether the arena is so full that [`Self::grant`] depends on what a namespace holds.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.reserve.is_reached(self.slots()[0] as usize * 16 / 15)
    }

    /// Whether `namespace`, which holds `held` slots, may allocate `count` more. See [`Reserve::grant`].
    pub(super) fn grant(&mut self, namespace: &str, count: usize, held: usize) -> bool {
        self.reserve.grant(namespace, count, self.slots()[0] as usize, held)
    }

    /// Whether a Maglev table can be placed without allocating slots.
    pub(super) fn has(&self, table: &MaglevTable) -> bool {
        table.rows() < 2 || matches!(table, MaglevTable::Adopted(_)) || self.tables.contains_key(table)
    }

    /// Adds a reference to a Maglev table that is already stored at `at`. Returns false if that conflicts with another
    /// allocation.
    pub(super) fn adopt(&mut self, table: &MaglevTable, at: TableRef) -> bool {
        if at.rows < 2 {
            return true;
        }
        if let Some(placed) = self.tables.get_mut(table) {
            placed.users += 1;
            return placed.at == at;
        }
        if !self.reserve(at.base, at.slots_with_fallbacks()) {
            return false;
        }
        self.tables.insert(table.clone(), TableUsers { at, users: 1 });
        true
    }

    /// Adds a reference to a Maglev table, and writes the table if it is not stored yet.
    pub(super) fn place(
        &mut self,
        table: &MaglevTable,
        nodes: &Nodes,
        store: &mut impl Store,
        journal: &mut IndexJournal,
    ) -> Result<TableRef, ArenaFull> {
        let (weights, rows) = match table {
            MaglevTable::Adopted(at) => {
                if let Some(placed) = self.tables.get_mut(table) {
                    placed.users += 1;
                }
                return Ok(*at);
            }
            MaglevTable::Computed { weights, rows } => (weights, *rows),
        };
        let index = |name: &NodeName| nodes.index(name).unwrap_or(NO_NODE);
        if rows < 2 {
            let owner = weights.iter().next().map_or(NO_NODE, |(name, _)| index(name));
            return Ok(TableRef { base: if rows == 0 { 0 } else { owner.into() }, rows });
        }
        if let Some(placed) = self.tables.get_mut(table) {
            placed.users += 1;
            return Ok(placed.at);
        }
        let at = TableRef { base: self.take(TableRef { base: 0, rows }.slots_with_fallbacks())?, rows };
        let indices: Vec<u16> = weights.iter().map(|(name, _)| index(name)).collect();
        store.write_slots(at.base, &slots_of(weights, at, &indices));
        journal.table(at.base, rows, weights);
        self.tables.insert(table.clone(), TableUsers { at, users: 1 });
        Ok(at)
    }

    /// Decrements a Maglev table's reference count. If it reaches zero, the table's slots are freed after a grace
    /// period.
    pub(super) fn release(&mut self, table: &MaglevTable, now: Ticks) {
        let Some(placed) = self.tables.get_mut(table) else { return };
        placed.users = placed.users.saturating_sub(1);
        if placed.users == 0
            && let Some(placed) = self.tables.remove(table)
        {
            self.pool.retire(placed.at.base / SLOTS_PER_WORD, words(placed.at.slots_with_fallbacks()), now);
        }
    }

    /// Reserves the slots of a Service's existing endpoint table at `at`. Returns false if they are already allocated.
    pub(super) fn adopt_slice(&mut self, at: TableRef) -> bool {
        at.rows < 2 || self.reserve(at.base, at.rows)
    }

    /// Allocates and writes a Service's table of local endpoints. Endpoint tables are never shared.
    pub(super) fn place_slice(&mut self, values: &[u16], store: &mut impl Store) -> Result<TableRef, ArenaFull> {
        let rows = values.len() as u32;
        match values {
            [] => Ok(TableRef::default()),
            [only] => Ok(TableRef { base: (*only).into(), rows }),
            _ => {
                let base = self.take(rows)?;
                store.write_slots(base, values);
                Ok(TableRef { base, rows })
            }
        }
    }

    /// Frees the slots of an endpoint table after a grace period.
    pub(super) fn retire_slice(&mut self, at: TableRef, now: Ticks) {
        if at.rows >= 2 {
            self.pool.retire(at.base / SLOTS_PER_WORD, words(at.rows), now);
        }
    }

    fn reserve(&mut self, base: u32, slots: u32) -> bool {
        base.is_multiple_of(SLOTS_PER_WORD) && self.pool.reserve(base / SLOTS_PER_WORD, words(slots))
    }

    fn take(&mut self, slots: u32) -> Result<u32, ArenaFull> {
        self.pool.take(words(slots)).map(|word| word * SLOTS_PER_WORD).ok_or(ArenaFull)
    }

    /// Returns all stored Maglev tables and their locations. They are saved in the run directory, so that a restarted
    /// agent can interpret the BPF maps.
    pub(super) fn tables(&self) -> impl Iterator<Item = (TableRef, &MaglevTable)> {
        self.tables.iter().map(|(table, placed)| (placed.at, table))
    }

    /// Returns all nodes that the stored Maglev tables refer to, or `None` if any table's nodes are unknown.
    pub(super) fn nodes(&self) -> Option<BTreeSet<NodeName>> {
        let mut nodes = BTreeSet::new();
        for table in self.tables.keys() {
            let MaglevTable::Computed { weights, .. } = table else { return None };
            nodes.extend(weights.iter().map(|(name, _)| name.clone()));
        }
        Some(nodes)
    }
}
