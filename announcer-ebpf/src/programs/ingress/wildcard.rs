//! Packets to a port of a VIP that has no Service entry of its own: port ranges, and the replies to outgoing flows.

use announcer_ebpf::{
    abi::{ANY_PORT, Outcome, ServiceEntry, ServiceKey},
    steering::{self, PortAccess},
};

use crate::{
    kernel::{Shared, SharedMap, global_function},
    maps::SERVICES,
    programs::{lookup::service_index, packet_context::PacketContext},
    results::Next,
};

/// Looks up the entry for the packet's port, or else the VIP's wildcard entry if that may accept the packet.
#[inline(always)]
pub(super) fn find_service(packet: &mut PacketContext) -> Option<Shared<ServiceEntry>> {
    let mut index = service_index(&packet.service_key());
    if index == 0 || packet.flow.port == ANY_PORT {
        index = wildcard_index(packet);
    }
    if index == 0 { None } else { SERVICES.lookup(index) }
}

global_function!(
    /// Returns the index of the wildcard entry, or 0 if the port is closed.
    fn wildcard_index(packet: &mut PacketContext) -> u32 {
        let index = service_index(&ServiceKey { port: ANY_PORT, ..packet.service_key() });
        let Some(wildcard) = SERVICES.lookup(index).filter(|_| index != 0) else { return 0 };
        match steering::port_access(&wildcard, packet.flow.port, packet.steered().kind) {
            PortAccess::Open => index,
            PortAccess::ExistingFlows => {
                packet.is_existing_only = true;
                index
            }
            PortAccess::Closed => 0,
        }
    }
);

/// Returns the next step for a packet that must not create a flow, after the search has found none.
#[inline(always)]
pub(super) fn without_flow(packet: &mut PacketContext) -> Next {
    if steering::rejects_without_flow(packet.steered().kind) {
        packet.set_reject(Outcome::DropNoService)
    } else {
        Outcome::DropNoService.into()
    }
}
