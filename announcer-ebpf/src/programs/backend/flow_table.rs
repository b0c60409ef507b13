//! Flow table lookups for requests and replies.

use announcer_ebpf::{
    abi::{
        Addr, BOTH_WAYS, ENDPOINT_PRESENT, EndpointEntry, FlowEntry, FlowKey, FlowTableKey, ReplyKey, Tables, Ticks,
        shared_ports_index,
    },
    conntrack::{self, Table},
};

use super::half_open;
use crate::{
    maps::{FLOWS, SHARED_PORTS},
    programs::lookup::endpoint,
};

/// The result of a flow lookup: the flow entry and the map that holds it.
#[derive(Clone, Copy)]
pub(crate) struct Found {
    pub(crate) entry: *mut FlowEntry,
    /// 1 if the entry is in `HALF_OPEN`, or 0 if it is in `FLOWS`.
    pub(crate) half_open: u32,
    /// The packet direction that the entry's key matches: requests, replies or both.
    pub(crate) direction: u8,
}

impl Found {
    #[inline(always)]
    pub(crate) const fn table(&self) -> Table {
        Table::of(self.half_open != 0)
    }

    /// Removes this flow entry from its table. `key` must be the key with which the entry was looked up.
    #[inline(always)]
    pub(crate) fn remove(&self, key: &FlowTableKey) {
        if self.half_open != 0 {
            half_open::free(self.entry);
        } else {
            let _ = FLOWS.remove(key);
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
    match FLOWS.get_ptr_mut(key) {
        Some(entry) => Some(Found { entry, half_open: 0, direction }),
        None => half_open::find(key).map(|entry| Found { entry, half_open: 1, direction }),
    }
}

/// Looks up the flow entry for a client's packet. `by_port` is the result of [`find`] for the client's address and
/// port.
#[inline(always)]
pub(crate) fn find_request(flow: &FlowKey, by_port: Option<Found>) -> Option<Found> {
    let is_this = |found: &Found| is_request_of(found.entry, flow);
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
pub(crate) fn find_reply(tables: *const Tables, reply: &ReplyKey) -> Option<Found> {
    // SAFETY: the pointer refers to a valid map value.
    let is_by_vip = |found: &Found| !unsafe { (*found.entry).state }.is_direct();
    let is_this = |found: &Found| is_reply_of(tables, found.entry, reply) && is_by_vip(found);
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
pub(crate) fn is_request_of(entry: *const FlowEntry, flow: &FlowKey) -> bool {
    // SAFETY: the pointer refers to a valid map value.
    unsafe { (*entry).vip == flow.vip && (*entry).port == flow.port && (*entry).client_port == flow.client_port }
}

/// Returns whether the reply belongs to the entry's flow.
#[inline(always)]
pub(crate) fn is_reply_of(tables: *const Tables, entry: *const FlowEntry, reply: &ReplyKey) -> bool {
    // SAFETY: the pointers refer to valid map values.
    unsafe {
        let endpoint = endpoint(tables, (*entry).endpoint);
        (*endpoint).addr == reply.pod
            && (*endpoint).target_port((*entry).port) == reply.pod_port
            && (*endpoint).generation == (*entry).generation
    }
}

/// Returns whether this client may be using one source port for several flows.
#[inline(always)]
pub(crate) fn may_share_ports(client: Addr) -> bool {
    // SAFETY: the pointer refers to a valid map value.
    SHARED_PORTS.get_ptr(shared_ports_index(client)).is_some_and(|flag| unsafe { *flag } != 0)
}

/// Records that this client uses one source port for several flows.
#[inline(always)]
pub(crate) fn note_shared_port(client: Addr, now: Ticks) {
    if let Some(flag) = SHARED_PORTS.get_ptr_mut(shared_ports_index(client)) {
        // SAFETY: the pointer refers to a valid map value.
        unsafe { *flag = now | 1 };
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
pub(crate) fn request_key_of(key: &FlowTableKey, entry: *const FlowEntry) -> FlowTableKey {
    // SAFETY: the pointer refers to a valid map value.
    let (vip, port, client_port) = unsafe { ((*entry).vip, (*entry).port, (*entry).client_port) };
    let (client, protocol) = (key.client, key.protocol);
    FlowTableKey::of_request(&FlowKey { client, vip, client_port, port, protocol, _pad: [0; 3] })
}

/// Derives the flow table key for a flow's replies from `key`, the key for its requests. Applies to flows that have one
/// entry per direction.
#[inline(always)]
pub(crate) fn reply_key_of(
    key: &FlowTableKey,
    entry: *const FlowEntry,
    endpoint: *const EndpointEntry,
) -> FlowTableKey {
    // SAFETY: map values, or on the stack.
    let (pod, pod_port, client_port) =
        unsafe { ((*endpoint).addr, (*endpoint).target_port((*entry).port), (*entry).port_at_pod) };
    let (client, protocol) = (key.client, key.protocol);
    FlowTableKey::of_reply(&ReplyKey { pod, client, pod_port, client_port, protocol })
}

/// Returns the endpoint with this index, if it still exists and the index was not reused.
#[inline(always)]
pub(crate) fn valid_endpoint(tables: *const Tables, index: u16, generation: u32) -> Option<*const EndpointEntry> {
    let endpoint = endpoint(tables, index);
    // SAFETY: the pointer refers to a valid map value.
    let is_valid = unsafe { (*endpoint).generation == generation && (*endpoint).flags & ENDPOINT_PRESENT != 0 };
    is_valid.then_some(endpoint)
}

/// Returns whether a flow entry is still valid: it has not timed out, and its endpoint still exists.
#[inline(always)]
pub(crate) fn is_alive(tables: *const Tables, entry: *const FlowEntry, protocol: u8, now: Ticks) -> bool {
    // SAFETY: the pointer refers to a valid map value.
    let entry = unsafe { &*entry };
    conntrack::holds_ports(entry, protocol, now) && valid_endpoint(tables, entry.endpoint, entry.generation).is_some()
}
