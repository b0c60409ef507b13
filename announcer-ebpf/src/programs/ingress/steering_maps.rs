//! Gives the decisions in [`announcer_ebpf::steering`] access to the BPF maps.

use announcer_ebpf::{
    abi::{NodeEntry, Runtime, ServiceEntry, Tables},
    handover::NextHops,
    steering::{self, Maps, Packet},
};

use crate::programs::{
    lookup::{self, tables},
    packet_context::PacketContext,
};

/// The BPF maps, and the context of the packet that is being steered.
pub(super) struct SteeringMaps {
    tables: *const Tables,
    packet: *mut PacketContext,
}

impl SteeringMaps {
    /// Both pointers must refer to map values.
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
    fn slot(&self, index: u32) -> u16 {
        lookup::slot(index)
    }

    #[inline(always)]
    fn node(&self, index: u16) -> NodeEntry {
        // SAFETY: the pointer refers to a valid map value.
        unsafe { *lookup::node(self.tables, index) }
    }

    #[inline(always)]
    fn next_hops(&self, service: &ServiceEntry, _: &Packet) -> NextHops {
        let packed = announcer_next_hops(self.packet, service);
        NextHops { next: packed as u16, newest: (packed >> 16) as u16, newest_other: (packed >> 32) as u16 }
    }
}

/// Returns [`NextHops`] packed into one integer: `next` in the lowest 16 bits, then `newest` and `newest_other`. This
/// is a BPF global function; see [`crate::programs::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_next_hops(packet: *mut PacketContext, service: *const ServiceEntry) -> u64 {
    let Some(tables) = tables() else { return u64::MAX };
    if packet.is_null() || service.is_null() {
        return u64::MAX;
    }
    // SAFETY: callers pass map values.
    let hops = unsafe { steering::next_hops(&SteeringMaps::new(tables, packet), &*service, &(*packet).steered()) };
    u64::from(hops.next) | u64::from(hops.newest) << 16 | u64::from(hops.newest_other) << 32
}
