//! Packet capture for `announcer monitor` and `announcer capture`.
//!
//! Capture adds no instructions to the fast path. During a capture, the existing test of [`Runtime::flags`] sends every
//! packet for a VIP to the slow path, which saves the frame before modifying it.
//!
//! [`Runtime::flags`]: announcer_ebpf::abi::Runtime::flags

use announcer_ebpf::abi::{
    Addr, CAPTURED_HEAD, CaptureHook, CapturedPacket, FlowEntry, FlowKey, NO_NODE, Outcome, RUNTIME_CAPTURING,
    ReplyKey, Tables, Verdict,
};
use aya_ebpf::{EbpfContext, helpers::bpf_ktime_get_ns};

use super::{
    hook::{Hook, Tc},
    lookup::{endpoint, link_slot, tables, tables_header},
    responders::reject::bounded_len,
};
use crate::maps::{CAPTURED, CAPTURES, PACKET_CONTEXT};

/// Bit set of the outcomes that are not captured: unrelated packets, and packets that XDP defers to tc.
const SKIPPED: u64 = 1 << Outcome::NotOurs as u64 | 1 << Outcome::LeftToTc as u64 | 1 << Outcome::ReplyNotOurs as u64;
/// Bit set of the outcomes for which a captured packet has no 5-tuple, such as those of ARP packets.
const NO_FLOW: u64 = 1 << Outcome::ArpAnswered as u64
    | 1 << Outcome::ArpSuppressed as u64
    | 1 << Outcome::ArpForeignClaim as u64
    | 1 << Outcome::ErrorTranslated as u64
    | 1 << Outcome::ReplyRelayed as u64;
const DELIVERED: u64 = 1 << Outcome::DeliveredKnown as u64
    | 1 << Outcome::DeliveredNew as u64
    | 1 << Outcome::DeliveredUnknown as u64
    | 1 << Outcome::DeliveredError as u64;
/// Bit set of the outcomes of packets that are sent to another node.
pub(super) const TO_NODE: u64 = 1 << Outcome::Forwarded as u64
    | 1 << Outcome::Tunnelled as u64
    | 1 << Outcome::HandoverForwarded as u64
    | 1 << Outcome::HandoverNewFlow as u64;
const _: () = assert!(Outcome::set_of(Verdict::Transmit) & TO_NODE == TO_NODE);

/// Returns whether a capture is running.
#[inline(always)]
pub(super) fn is_on() -> bool {
    // SAFETY: the pointer refers to a valid map value.
    tables_header().is_some_and(|header| unsafe { (*header).runtime.flags } & RUNTIME_CAPTURING != 0)
}

/// Handles an incoming frame. During a capture, also sends the original frame and its outcome to the agent.
#[inline(always)]
pub(super) fn observed<H: Hook>(hook: H, handle: impl FnOnce(H) -> u32) -> u32 {
    if is_on() {
        hook.save_frame();
    }
    let outcome = handle(hook);
    if is_on() {
        hook.submit(outcome);
    }
    outcome
}

/// Saves the start of the frame for capture. This is a BPF global function; see [`super::hook`].
#[inline(always)]
pub(super) fn save_frame<H: Hook>(hook: H) -> u32 {
    let Some(packet) = CAPTURED.get_ptr_mut(0) else { return 0 };
    let len = hook.len();
    if len == 0 {
        return 0;
    }
    let head_len = bounded_len(if len < CAPTURED_HEAD as u32 { len } else { CAPTURED_HEAD as u32 });
    // SAFETY: this CPU's map value, as `PACKET_CONTEXT`.
    unsafe {
        let is_saved = hook.load_bytes(0, (&raw mut (*packet).head).cast(), head_len);
        (*packet).frame_len = if is_saved { len } else { 0 };
        (*packet).head_len = head_len;
    }
    0
}

