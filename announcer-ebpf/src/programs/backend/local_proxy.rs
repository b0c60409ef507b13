//! Delivery to a node-local proxy, such as Cilium's Envoy. Its endpoint is the VIP itself, so packets reach the node's
//! network stack untranslated.
//!
//! The proxy's open sockets count as this node's flows.

use announcer_ebpf::{
    abi::Outcome,
    packet::{
        Frame,
        ethernet::{self, Mac},
        ip,
    },
};
use aya_ebpf::{
    bindings::{BPF_TCP_LISTEN, BPF_TCP_NEW_SYN_RECV, BPF_TCP_TIME_WAIT},
    helpers::{bpf_sk_release, bpf_skc_lookup_tcp},
};

use crate::{
    maps::DELIVERY_MARK,
    programs::{hook::Hook, ingress::destination, packet_context::PacketContext},
};

/// Selects the network namespace of the packet's interface (`BPF_F_CURRENT_NETNS`).
const CURRENT_NETNS: u64 = u64::MAX;

/// Returns 1 if this node's network stack has an open TCP socket for the packet's connection, and otherwise 0.
///
/// The proxy may have connections that the datapath has never seen: those that it accepted before a migration, or in
/// passthrough mode. Sockets in the handshake or in TIME_WAIT do not count, because the client may have continued on
/// another node.
#[inline(always)]
pub(crate) fn has_socket<H: Hook>(hook: H, packet: *const PacketContext) -> u32 {
    if packet.is_null() {
        return 0;
    }
    // SAFETY: callers pass a valid map value, and null was ruled out above.
    let flow = unsafe { &(*packet).flow };
    if flow.protocol != ip::TCP {
        return 0;
    }
    let ports = u32::from(flow.client_port) | u32::from(flow.port) << 16;
    // `struct bpf_sock_tuple`: source address, destination address and ports. Its length selects the IP family.
    let (client, vip) = (flow.client, flow.vip);
    let mut tuple = [client.high, client.low, vip.high, vip.low, u64::from(ports)];
    // SAFETY: the tuple is on the stack and at least as long as stated. A socket is valid until it is released.
    unsafe {
        let socket = if vip.is_v4() {
            (tuple[0], tuple[1]) = (u64::from(client.as_v4()) | u64::from(vip.as_v4()) << 32, u64::from(ports));
            bpf_skc_lookup_tcp(hook.context(), tuple.as_mut_ptr().cast(), 12, CURRENT_NETNS, 0)
        } else {
            bpf_skc_lookup_tcp(hook.context(), tuple.as_mut_ptr().cast(), 36, CURRENT_NETNS, 0)
        };
        if socket.is_null() {
            return 0;
        }
        let state = (*socket).state;
        bpf_sk_release(socket.cast());
        u32::from(state != BPF_TCP_LISTEN && state != BPF_TCP_NEW_SYN_RECV && state != BPF_TCP_TIME_WAIT)
    }
}

/// Returns the source MAC of frames that were delivered untranslated.
#[inline(always)]
pub(crate) fn delivery_mark() -> Mac {
    Mac::from_word(DELIVERY_MARK.load())
}

/// Marks a packet that was delivered untranslated, by setting its source MAC to [`delivery_mark`]. Always returns 0.
///
/// tc ingress sees the frame next, after XDP or after a handover. Without the mark, it would take the frame for a new
/// one to the VIP, count it twice, and might start another search.
#[inline(always)]
pub(crate) fn mark_delivered<H: Hook>(hook: H, packet: *const PacketContext) -> u32 {
    // SAFETY: callers pass a valid map value, and null is ruled out first.
    if packet.is_null() || destination(hook.frame()) != Some(unsafe { (*packet).flow.vip }) {
        return 0;
    }
    let frame = hook.frame();
    if frame.has(ethernet::LEN) {
        // SAFETY: the frame length was checked to cover the header.
        unsafe { ethernet::set_addresses(frame, ethernet::destination(frame), delivery_mark()) };
    }
    0
}

/// Returns whether `outcome` means that the packet continues to a local endpoint.
#[inline(always)]
pub(crate) const fn is_delivery(outcome: u32) -> bool {
    outcome >= Outcome::DeliveredKnown as u32 && outcome <= Outcome::DeliveredError as u32
}
