//! Records the UDP clients that reach a pod with egress through its pod IP or a node port. The pod's reply to such a
//! client looks like the first datagram of an outgoing flow, but must keep its source.

use announcer_ebpf::abi::{
    Addr, FlowKey, FlowTableKey, REQUESTS, ReplyKey, Ticks, UDP_TIMEOUT_MS, elapsed, hash_end, node_port_key,
    ticks_of_ms,
};

use super::flow_table::find_reply;
use crate::{
    maps::{DIRECT_SENDERS, EGRESS_PODS, NODE_PORTS},
    programs::{counters::now, lookup::tables},
};

/// Records the `sender` of a datagram, if it is addressed to such a pod. `high` and `low` are the halves of the
/// destination's [`Addr`]. Always returns 0. This is a BPF global function; see [`crate::programs::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn announcer_note_sender(sender: *const FlowTableKey, high: u64, low: u64, port: u32) -> u32 {
    // SAFETY: callers pass a key on their stack.
    let (Some(sender), Some(tables)) = (unsafe { sender.as_ref() }, tables()) else { return 0 };
    let Some(now) = now() else { return 0 };
    let FlowTableKey { client, client_port, protocol, .. } = *sender;
    let (pod, pod_port) = (Addr { high, low }, port as u16);
    let other_end = if let Some(entry) = EGRESS_PODS.get_ptr(pod) {
        if find_reply(tables, &ReplyKey { pod, client, pod_port, client_port, protocol }).is_some() {
            // The datapath may have translated this datagram itself, before tc received it once more.
            return 0;
        }
        // SAFETY: the pointer refers to a valid map value.
        hash_end(unsafe { (*entry).vip }, pod_port)
    } else {
        let Some(target) = NODE_PORTS.get_ptr(node_port_key(pod, pod_port)) else { return 0 };
        // SAFETY: the pointer refers to a valid map value.
        unsafe { *target }
    };
    let _ = DIRECT_SENDERS.insert(FlowTableKey { direction: REQUESTS, other_end, ..*sender }, now, 0);
    0
}

/// Returns whether the datagram that would open `flow` is a reply to a recorded sender, and if so refreshes the record.
#[inline(always)]
pub(crate) fn is_reply(flow: &FlowKey, now: Ticks) -> bool {
    let key = FlowTableKey::of_request(flow);
    // SAFETY: a map value. If two CPUs write it at once, either time is right.
    let Some(seen) = DIRECT_SENDERS.get_ptr_mut(key).map(|seen| unsafe { &mut *seen }) else { return false };
    let is_recent = elapsed(now, *seen) <= ticks_of_ms(UDP_TIMEOUT_MS);
    if is_recent {
        *seen = now;
    }
    is_recent
}
