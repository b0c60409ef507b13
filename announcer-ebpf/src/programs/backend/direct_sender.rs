//! Records the UDP clients that reach a pod with egress through its pod IP or a node port. The pod's reply to such a
//! client looks like the first datagram of an outgoing flow, but must keep its source.

use announcer_ebpf::abi::{
    Addr, FlowKey, FlowTableKey, REQUESTS, ReplyKey, Ticks, UDP_TIMEOUT_MS, elapsed, hash_end, node_port_key,
    ticks_of_ms,
};

use super::flow_table::find_reply;
use crate::{
    kernel::{SharedMap, global_function},
    maps::{DIRECT_SENDERS, EGRESS_PODS, NODE_PORTS},
    programs::{counters::now, lookup::tables},
};

global_function!(
    /// Records the `sender` of a datagram, if it is addressed to such a pod. `high` and `low` are the halves of the
    /// destination's [`Addr`].
    pub(super) fn note_sender(sender: &FlowTableKey, high: u64, low: u64, pod_port: u16) {
        let Some(tables) = tables() else { return };
        let Some(now) = now() else { return };
        let FlowTableKey { client, client_port, protocol, .. } = *sender;
        let pod = Addr { high, low };
        let other_end = if let Some(entry) = EGRESS_PODS.lookup(pod) {
            if find_reply(tables, &ReplyKey { pod, client, pod_port, client_port, protocol }).is_some() {
                // The datapath may have translated this datagram itself, before tc received it once more.
                return;
            }
            hash_end(entry.vip, pod_port)
        } else {
            let Some(target) = NODE_PORTS.lookup(node_port_key(pod, pod_port)) else { return };
            *target
        };
        let _ = DIRECT_SENDERS.insert(FlowTableKey { direction: REQUESTS, other_end, ..*sender }, now, 0);
    }
);

/// Returns whether the datagram that would open `flow` is a reply to a recorded sender, and if so refreshes the record.
#[inline(always)]
pub(crate) fn is_reply(flow: &FlowKey, now: Ticks) -> bool {
    let key = FlowTableKey::of_request(flow);
    let Some(mut seen) = DIRECT_SENDERS.lookup_mut(key) else { return false };
    let is_recent = elapsed(now, *seen) <= ticks_of_ms(UDP_TIMEOUT_MS);
    if is_recent {
        // If two CPUs write at once, either time is right.
        *seen = now;
    }
    is_recent
}
