//! Selects the interface on which tc transmits a packet to another node, or a reply that this node relays.

use announcer_ebpf::{
    abi::{MAX_LINKS, Outcome, OutcomeSet, POLICY_DETOURS},
    packet::{Frame, ethernet, ip},
};
use aya_ebpf::bindings::TC_ACT_SHOT;

use crate::{
    kernel::{self, Context, Skb, Tables, global_function},
    programs::{
        lookup::{find_peer, find_vip, link, link_of_flow, link_slot, node, tables},
        next_hop,
        packet_context::{Origin, PACKET_CONTEXT, PacketContext},
        tc_hook::prepare_transmit,
    },
};

/// The slow path's outcomes that [`transmit()`] handles.
pub(super) const OUTCOMES: OutcomeSet =
    OutcomeSet::TO_NODE.union(TOO_BIG).union(OutcomeSet::of(&[Outcome::ReplyRelayed]));
/// The outcomes of ICMP errors that report a tunnel's MTU.
const TOO_BIG: OutcomeSet = OutcomeSet::of(&[Outcome::RejectedTooBig, Outcome::RejectedFragmentable]);

global_function!(
    /// Redirects the packet that the slow path has just processed, and returns the tc action.
    pub(super) fn transmit(skb: Skb, outcome: Outcome) -> i32 {
        let Some(tables) = tables() else { return TC_ACT_SHOT };
        let Some(packet) = PACKET_CONTEXT.borrow() else { return TC_ACT_SHOT };
        prepare_transmit(skb);
        let is_error = TOO_BIG.contains(outcome);
        // An error is addressed to the previous hop. If that is a node, its conntrack has not seen the flow, and
        // kube-proxy's rules would drop the error as invalid.
        if outcome == Outcome::ReplyRelayed || is_error && may_be_to_peer(skb, &packet) {
            return relay(skb, tables, &packet, is_error);
        }
        let link = node(tables, packet.to_node).detour;
        kernel::redirect(if link == 0 || is_error { skb.ifindex() } else { link_of_flow(tables, link).ifindex }, 0)
    }
);

/// Returns whether the ICMP error about `packet` may be addressed to another node.
#[inline(always)]
fn may_be_to_peer(skb: Skb, packet: &PacketContext) -> bool {
    if packet.origin == Origin::Client {
        return false;
    }
    // A tunnel through a Wi-Fi bridge passes no router, and its source MAC address does not identify the node.
    if packet.is_from_ip_in_ip {
        return true;
    }
    let frame = skb.frame();
    frame.has(ethernet::LEN) && find_peer(ethernet::destination(frame)).is_some()
}

/// Sends another node's reply, or an ICMP error, to the client, and returns the tc action.
#[inline(always)]
fn relay(skb: Skb, tables: Tables, packet: &PacketContext, is_error: bool) -> i32 {
    let Some(client) = ip::destination_in(skb.frame()) else { return TC_ACT_SHOT };
    let slot = link_of_requests(tables, packet).unwrap_or(link_slot());
    let (requests, own) = (tables.link(slot), link(tables));
    // With any other fallback, a spoofed reply could bypass the node's firewall into a third network. An error is this
    // node's own packet, and follows the node's routes like the kernel's errors.
    let fallback = if is_error { next_hop::ANY_INTERFACE } else { own.ifindex };
    next_hop::to_client(skb, requests, packet.flow.vip, client, fallback)
}

/// Returns the slot of the interface from which the requests of a relayed reply take a detour through this
/// one. Returns `None` if they arrive on this interface.
#[inline(always)]
fn link_of_requests(tables: Tables, packet: &PacketContext) -> Option<u32> {
    if tables.runtime().policy & POLICY_DETOURS == 0 {
        return None;
    }
    let vip = find_vip(packet.flow.vip)?;
    let (announced, own) = (vip.entry.leader_links, link(tables));
    // With BGP, requests can arrive on any interface, and any gateway leads back to the client.
    if announced == 0 && !(own.gateway_v4.is_unspecified() && own.gateway_v6.is_unspecified()) {
        return None;
    }
    for slot in 0..MAX_LINKS {
        let has_requests = announced == 0 || announced >> slot & 1 != 0;
        if has_requests && u32::from(tables.node(slot, packet.sender).detour) == link_slot() + 1 {
            return Some(slot);
        }
    }
    None
}
