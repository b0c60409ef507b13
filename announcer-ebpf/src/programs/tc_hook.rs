//! The tc ingress hook.

use core::ffi::c_void;

use announcer_ebpf::{
    abi::{Addr, FlowKey, Outcome},
    packet::{
        Frame, ethernet, ip, ipv4, ipv6,
        transport::{self, Target},
    },
};
use aya_ebpf::{
    bindings::{
        __sk_buff, BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_INGRESS, TC_ACT_OK, TC_ACT_SHOT, TC_ACT_UNSPEC, bpf_adj_room_mode,
    },
    helpers::{
        bpf_l4_csum_replace, bpf_redirect, bpf_skb_adjust_room, bpf_skb_change_tail, bpf_skb_load_bytes,
        bpf_skb_pull_data, bpf_skb_store_bytes, bpf_skb_vlan_pop, bpf_skb_vlan_push,
    },
};

use super::{
    backend::rewrite,
    hook::{DROPS, Hook, TRANSMITS},
    lookup::{has_xdp, tables_header},
    packet_context::PacketContext,
    packet_pointer::PacketPointer,
};

/// The tc ingress hook, attached with tcx or clsact.
#[derive(Clone, Copy)]
pub(super) struct Tc(pub(super) *mut __sk_buff);

/// Number of bytes to pull into the linear area. This covers all parsed headers: Ethernet, IPv6 with extension headers
/// up to the supported length, and an ICMP error with its quoted headers.
const PULL_LEN: u32 = 384;

impl Tc {
    /// Linearises the headers. Packets whose headers are already contiguous skip the helper call.
    #[inline(always)]
    pub(super) fn pull(self) {
        if has_plain_headers(self.frame()) {
            return;
        }
        // SAFETY: the kernel passes a valid context; the helper fails if the packet is shorter.
        unsafe {
            let len = (*self.0).len;
            bpf_skb_pull_data(self.0, if len < PULL_LEN { len } else { PULL_LEN });
        }
    }

    /// Returns the action that accepts the packet and skips all later tc programs, at ingress or egress.
    ///
    /// For this action, the kernel copies `tc_classid` to `tc_index` (`tcx_action_code` in include/net/tcx.h). Unlike
    /// clsact, tcx does not initialize `tc_classid`, so it holds whatever another layer has left in `skb->cb`. The
    /// index survives a veth pair, and Cilium skips the network policy for a packet that has bit 0 set.
    #[inline(always)]
    pub(super) fn end_chain(self) -> i32 {
        // SAFETY: the kernel passes a valid context, and every tc program may write this field.
        unsafe { (*self.0).tc_classid = 0 };
        TC_ACT_OK
    }
}

/// Returns a request's port pairs before and after DNAT, each packed into one word in TCP/UDP header order.
#[inline(always)]
fn ports(flow: &FlowKey, to: Target) -> (u32, u32) {
    (u32::from(flow.client_port) | u32::from(flow.port) << 16, u32::from(to.client_port) | u32::from(to.port) << 16)
}

/// Returns whether `frame` contains all headers of an unfragmented TCP or UDP packet without IP options or extension
/// headers.
#[inline(always)]
fn has_plain_headers(frame: PacketPointer) -> bool {
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN + transport::UDP_LEN) {
        return false;
    }
    // SAFETY: the headers are there; IPv6's is 20 bytes longer, and only its first ones are read.
    let (protocol, l4_offset) = unsafe {
        let ip = frame.part(ethernet::LEN);
        match frame.load::<u16>(ethernet::ETHER_TYPE) {
            ethernet::IPV4 if ip.load::<u8>(0) == 0x45 && ip.load::<u16>(ipv4::FLAGS) & ipv4::FRAGMENT_BITS == 0 => {
                (ip.load::<u8>(ipv4::PROTOCOL), ethernet::LEN + ipv4::MIN_LEN)
            }
            ethernet::IPV6 => (ip.load::<u8>(ipv6::NEXT_HEADER), ethernet::LEN + ipv6::LEN),
            _ => return false,
        }
    };
    protocol == ip::TCP && frame.has(l4_offset + transport::TCP_LEN)
        || protocol == ip::UDP && frame.has(l4_offset + transport::UDP_LEN)
}

