//! On the backend node, looks up a flow's pod and keeps the flow's entry up to date.

use core::arch::asm;

use announcer_ebpf::{
    abi::{
        ANSWER_WINDOW, Addr, AffinityEntry, BOTH_WAYS, ENDPOINT_READY, EndpointEntry, FIRST_ANSWER_WINDOW,
        FLOW_ADOPTED, FLOW_ANSWERED, FLOW_AWAITS_INSERT, FLOW_CLIENT_FIN, FLOW_CLIENT_RESET, FLOW_CONFIRMED,
        FLOW_CONTESTED, FLOW_DIRECT, FLOW_HAS_AFFINITY, FLOW_MAY_BE_DIRECT, FLOW_POD_FIN, FLOW_PORT_TAKEN, FLOW_RESET,
        FLOW_RESET_CONFIRMED, FlowEntry, FlowKey, FlowTableKey, INSERT_RETRY_INTERVAL_MS, Outcome, POLICY_COPYING,
        QUOTA_AFFINITIES, QUOTA_FLOWS, SEEN_INTERVAL_MS, ServiceEntry, elapsed, ticks_of_ms,
    },
    packet::{ip, transport},
};
use aya_ebpf::bindings::BPF_NOEXIST;

use super::{
    flow_table::{Found, find, find_request, is_over, reply_key_of, request_key, valid_endpoint},
    half_open,
};
use crate::{
    maps::{AFFINITY, FLOWS},
    programs::{
        counters::now,
        lookup::{endpoint, link_slot, tables, tables_header},
        packet_context::{PacketContext, next},
    },
};

/// Finds the flow's pod, or returns [`next::FLOW_MISS`]. This is a BPF global function; see [`crate::programs::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn announcer_find_flow(packet: *mut PacketContext, service: *const ServiceEntry) -> u32 {
    if packet.is_null() || service.is_null() {
        return Outcome::DropMalformed as u32;
    }
    // SAFETY: callers pass map values.
    let (packet, has_earlier_owners) = unsafe { (&mut *packet, (*service).earlier_len != 0) };
    let Some(now) = now() else { return Outcome::Expired as u32 };
    let Some(tables) = tables() else { return Outcome::Expired as u32 };
    packet.now = now;
    let by_port = find(&request_key(&packet.flow, BOTH_WAYS));
    packet.port_in_use = u8::from(by_port.is_some());
    let Some(found) = find_request(&packet.flow, by_port) else { return next::FLOW_MISS };
    let Found { entry: found, half_open, direction } = found;
    (packet.stale, packet.direction) = (1 - half_open as u8, direction);
    // SAFETY: a map value. A copy of it would take too much of the stack.
    let entry = unsafe { &*found };
    let Some(endpoint) = valid_endpoint(tables, entry.endpoint, entry.generation) else { return next::FLOW_MISS };
    // SAFETY: the pointer refers to a valid map value.
    let ready = unsafe { (*endpoint).flags & ENDPOINT_READY != 0 };
    if half_open != 0
        && packet.is_new_connection()
        && entry.state & (FLOW_PORT_TAKEN | FLOW_ANSWERED) == FLOW_PORT_TAKEN
    {
        packet.taken_port = entry.port_at_pod;
        half_open::free(found);
        return next::FLOW_MISS;
    }
    if is_other_flow(packet, entry, half_open | u32::from(ready) << 1) != 0 {
        if packet.flow.protocol == ip::TCP && entry.state & FLOW_MAY_BE_DIRECT == 0 {
            (packet.endpoint, packet.reopened_port) = (entry.endpoint, entry.port_at_pod);
        }
        return next::FLOW_MISS;
    }
    (packet.endpoint, packet.client_port, packet.outcome) =
        (entry.endpoint, entry.port_at_pod, Outcome::DeliveredKnown as u16);
    // SAFETY: the pointer refers to a valid map value.
    let is_copying = unsafe { (*tables).header.runtime.policy } & POLICY_COPYING != 0;
    if half_open != 0 && has_earlier_owners && packet.doubtful == 0 && lacks_answer(packet, entry) && !is_copying {
        packet.doubtful = 1;
        return next::FLOW_MISS;
    }
    if !packet.is_error() {
        let is_closing = packet.tcp_flags & (transport::FIN | transport::RST) != 0;
        let is_seen_due = elapsed(now, entry.seen) >= ticks_of_ms(SEEN_INTERVAL_MS);
        let is_doubted = entry.state & (FLOW_CLIENT_RESET | FLOW_CONTESTED | FLOW_DIRECT) != 0;
        let awaits_confirmation = entry.state & (FLOW_ANSWERED | FLOW_CONFIRMED) == FLOW_ANSWERED;
        let resets_state = packet.is_new_connection() && entry.state != 0;
        // Replies follow the leader.
        let is_moved = entry.leader != packet.leader;
        if is_moved || half_open != 0 || is_closing || is_seen_due || is_doubted || awaits_confirmation || resets_state
        {
            update_flow(packet, found, endpoint, half_open);
        }
    }
    next::DELIVER
}

