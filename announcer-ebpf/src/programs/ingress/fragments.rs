//! Handles non-initial IP fragments. They have no ports, so they follow the forwarding decision for the first fragment.

use announcer_ebpf::abi::{FragmentEntry, Outcome, PacketRoute, VIP_PASSTHROUGH};

use crate::{
    kernel::{SharedMap, global_function},
    maps::FRAGMENTS,
    programs::{
        counters::now,
        hook::Hook,
        lookup::find_vip,
        packet_context::{Origin, PacketContext},
    },
    results::Next,
};

/// Returns the forwarding decision for this packet's first fragment, unless it has expired.
#[inline(always)]
fn first_fragment(packet: &PacketContext, now: u32) -> Option<FragmentEntry> {
    let entry = *FRAGMENTS.lookup(packet.fragment_key())?;
    entry.is_recent(now).then_some(entry)
}

global_function!(
    /// Handles a non-initial fragment addressed to a VIP. A fragment that arrives before the first fragment is dropped
    /// and counted; the client must retransmit the packet.
    pub(crate) fn later_fragment<H: Hook>(hook: H, packet: &mut PacketContext) -> Next {
        let without_first = match find_vip(packet.flow.vip) {
            Some(vip) => {
                packet.vip_index = vip.index as u16;
                // If one of the VIP's Services uses passthrough mode, the kernel may need the fragment.
                if vip.entry.flags & VIP_PASSTHROUGH != 0 { Outcome::Passthrough } else { Outcome::DropFragment }
            }
            None if packet.origin == Origin::Client => return Outcome::NotOurs.into(),
            // The first fragment may have been returned to its sender. A packet from another node is no longer as the
            // client sent it, so it must not be passed up.
            None => Outcome::DropUnknownService,
        };
        let Some(now) = now() else { return Outcome::Expired.into() };
        match first_fragment(packet, now) {
            Some(entry) if entry.route == PacketRoute::Local as u8 => {
                if hook.rewrite_destination(packet, entry.addr) {
                    Outcome::DeliveredFragment.into()
                } else {
                    Outcome::DropMalformed.into()
                }
            }
            Some(entry) => {
                (packet.to_node, packet.to_search, packet.route) = (entry.node, entry.search, entry.route);
                Next::Forward
            }
            // XDP may have left the first fragment to tc, which runs only after XDP has seen the NIC's whole batch.
            None if !H::TC && packet.origin == Origin::Client => Outcome::LeftToTc.into(),
            None => without_first.into(),
        }
    }
);
