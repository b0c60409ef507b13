//! Adopts the Service entries that a previous agent run left in the BPF maps.
//!
//! A Maglev table is identified by its node weights if the weights recorded in the index journal file reproduce the
//! table's slots. Otherwise, it is identified by its position in the slot array.

use std::collections::BTreeMap;

use announcer_core::{
    forwarding::{
        Frontend,
        maglev::Weights,
        table_history::{EarlierTable, History, MaglevTable},
    },
    state::NodeName,
};
use announcer_ebpf::abi::TableRef;
use tracing::warn;

use super::{
    journal::Names,
    nodes::Nodes,
    services::{ProgrammedService, frontend},
    table_arena::{TableArena, slots_of},
};
use crate::map_sync::{Contents, Store};

/// Adopts the Service entries that a previous agent run left in the BPF maps, together with their current and previous
/// Maglev tables.
///
/// If the tables of two entries overlap in the maps, one of the entries is skipped, and is rewritten later.
pub(super) fn services(
    contents: &Contents,
    names: &Names,
    nodes: &Nodes,
    arena: &mut TableArena,
    store: &impl Store,
) -> BTreeMap<Frontend, ProgrammedService> {
    let mut known = BTreeMap::<TableRef, MaglevTable>::new();
    let mut table = |at: TableRef, arena: &mut TableArena| {
        let table = known.entry(at).or_insert_with(|| identify(at, names, nodes, store)).clone();
        if arena.adopt(&table, at) { Some(table) } else { None }
    };
    let mut services = BTreeMap::new();
    for entry in &contents.services {
        let newest = table(entry.newest, arena);
        let earlier: Option<Vec<EarlierTable>> = entry
            .earlier
            .iter()
            .take(usize::from(entry.earlier_len))
            .map(|earlier| Some(EarlierTable { table: table(earlier.table, arena)?, superseded: earlier.superseded }))
            .collect();
        let (Some(newest), Some(earlier), true) = (newest, earlier, arena.adopt_slice(entry.local_endpoints)) else {
            warn!(
                key = ?entry.key,
                "found inconsistent BPF map entries for a Service at startup (overlapping Maglev tables or endpoint \
                 lists); reprogramming the Service"
            );
            continue;
        };
        let history = History::adopted(newest, earlier, entry.table_added);
        let local = read_slots(entry.local_endpoints, store);
        services.insert(frontend(&entry.key), ProgrammedService::adopted(*entry, history, local));
    }
    services
}

/// Recovers the node weights of a Maglev table that a previous agent run left in the BPF maps.
///
/// The weights recorded in the index journal file are used only if recomputing the table from them gives the same
/// contents as in the maps.
fn identify(at: TableRef, names: &Names, nodes: &Nodes, store: &impl Store) -> MaglevTable {
    match at.rows {
        0 => MaglevTable::default(),
        1 => match nodes.name_at(at.base as u16) {
            Some(owner) => MaglevTable::single(owner.clone()),
            None => MaglevTable::Adopted(at),
        },
        rows => match names.tables.get(&at.base) {
            Some((known_rows, weights)) if *known_rows == rows && matches_arena(at, weights, nodes, store) => {
                MaglevTable::Computed { weights: weights.clone(), rows }
            }
            _ => MaglevTable::Adopted(at),
        },
    }
}

fn matches_arena(at: TableRef, weights: &Weights, nodes: &Nodes, store: &impl Store) -> bool {
    let index = |(name, _): (&NodeName, u32)| nodes.index(name);
    let Some(indices) = weights.iter().map(index).collect::<Option<Vec<u16>>>() else { return false };
    (at.base..).zip(slots_of(weights, at, &indices)).all(|(slot, node)| store.slot(slot) == Some(node))
}

fn read_slots(at: TableRef, store: &impl Store) -> Vec<u16> {
    match at.rows {
        0 => Vec::new(),
        1 => vec![at.base as u16],
        rows => (at.base..at.base.saturating_add(rows)).map_while(|slot| store.slot(slot)).collect(),
    }
}
