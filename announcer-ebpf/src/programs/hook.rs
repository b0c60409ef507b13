//! The hook that a program runs on: XDP or tc ingress. The code for incoming frames is generic over this trait.
//!
//! Only tc can tell whether a checksum is partial (left to the hardware). In tc, changes to data covered by such a
//! checksum must go through helpers; XDP writes them directly.

use core::ffi::c_void;

use announcer_ebpf::{
    abi::{Addr, FlowKey, Outcome, ServiceEntry, Verdict},
    checksum::update16,
    packet::{
        Frame, ethernet, ip, ipv4, ipv6,
        transport::{self, Target},
    },
};
use aya_ebpf::{
    bindings::{
        __sk_buff,
        xdp_action::{XDP_DROP, XDP_PASS, XDP_TX},
        xdp_md,
    },
    helpers::{bpf_xdp_adjust_head, bpf_xdp_adjust_tail, bpf_xdp_get_buff_len, bpf_xdp_load_bytes},
};

use super::{
    backend::{direct_request, local_proxy, new_flow, rewrite},
    capture,
    counters::count,
    ingress::{self, flow_miss, forward, fragments, unserved},
    packet_context,
    packet_context::PacketContext,
    packet_pointer::PacketPointer,
    responders::{bfd, liveness, ndp, no_service, reject},
};

pub(super) use super::tc_hook::Tc;

pub(super) const DROPS: u64 = Outcome::set_of(Verdict::Drop);
pub(super) const TRANSMITS: u64 = Outcome::set_of(Verdict::Transmit);

pub(super) trait Hook: GlobalFunctions {
    /// Whether this hook is tc.
    const TC: bool;

    /// Returns the linear part of the packet, which contains all headers.
    fn frame(self) -> PacketPointer;

    /// Inserts `bytes` bytes between the Ethernet and IP headers, or removes them if `bytes` is negative. `v6` is true
    /// if the outermost IP header is IPv6 afterwards. Invalidates pointers into the packet.
    fn adjust_room(self, bytes: i32, v6: bool) -> bool;

    /// Shortens or extends the frame to `len` bytes. Invalidates pointers into the packet.
    fn resize(self, len: u32) -> bool;

    /// Copies `len` bytes at `offset` out of the packet, including from non-linear data.
    fn load_bytes(self, offset: u32, to: *mut u8, len: u32) -> bool;

    /// Translates the destination to a pod (DNAT).
    fn rewrite_target(self, packet: &PacketContext, to: Target) -> bool;

    /// Like [`Self::rewrite_target`], for a packet with contiguous headers and no IP options or extensions.
    fn rewrite_plain_target<const V6: bool>(self, flow: &FlowKey, to: Target) -> bool;

    /// Rewrites only the destination address. Used for non-initial fragments, which have no L4 header.
    fn rewrite_destination(self, packet: &PacketContext, to: Addr) -> bool;

    /// Replaces a 16-bit word of the TCP header and updates the TCP checksum. `at` must be a constant.
    fn rewrite_tcp_word(self, packet: &PacketContext, at: u32, old: u16, new: u16) -> bool;

    /// Returns the length of the frame in bytes.
    fn len(self) -> u32;

    /// Returns the context pointer that BPF helpers take.
    fn context(self) -> *mut c_void;

    /// Returns whether the kernel has merged several packets of a flow into this one (GRO).
    fn is_gro_packet(self) -> bool;

    /// Returns the length in bytes of a GRO or GSO packet, excluding the Ethernet header, or 0 for other packets. With
    /// BIG TCP, the length may not fit in the IP length field, which is then 0.
    fn big_tcp_len(self) -> u32;

    /// Sets `skb->protocol` to the EtherType in the frame. Call this function after restoring a forwarded frame's
    /// original EtherType, and before calling [`Self::adjust_room`].
    fn set_packet_type(self) -> bool;

    /// Returns whether XDP has already seen this frame, and therefore already handled ARP, NDP and liveness messages.
    fn runs_after_xdp(self) -> bool;

    /// Returns whether XDP has already counted this outcome for the packet and passed it on unchanged.
    fn has_counted(self, outcome: u32) -> bool;

