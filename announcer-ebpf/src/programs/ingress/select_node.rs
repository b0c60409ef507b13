//! Backend node selection: the leader maps every packet of a flow to a node with the Service's Maglev table.

use announcer_ebpf::{
    abi::{Addr, Outcome, RANGES_DENY, RangeKey, SERVICE_SOURCE_RANGES, ServiceEntry},
    steering::{self, Selection},
};
use aya_ebpf::maps::lpm_trie::Key;

use super::steering_maps::SteeringMaps;
use crate::{
    maps::RANGES,
    programs::{
        counters::now_by,
        lookup::tables,
        packet_context::{Next, PacketContext, Step, row_hash},
    },
};

/// Selects the backend node. Returns [`Step::FindFlow`] if that is this node. This is a BPF global function; see
/// [`crate::programs::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn announcer_select_node(packet: *mut PacketContext, service: *const ServiceEntry) -> Next {
    let Some(tables) = tables() else { return Outcome::Expired as u32 };
    if packet.is_null() || service.is_null() {
        return Outcome::DropMalformed as u32;
    }
    // SAFETY: callers pass map values.
    let (packet, service) = unsafe { (&mut *packet, &*service) };
    if !is_in_source_ranges(service, packet.flow.client) {
        return Outcome::DropSourceRange as u32;
    }
    packet.hash = row_hash(tables.cast(), service, &packet.flow);
    let Some(now) = now_by(tables.cast()) else { return Outcome::Expired as u32 };
    let steered = packet.steered();
    match steering::select_node(&SteeringMaps::new(tables, packet), service, &steered, now) {
        Selection::Local => Step::FindFlow as u32,
        Selection::Forward { node, route } => packet.set_forward(node, route),
        Selection::Reject => packet.set_reject(Outcome::DropNoBackend),
        Selection::Drop(outcome) => outcome as u32,
    }
}

/// Returns the outcome for a packet to a Service in passthrough mode. This is a BPF global function; see
/// [`crate::programs::hook`].
///
/// The source ranges are checked here, because the node's proxy may read them differently: kube-proxy takes a deny list
/// for an allow list, and neither it nor Cilium reads the ranges from the annotation.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn announcer_pass_through(packet: *mut PacketContext, service: *const ServiceEntry) -> u32 {
    if packet.is_null() || service.is_null() {
        return Outcome::DropMalformed as u32;
    }
    // SAFETY: callers pass map values.
    let (packet, service) = unsafe { (&mut *packet, &*service) };
    if is_in_source_ranges(service, packet.flow.client) {
        return Outcome::Passthrough as u32;
    }
    // Counts the drop for the VIP.
    packet.vip_index = service.vip as u16;
    Outcome::DropSourceRange as u32
}

/// Returns whether the Service's `loadBalancerSourceRanges` admit this client.
#[inline(always)]
pub(crate) fn is_in_source_ranges(service: &ServiceEntry, client: Addr) -> bool {
    if service.flags & SERVICE_SOURCE_RANGES == 0 {
        return true;
    }
    // The agent can clear this word at any time. The group of a deny list without its flag would be an allow list, so
    // the word is read only once.
    // SAFETY: the pointer is derived from a reference.
    let ranges = unsafe { (&raw const service.source_ranges).read_volatile() };
    let is_listed = RANGES.get(Key::new(160, RangeKey::new(ranges & !RANGES_DENY, client))).is_some();
    is_listed == (ranges & RANGES_DENY == 0)
}
