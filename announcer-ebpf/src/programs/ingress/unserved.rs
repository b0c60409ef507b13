//! Frames to a VIP that the datapath does not forward, but that the kernel would accept. The service proxy would then
//! deliver them, and it does not enforce every kind of source range.

use announcer_ebpf::{
    abi::Outcome,
    packet::{Frame, ethernet},
};
use aya_ebpf::bindings::__sk_buff;

use super::{destination, select_node::is_in_source_ranges, wildcard::find_service};
use crate::programs::{
    counters::{count_vip, now},
    hook::Hook,
    lookup::find_vip,
    packet_context::{PacketContext, reason},
    packet_pointer::PacketPointer,
};

/// Maximum number of priority tags to skip in a frame's data.
const MAX_INNER_TAGS: usize = 8;

/// Returns the outcome for a frame that is not addressed to this interface's MAC. It is passed on only if the source
/// ranges would admit it.
///
/// The kernel and Cilium also accept a unicast packet in a broadcast or multicast frame, and a bridge accepts frames to
/// the MACs of its ports.
#[inline(always)]
pub(crate) fn check_source<H: Hook>(hook: H, packet: *mut PacketContext) -> u32 {
    const NOT_OURS: u32 = Outcome::NotOurs as u32;
    let Some(vip) = destination_vip(hook.frame()) else { return NOT_OURS };
    match hook.parse(packet) {
        0 => {}
        reason::MALFORMED => return count_drop(vip, Outcome::DropMalformed),
        _ => return NOT_OURS,
    }
    // SAFETY: callers pass this CPU's map value.
    let Some(packet) = (unsafe { packet.as_mut() }) else { return NOT_OURS };
    let Some(service) = find_service(packet) else { return NOT_OURS };
    // SAFETY: the pointer refers to a valid map value.
    if is_in_source_ranges(unsafe { &*service }, packet.flow.client) {
        NOT_OURS
    } else {
        count_drop(vip, Outcome::DropSourceRange)
    }
}

/// Returns the outcome for a frame that has another VLAN tag inside a priority tag. This is a BPF global function; see
/// [`crate::programs::hook`].
///
/// The kernel strips stacked priority tags only after tc has run (`__netif_receive_skb_core` in net/core/dev.c), so
/// such a frame to a VIP is dropped. An inner tag with a VLAN ID assigns the frame to another interface instead.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn announcer_check_inner_tags(skb: *mut __sk_buff) -> u32 {
    let Some(inner) = skip_priority_tags(PacketPointer::of_skb(skb)) else { return Outcome::DropMalformed as u32 };
    match destination_vip(inner) {
        Some(vip) => count_drop(vip, Outcome::DropMalformed),
        None => Outcome::NotOurs as u32,
    }
}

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
    // SAFETY: the length is checked before the tag is read.
    frame.has(ethernet::LEN + ethernet::TAG_LEN)
        && unsafe {
            matches!(frame.load::<u16>(ethernet::ETHER_TYPE), ethernet::VLAN | ethernet::SERVICE_VLAN)
                && u16::from_be(frame.load(ethernet::LEN)) & ethernet::VLAN_ID == 0
        }
}

/// Returns the index of the packet's destination VIP, or `None` if there is none or the hold time has expired.
#[inline(always)]
fn destination_vip(frame: PacketPointer) -> Option<u32> {
    let (index, _) = find_vip(destination(frame)?)?;
    now().map(|_| index)
}

/// Counts a drop for the VIP with this index, and returns `outcome`.
#[inline(always)]
fn count_drop(vip: u32, outcome: Outcome) -> u32 {
    count_vip(vip, |counters| counters.dropped += 1);
    outcome as u32
}