/// Sets `skb->protocol` to the frame's current EtherType. Returns 1 on success and 0 on failure. This is a BPF global
/// function.
///
/// No BPF helper sets this field directly, so the function pushes two VLAN tags and pops them again. The second push
/// moves the first tag from the packet's metadata into its data. When the kernel pops a tag from the data, it sets
/// `skb->protocol` to the EtherType that follows the tag.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_set_packet_type(skb: *mut __sk_buff) -> u32 {
    // SAFETY: the kernel passes a valid context.
    let done = unsafe {
        bpf_skb_vlan_push(skb, ethernet::VLAN, 1) == 0
            && bpf_skb_vlan_push(skb, ethernet::VLAN, 1) == 0
            && bpf_skb_vlan_pop(skb) == 0
            && bpf_skb_vlan_pop(skb) == 0
    };
    u32::from(done)
}

/// Inserts or removes bytes after the Ethernet header. Returns 1 on success and 0 on failure. This is a BPF global
/// function.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_adjust_room(skb: *mut __sk_buff, bytes: i32, flags: u64) -> u32 {
    // SAFETY: the kernel passes a valid context; the helper checks the rest.
    let adjust = |flags| unsafe { bpf_skb_adjust_room(skb, bytes, bpf_adj_room_mode::BPF_ADJ_ROOM_MAC, flags) == 0 };
    // Several UDP datagrams in one packet, as HTTP/3 servers send them, must keep their size.
    let fixed_size = u64::from(BPF_F_ADJ_ROOM_FIXED_GSO);
    if adjust(flags) || adjust(flags | fixed_size) {
        return 1;
    }
    // GRO or a veth pair can deliver a tunnel packet with `skb->encapsulation`. Decapsulation does not clear it, and the
    // kernel then refuses the encapsulation flags with EALREADY. The packet still has the offsets and the GSO type that
    // they would set for the same kind of tunnel, so only `skb->protocol` may be wrong without them.
    u32::from(bytes > 0 && (adjust(0) || adjust(fixed_size)))
}

/// Clears the receive queue's number in a packet that the ingress program sends out again. Cilium's bandwidth manager
/// would take it for the ID of the sending pod, and apply that pod's limit (`bpf/lib/edt.h`).
#[inline(always)]
pub(super) fn forget_receive_queue(skb: *mut __sk_buff) {
    // SAFETY: the kernel passes a valid context, and tc programs may write this field.
    unsafe { (*skb).queue_mapping = 0 };
}

impl Hook for Tc {
    const TC: bool = true;

    #[inline(always)]
    fn frame(self) -> PacketPointer {
        PacketPointer::of_skb(self.0)
    }

    #[inline(always)]
    fn adjust_room(self, bytes: i32, v6: bool) -> bool {
        // SAFETY: the kernel passes a valid context; the helpers check the rest.
        unsafe {
            let was_v6 = (*self.0).protocol == u32::from(ethernet::IPV6);
            let flags = rewrite::room_flags(bytes, was_v6, v6);
            announcer_adjust_room(self.0, bytes, flags) == 1
        }
    }

    #[inline(always)]
    fn resize(self, len: u32) -> bool {
        // SAFETY: the helper checks the new length.
        unsafe { (*self.0).len == len || bpf_skb_change_tail(self.0, len, 0) == 0 }
    }

    #[inline(always)]
    fn len(self) -> u32 {
        // SAFETY: the kernel passes a valid context.
        unsafe { (*self.0).len }
    }

    #[inline(always)]
    fn context(self) -> *mut c_void {
        self.0.cast()
    }

    #[inline(always)]
    fn load_bytes(self, offset: u32, to: *mut u8, len: u32) -> bool {
        // SAFETY: the verifier checks that `to` has room for `len` bytes.
        unsafe { bpf_skb_load_bytes(self.0.cast(), offset, to.cast(), len) == 0 }
    }