/// Returns 1 if the packet starts a new flow instead of continuing `entry`, which has the same client port; otherwise
/// 0. In `half_open`, bit 0 is set if the entry is half-open, and bit 1 if its pod is ready.
#[inline(never)]
fn is_other_flow(packet: &PacketContext, entry: &FlowEntry, half_open: u32) -> u32 {
    let (half_open, ready) = (half_open & 1, half_open & 2 != 0);
    // A client can reuse its port for a new connection. But a spoofed SYN must not move a connection away from its pod,
    // so the pod must have closed the previous one.
    let has_pod_ended = entry.state & (FLOW_RESET | FLOW_POD_FIN) != 0;
    let is_port_reused = packet.is_new_connection() && (has_pod_ended || !ready && !is_connection(entry, half_open));
    u32::from(is_port_reused || is_over(entry.state, entry.seen, packet.now))
}

/// Returns whether a flow entry represents a real connection, rather than a single initial packet that could be
/// spoofed.
#[inline(always)]
const fn is_connection(entry: &FlowEntry, half_open: u32) -> bool {
    half_open == 0 || entry.state & (FLOW_AWAITS_INSERT | FLOW_ADOPTED) != 0
}

/// Returns whether this ACK number proves that the client has received the pod's reply.
#[inline(always)]
fn is_confirmed(entry: &FlowEntry, ack: u32, window: u32) -> bool {
    entry.state & FLOW_ANSWERED != 0 && ack.wrapping_sub(entry.answer) < window
}

/// Returns whether a TCP segment fails to acknowledge the pod's reply on a half-open flow. If so, the half-open flow
/// may be spoofed and the real connection may be on a previous backend node, which must be tried first.
#[inline(always)]
fn lacks_answer(packet: &PacketContext, entry: &FlowEntry) -> bool {
    packet.tcp_flags & (transport::SYN | transport::ACK) == transport::ACK
        && !packet.is_error()
        && entry.state & FLOW_CONFIRMED == 0
        && !is_confirmed(entry, packet.tcp_ack, FIRST_ANSWER_WINDOW)
}

/// Returns the flow's new `FLOW_*` flags after a packet from the client.
#[inline(always)]
fn state_after(packet: &PacketContext, entry: &FlowEntry) -> u16 {
    const RESET: u16 = FLOW_CLIENT_RESET | FLOW_RESET_CONFIRMED;
    if packet.flow.protocol != ip::TCP {
        return entry.state & !(FLOW_ANSWERED | FLOW_CONTESTED | FLOW_DIRECT);
    }
    let ended = if packet.is_new_connection() { RESET | FLOW_CLIENT_FIN } else { RESET };
    let state = entry.state & !ended;
    // A reset need not acknowledge anything (RFC 9293 3.5.2), but has the client's next sequence number (RFC 5961 3.2).
    let is_validated = if state & FLOW_CONFIRMED != 0 {
        packet.tcp_sequence.wrapping_sub(entry.answer) < FIRST_ANSWER_WINDOW
    } else {
        is_confirmed(entry, packet.tcp_ack, FIRST_ANSWER_WINDOW)
    };
    let confirms = is_validated || state & FLOW_ADOPTED != 0 && is_confirmed(entry, packet.tcp_ack, ANSWER_WINDOW);
    let state = if confirms { state | FLOW_CONFIRMED } else { state };
    let fin = if packet.tcp_flags & transport::FIN != 0 { FLOW_CLIENT_FIN } else { 0 };
    let reset = if is_validated { RESET } else { FLOW_CLIENT_RESET };
    state | fin | if packet.tcp_flags & transport::RST != 0 { reset } else { 0 }
}