/// Sends the frame that was saved for packet capture to the agent, together with its outcome. This is a BPF global
/// function; see [`super::hook`].
#[inline(always)]
pub(super) fn submit<H: Hook>(hook: H, outcome: u32) -> u32 {
    let bit = 1_u64 << (outcome & 63);
    let (Some(packet), Some(context), Some(tables)) = (CAPTURED.get_ptr_mut(0), PACKET_CONTEXT.get_ptr(0), tables())
    else {
        return 0;
    };
    if SKIPPED & bit != 0 || hook.has_counted(outcome) {
        return 0;
    }
    // SAFETY: map values; those of this CPU are used by one packet at a time.
    unsafe {
        (*packet).flow = if NO_FLOW & bit != 0 { FlowKey::default() } else { (*context).flow };
        (*packet).to_node = if TO_NODE & bit != 0 { (*context).to_node } else { NO_NODE };
        ((*packet).pod, (*packet).pod_port) = (Addr::default(), 0);
        if DELIVERED & bit != 0 {
            let endpoint = endpoint(tables, (*context).endpoint);
            ((*packet).pod, (*packet).pod_port) = ((*endpoint).addr, (*endpoint).target_port((*packet).flow.port));
        }
        (*packet).hook = if H::TC { CaptureHook::TC_INGRESS } else { CaptureHook::XDP };
    }
    send(hook, tables, packet, outcome)
}

/// Records a reply's flow and pod for packet capture, before the reply is rewritten.
#[inline(always)]
pub(super) fn note_reply(key: &ReplyKey, entry: &FlowEntry) {
    let Some(packet) = CAPTURED.get_ptr_mut(0) else { return };
    // SAFETY: this CPU's map value, used by one packet at a time.
    unsafe {
        (*packet).flow = FlowKey {
            client: key.client,
            vip: entry.vip,
            client_port: entry.client_port,
            port: entry.port,
            protocol: key.protocol,
            _pad: [0; 3],
        };
        ((*packet).pod, (*packet).pod_port) = (key.pod, key.pod_port);
    }
}

/// Captures an outgoing packet as it is sent. This is a BPF global function; see [`super::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn announcer_submit_reply(skb: *mut aya_ebpf::bindings::__sk_buff, outcome: u32) -> u32 {
    let hook = Tc(skb);
    let bit = 1_u64 << (outcome & 63);
    let (Some(packet), Some(tables)) = (CAPTURED.get_ptr_mut(0), tables()) else { return 0 };
    if SKIPPED & bit != 0 {
        return 0;
    }
    save_frame(hook);
    // SAFETY: this CPU's map value, used by one packet at a time.
    unsafe {
        if NO_FLOW & bit != 0 {
            ((*packet).flow, (*packet).pod, (*packet).pod_port) = (FlowKey::default(), Addr::default(), 0);
        }
        ((*packet).hook, (*packet).to_node) = (CaptureHook::TC_EGRESS, NO_NODE);
        send(hook, tables, packet, outcome);
        // Clear the fields, because `note_reply` is not called for every reply.
        ((*packet).flow, (*packet).pod, (*packet).pod_port) = (FlowKey::default(), Addr::default(), 0);
    }
    0
}

/// Adapts a hook to the `EbpfContext` trait that aya's maps require.
struct Context<H>(H);

impl<H: Hook> EbpfContext for Context<H> {
    #[inline(always)]
    fn as_ptr(&self) -> *mut core::ffi::c_void {
        self.0.context()
    }
}

/// Sends a captured packet to the agent if it matches the capture filter. If there is no reader or the buffer is full,
/// the kernel counts the packet as lost.
#[inline(always)]
fn send<H: Hook>(hook: H, tables: *const Tables, packet: *mut CapturedPacket, outcome: u32) -> u32 {
    // SAFETY: both pointers refer to valid map values; `packet` is per CPU and used by one packet at a time.
    unsafe {
        let (filter, flow) = ((*tables).header.runtime.capture, (*packet).flow);
        let is_wanted = filter.addr.is_unspecified()
            || flow.vip.is_unspecified()
            || filter.addr == flow.vip
            || filter.addr == flow.client;
        if !is_wanted || (*packet).frame_len == 0 {
            return 0;
        }
        let len = hook.len();
        let max_len = if len < filter.max_len { len } else { filter.max_len };
        let rest_len = if (*packet).frame_len > CAPTURED_HEAD as u32 { max_len } else { 0 };
        (*packet).time = bpf_ktime_get_ns();
        (*packet).outcome = outcome;
        (*packet).len_after = len;
        (*packet).rest_len = rest_len;
        (*packet).link = link_slot();
        let record = core::slice::from_raw_parts(packet.cast::<u8>(), size_of::<CapturedPacket>());
        CAPTURES.output(&Context(hook), record, rest_len);
        (*packet).frame_len = 0;
    }
    0
}
