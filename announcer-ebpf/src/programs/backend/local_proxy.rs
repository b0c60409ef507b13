//! Delivery to a node-local proxy, such as Cilium's Envoy. Its endpoint is the VIP itself, so packets reach the node's
//! network stack untranslated.
//!
//! The proxy's open sockets count as this node's flows.

use announcer_ebpf::packet::{
    Frame,
    ethernet::{self, Mac},
    ip,
};
use aya_ebpf::bindings::{BPF_TCP_LISTEN, BPF_TCP_NEW_SYN_RECV, BPF_TCP_TIME_WAIT};

use crate::{
    kernel::{self, global_function},
    maps::DELIVERY_MARK,
    programs::{hook::Hook, packet_context::PacketContext},
};

global_function!(
    /// Returns whether this node's network stack has an open TCP socket for the packet's connection.
    ///
    /// The proxy may have connections that the datapath has never seen: those that it accepted before a migration, or
    /// in passthrough mode. Sockets in the handshake or in TIME_WAIT do not count, because the client may have
    /// continued on another node.
    pub(crate) fn has_socket<H: Hook>(hook: H, packet: &PacketContext) -> bool {
        let is_open = |state| !matches!(state, BPF_TCP_LISTEN | BPF_TCP_NEW_SYN_RECV | BPF_TCP_TIME_WAIT);
        packet.flow.protocol == ip::TCP && kernel::tcp_state(hook, &packet.flow).is_some_and(is_open)
    }
);

/// Returns the source MAC of frames that were delivered untranslated.
#[inline(always)]
pub(crate) fn delivery_mark() -> Mac {
    Mac::from_word(DELIVERY_MARK.load())
}

global_function!(
    /// Marks a packet that was delivered untranslated, by setting its source MAC to [`delivery_mark`].
    ///
    /// tc ingress sees the frame next, after XDP or after a handover. Without the mark, it would take the frame for a
    /// new one to the VIP, count it twice, and might start another search.
    pub(crate) fn mark_delivered<H: Hook>(hook: H, packet: &PacketContext) {
        if ip::destination_in(hook.frame()) != Some(packet.flow.vip) {
            return;
        }
        let frame = hook.frame();
        if frame.has(ethernet::LEN) {
            ethernet::set_addresses(frame, ethernet::destination(frame), delivery_mark());
        }
    }
);
