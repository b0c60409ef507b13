//! The step of the backend node's slow path that looks up a flow's pod and keeps the flow's entry up to date.

use announcer_ebpf::{
    abi::{
        Addr, AffinityEntry, BOTH_WAYS, ENDPOINT_READY, EndpointEntry, FlowEntry, FlowKey, FlowTableKey, NO_NODE,
        Outcome, QUOTA_AFFINITIES, QUOTA_FLOWS, SERVICE_SHARED_AFFINITY, ServiceEntry, Ticks,
    },
    conntrack::{self, RequestMatch, Segment, Table, Update},
    packet::ip,
    steering,
};
use aya_ebpf::bindings::BPF_NOEXIST;

use super::{
    flow_table::{Found, find, find_request, reply_key_of, request_key, valid_endpoint},
    half_open,
};
use crate::{
    kernel::{Shared, SharedMap, SharedMut, Tables, atomic_add, global_function},
    maps::{AFFINITY, FLOWS},
    programs::{
        counters::now,
        lookup::{has_leader, link_slot, reply_leader, tables},
        packet_context::PacketContext,
    },
    results::Next,
};

global_function!(
    /// Finds the flow's pod, or returns [`Next::FlowMiss`].
    pub(crate) fn find_flow(packet: &mut PacketContext, service: Shared<ServiceEntry>) -> Next {
        let Some(now) = now() else { return Outcome::Expired.into() };
        let Some(tables) = tables() else { return Outcome::Expired.into() };
        packet.now = now;
        packet.has_shared_affinity = service.flags & SERVICE_SHARED_AFFINITY != 0;
        // If pods open the Service's flows, those can be handed over for their whole life, and the sender of a handover
        // is not the leader.
        if service.pod_nodes[0] != 0 && packet.sender != NO_NODE && has_leader(tables, packet.vip_index) {
            packet.leader = reply_leader(tables, packet.vip_index);
        }
        packet.link = link_of_client(tables, packet);
        let by_port = find(&request_key(&packet.flow, BOTH_WAYS));
        packet.is_port_in_use = by_port.is_some();
        let Some(found) = find_request(&packet.flow, by_port) else { return Next::FlowMiss };
        let Found { mut entry, table, direction } = found;
        (packet.has_stale_entry, packet.direction) = (table == Table::Flows, direction);
        let Some(endpoint) = valid_endpoint(tables, entry.endpoint, entry.generation) else { return Next::FlowMiss };
        let ready = endpoint.flags & ENDPOINT_READY != 0;
        match conntrack::match_request(&entry, table, packet.segment(), ready, now) {
            RequestMatch::SameFlow => {}
            RequestMatch::PortTaken => {
                packet.taken_port = entry.port_at_pod;
                half_open::free(&mut entry);
                return Next::FlowMiss;
            }
            RequestMatch::OtherFlow => {
                if packet.flow.protocol == ip::TCP && !entry.state.may_be_direct() {
                    (packet.endpoint, packet.reopened_port) = (entry.endpoint, entry.port_at_pod);
                }
                return Next::FlowMiss;
            }
        }
        (packet.endpoint, packet.client_port, packet.outcome) =
            (entry.endpoint, entry.port_at_pod, Outcome::DeliveredKnown);
        if !packet.is_error() && steering::is_tentative(&tables.runtime(), &service, &entry, table, packet.segment()) {
            if !packet.is_tentative {
                packet.is_tentative = true;
                return Next::FlowMiss;
            }
            // The search is over, and this node has accepted the packet.
            if entry.state.is_provisional() && !packet.is_provisional {
                clear_provisional(packet, &mut entry, service.affinity_timeout);
            }
        }
        // Replies follow the leader.
        let is_moved = entry.leader != packet.leader;
        if !packet.is_error() && (is_moved || conntrack::request_needs_update(&entry, table, packet.segment(), now)) {
            update_flow(packet, entry, endpoint, table);
        }
        Next::Deliver
    }
);

/// Returns the slot of the interface through which a packet's replies must leave, plus 1.
///
/// A search that has taken a detour continues on the detour's network, so the interface on which a handover arrives may
/// not lead to the client. The interface in the VIP's subnet does.
#[inline(always)]
fn link_of_client(tables: Tables, packet: &PacketContext) -> u8 {
    let of_vip = tables.vip(packet.vip_index.into()).link as u8;
    if packet.sender == NO_NODE || of_vip == 0 { link_slot() as u8 + 1 } else { of_vip }
}

/// Marks a UDP flow as no longer provisional, and records the client's session affinity. Called once it is certain that
/// no other node has an entry for the flow.
#[inline(never)]
fn clear_provisional(packet: &PacketContext, entry: &mut FlowEntry, affinity_timeout: Ticks) {
    // If another CPU overwrites the state, the next datagram repeats this.
    entry.state.clear_provisional();
    if affinity_timeout != 0 {
        keep_endpoint(packet, entry);
    }
}

