//! tc egress: stores a flow for the first packet that a pod with egress sends to a host outside the cluster. The packet
//! is then translated like any reply. See `docs/design/whole-ip.md`.
//!
//! The agent's nftables rules exempt the same packets from masquerading (`announcer/src/nat/whole_ip.rs`). A packet
//! whose flow cannot be stored is therefore dropped, because it would leave with the pod's IP.

use core::arch::asm;

use announcer_ebpf::{
    abi::{Addr, BOTH_WAYS, EgressPod, FlowEntry, FlowKey, FlowTableKey, Outcome, ReplyKey, SourceKind, Tables},
    conntrack,
    packet::{Frame, ethernet, ip, transport},
};
use aya_ebpf::bindings::{__sk_buff, BPF_NOEXIST};

use super::{Headers, fragment_key, headers, hide_later_fragments, l4_header, parse_transport, table_key};
use crate::{
    maps::{EGRESS_PODS, FLOWS},
    programs::{
        backend::{
            direct_sender,
            flow_table::{find, find_reply, find_request, is_alive, is_reply_of, note_shared_port, request_key},
            half_open,
        },
        capture,
        counters::{count_vip, now},
        ingress::handover_receive::find_peer,
        lookup::{endpoint, find_source, find_vip, link, reply_leader, tables},
        packet_pointer::PacketPointer,
    },
};

/// The return value for a packet that now has a flow, or needs none.
pub(super) const CONTINUE: u32 = u32::MAX;

/// An outgoing flow that is not stored yet. It has no padding, because the verifier rejects uninitialized arguments.
#[repr(C)]
struct Outgoing {
    flow: FlowKey,
    pod: Addr,
    entry: FlowEntry,
}

impl Outgoing {
    #[inline(always)]
    fn new(tables: *const Tables, pod: &EgressPod, key: &ReplyKey, opened: FlowEntry) -> Self {
        let ReplyKey { client, client_port, pod_port: port, protocol, .. } = *key;
        // SAFETY: the pointer refers to a valid map value.
        let generation = unsafe { (*endpoint(tables, pod.endpoint)).generation };
        // The first packet must take the same path as those after the remote host's reply.
        let entry = FlowEntry {
            vip: pod.vip,
            port,
            client_port,
            port_at_pod: client_port,
            endpoint: pod.endpoint,
            generation,
            vip_index: pod.vip_index,
            leader: reply_leader(tables, pod.vip_index),
            link: pod.link,
            ..opened
        };
        Self { flow: FlowKey { client, vip: pod.vip, client_port, port, protocol, _pad: [0; 3] }, pod: key.pod, entry }
    }

    #[inline(always)]
    const fn reply_key(&self) -> ReplyKey {
        let FlowKey { client, client_port, port, protocol, .. } = self.flow;
        ReplyKey { pod: self.pod, client, pod_port: port, client_port, protocol }
    }
}

/// Stores a flow if the packet opens one. Returns [`CONTINUE`] or a drop outcome.
///
/// This function and its steps are BPF global functions; see [`crate::programs::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn announcer_open_flow(skb: *mut __sk_buff) -> u32 {
    let Some(tables) = tables() else { return CONTINUE };
    let Some(now) = now() else { return CONTINUE };
    let Some(Headers { ip: header, .. }) = headers(skb) else { return CONTINUE };
    if header.fragment == ip::LATER_FRAGMENT {
        return CONTINUE;
    }
    let Some(l4) = l4_header(skb, header.header_len, transport::min_len(header.protocol)) else { return CONTINUE };
    let Some((key, segment)) = parse_transport(&header, l4) else { return CONTINUE };
    let Some(opened) = conntrack::open_outgoing(segment, now) else { return CONTINUE };
    let Some(pod) = EGRESS_PODS.get_ptr(key.pod) else { return CONTINUE };
    // SAFETY: the pointer refers to a valid map value.
    let new = Outgoing::new(tables, unsafe { &*pod }, &key, opened);
    if announcer_is_new_flow(&new) == 0 || announcer_needs_vip(skb, &new) == 0 {
        return CONTINUE;
    }
    let outcome = if announcer_claim_port(&new) == 0 {
        Outcome::DropEgressPortTaken
    } else if announcer_store_outgoing(&new) == 0 {
        Outcome::DropEgressFlowLimit
    } else {
        return CONTINUE;
    };
    announcer_hide_later_fragments(skb, &new.flow.vip);
    count_vip(new.entry.vip_index.into(), |counters| counters.dropped += 1);
    if capture::is_on() {
        capture::note_reply(&new.reply_key(), &new.entry);
    }
    outcome as u32
}

/// Calls [`hide_later_fragments`] for the dropped packet. Always returns 0.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_hide_later_fragments(skb: *mut __sk_buff, vip: *const Addr) -> u32 {
    // SAFETY: the caller passes a value on its stack.
    let (Some(&addr), Some(seen)) = (unsafe { vip.as_ref() }, now()) else { return 0 };
    if let Some(Headers { ip: header, v6 }) = headers(skb) {
        hide_later_fragments(&header, &fragment_key(&header, v6), addr, seen);
    }
    0
}

