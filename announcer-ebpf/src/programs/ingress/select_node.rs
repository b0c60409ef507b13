//! Backend node selection: the leader maps every packet of a flow to a node with the Service's Maglev table.

use announcer_ebpf::{
    abi::{
        Addr, NO_NODE, NODE_SELF, Outcome, PacketRoute, RangeKey, SERVICE_NO_ENDPOINTS, SERVICE_SOURCE_RANGES,
        ServiceEntry, TablesHeader,
    },
    handover,
    packet::ip,
};
use aya_ebpf::maps::lpm_trie::Key;

use super::flow_miss::next_hops;
use crate::{
    maps::RANGES,
    programs::{
        counters::now,
        lookup::{is_alive, node, slot, tables},
        packet_context::{PacketContext, next, row_hash},
    },
};

/// Selects the backend node. Returns [`next::FIND_FLOW`] if that is this node. This is a BPF global function; see
/// [`crate::programs::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn announcer_select_node(packet: *mut PacketContext, service: *const ServiceEntry) -> u32 {
    let Some(tables) = tables() else { return Outcome::Expired as u32 };
    let tables_header: *const TablesHeader = tables.cast();
    if packet.is_null() || service.is_null() {
        return Outcome::DropMalformed as u32;
    }
    // SAFETY: callers pass map values.
    let (packet, service_entry, own_node) =
        unsafe { (&mut *packet, &*service, (*tables_header).runtime.own_node as u16) };
    let table = service_entry.newest;
    if !is_in_source_ranges(service_entry, packet.flow.client) {
        return Outcome::DropSourceRange as u32;
    }
    packet.hash = row_hash(tables_header, service, &packet.flow);
    let node_flags_of = |backend_node: u16| match backend_node {
        NO_NODE => 0,
        // SAFETY: the pointer refers to a valid map value.
        backend_node => unsafe { (*node(tables, backend_node)).flags },
    };
    let mut backend_node = handover::owner(table, packet.hash, slot);
    let mut node_flags = node_flags_of(backend_node);
    if is_alive(node_flags) == 0 {
        // The selected node is dead, or the table is empty. Until the agent has written a new table, use the newest
        // owner that is alive. If the table is empty because no endpoint accepts new flows, terminating pods still have
        // theirs.
        let Some(now) = now() else { return Outcome::Expired as u32 };
        packet.now = now;
        backend_node = next_hops(packet, service, own_node).newest;
        node_flags = node_flags_of(backend_node);
        if is_alive(node_flags) == 0 {
            // A pod that is no longer ready keeps its connections, and its node may return before they time out.
            let may_have_owner =
                service_entry.earlier_len != 0 && packet.flow.protocol == ip::TCP && !packet.is_new_connection();
            return if service_entry.flags & SERVICE_NO_ENDPOINTS != 0 && !may_have_owner {
                packet.set_reject(Outcome::DropNoBackend)
            } else {
                Outcome::DropNodeUnreachable as u32
            };
        }
    }
    if node_flags & NODE_SELF != 0 {
        return next::FIND_FLOW;
    }
    packet.set_forward(backend_node, PacketRoute::Forwarded)
}

/// Returns whether the Service's `loadBalancerSourceRanges` admit this client.
#[inline(always)]
pub(crate) fn is_in_source_ranges(service: &ServiceEntry, client: Addr) -> bool {
    service.flags & SERVICE_SOURCE_RANGES == 0
        || RANGES.get(Key::new(160, RangeKey::new(service.source_ranges, client))).is_some()
}
