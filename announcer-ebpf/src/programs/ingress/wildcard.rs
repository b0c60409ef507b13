//! Packets to a port of a VIP that has no Service entry of its own: port ranges, and the replies to outgoing flows.

use announcer_ebpf::{
    abi::{ANY_PORT, Outcome, ServiceEntry, ServiceKey},
    steering::{self, PortAccess},
};

use crate::{
    maps::SERVICES,
    programs::{
        lookup::announcer_find_service,
        packet_context::{Next, PacketContext},
    },
};

/// Looks up the entry for the packet's port, or else the VIP's wildcard entry if that may accept the packet.
#[inline(always)]
pub(super) fn find_service(packet: &mut PacketContext) -> Option<*const ServiceEntry> {
    let mut index = announcer_find_service(&packet.service_key());
    if index == 0 || packet.flow.port == ANY_PORT {
        index = announcer_find_wildcard(packet);
    }
    if index == 0 { None } else { SERVICES.get_ptr(index) }
}

/// Returns the index of the wildcard entry, or 0 if the port is closed. This is a BPF global function; see
/// [`crate::programs::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_find_wildcard(packet: *mut PacketContext) -> u32 {
    // SAFETY: callers pass this CPU's map value.
    let Some(packet) = (unsafe { packet.as_mut() }) else { return 0 };
    let index = announcer_find_service(&ServiceKey { port: ANY_PORT, ..packet.service_key() });
    let Some(wildcard) = SERVICES.get(index).filter(|_| index != 0) else { return 0 };
    match steering::port_access(wildcard, packet.flow.port, packet.steered().kind) {
        PortAccess::Open => index,
        PortAccess::ExistingFlows => {
            packet.existing_only = 1;
            index
        }
        PortAccess::Closed => 0,
    }
}

/// Returns the next step for a packet that must not create a flow, after the search has found none.
#[inline(always)]
pub(super) fn without_flow(packet: &mut PacketContext) -> Next {
    if steering::rejects_without_flow(packet.steered().kind) {
        packet.set_reject(Outcome::DropNoService)
    } else {
        Outcome::DropNoService as u32
    }
}