/// Returns 0 if the packet continues a flow or answers a direct request. Otherwise, removes the entry of the pod's
/// earlier flow with these ports, and returns 1.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_is_new_flow(new: *const Outgoing) -> u32 {
    // SAFETY: the caller passes a value on its stack.
    let (Some(new), Some(tables)) = (unsafe { new.as_ref() }, tables()) else { return 0 };
    let (key, now) = (new.reply_key(), new.entry.seen);
    if let Some(found) = find_reply(tables, &key) {
        // SAFETY: the pointer refers to a valid map value.
        let existing = unsafe { &*found.entry };
        if conntrack::continues_flow(existing, &new.entry) && is_alive(tables, existing, key.protocol, now) {
            return 0;
        }
        found.remove(&table_key(&key, found.direction));
    }
    u32::from(key.protocol == ip::TCP || !direct_sender::is_reply(&new.flow, now))
}

/// Returns 1 if the packet leaves through an interface that receives traffic for VIPs, neither its destination nor its
/// next hop is in the cluster, and its destination is not in [`EgressPod::other_subnets`]. The next hop identifies the
/// pods that are in no pod CIDR and in no Service.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_needs_vip(skb: *mut __sk_buff, new: *const Outgoing) -> u32 {
    // SAFETY: the caller passes a value on its stack.
    let (Some(new), Some(tables)) = (unsafe { new.as_ref() }, tables()) else { return 0 };
    // Linux 6.1 does not accept a global function's argument as the key of a map operation.
    let (pod, to) = (new.pod, new.flow.client);
    let Some(pod) = EGRESS_PODS.get_ptr(&pod) else { return 0 };
    // SAFETY: the pointer refers to a valid map value.
    if unsafe { &(*pod).other_subnets }.iter().any(|subnet| subnet.contains(to)) {
        return 0;
    }
    let frame = PacketPointer::of_skb(skb);
    // SAFETY: a map value and a valid context. The length is checked before the header is read.
    let is_to_lan = unsafe {
        (*link(tables.cast())).ifindex == (*skb).ifindex
            && (*skb).vlan_present == 0
            && frame.has(ethernet::LEN)
            && find_peer(ethernet::destination(frame)).is_none()
    };
    let is_member = || find_source(to).is_some_and(|source| source.kind != SourceKind::Router as u16);
    u32::from(is_to_lan && to.is_unicast() && !is_member() && find_vip(to).is_none())
}

/// Returns 0 if the remote host's replies would match another socket's open flow. Otherwise, removes any entry that they
/// would match, and returns 1.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_claim_port(new: *const Outgoing) -> u32 {
    // SAFETY: the caller passes a value on its stack.
    let (Some(new), Some(tables)) = (unsafe { new.as_ref() }, tables()) else { return 0 };
    let Some(other) = find_request(&new.flow, find(&request_key(&new.flow, BOTH_WAYS))) else { return 1 };
    // SAFETY: the pointer refers to a valid map value.
    let entry = unsafe { &*other.entry };
    let is_open = !entry.state.is_closed() && is_alive(tables, entry, new.flow.protocol, new.entry.seen);
    if is_open && !is_reply_of(tables, entry, &new.reply_key()) {
        return 0;
    }
    other.remove(&request_key(&new.flow, other.direction));
    1
}

/// Inserts the flow. Returns 0 if the pod's budget is exhausted or the flow table is full, and otherwise 1.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_store_outgoing(new: *const Outgoing) -> u32 {
    // SAFETY: the caller passes a value on its stack.
    let Some(new) = (unsafe { new.as_ref() }) else { return 0 };
    // Linux 6.1 does not accept a global function's argument as the key or value of a map operation.
    let (pod, entry) = (new.pod, new.entry);
    // SAFETY: the pointer refers to a valid map value.
    let Some(pod) = EGRESS_PODS.get_ptr_mut(&pod).filter(|pod| unsafe { (**pod).budget } > 0) else { return 0 };
    let by_port = request_key(&new.flow, BOTH_WAYS);
    let is_alone = half_open::find(&by_port).is_none() && FLOWS.insert(&by_port, &entry, BPF_NOEXIST.into()).is_ok();
    let change: i64 = if is_alone { -1 } else { -2 };
    // SAFETY: an aligned word of a map value. Rust has no atomic addition for this target.
    unsafe { asm!("lock *(u64 *)({} + 0) += {}", in(reg) &raw mut (*pod).budget, in(reg) change, options(nostack)) };
    if is_alone {
        return 1;
    }
    note_shared_port(new.flow.client, entry.seen);
    // The entry for replies comes last, because the pod's next packet repeats these steps only if that one is missing.
    u32::from(
        FLOWS.insert(FlowTableKey::of_request(&new.flow), &entry, 0).is_ok()
            && FLOWS.insert(FlowTableKey::of_reply(&new.reply_key()), &entry, 0).is_ok(),
    )
}
