//! Flow table lookups for requests and replies.

use announcer_ebpf::{
    abi::{
        Addr, BOTH_WAYS, ENDPOINT_PRESENT, EndpointEntry, FlowEntry, FlowKey, FlowTableKey, ReplyKey, Ticks,
        shared_ports_index,
    },
    conntrack::{self, Table},
};

use super::half_open;
use crate::{
    kernel::{Shared, SharedMap, SharedMut, Tables},
    maps::{FLOWS, SHARED_PORTS},
};

/// The result of a flow lookup: the flow entry and the table that holds it.
pub(crate) struct Found {
    pub(crate) entry: SharedMut<FlowEntry>,
    pub(crate) table: Table,
    /// The packet direction that the entry's key matches: requests, replies or both.
    pub(crate) direction: u8,
}

impl Found {
    /// Removes this flow entry from its table. `key` must be the key with which the entry was looked up.
    #[inline(always)]
    pub(crate) fn remove(mut self, key: &FlowTableKey) {
        match self.table {
            Table::HalfOpen => half_open::free(&mut self.entry),
            Table::Flows => _ = FLOWS.remove(key),
        }
    }
}

/// Looks up a flow in the flow table, then in the half-open table.
///
/// If another CPU moves the entry to the flow table between the two lookups, neither lookup finds it. A third lookup
/// would prevent this race, but the race lasts only a few nanoseconds, and the lookup would slow down every packet that
/// has no flow entry.
#[inline(always)]
pub(crate) fn find(key: &FlowTableKey) -> Option<Found> {
    let direction = key.direction;
    match FLOWS.lookup_mut(key) {
        Some(entry) => Some(Found { entry, table: Table::Flows, direction }),
        None => half_open::find(key).map(|entry| Found { entry, table: Table::HalfOpen, direction }),
    }
}

/// Looks up the flow entry for a client's packet. `by_port` is the result of [`find`] for the client's address and
/// port.
#[inline(always)]
pub(crate) fn find_request(flow: &FlowKey, by_port: Option<Found>) -> Option<Found> {
    let is_this = |found: &Found| is_request_of(&found.entry, flow);
    if let Some(found) = by_port.filter(is_this) {
        return Some(found);
    }
    if !may_share_ports(flow.client) {
        return None;
    }
    find(&FlowTableKey::of_request(flow)).filter(is_this)
}

/// Looks up the flow entry for a pod's reply.
#[inline(always)]
pub(crate) fn find_reply(tables: Tables, reply: &ReplyKey) -> Option<Found> {
    let is_by_vip = |found: &Found| !found.entry.state.is_direct();
    let is_this = |found: &Found| is_reply_of(tables, &found.entry, reply) && is_by_vip(found);
    let key = FlowTableKey::of_port(reply.client, reply.client_port, reply.protocol);
    if let Some(found) = find(&key).filter(is_this) {
        return Some(found);
    }
    if !may_share_ports(reply.client) {
        return None;
    }
    find(&FlowTableKey::of_reply(reply)).filter(is_this)
}

/// Returns whether the entry belongs to `flow` rather than to another flow that uses the same client port.
#[inline(always)]
pub(crate) fn is_request_of(entry: &FlowEntry, flow: &FlowKey) -> bool {
    entry.vip == flow.vip && entry.port == flow.port && entry.client_port == flow.client_port
}

/// Returns whether the reply belongs to the entry's flow.
#[inline(always)]
pub(crate) fn is_reply_of(tables: Tables, entry: &FlowEntry, reply: &ReplyKey) -> bool {
    let endpoint = tables.endpoint(entry.endpoint);
    endpoint.addr == reply.pod
        && endpoint.target_port(entry.port) == reply.pod_port
        && endpoint.generation == entry.generation
}

/// Returns whether this client may be using one source port for several flows.
#[inline(always)]
pub(crate) fn may_share_ports(client: Addr) -> bool {
    SHARED_PORTS.lookup(shared_ports_index(client)).is_some_and(|flag| *flag != 0)
}

/// Records that this client uses one source port for several flows.
#[inline(always)]
pub(crate) fn note_shared_port(client: Addr, now: Ticks) {
    if let Some(mut flag) = SHARED_PORTS.lookup_mut(shared_ports_index(client)) {
        *flag = now | 1;
    }
}

/// Returns the flow table key under which a flow's requests are looked up.
#[inline(always)]
pub(crate) fn request_key(flow: &FlowKey, direction: u8) -> FlowTableKey {
    if direction == BOTH_WAYS {
        FlowTableKey::of_port(flow.client, flow.client_port, flow.protocol)
    } else {
        FlowTableKey::of_request(flow)
    }
}

/// Derives the flow table key for a flow's requests from `key`, the key for its replies. Applies to flows that have one
/// entry per direction.
#[inline(always)]
pub(crate) fn request_key_of(key: &FlowTableKey, entry: &FlowEntry) -> FlowTableKey {
    let (vip, port, client_port) = (entry.vip, entry.port, entry.client_port);
    let (client, protocol) = (key.client, key.protocol);
    FlowTableKey::of_request(&FlowKey { client, vip, client_port, port, protocol, _pad: [0; 3] })
}

/// Derives the flow table key for a flow's replies from `key`, the key for its requests. Applies to flows that have one
/// entry per direction.
#[inline(always)]
pub(crate) fn reply_key_of(key: &FlowTableKey, entry: &FlowEntry, endpoint: Shared<EndpointEntry>) -> FlowTableKey {
    let (pod, pod_port, client_port) = (endpoint.addr, endpoint.target_port(entry.port), entry.port_at_pod);
    let (client, protocol) = (key.client, key.protocol);
    FlowTableKey::of_reply(&ReplyKey { pod, client, pod_port, client_port, protocol })
}

/// Returns the endpoint with this index, if it still exists and the index was not reused.
#[inline(always)]
pub(crate) fn valid_endpoint(tables: Tables, index: u16, generation: u32) -> Option<Shared<EndpointEntry>> {
    let endpoint = tables.endpoint(index);
    let is_valid = endpoint.generation == generation && endpoint.flags & ENDPOINT_PRESENT != 0;
    is_valid.then_some(endpoint)
}

/// Returns whether a flow entry is still valid: it has not timed out, and its endpoint still exists.
#[inline(always)]
pub(crate) fn is_alive(tables: Tables, entry: &FlowEntry, protocol: u8, now: Ticks) -> bool {
    conntrack::holds_ports(entry, protocol, now) && valid_endpoint(tables, entry.endpoint, entry.generation).is_some()
}

/// Returns the flow table key for a reply whose flow entry has the given `direction`.
#[inline(always)]
pub(crate) fn reply_table_key(reply: &ReplyKey, direction: u8) -> FlowTableKey {
    if direction == BOTH_WAYS {
        FlowTableKey::of_port(reply.client, reply.client_port, reply.protocol)
    } else {
        FlowTableKey::of_reply(reply)
    }
}
