//! Selects the interface on which tc transmits a packet to another node, or a reply that this node relays.

use announcer_ebpf::{
    abi::{MAX_LINKS, Outcome, POLICY_DETOURS, Tables},
    packet::{Frame, ethernet},
};
use aya_ebpf::{
    bindings::{__sk_buff, TC_ACT_SHOT},
    helpers::bpf_redirect,
};

use super::handover_receive::find_peer;
use crate::{
    maps::PACKET_CONTEXT,
    programs::{
        capture::TO_NODE,
        lookup::{find_vip, link, link_of_flow, link_slot, node, node_on, tables},
        next_hop,
        packet_context::{FROM_CLIENT, PacketContext},
        packet_pointer::PacketPointer,
        tc_hook::forget_receive_queue,
    },
};

/// Bit set of the slow path's outcomes that [`announcer_transmit`] handles.
pub(super) const OUTCOMES: u64 = TO_NODE | TOO_BIG | 1 << Outcome::ReplyRelayed as u64;
/// Bit set of the outcomes of ICMP errors that report a tunnel's MTU.
const TOO_BIG: u64 = 1 << Outcome::RejectedTooBig as u64 | 1 << Outcome::RejectedFragmentable as u64;

/// Redirects the packet that the slow path has just processed, and returns the tc action. This is a BPF global function;
/// see [`crate::programs::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn announcer_transmit(skb: *mut __sk_buff, outcome: u32) -> i32 {
    let (Some(tables), Some(packet)) = (tables(), PACKET_CONTEXT.get(0)) else { return TC_ACT_SHOT };
    forget_receive_queue(skb);
    let is_error = TOO_BIG >> (outcome & 63) & 1 != 0;
    // An error is addressed to the previous hop. If that is a node, its conntrack has not seen the flow, and kube-proxy's
    // rules would drop the error as invalid.
    if outcome == Outcome::ReplyRelayed as u32 || is_error && may_be_to_peer(skb, packet) {
        return relay(skb, tables, packet, is_error);
    }
    // SAFETY: the pointers refer to valid map values, the kernel passes a valid context, and the helper only records the
    // redirect target.
    unsafe {
        let link = (*node(tables, packet.to_node)).detour;
        // The verifier rejects one load instruction for both pointers, into which LLVM would merge plain reads.
        let own_index = (&raw const (*skb).ifindex).read_volatile();
        let index = if link == 0 || is_error { own_index } else { (*link_of_flow(tables.cast(), link)).ifindex };
        bpf_redirect(index, 0) as i32
    }
}

/// Returns whether the ICMP error about `packet` may be addressed to another node.
#[inline(always)]
fn may_be_to_peer(skb: *mut __sk_buff, packet: &PacketContext) -> bool {
    if packet.origin == FROM_CLIENT {
        return false;
    }
    // A tunnel through a Wi-Fi bridge passes no router, and its source MAC address does not identify the node.
    if packet.from_ip_in_ip != 0 {
        return true;
    }
    let frame = PacketPointer::of_skb(skb);
    // SAFETY: the length is checked before the header is read.
    frame.has(ethernet::LEN) && find_peer(unsafe { ethernet::destination(frame) }).is_some()
}

/// Sends another node's reply, or an ICMP error, to the client, and returns the tc action.
#[inline(always)]
fn relay(skb: *mut __sk_buff, tables: *const Tables, packet: &PacketContext, is_error: bool) -> i32 {
    let Some(client) = super::destination(PacketPointer::of_skb(skb)) else { return TC_ACT_SHOT };
    let slot = link_of_requests(tables, packet).unwrap_or(link_slot());
    // SAFETY: the pointers refer to valid map values.
    let (requests, own) = unsafe { (&*link_of_flow(tables.cast(), slot as u16 + 1), &*link(tables.cast())) };
    // With any other fallback, a spoofed reply could bypass the node's firewall into a third network. An error is this
    // node's own packet, and follows the node's routes like the kernel's errors.
    let fallback = if is_error { next_hop::ANY_INTERFACE } else { own.ifindex };
    next_hop::to_client(skb, requests, packet.flow.vip, client, fallback)
}

/// Returns the slot of the interface from which the requests of a relayed reply take a detour through this
/// one. Returns `None` if they arrive on this interface.
#[inline(always)]
fn link_of_requests(tables: *const Tables, packet: &PacketContext) -> Option<u32> {
    // SAFETY: the pointer refers to a valid map value.
    if unsafe { (*tables).header.runtime.policy } & POLICY_DETOURS == 0 {
        return None;
    }
    let (_, vip) = find_vip(packet.flow.vip)?;
    // SAFETY: the pointers refer to valid map values.
    let (announced, own) = unsafe { ((*vip).leader_links, &*link(tables.cast())) };
    // With BGP, requests can arrive on any interface, and any gateway leads back to the client.
    if announced == 0 && !(own.gateway_v4.is_unspecified() && own.gateway_v6.is_unspecified()) {
        return None;
    }
    for slot in 0..MAX_LINKS {
        let has_requests = announced == 0 || announced >> slot & 1 != 0;
        // SAFETY: the pointer refers to a valid map value.
        if has_requests && u32::from(unsafe { (*node_on(tables, slot, packet.sender)).detour }) == link_slot() + 1 {
            return Some(slot);
        }
    }
    None
}