    #[inline(always)]
    fn rewrite_target(self, packet: &PacketContext, to: Target) -> bool {
        let change = rewrite::HeaderRewrite {
            l4_offset: ethernet::LEN as u32 + u32::from(packet.l4_offset),
            v6: packet.is_v6(),
            protocol: packet.flow.protocol,
            addr_offset: if packet.is_v6() { ipv6::DESTINATION } else { ipv4::DESTINATION } as u32,
            addr: (packet.flow.vip, to.addr),
            ports: ports(&packet.flow, to),
        };
        rewrite::rewrite_with_helpers(self.0, &change)
    }

    #[inline(always)]
    fn rewrite_plain_target<const V6: bool>(self, flow: &FlowKey, to: Target) -> bool {
        let addr = (flow.vip, to.addr);
        rewrite::rewrite_plain::<V6, false>(self.0, flow.protocol, addr, ports(flow, to))
    }

    #[inline(always)]
    fn rewrite_destination(self, packet: &PacketContext, to: Addr) -> bool {
        let at = if packet.is_v6() { ipv6::DESTINATION } else { ipv4::DESTINATION } as u32;
        rewrite::rewrite_addr_with_helpers(self.0, ethernet::LEN as u32, packet.is_v6(), at, (packet.flow.vip, to))
    }

    #[inline(always)]
    fn rewrite_tcp_word(self, packet: &PacketContext, at: u32, old: u16, new: u16) -> bool {
        let l4 = ethernet::LEN as u32 + u32::from(packet.l4_offset);
        let check = l4 + transport::TCP_CHECKSUM as u32;
        // SAFETY: the helpers check offsets against the packet; the value lives on the stack.
        unsafe {
            bpf_l4_csum_replace(self.0, check, u64::from(old), u64::from(new), 2) == 0
                && bpf_skb_store_bytes(self.0, l4 + at, (&raw const new).cast(), 2, 0) == 0
        }
    }

    #[inline(always)]
    fn is_gro_packet(self) -> bool {
        // SAFETY: the kernel passes a valid context.
        unsafe { (*self.0).gso_size != 0 }
    }

    #[inline(always)]
    fn big_tcp_len(self) -> u32 {
        // SAFETY: the kernel passes a valid context.
        if self.is_gro_packet() { unsafe { (*self.0).len }.wrapping_sub(ethernet::LEN as u32) } else { 0 }
    }

    #[inline(always)]
    fn into_action(self, outcome: u32, restored: bool) -> i32 {
        let bit = 1_u64 << (outcome & 63);
        if TRANSMITS & bit != 0 {
            forget_receive_queue(self.0);
            // SAFETY: the kernel passes a valid context, and the helper only records the redirect target.
            unsafe { bpf_redirect((*self.0).ifindex, 0) as i32 }
        } else if DROPS & bit != 0 {
            TC_ACT_SHOT
        } else if restored {
            // The kernel still has the old EtherType of the frame. Receiving the frame again makes it use the new one.
            // SAFETY: the kernel passes a valid context, and the helper only records the redirect target.
            unsafe { bpf_redirect((*self.0).ifindex, u64::from(BPF_F_INGRESS)) as i32 }
        } else {
            TC_ACT_UNSPEC
        }
    }

    #[inline(always)]
    fn set_packet_type(self) -> bool {
        announcer_set_packet_type(self.0) != 0
    }

    #[inline(always)]
    fn runs_after_xdp(self) -> bool {
        // XDP leaves all tagged frames to tc.
        // SAFETY: the kernel passes a valid context.
        let is_tagged = unsafe { (*self.0).vlan_present } != 0;
        !is_tagged && tables_header().is_some_and(has_xdp)
    }

    #[inline(always)]
    fn has_counted(self, outcome: u32) -> bool {
        const COUNTED: u64 =
            1 << Outcome::NotOurs as u64 | 1 << Outcome::Passthrough as u64 | 1 << Outcome::Expired as u64;
        self.runs_after_xdp() && COUNTED >> (outcome & 63) & 1 != 0
    }
}
