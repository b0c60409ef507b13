//! Flow miss handling: the backend node has no flow entry for a packet, as for the first packet of a connection. The
//! node either accepts the flow as new, or forwards the packet to the flow's other current and previous backend nodes
//! until all have been tried.

use announcer_ebpf::{
    abi::{
        NO_NODE, Outcome, POLICY_COPYING, PacketRoute, ServiceEntry, SourceKind, TABLES_SETTLE_MS, TablesHeader,
        elapsed, ticks_of_ms,
    },
    handover::{self, NextHops},
    packet::{Frame, ethernet, ip},
};

use super::handover_receive;
use crate::programs::{
    backend::{known_flow::forget_stale, select_endpoint},
    hook::Hook,
    lookup::{self, is_alive, slot, tables},
    packet_context::{FROM_PEER, HANDED_OVER, HANDED_OVER_NEW, PacketContext, next, row_hash},
};

/// Decides what to do with a packet whose flow is not in this node's flow table.
#[inline(always)]
pub(crate) fn packet<H: Hook>(hook: H, packet: *mut PacketContext, service: *const ServiceEntry) -> u32 {
    let Some(tables) = tables() else { return Outcome::Expired as u32 };
    let tables_header: *const TablesHeader = tables.cast();
    if packet.is_null() || service.is_null() {
        return Outcome::DropMalformed as u32;
    }
    // SAFETY: callers pass a valid map value, and null was ruled out above.
    let packet = unsafe { &mut *packet };
    let is_new_connection = packet.is_new_connection();
    if is_new_connection {
        // If another node takes the connection, its next packets must not find the old entry here.
        forget_stale(packet);
    }
    // The Bloom filter may be wrong about the peer, or the peer may have sent the packet itself. Then a node must be
    // selected first. This is checked only now, because a known flow is delivered no matter who sends its packets.
    let is_peers_own =
        || lookup::find_source(packet.flow.client).is_some_and(|found| found.kind != SourceKind::Router as u16);
    if packet.origin == FROM_PEER && (!is_from_peer(hook) || is_peers_own()) {
        return next::SELECT_NODE;
    }
    packet.hash = row_hash(tables_header, service, &packet.flow);
    // SAFETY: the pointers refer to valid map values.
    let (own_node, tables_changed, has_affinity, has_endpoints) = unsafe {
        let service = &*service;
        (
            (*tables_header).runtime.own_node as u16,
            service.tables_changed,
            service.affinity_timeout != 0,
            service.local_endpoints.rows != 0,
        )
    };
    let tcp = packet.flow.protocol == ip::TCP;
    let is_handed_over_new = packet.origin == HANDED_OVER_NEW;
    let mut outcome = Outcome::DeliveredNew;
    let mut other_owner = NO_NODE;
    // With session affinity, another owner may know this client's pod. A SYN that is retrying with another port has
    // already visited the other owners.
    let may_be_kept = has_affinity && packet.taken_port == 0;
    let ask_owners =
        !is_new_connection || (may_be_kept && select_endpoint::affinity_endpoint(tables, packet, service).is_none());
    if !is_handed_over_new && ask_owners {
        let next_hops = next_hops(packet, service, own_node);
        let maybe_new_flow = is_new_connection || !tcp;
        if maybe_new_flow
            && !packet.is_error()
            && !has_endpoints
            && packet.origin != HANDED_OVER
            && next_hops.newest_other != NO_NODE
        {
            // This node has no endpoint and could not accept the flow if the packet came back, so the next node must
            // accept it.
            return packet.set_forward(next_hops.newest_other, PacketRoute::HandedOverNew);
        }
        if next_hops.next != NO_NODE {
            // SAFETY: the pointer refers to a valid map value.
            if tcp && !is_new_connection && unsafe { (*tables_header).runtime.policy } & POLICY_COPYING != 0 {
                // The flow may still be missing here because of an upgrade. The last owner would reset the connection,
                // so drop the packet. By the time the client retransmits, the flow has been copied.
                return Outcome::DropTablesChanging as u32;
            }
            return packet.set_forward(next_hops.next, PacketRoute::HandedOver);
        }
        if packet.is_error() {
            return Outcome::DropIcmp as u32;
        }
        if !maybe_new_flow {
            if elapsed(packet.now, tables_changed) < ticks_of_ms(TABLES_SETTLE_MS) {
                return Outcome::DropTablesChanging as u32;
            }
            if packet.doubtful != 0 {
                return next::FIND_FLOW;
            }
            // Deliver it to the pod that would have got the SYN. If the flow was only evicted from the table, the pod
            // knows the connection and it continues. Otherwise, the pod resets it.
            outcome = Outcome::DeliveredUnknown;
        } else if next_hops.newest != own_node && next_hops.newest != NO_NODE {
            // No owner knows this flow, so it is new. The newest owner must accept it.
            return packet.set_forward(next_hops.newest, PacketRoute::HandedOverNew);
        } else {
            other_owner = next_hops.newest_other;
        }
    }
    if packet.is_error() {
        return Outcome::DropIcmp as u32;
    }
    // If this node has no endpoint for a new flow, the newest other owner gets it, but only once.
    packet.to_node = if is_new_connection && !is_handed_over_new && !has_endpoints {
        next_hops(packet, service, own_node).newest_other
    } else {
        other_owner
    };
    packet.outcome = outcome as u16;
    next::SELECT_ENDPOINT
}

/// Returns whether the frame's source MAC belongs to a peer. Unlike the Bloom filter, this lookup has no false
/// positives.
#[inline(always)]
fn is_from_peer<H: Hook>(hook: H) -> bool {
    let frame = hook.frame();
    // SAFETY: the length is checked before the header is read.
    frame.has(ethernet::LEN) && handover_receive::find_peer(unsafe { ethernet::source(frame) }).is_some()
}

/// Returns the nodes that the packet can be forwarded to next, according to this node's current and previous Maglev
/// tables.
#[inline(always)]
pub(crate) fn next_hops(packet: &PacketContext, service: *const ServiceEntry, own_node: u16) -> NextHops {
    let packed = announcer_next_hops(packet, service, u32::from(own_node));
    NextHops { next: packed as u16, newest: (packed >> 16) as u16, newest_other: (packed >> 32) as u16 }
}

/// Returns [`NextHops`] packed into one integer: `next` in the lowest 16 bits, then `newest` and `newest_other`. This
/// is a BPF global function; see [`crate::programs::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_next_hops(packet: *const PacketContext, service: *const ServiceEntry, own_node: u32) -> u64 {
    let Some(tables) = tables() else { return u64::MAX };
    if packet.is_null() || service.is_null() {
        return u64::MAX;
    }
    // SAFETY: callers pass map values.
    let (packet, service) = unsafe { (&*packet, &*service) };
    let owners = handover::owners(
        service,
        packet.hash,
        slot,
        // SAFETY: a map value. `NO_NODE` is masked to the last node's entry, so it is excluded, without a branch.
        |owner| unsafe { is_alive((*lookup::node(tables, owner)).flags) } & u64::from(owner != NO_NODE),
    );
    let next_hops = NextHops::of(&owners, own_node as u16, packet.sender, u32::from(packet.hop));
    u64::from(next_hops.next) | u64::from(next_hops.newest) << 16 | u64::from(next_hops.newest_other) << 32
}