/// Updates the flow's state, and periodically its timestamp, after a packet from the client. A TCP flow moves from the
/// half-open table to the flow table when the client acknowledges the pod's reply, and a UDP flow with its second
/// datagram.
#[inline(never)]
fn update_flow(packet: &PacketContext, entry: *mut FlowEntry, endpoint: *const EndpointEntry, half_open: u32) -> u32 {
    // SAFETY: map values. If two CPUs update `state` at once, a closed flow may only be kept longer.
    unsafe {
        let state = state_after(packet, &*entry);
        if (state ^ (*entry).state) & FLOW_CONFIRMED != 0 {
            (*entry).answer = packet.tcp_sequence;
        } else if packet.flow.protocol == ip::TCP && state & (FLOW_ANSWERED | FLOW_CONFIRMED) == 0 {
            (*entry).answer = if state & FLOW_ADOPTED != 0 { packet.tcp_ack } else { packet.tcp_sequence };
        }
        (*entry).leader = packet.leader;
        (*entry).link = link_slot() as u16 + 1;
        let awaits_insert = state & FLOW_AWAITS_INSERT != 0;
        if awaits_insert && elapsed(packet.now, (*entry).seen) < ticks_of_ms(INSERT_RETRY_INTERVAL_MS) {
            (*entry).state = state;
            return 0;
        }
        (*entry).seen = packet.now;
        let key = request_key(&packet.flow, packet.direction);
        let is_established =
            packet.flow.protocol != ip::TCP || state & (FLOW_CONFIRMED | FLOW_CLIENT_RESET) == FLOW_CONFIRMED;
        if half_open != 0 && !packet.is_new_connection() && is_established {
            if state & FLOW_HAS_AFFINITY != 0 {
                keep_endpoint(&packet.flow, entry);
            }
            establish(&key, entry, endpoint, state);
            return 0;
        }
        if (*entry).state != state {
            // Write only on change, because another CPU may be recording the pod's reply to an earlier SYN.
            (*entry).state = state;
        }
        if packet.direction != BOTH_WAYS {
            // Replaces an entry that was evicted. Without it, the pod's replies would leave with the pod's address.
            let key = reply_key_of(&key, entry, endpoint);
            if half_open == 0 {
                let _ = FLOWS.insert(&key, &*entry, 0);
            } else {
                half_open::store(&key, entry, packet.now);
            }
        }
    }
    0
}

/// Records that the pod has replied to a half-open UDP flow; `high` and `low` are the halves of the client's [`Addr`].
/// If the pod keeps replying, the flow becomes established, so a stream needs no second request. This is a BPF global
/// function; see [`crate::programs::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn announcer_note_udp_reply(high: u64, low: u64, client_port: u32, now: u32) -> u32 {
    let key = FlowTableKey::of_port(Addr { high, low }, client_port as u16, ip::UDP);
    let (Some(entry), Some(tables)) = (half_open::find_inlined(&key), tables()) else { return 0 };
    // SAFETY: the pointer refers to a valid map value.
    let flow = unsafe { &mut *entry };
    if flow.state & (FLOW_ANSWERED | FLOW_AWAITS_INSERT) == 0 {
        (flow.state, flow.seen) = (flow.state | FLOW_ANSWERED, now);
    } else if elapsed(now, flow.seen) >= ticks_of_ms(INSERT_RETRY_INTERVAL_MS) {
        flow.seen = now;
        establish(&key, entry, endpoint(tables, flow.endpoint), flow.state & !FLOW_ANSWERED);
    }
    0
}

