//! Applies a forwarding plan to a node's BPF maps, which are accessed through the [`Store`] trait.

mod adopt;
mod demand;
mod egress;
mod endpoints;
mod executor;
mod flow_key;
mod flow_scan;
mod free_ranges;
mod index_pool;
mod journal;
mod leader_change;
mod links;
#[cfg(any(test, feature = "test-doubles"))]
#[path = "tests/memory.rs"]
mod memory;
mod nodes;
mod pass;
mod queries;
mod reserve;
mod service_tables;
mod services;
mod source_ranges;
mod sources;
mod store;
mod table_arena;
#[cfg(test)]
mod tests;
mod types;
mod vips;

#[cfg(any(test, feature = "test-doubles"))]
pub use self::memory::{MemoryJournal, MemoryMaps, MemoryStore};
pub use self::{
    egress::EgressMaps,
    executor::MapSync,
    flow_key::flow_key,
    flow_scan::connection,
    index_pool::IndexPool,
    journal::{JournalStorage, inherit_journal},
    store::{Contents, Error, Store},
    types::{Applied, CapacityError, DroppedTable, FlowScan},
};
use self::{free_ranges::FreeRanges, pass::SyncPass};
