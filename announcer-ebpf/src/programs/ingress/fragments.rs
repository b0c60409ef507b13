//! Handles non-initial IP fragments. They have no ports, so they follow the forwarding decision for the first fragment.

use announcer_ebpf::abi::{
    FRAGMENT_TIMEOUT_MS, FragmentEntry, Outcome, PacketRoute, VIP_PASSTHROUGH, elapsed, ticks_of_ms,
};

use crate::{
    maps::FRAGMENTS,
    programs::{
        counters::now,
        hook::Hook,
        lookup::find_vip,
        packet_context::{FROM_CLIENT, Next, PacketContext, Step},
    },
};

/// Returns the forwarding decision for this packet's first fragment, unless it has expired.
#[inline(always)]
pub(crate) fn first_fragment(packet: &PacketContext, now: u32) -> Option<FragmentEntry> {
    // SAFETY: the pointer refers to a valid map value.
    let entry = unsafe { *FRAGMENTS.get_ptr(packet.fragment_key())? };
    (elapsed(now, entry.seen) <= ticks_of_ms(FRAGMENT_TIMEOUT_MS)).then_some(entry)
}

/// Handles a non-initial fragment addressed to a VIP. A fragment that arrives before the first fragment is dropped and
/// counted; the client must retransmit the packet.
#[inline(always)]
pub(crate) fn later_fragment<H: Hook>(hook: H, packet: *mut PacketContext) -> Next {
    if packet.is_null() {
        return Outcome::DropMalformed as u32;
    }
    // SAFETY: callers pass a valid map value, and null was ruled out above.
    let packet = unsafe { &mut *packet };
    let without_first = match find_vip(packet.flow.vip) {
        Some((index, vip)) => {
            packet.vip_index = index as u16;
            // If one of the VIP's Services uses passthrough mode, the kernel may need the fragment.
            // SAFETY: the pointer refers to a valid map value.
            if unsafe { (*vip).flags } & VIP_PASSTHROUGH != 0 { Outcome::Passthrough } else { Outcome::DropFragment }
        }
        None if packet.origin == FROM_CLIENT => return Outcome::NotOurs as u32,
        // The first fragment may have been returned to its sender. A packet from another node is no longer as the
        // client sent it, so it must not be passed up.
        None => Outcome::DropUnknownService,
    };
    let Some(now) = now() else { return Outcome::Expired as u32 };
    match first_fragment(packet, now) {
        Some(entry) if entry.route == PacketRoute::Local as u8 => {
            if hook.rewrite_destination(packet, entry.addr) {
                Outcome::DeliveredFragment as u32
            } else {
                Outcome::DropMalformed as u32
            }
        }
        Some(entry) => {
            (packet.to_node, packet.to_search, packet.route) = (entry.node, entry.search, entry.route);
            Step::Forward as u32
        }
        // XDP may have left the first fragment to tc, which runs only after XDP has seen the NIC's whole batch.
        None if !H::TC && packet.origin == FROM_CLIENT => Outcome::LeftToTc as u32,
        None => without_first as u32,
    }
}