/// Moves a half-open flow with these `FLOW_*` flags to the flow table. If that is full, the flow is marked for a retry.
#[inline(always)]
fn establish(key: &FlowTableKey, entry: *mut FlowEntry, endpoint: *const EndpointEntry, state: u16) {
    // SAFETY: the pointer refers to a valid map value.
    unsafe {
        (*entry).state =
            state & !(FLOW_HAS_AFFINITY | FLOW_ADOPTED | FLOW_AWAITS_INSERT | FLOW_PORT_TAKEN | FLOW_MAY_BE_DIRECT);
        if !move_entries(key, entry, endpoint) {
            (*entry).state = state | FLOW_AWAITS_INSERT;
        }
    }
}

#[inline(always)]
fn move_entries(key: &FlowTableKey, entry: *mut FlowEntry, endpoint: *const EndpointEntry) -> bool {
    const EEXIST: i32 = -17;
    // Another CPU may have been faster.
    let is_there = |result: Result<(), i32>| matches!(result, Ok(()) | Err(EEXIST));
    if key.protocol != ip::TCP && !take_quota::<QUOTA_FLOWS>(if key.direction == BOTH_WAYS { 1 } else { 2 }) {
        return false;
    }
    // SAFETY: the pointer refers to a valid map value.
    let new = unsafe { &*entry };
    if key.direction != BOTH_WAYS {
        let reply = reply_key_of(key, entry, endpoint);
        if !is_there(FLOWS.insert(&reply, new, BPF_NOEXIST.into())) {
            return false;
        }
        if let Some(slot) = half_open::find_inlined(&reply) {
            half_open::free(slot);
        }
    }
    if !is_there(FLOWS.insert(key, new, BPF_NOEXIST.into())) {
        return false;
    }
    half_open::free(entry);
    true
}

/// Charges new UDP entries to a map's quota. Returns false if the quota is exhausted.
#[inline(always)]
fn take_quota<const MAP: usize>(entries: u64) -> bool {
    let Some(header) = tables_header() else { return false };
    // SAFETY: an aligned word of a map value. Rust has no atomic addition for this target.
    unsafe {
        let quota = &raw const (*header).udp_quotas[MAP];
        let has_room = (*quota).has_room();
        if has_room {
            asm!("lock *(u64 *)({} + 0) += {}", in(reg) &raw const (*quota).added, in(reg) entries, options(nostack));
        }
        has_room
    }
}

/// Records the client's pod for session affinity.
#[inline(always)]
pub(crate) fn keep_endpoint(flow: &FlowKey, entry: *const FlowEntry) {
    let key = affinity_key(flow);
    let has_returned = flow.protocol == ip::TCP || AFFINITY.get_ptr(&key).is_some();
    if has_returned || take_quota::<QUOTA_AFFINITIES>(1) {
        // SAFETY: a map value, or on the stack.
        let (endpoint, generation, seen) = unsafe { ((*entry).endpoint, (*entry).generation, (*entry).seen) };
        let _ =
            AFFINITY.insert(&key, AffinityEntry { endpoint, has_returned: has_returned.into(), generation, seen }, 0);
    }
}

/// Returns the session affinity key: the flow without the client port.
#[inline(always)]
pub(crate) fn affinity_key(flow: &FlowKey) -> FlowKey {
    FlowKey { client_port: 0, ..*flow }
}

/// Removes the packet's stale entry from the flow table, where it would shadow a new half-open entry.
#[inline(always)]
pub(crate) fn forget_stale(packet: &PacketContext) {
    if packet.stale != 0 {
        let _ = FLOWS.remove(request_key(&packet.flow, packet.direction));
    }
}
