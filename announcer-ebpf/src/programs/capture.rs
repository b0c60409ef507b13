//! Packet capture for `announcer monitor` and `announcer capture`.
//!
//! Capture adds no instructions to the fast path. During a capture, the existing test of [`Runtime::flags`] sends every
//! packet for a VIP to the slow path, which saves the frame before modifying it.
//!
//! [`Runtime::flags`]: announcer_ebpf::abi::Runtime::flags

use announcer_ebpf::abi::{
    Addr, CAPTURED_HEAD, CaptureHook, CapturedPacket, FlowEntry, FlowKey, NO_NODE, Outcome, OutcomeSet,
    RUNTIME_CAPTURING, ReplyKey,
};
use aya_ebpf::macros::map;

use super::{
    hook::Hook,
    lookup::{link_slot, tables},
    packet_context::PACKET_CONTEXT,
};
use crate::{
    kernel::{self, Context, Scratch, Skb, Tables, global_function},
    maps::CAPTURES,
};

/// The packet that is being captured.
#[map]
static CAPTURED: Scratch<CapturedPacket> = Scratch::new();

/// The outcomes that are not captured: unrelated packets, and packets that XDP defers to tc.
const SKIPPED: OutcomeSet = OutcomeSet::of(&[Outcome::NotOurs, Outcome::LeftToTc, Outcome::ReplyNotOurs]);
/// The outcomes for which a captured packet has no 5-tuple, such as those of ARP packets.
const NO_FLOW: OutcomeSet = OutcomeSet::of(&[
    Outcome::ArpAnswered,
    Outcome::ArpSuppressed,
    Outcome::ArpForeignClaim,
    Outcome::ErrorTranslated,
    Outcome::ReplyRelayed,
]);
/// The outcomes for which the slow path has selected an endpoint.
const HAS_ENDPOINT: OutcomeSet = OutcomeSet::of(&[
    Outcome::DeliveredKnown,
    Outcome::DeliveredNew,
    Outcome::DeliveredUnknown,
    Outcome::DeliveredError,
]);

/// Returns whether a capture is running.
#[inline(always)]
pub(super) fn is_on() -> bool {
    tables().is_some_and(|tables| tables.runtime().flags & RUNTIME_CAPTURING != 0)
}

/// Handles an incoming frame. During a capture, also sends the original frame and its outcome to the agent.
#[inline(always)]
pub(super) fn observed<H: Hook>(hook: H, handle: impl FnOnce(H) -> Outcome) -> Outcome {
    if is_on() {
        save_frame(hook);
    }
    let outcome = handle(hook);
    if is_on() {
        submit(hook, outcome);
    }
    outcome
}

global_function!(
    /// Saves the start of an incoming frame, before it is modified.
    fn save_frame<H: Hook>(hook: H) {
        if let Some(mut packet) = CAPTURED.borrow() {
            copy_head(hook, &mut packet);
        }
    }
);

#[inline(always)]
fn copy_head(context: impl Context, packet: &mut CapturedPacket) {
    let len = context.len();
    if len == 0 {
        return;
    }
    packet.head_len = len.min(CAPTURED_HEAD as u32);
    let is_saved = context.load_bytes(0, &mut packet.head, packet.head_len);
    packet.frame_len = if is_saved { len } else { 0 };
}

global_function!(
    /// Sends the saved frame to the agent, together with its outcome.
    fn submit<H: Hook>(hook: H, outcome: Outcome) {
        let Some(tables) = tables() else { return };
        if SKIPPED.contains(outcome) || hook.has_counted(outcome) {
            return;
        }
        let Some(mut packet) = CAPTURED.borrow() else { return };
        let Some(context) = PACKET_CONTEXT.borrow() else { return };
        packet.flow = if NO_FLOW.contains(outcome) { FlowKey::default() } else { context.flow };
        packet.to_node = if OutcomeSet::TO_NODE.contains(outcome) { context.to_node } else { NO_NODE };
        (packet.pod, packet.pod_port) = (Addr::default(), 0);
        if HAS_ENDPOINT.contains(outcome) {
            let endpoint = tables.endpoint(context.endpoint);
            (packet.pod, packet.pod_port) = (endpoint.addr, endpoint.target_port(packet.flow.port));
        }
        drop(context);
        packet.hook = if H::TC { CaptureHook::TC_INGRESS } else { CaptureHook::XDP };
        send(hook, tables, &mut packet, outcome);
    }
);

/// Records a reply's flow and pod for packet capture, before the reply is rewritten.
#[inline(always)]
pub(super) fn note_reply(key: &ReplyKey, entry: &FlowEntry) {
    let Some(mut packet) = CAPTURED.borrow() else { return };
    packet.flow = FlowKey {
        client: key.client,
        vip: entry.vip,
        client_port: entry.client_port,
        port: entry.port,
        protocol: key.protocol,
        _pad: [0; 3],
    };
    (packet.pod, packet.pod_port) = (key.pod, key.pod_port);
}

global_function!(
    /// Captures an outgoing packet as it is sent.
    pub(super) fn submit_reply(skb: Skb, outcome: Outcome) {
        let Some(tables) = tables() else { return };
        if SKIPPED.contains(outcome) {
            return;
        }
        let Some(mut packet) = CAPTURED.borrow() else { return };
        copy_head(skb, &mut packet);
        if NO_FLOW.contains(outcome) {
            forget_reply(&mut packet);
        }
        (packet.hook, packet.to_node) = (CaptureHook::TC_EGRESS, NO_NODE);
        send(skb, tables, &mut packet, outcome);
        forget_reply(&mut packet);
    }
);

/// Clears the fields that [`note_reply`] sets, because it is not called for every reply.
#[inline(always)]
fn forget_reply(packet: &mut CapturedPacket) {
    (packet.flow, packet.pod, packet.pod_port) = (FlowKey::default(), Addr::default(), 0);
}

/// Sends a captured packet to the agent if it matches the capture filter. If there is no reader or the buffer is full,
/// the kernel counts the packet as lost.
#[inline(always)]
fn send(context: impl Context, tables: Tables, packet: &mut CapturedPacket, outcome: Outcome) {
    let (filter, flow) = (tables.runtime().capture, packet.flow);
    let is_wanted = filter.addr.is_unspecified()
        || flow.vip.is_unspecified()
        || filter.addr == flow.vip
        || filter.addr == flow.client;
    if !is_wanted || packet.frame_len == 0 {
        return;
    }
    let len = context.len();
    packet.rest_len = if packet.frame_len > CAPTURED_HEAD as u32 { len.min(filter.max_len) } else { 0 };
    packet.time = kernel::time_ns();
    packet.outcome = outcome.index();
    packet.len_after = len;
    packet.link = link_slot();
    CAPTURES.output(&context, kernel::bytes(packet), packet.rest_len);
    packet.frame_len = 0;
}
