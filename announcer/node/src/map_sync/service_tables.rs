//! Places a Service's Maglev tables and its table of local endpoints in the arena.
//!
//! An update never fails for lack of slots, because that would leave the Service on its old pods. A table with one row
//! is stored in the Service's entry, so a Service that gets no slots sends its new flows to one node, or to one pod.

use std::collections::{BTreeMap, BTreeSet};

use announcer_core::{
    forwarding::{
        Backend, Forwarding, Frontend,
        table_history::{History, MaglevTable},
    },
    state::{NodeName, NodeState},
};
use announcer_ebpf::abi::{EarlierTable, MAX_EARLIER_TABLES, TableRef};

use super::{
    Store,
    services::{ArenaAccess, ProgrammedService},
    table_arena::ArenaFull,
};

/// References to a Service's Maglev tables, as (newest table, number of previous tables, previous tables).
type TableRefs = (TableRef, u16, [EarlierTable; MAX_EARLIER_TABLES]);

fn slots(table: &MaglevTable) -> usize {
    if table.rows() < 2 { 0 } else { TableRef { base: 0, rows: table.rows() }.slots_with_fallbacks() as usize }
}

/// Returns the number of slots that each namespace's Maglev tables take.
pub(super) fn held_slots<'p>(
    services: &BTreeMap<Frontend, ProgrammedService>,
    plan: &'p Forwarding,
) -> BTreeMap<&'p str, usize> {
    let (mut held, mut seen) = (BTreeMap::new(), BTreeSet::new());
    for (frontend, backend) in &plan.services {
        let Some(service) = services.get(frontend) else { continue };
        let namespace = backend.service.namespace.as_str();
        let earlier = service.entry.earlier.iter().map(|earlier| earlier.table);
        for (table, at) in service.history.tables().zip(std::iter::once(service.entry.newest).chain(earlier)) {
            if at.rows > 1 && seen.insert((at.base, namespace)) {
                *held.entry(namespace).or_default() += slots(table);
            }
        }
    }
    held
}

/// Allocates slots for every Maglev table in `history`. `held` is the number of slots that the Service's namespace has.
///
/// If the new tables do not fit, they are removed from `history`, and the second result is false.
pub(super) fn place_history<S: Store>(
    history: &mut History,
    (plan, backend): (&Forwarding, &Backend),
    held: usize,
    access: &mut ArenaAccess<'_, S>,
) -> (TableRefs, bool) {
    let missing = history.tables().filter(|table| !access.arena.has(table)).map(slots).sum();
    if access.arena.grant(&backend.service.namespace, missing, held)
        && let Ok(placed) = place_all(history, access)
    {
        return (placed, true);
    }
    history.keep_stored(|table| access.arena.has(table), &backend.weights, best_node(plan, backend));
    // All remaining tables are stored, so this needs no room.
    (place_all(history, access).unwrap_or_default(), false)
}

/// Returns the node that gets all new flows if a Service has no Maglev table: this node if it has endpoints, or else the
/// healthy one with the most.
fn best_node<'b>(plan: &Forwarding, backend: &'b Backend) -> Option<&'b NodeName> {
    let health = |name| plan.nodes.get(name).map(|node| (node.me, node.state == Some(NodeState::Up)));
    backend.weights.iter().max_by_key(|(name, weight)| (health(*name), *weight)).map(|(name, _)| name)
}

/// Allocates slots for every Maglev table in a table history. If any table does not fit, the allocations made so far
/// are undone.
fn place_all<S: Store>(history: &History, access: &mut ArenaAccess<'_, S>) -> Result<TableRefs, ArenaFull> {
    let mut placed = Vec::new();
    for table in history.tables() {
        match access.arena.place(table, access.nodes, access.store, access.journal) {
            Ok(at) => placed.push((table, at)),
            Err(ArenaFull) => {
                placed.into_iter().for_each(|(table, _)| access.arena.release(table, history.added));
                return Err(ArenaFull);
            }
        }
    }
    let mut earlier = [EarlierTable::default(); MAX_EARLIER_TABLES];
    let newest = placed.first().map(|(_, at)| *at).unwrap_or_default();
    for ((to, (_, at)), from) in earlier.iter_mut().zip(placed.iter().skip(1)).zip(&history.earlier) {
        *to = EarlierTable { table: *at, superseded: from.superseded };
    }
    Ok((newest, history.earlier.len().min(MAX_EARLIER_TABLES) as u16, earlier))
}

/// Allocates and writes the table of a Service's local endpoints. If it does not fit, `indices` is cut to one endpoint.
pub(super) fn place_local<S: Store>(
    indices: &mut Vec<u16>,
    namespace: &str,
    access: &mut ArenaAccess<'_, S>,
) -> TableRef {
    // These tables are small, so a namespace whose Maglev tables are large still gets them.
    if access.arena.grant(namespace, indices.len().saturating_sub(1), 0)
        && let Ok(at) = access.arena.place_slice(indices, access.store)
    {
        return at;
    }
    indices.truncate(1);
    access.arena.place_slice(indices, access.store).unwrap_or_default()
}
