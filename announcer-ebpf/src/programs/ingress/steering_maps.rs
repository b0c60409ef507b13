//! Gives the decisions in [`announcer_ebpf::steering`] access to the BPF maps.

use announcer_ebpf::{
    abi::{NodeEntry, Runtime, ServiceEntry, Tables, Ticks},
    steering::{Maps, OwnerSummary, Role, for_each_owner},
};

use crate::programs::{
    lookup::{self, tables},
    packet_context::PacketContext,
};

/// The BPF maps and the per-packet context that are needed to decide which node gets a packet.
pub(super) struct SteeringMaps {
    tables: *const Tables,
    packet: *mut PacketContext,
}

impl SteeringMaps {
    /// Wraps the configuration tables and a packet's context. Both pointers must refer to BPF map values.
    #[inline(always)]
    pub(super) const fn new(tables: *const Tables, packet: *mut PacketContext) -> Self {
        Self { tables, packet }
    }
}

impl Maps for SteeringMaps {
    #[inline(always)]
    fn runtime(&self) -> &Runtime {
        // SAFETY: the pointer refers to a valid map value.
        unsafe { &(*self.tables).header.runtime }
    }

    #[inline(always)]
    fn not_up_at(&self) -> Ticks {
        // SAFETY: the pointer refers to a valid map value.
        unsafe { (*self.tables).header.not_up_at }
    }

    #[inline(always)]
    fn slot(&self, index: u32) -> u16 {
        lookup::slot(index)
    }

    #[inline(always)]
    fn node(&self, index: u16) -> NodeEntry {
        // SAFETY: the pointer refers to a valid map value.
        unsafe { *lookup::node(self.tables, index) }
    }

    #[inline(always)]
    fn summarize(&self, service: &ServiceEntry, hash: u32, summary: OwnerSummary) -> OwnerSummary {
        // SAFETY: this CPU's map value, which no other program uses concurrently.
        unsafe {
            let shared = &raw mut (*self.packet).owners;
            *shared = summary;
            announcer_add_owners(shared, service, hash);
            *shared
        }
    }
}

/// Adds every node that may have a flow (its owners) to `summary`, and returns 0. This is a BPF global function; see
/// [`crate::programs::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_add_owners(summary: *mut OwnerSummary, service: *const ServiceEntry, hash: u32) -> u32 {
    if service.is_null() {
        return 0;
    }
    // SAFETY: callers pass a valid map value, and null was ruled out above.
    for_each_owner(unsafe { &*service }, hash, lookup::slot, |node, role| {
        announcer_add_owner(summary, node.into(), role.is_newest.into(), role.is_primary.into());
    });
    0
}

/// Adds one node that may have an entry for a flow (an owner) to `summary`, and returns 0.
///
/// This is a BPF global function, so the verifier checks its branches only once. Otherwise, it would check them for
/// each owner, and a flow can have up to 161 owners.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_add_owner(summary: *mut OwnerSummary, node: u32, is_newest: u32, is_primary: u32) -> u32 {
    let Some(tables) = tables() else { return 0 };
    if summary.is_null() {
        return 0;
    }
    let role = Role { is_newest: is_newest != 0, is_primary: is_primary != 0 };
    // SAFETY: the pointers refer to valid map values, and null was ruled out above.
    unsafe { (*summary).add(node as u16, &*lookup::node(tables, node as u16), role) };
    0
}
