//! Frames to a VIP that the datapath does not forward, but that the kernel would accept. The service proxy would then
//! deliver them, and it does not enforce every kind of source range.

use announcer_ebpf::{
    abi::Outcome,
    packet::{Frame, ethernet, ip},
};

use super::wildcard::find_service;
use crate::{
    kernel::{Context, PacketPointer, Skb, global_function},
    programs::{
        counters::{count_dropped, now},
        hook::Hook,
        lookup::{find_vip, is_in_source_ranges},
        packet_context::PacketContext,
        parse::parse,
    },
    results::Reason,
};

/// Maximum number of priority tags to skip in a frame's data.
const MAX_INNER_TAGS: usize = 8;

global_function!(
    /// Returns the outcome for a frame that is not addressed to this interface's MAC. It is passed on only if the
    /// source ranges would admit it.
    ///
    /// The kernel and Cilium also accept a unicast packet in a broadcast or multicast frame, and a bridge accepts
    /// frames to the MACs of its ports.
    pub(crate) fn check_source<H: Hook>(hook: H, packet: &mut PacketContext) -> Outcome {
        let Some(vip) = destination_vip(hook.frame()) else { return Outcome::NotOurs };
        match parse(hook, packet) {
            Ok(()) => {}
            Err(Reason::Malformed) => return count_drop(vip, Outcome::DropMalformed),
            Err(_) => return Outcome::NotOurs,
        }
        let Some(service) = find_service(packet) else { return Outcome::NotOurs };
        if is_in_source_ranges(service, packet.flow.client) {
            Outcome::NotOurs
        } else {
            count_drop(vip, Outcome::DropSourceRange)
        }
    }
);

global_function!(
    /// Returns the outcome for a frame that has another VLAN tag inside a priority tag.
    ///
    /// The kernel strips stacked priority tags only after tc has run (`__netif_receive_skb_core` in net/core/dev.c), so
    /// such a frame to a VIP is dropped. An inner tag with a VLAN ID assigns the frame to another interface instead.
    pub(super) fn check_inner_tags(skb: Skb) -> Outcome {
        let Some(inner) = skip_priority_tags(skb.frame()) else { return Outcome::DropMalformed };
        match destination_vip(inner) {
            Some(vip) => count_drop(vip, Outcome::DropMalformed),
            None => Outcome::NotOurs,
        }
    }
);

/// Shifts the frame, so that the EtherType after its priority tags is at the usual offset. Returns `None` if there are
/// more than [`MAX_INNER_TAGS`].
#[inline(always)]
fn skip_priority_tags(frame: PacketPointer) -> Option<PacketPointer> {
    for tags in 0..MAX_INNER_TAGS + 1 {
        let inner = frame.part_at(tags * ethernet::TAG_LEN);
        if !has_priority_tag(inner) {
            return Some(inner);
        }
    }
    None
}

#[inline(always)]
fn has_priority_tag(frame: PacketPointer) -> bool {
    frame.has(ethernet::LEN + ethernet::TAG_LEN)
        && matches!(frame.load(ethernet::ETHER_TYPE), ethernet::VLAN | ethernet::SERVICE_VLAN)
        && u16::from_be(frame.read(ethernet::LEN)) & ethernet::VLAN_ID == 0
}

/// Returns the index of the packet's destination VIP, or `None` if there is none or the datapath timeout has expired.
#[inline(always)]
fn destination_vip(frame: PacketPointer) -> Option<u32> {
    let vip = find_vip(ip::destination_in(frame)?)?;
    now().map(|_| vip.index)
}

/// Counts a drop for the VIP with this index, and returns `outcome`.
#[inline(always)]
fn count_drop(vip: u32, outcome: Outcome) -> Outcome {
    count_dropped(vip);
    outcome
}