    /// Increments the counter for a packet's outcome, unless XDP has already counted it. Each packet is counted exactly
    /// once.
    #[inline(always)]
    fn count(self, outcome: u32) {
        if !self.has_counted(outcome) {
            count(outcome);
        }
    }

    /// Converts an outcome to an XDP or tc action. `restored` is true if the frame arrived from another node with one
    /// of announcer's own EtherTypes, and this program has restored its original EtherType.
    fn into_action(self, outcome: u32, restored: bool) -> i32;

    /// Counts the outcome of a packet and returns the program's action.
    #[inline(always)]
    fn finish(self, outcome: u32) -> i32 {
        self.count(outcome);
        self.into_action(outcome, false)
    }
}

/// Declares BPF global functions, each in an XDP and a tc variant. The verifier checks a global function once, instead
/// of on every path that calls it. Such functions take plain pointers and return an integer.
macro_rules! global_functions {
    ($($(#[$doc:meta])* fn $name:ident($($arg:ident: $kind:ty),*) = $body:path as $xdp:ident, $tc:ident;)+) => {
        pub(super) trait GlobalFunctions: Copy {
            $($(#[$doc])* fn $name(self, $($arg: $kind),*) -> u32;)+
        }

        impl GlobalFunctions for Xdp {
            $(
                #[inline(always)]
                fn $name(self, $($arg: $kind),*) -> u32 {
                    $xdp(self.0, $($arg),*)
                }
            )+
        }

        impl GlobalFunctions for Tc {
            $(
                #[inline(always)]
                fn $name(self, $($arg: $kind),*) -> u32 {
                    $tc(self.0, $($arg),*)
                }
            )+
        }

        $(
            #[unsafe(no_mangle)]
            #[inline(never)]
            extern "C" fn $xdp(ctx: *mut xdp_md, $($arg: $kind),*) -> u32 {
                $body(Xdp(ctx), $($arg),*)
            }

            #[unsafe(no_mangle)]
            #[inline(never)]
            extern "C" fn $tc(ctx: *mut __sk_buff, $($arg: $kind),*) -> u32 {
                $body(Tc(ctx), $($arg),*)
            }
        )+
    };
}

global_functions! {
    /// Determines whether a frame came from a client or from another node; see [`ingress::classify`].
    fn classify(packet: *mut PacketContext) = ingress::classify as announcer_xdp_classify, announcer_tc_classify;
    /// Delivers a SYN to a local pod on the fast path; see [`new_flow::packet`].
    fn new_flow(frame_len: u32) = new_flow::packet as announcer_xdp_new_flow, announcer_tc_new_flow;
    /// Updates the flow table for a packet that a client sends directly to a pod IP or node port; see
    /// [`direct_request::note`].
    fn note_direct_request() = direct_request::note as announcer_xdp_direct_request, announcer_tc_direct_request;
    /// Handles a frame that the fast path does not handle; see [`ingress::slow_path`].
    fn slow_path() = ingress::slow_path as announcer_xdp_slow_path, announcer_tc_slow_path;
    /// Handles a Neighbor Discovery message; see [`ndp::ndp`].
    fn ndp() = ndp::ndp as announcer_xdp_ndp, announcer_tc_ndp;
    /// Answers a peer's liveness message; see [`liveness::answer`].
    fn answer_probe() = liveness::answer as announcer_xdp_answer_probe, announcer_tc_answer_probe;
    /// Applies a peer's report of another node's health; see [`liveness::receive_state`].
    fn receive_state() = liveness::receive_state as announcer_xdp_receive_state, announcer_tc_receive_state;
    /// Answers a router's BFD control packet; see [`bfd::answer`].
    fn answer_bfd() = bfd::answer as announcer_xdp_answer_bfd, announcer_tc_answer_bfd;
    /// Parses the packet's headers into `packet`; see [`packet_context::parse`].
    fn parse(packet: *mut PacketContext) = packet_context::parse as announcer_xdp_parse, announcer_tc_parse;
    /// Handles a packet that matches no Service; see [`no_service::packet`].
    fn no_service(packet: *mut PacketContext, reason: u32) =
        no_service::packet as announcer_xdp_no_service, announcer_tc_no_service;
    /// Checks the source ranges for a frame to another MAC; see [`unserved::check_source`].
    fn check_source(packet: *mut PacketContext) =
        unserved::check_source as announcer_xdp_check_source, announcer_tc_check_source;
    /// Handles a non-initial IP fragment; see [`fragments::later_fragment`].
    fn later_fragment(packet: *mut PacketContext) =
        fragments::later_fragment as announcer_xdp_later_fragment, announcer_tc_later_fragment;
    /// Prepares the search for a packet that has no local flow entry; see [`flow_miss::packet`].
    fn flow_miss(packet: *mut PacketContext, service: *const ServiceEntry) =
        flow_miss::packet as announcer_xdp_flow_miss, announcer_tc_flow_miss;
    /// Delivers the packet to the selected local pod; see [`rewrite::deliver`].
    fn deliver(packet: *const PacketContext) = rewrite::deliver as announcer_xdp_deliver, announcer_tc_deliver;
    /// Checks whether a peer may have sent the frame; see [`ingress::maybe_from_peer`].
    fn maybe_from_peer() = ingress::maybe_from_peer as announcer_xdp_maybe_from_peer, announcer_tc_maybe_from_peer;
    /// Looks up the packet's TCP connection in the node's network stack; see [`local_proxy::has_socket`].
    fn has_socket(packet: *const PacketContext) =
        local_proxy::has_socket as announcer_xdp_has_socket, announcer_tc_has_socket;
    /// Marks a packet that was delivered untranslated; see [`local_proxy::mark_delivered`].
    fn mark_delivered(packet: *const PacketContext) =
        local_proxy::mark_delivered as announcer_xdp_mark_delivered, announcer_tc_mark_delivered;
    /// Forwards the packet to the selected node; see [`forward::packet`].
    fn forward(packet: *mut PacketContext) = forward::packet as announcer_xdp_forward, announcer_tc_forward;
    /// Rejects the packet with a TCP reset or an ICMP error; see [`reject::packet`].
    fn reject(packet: *mut PacketContext) = reject::packet as announcer_xdp_reject, announcer_tc_reject;
    /// Saves the start of the frame for packet capture; see [`capture::save_frame`].
    fn save_frame() = capture::save_frame as announcer_xdp_save_frame, announcer_tc_save_frame;
    /// Sends the captured frame and its outcome to the agent; see [`capture::submit`].
    fn submit(outcome: u32) = capture::submit as announcer_xdp_submit, announcer_tc_submit;
    /// Rewrites the packet into an ICMP error for its sender; see [`reject::icmp_error`].
    fn icmp_error(packet: *const PacketContext) =
        reject::icmp_error as announcer_xdp_icmp_error, announcer_tc_icmp_error;
}

/// The XDP hook, in native or generic mode.
#[derive(Clone, Copy)]
pub(super) struct Xdp(pub(super) *mut xdp_md);

impl Hook for Xdp {
    const TC: bool = false;

    #[inline(always)]
    fn frame(self) -> PacketPointer {
        PacketPointer::of_xdp(self.0)
    }

    #[inline(always)]
    fn adjust_room(self, bytes: i32, _v6: bool) -> bool {
        if bytes > 0 {
            // SAFETY: the helper takes the context and checks the new bounds.
            if unsafe { bpf_xdp_adjust_head(self.0, -bytes) } != 0 {
                return false;
            }
            let frame = self.frame();
            let old = frame.part_at(bytes as usize);
            if !frame.has(ethernet::LEN) || !old.has(ethernet::LEN) {
                return false;
            }
            // SAFETY: the length was checked above.
            unsafe { ethernet::copy(old, frame) };
            return true;
        }
        let frame = self.frame();
        let new = frame.part_at(-bytes as usize);
        if !frame.has(ethernet::LEN) || !new.has(ethernet::LEN) {
            return false;
        }
        // SAFETY: the length was checked above.
        unsafe { ethernet::copy(frame, new) };
        // SAFETY: the helper takes the context and checks the new bounds.
        unsafe { bpf_xdp_adjust_head(self.0, -bytes) == 0 }
    }

    #[inline(always)]
    fn resize(self, len: u32) -> bool {
        let len_now = self.len();
        // SAFETY: the helper checks the new bounds.
        len_now == len || unsafe { bpf_xdp_adjust_tail(self.0, len.wrapping_sub(len_now) as i32) == 0 }
    }

    #[inline(always)]
    fn load_bytes(self, offset: u32, to: *mut u8, len: u32) -> bool {
        // SAFETY: the verifier checks that `to` has room for `len` bytes.
        unsafe { bpf_xdp_load_bytes(self.0, offset, to.cast(), len) == 0 }
    }

    #[inline(always)]
    fn rewrite_target(self, packet: &PacketContext, to: Target) -> bool {
        let frame = self.frame();
        let v6 = packet.is_v6();
        if !frame.has(ethernet::LEN + packet.ip_min_len()) {
            return false;
        }
        // SAFETY: each header's length is checked before it is read.
        unsafe {
            let ip = frame.part(ethernet::LEN);
            let l4 = ip.part_at(packet.l4_offset as usize);
            if packet.flow.protocol == ip::TCP {
                if !l4.has(transport::TCP_LEN) {
                    return false;
                }
                transport::rewrite_target(ip, l4, v6, ip::TCP, to);
            } else {
                if !l4.has(transport::UDP_LEN) {
                    return false;
                }
                transport::rewrite_target(ip, l4, v6, ip::UDP, to);
            }
        }
        true
    }

    #[inline(always)]
    fn rewrite_plain_target<const V6: bool>(self, flow: &FlowKey, to: Target) -> bool {
        let l4_offset = ethernet::LEN + if V6 { ipv6::LEN } else { ipv4::MIN_LEN };
        let frame = self.frame();
        if !frame.has(l4_offset + transport::TCP_LEN) {
            return false;
        }
        // SAFETY: the length was checked above.
        unsafe {
            let (ip, l4) = (frame.part(ethernet::LEN), frame.part(l4_offset));
            if flow.protocol == ip::TCP {
                transport::rewrite_target(ip, l4, V6, ip::TCP, to);
            } else {
                transport::rewrite_target(ip, l4, V6, ip::UDP, to);
            }
        }
        true
    }

    #[inline(always)]
    fn rewrite_destination(self, packet: &PacketContext, to: Addr) -> bool {
        let frame = self.frame();
        if !frame.has(ethernet::LEN + packet.ip_min_len()) {
            return false;
        }
        // SAFETY: the length was checked above.
        unsafe { transport::set_destination(frame.part(ethernet::LEN), packet.is_v6(), to) };
        true
    }

    #[inline(always)]
    fn rewrite_tcp_word(self, packet: &PacketContext, at: u32, old: u16, new: u16) -> bool {
        // SAFETY: the part is only read after `has`.
        let l4 = unsafe { self.frame().part(ethernet::LEN) }.part_at(packet.l4_offset as usize);
        // SAFETY: the part is only read after `has`, and callers pass a constant offset.
        let word = unsafe { l4.part(at as usize) };
        if !l4.has(transport::TCP_LEN) || !word.has(2) {
            return false;
        }
        // SAFETY: the length was checked above.
        unsafe {
            word.store(0, new);
            l4.store(transport::TCP_CHECKSUM, update16(l4.load(transport::TCP_CHECKSUM), old, new));
        }
        true
    }

    #[inline(always)]
    fn len(self) -> u32 {
        // The length of all buffers together; `data` to `data_end` is only the first one.
        // SAFETY: the kernel passes a valid context.
        unsafe { bpf_xdp_get_buff_len(self.0) as u32 }
    }

    #[inline(always)]
    fn context(self) -> *mut c_void {
        self.0.cast()
    }

    #[inline(always)]
    fn is_gro_packet(self) -> bool {
        false
    }

    #[inline(always)]
    fn big_tcp_len(self) -> u32 {
        0
    }

    #[inline(always)]
    fn set_packet_type(self) -> bool {
        true
    }

    #[inline(always)]
    fn runs_after_xdp(self) -> bool {
        false
    }

    #[inline(always)]
    fn has_counted(self, _: u32) -> bool {
        false
    }

    #[inline(always)]
    fn into_action(self, outcome: u32, _restored: bool) -> i32 {
        let bit = 1_u64 << (outcome & 63);
        let action = if TRANSMITS & bit != 0 {
            XDP_TX
        } else if DROPS & bit != 0 {
            XDP_DROP
        } else {
            XDP_PASS
        };
        action as i32
    }
}