/// Updates a flow's entry after a packet from the client, and moves it to the flow table once it is established.
#[inline(never)]
fn update_flow(packet: &PacketContext, mut entry: SharedMut<FlowEntry>, endpoint: Shared<EndpointEntry>, table: Table) {
    entry.leader = packet.leader;
    entry.link = packet.link.into();
    // If two CPUs update the state at once, a closed flow may only be kept longer.
    let update = conntrack::on_request(&mut entry, table, packet.segment(), packet.now);
    let key = request_key(&packet.flow, packet.direction);
    if update == Update::Establishes {
        if entry.state.records_affinity() {
            keep_endpoint(packet, &entry);
        }
        move_to_flow_table(&key, entry, endpoint);
    } else if update == Update::Stays && packet.direction != BOTH_WAYS {
        // Replaces an entry that was evicted. Without it, the pod's replies would leave with the pod's address.
        let key = reply_key_of(&key, &entry, endpoint);
        match table {
            Table::Flows => _ = FLOWS.insert(&key, &*entry, 0),
            Table::HalfOpen => half_open::store(&key, entry, packet.now),
        }
    }
}

global_function!(
    /// Records that the pod has replied to a half-open UDP flow. `high` and `low` are the halves of the client's
    /// [`Addr`].
    pub(crate) fn note_udp_reply(high: u64, low: u64, client_port: u16, now: Ticks) {
        let key = FlowTableKey::of_port(Addr { high, low }, client_port, ip::UDP);
        let (Some(mut entry), Some(tables)) = (half_open::find_inlined(&key), tables()) else { return };
        let update = conntrack::on_reply(&mut entry, true, Segment::DATAGRAM, now);
        if update == Update::Establishes {
            let endpoint = tables.endpoint(entry.endpoint);
            move_to_flow_table(&key, entry, endpoint);
        }
    }
);

/// Moves a flow's entries from the half-open table to the flow table. An entry stays half-open if the flow table is
/// full or the UDP quota is exhausted.
#[inline(always)]
fn move_to_flow_table(key: &FlowTableKey, mut entry: SharedMut<FlowEntry>, endpoint: Shared<EndpointEntry>) {
    let mut inserted = Inserted::Nothing;
    conntrack::establish(&mut entry, |entry| {
        inserted = insert_entries(key, entry, endpoint);
        inserted == Inserted::All
    });
    // The lookup may read the slot of `entry` itself, so it must not run while that is borrowed mutably.
    if inserted != Inserted::Nothing
        && key.direction != BOTH_WAYS
        && let Some(mut of_replies) = half_open::find_inlined(&reply_key_of(key, &entry, endpoint))
    {
        half_open::free(&mut of_replies);
    }
    if inserted == Inserted::All {
        half_open::free(&mut entry);
    }
}

/// The entries of a flow that are in the flow table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Inserted {
    Nothing,
    /// Only the separate entry for replies, if the flow has one.
    Replies,
    All,
}

#[inline(always)]
fn insert_entries(key: &FlowTableKey, entry: &FlowEntry, endpoint: Shared<EndpointEntry>) -> Inserted {
    const EEXIST: i32 = -17;
    // Another CPU may have been faster.
    let insert = |key: &FlowTableKey| matches!(FLOWS.insert(key, entry, BPF_NOEXIST.into()), Ok(()) | Err(EEXIST));
    if key.protocol != ip::TCP && !take_quota::<QUOTA_FLOWS>(if key.direction == BOTH_WAYS { 1 } else { 2 }) {
        return Inserted::Nothing;
    }
    if key.direction != BOTH_WAYS && !insert(&reply_key_of(key, entry, endpoint)) {
        return Inserted::Nothing;
    }
    if insert(key) { Inserted::All } else { Inserted::Replies }
}

/// Counts new UDP entries against a map's quota. Returns false if the quota is exhausted.
#[inline(always)]
fn take_quota<const MAP: usize>(entries: i64) -> bool {
    let Some(tables) = tables() else { return false };
    let mut quota = tables.udp_quota::<MAP>();
    let has_room = quota.has_room();
    if has_room {
        atomic_add(&mut quota.added, entries);
    }
    has_room
}

/// Records which pod serves the client, for session affinity.
#[inline(always)]
pub(crate) fn keep_endpoint(packet: &PacketContext, entry: &FlowEntry) {
    let key = affinity_key(packet);
    let previous = AFFINITY.lookup(&key);
    let has_returned = packet.flow.protocol == ip::TCP || previous.is_some();
    if has_returned || take_quota::<QUOTA_AFFINITIES>(1) {
        let new = AffinityEntry::of(entry, previous.as_deref(), has_returned);
        let _ = AFFINITY.insert(&key, new, 0);
    }
}

/// Returns the session affinity key of the packet's client.
#[inline(always)]
pub(crate) fn affinity_key(packet: &PacketContext) -> FlowKey {
    packet.flow.affinity_key(packet.has_shared_affinity)
}

/// Removes an outdated flow table entry that matches the packet, if there is one. Such an entry would otherwise shadow
/// the new half-open entry.
#[inline(always)]
pub(crate) fn forget_stale(packet: &PacketContext) {
    if packet.has_stale_entry {
        let _ = FLOWS.remove(request_key(&packet.flow, packet.direction));
    }
}
