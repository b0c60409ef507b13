//! The tc ingress hook, attached with tcx or clsact.

use announcer_ebpf::{
    abi::{Addr, FlowKey, Outcome, OutcomeSet},
    handover::wire,
    packet::{
        Field, Frame, ethernet, ip, ipv4, ipv6,
        transport::{self, Target},
    },
};
use aya_ebpf::bindings::{
    BPF_F_ADJ_ROOM_DECAP_L3_IPV4, BPF_F_ADJ_ROOM_DECAP_L3_IPV6, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4,
    BPF_F_ADJ_ROOM_ENCAP_L3_IPV6, BPF_F_ADJ_ROOM_ENCAP_L4_UDP, BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_INGRESS, TC_ACT_OK,
    TC_ACT_SHOT, TC_ACT_UNSPEC,
};

use super::{
    hook::Hook,
    lookup::{has_xdp, tables},
    packet_context::PacketContext,
    tc_rewrite::{self, Change, HeaderRewrite, Side},
};
use crate::kernel::{self, Context, PacketPointer, Skb, global_function};

/// Number of bytes to pull into the linear area. This covers all parsed headers: Ethernet, IPv6 with extension headers
/// up to the supported length, and an ICMP error with its quoted headers.
const PULL_LEN: u32 = 384;

/// Linearises the headers. Packets whose headers are already contiguous skip the helper call.
#[inline(always)]
pub(super) fn pull_headers(skb: Skb) {
    if !has_plain_headers(skb.frame()) {
        skb.pull_data(skb.len().min(PULL_LEN));
    }
}

/// Returns the action that accepts the packet and skips all later tc programs, at ingress or egress.
///
/// For this action, the kernel copies `tc_classid` to `tc_index` (`tcx_action_code` in include/net/tcx.h). Unlike
/// clsact, tcx does not initialize `tc_classid`, so it holds whatever another layer has left in `skb->cb`. The index
/// survives a veth pair, and Cilium skips the network policy for a packet that has bit 0 set.
#[inline(always)]
pub(super) fn end_chain(skb: Skb) -> i32 {
    skb.clear_tc_classid();
    TC_ACT_OK
}

/// Returns whether the kernel takes the packet for IPv6.
#[inline(always)]
pub(super) fn is_v6(skb: Skb) -> bool {
    skb.protocol() == u32::from(ethernet::IPV6)
}

/// Returns the change that DNAT makes to a request's ports.
#[inline(always)]
fn ports(flow: &FlowKey, to: Target) -> Change<u32> {
    Change { old: transport::ports(flow.client_port, flow.port), new: transport::ports(to.client_port, to.port) }
}

/// Returns whether `frame` contains all headers of an unfragmented TCP or UDP packet without IP options or extension
/// headers.
#[inline(always)]
fn has_plain_headers(frame: PacketPointer) -> bool {
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN + transport::UDP_LEN) {
        return false;
    }
    // The IPv6 header is longer than the checked length, but only its first bytes are read.
    let ip = frame.part(ethernet::LEN);
    let (protocol, l4_offset) = match frame.load(ethernet::ETHER_TYPE) {
        ethernet::IPV4 if ipv4::is_plain(ip) => (ip.load(ipv4::PROTOCOL), ethernet::LEN + ipv4::MIN_LEN),
        ethernet::IPV6 => (ip.load(ipv6::NEXT_HEADER), ethernet::LEN + ipv6::LEN),
        _ => return false,
    };
    protocol == ip::TCP && frame.has(l4_offset + transport::TCP_LEN)
        || protocol == ip::UDP && frame.has(l4_offset + transport::UDP_LEN)
}

global_function!(
    /// Sets `skb->protocol` to the frame's current EtherType. Returns false on failure.
    ///
    /// No BPF helper sets this field directly, so the function pushes two VLAN tags and pops them again. The second
    /// push moves the first tag from the packet's metadata into its data. When the kernel pops a tag from the data, it
    /// sets `skb->protocol` to the EtherType that follows the tag.
    fn set_packet_type(skb: Skb) -> bool {
        skb.vlan_push(ethernet::VLAN, 1) && skb.vlan_push(ethernet::VLAN, 1) && skb.vlan_pop() && skb.vlan_pop()
    }
);

global_function!(
    /// Inserts or removes bytes after the Ethernet header. Returns false on failure.
    fn adjust_room(skb: Skb, bytes: i32, flags: u32) -> bool {
        let adjust = |flags| skb.adjust_room_at_mac(bytes, flags);
        // Several UDP datagrams in one packet, as HTTP/3 servers send them, must keep their size.
        if adjust(flags) || adjust(flags | BPF_F_ADJ_ROOM_FIXED_GSO) {
            return true;
        }
        // GRO or a veth pair can deliver a tunnel packet with `skb->encapsulation`. Decapsulation does not clear it,
        // and the kernel then refuses the encapsulation flags with EALREADY. The packet still has the offsets and the
        // GSO type that they would set for the same kind of tunnel, so only `skb->protocol` may be wrong without them.
        bytes > 0 && (adjust(0) || adjust(BPF_F_ADJ_ROOM_FIXED_GSO))
    }
);

/// Returns the flags for `bpf_skb_adjust_room`. They identify UDP encapsulation, which the kernel needs to segment the
/// packet.
///
/// `was_v6` and `v6` give the family of the outermost IP header before and after the change.
#[inline(always)]
const fn room_flags(bytes: i32, was_v6: bool, v6: bool) -> u32 {
    match (bytes > 0, v6) {
        (true, false) if bytes == wire::UDP_TUNNEL_LEN as i32 => {
            BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 | BPF_F_ADJ_ROOM_ENCAP_L4_UDP
        }
        (true, false) => BPF_F_ADJ_ROOM_ENCAP_L3_IPV4,
        (true, true) => BPF_F_ADJ_ROOM_ENCAP_L3_IPV6,
        // Kernels before 6.4 do not know these flags. They are needed only if the family changes.
        (false, _) if was_v6 == v6 => 0,
        (false, false) => BPF_F_ADJ_ROOM_DECAP_L3_IPV4,
        (false, true) => BPF_F_ADJ_ROOM_DECAP_L3_IPV6,
    }
}

/// Prepares a packet that the ingress program redirects to an interface's egress.
///
/// Other programs at that hook would take the packet for one of the node's own. Calico's eBPF data plane, for example,
/// would translate it. The packet therefore carries a token, for which our egress program ends the chain. The token is
/// secret, because other programs copy addresses that a client chooses to the same scratch space.
///
/// The receive queue's number is cleared for the programs of a lower device, which still run. Cilium's bandwidth manager
/// would take it for the ID of the sending pod, and apply that pod's limit (`bpf/lib/edt.h`).
#[inline(never)]
pub(super) fn prepare_transmit(skb: Skb) {
    skb.clear_queue_mapping();
    if let Some(tables) = tables() {
        skb.set_scratch(tables.header().transmit_token);
    }
}

/// Returns whether an outgoing packet has the token of [`prepare_transmit`].
#[inline(always)]
pub(super) fn is_transmitted_by_ingress(skb: Skb) -> bool {
    let token = skb.scratch();
    token != 0 && tables().is_some_and(|tables| token == tables.header().transmit_token)
}

/// Returns the action that sends a packet of the ingress program past all later tc programs, without its token.
#[inline(always)]
pub(super) fn finish_transmit(skb: Skb) -> i32 {
    skb.set_scratch(0);
    end_chain(skb)
}

impl Hook for Skb {
    const TC: bool = true;

    #[inline(always)]
    fn adjust_room(self, bytes: i32, v6: bool) -> bool {
        adjust_room(self, bytes, room_flags(bytes, is_v6(self), v6))
    }

    #[inline(always)]
    fn resize(self, len: u32) -> bool {
        self.len() == len || self.change_tail(len)
    }

    #[inline(always)]
    fn rewrite_target(self, packet: &PacketContext, to: Target) -> bool {
        let change = HeaderRewrite {
            l4_offset: ethernet::LEN as u32 + u32::from(packet.l4_offset),
            v6: packet.is_v6,
            protocol: packet.flow.protocol,
            side: Side::Destination,
            addr: Change { old: packet.flow.vip, new: to.addr },
            ports: ports(&packet.flow, to),
        };
        tc_rewrite::with_helpers(self, &change)
    }

    #[inline(always)]
    fn rewrite_plain_target<const V6: bool>(self, flow: &FlowKey, to: Target) -> bool {
        let addr = Change { old: flow.vip, new: to.addr };
        tc_rewrite::plain::<V6>(self, flow.protocol, Side::Destination, addr, ports(flow, to))
    }

    #[inline(always)]
    fn rewrite_destination(self, packet: &PacketContext, to: Addr) -> bool {
        tc_rewrite::addr_with_helpers(self, packet.is_v6, Side::Destination, Change { old: packet.flow.vip, new: to })
    }

    #[inline(always)]
    fn rewrite_tcp_word(self, packet: &PacketContext, word: Field<u16>, old: u16, new: u16) -> bool {
        let l4 = ethernet::LEN as u32 + u32::from(packet.l4_offset);
        self.l4_csum_replace(l4 + transport::TCP_CHECKSUM.offset as u32, old.into(), new.into(), 2)
            && self.store_bytes(l4 + word.offset as u32, &new, 0)
    }

    #[inline(always)]
    fn is_gro_packet(self) -> bool {
        self.gso_size() != 0
    }

    #[inline(always)]
    fn big_tcp_len(self) -> u32 {
        if self.is_gro_packet() { self.len().wrapping_sub(ethernet::LEN as u32) } else { 0 }
    }

    #[inline(always)]
    fn into_action(self, outcome: Outcome, restored: bool) -> i32 {
        if OutcomeSet::TRANSMITS.contains(outcome) {
            prepare_transmit(self);
            kernel::redirect(self.ifindex(), 0)
        } else if OutcomeSet::DROPS.contains(outcome) {
            TC_ACT_SHOT
        } else if restored {
            // The kernel still has the old EtherType of the frame. Receiving the frame again makes it use the new one.
            kernel::redirect(self.ifindex(), BPF_F_INGRESS)
        } else {
            TC_ACT_UNSPEC
        }
    }

    #[inline(always)]
    fn set_packet_type(self) -> bool {
        set_packet_type(self)
    }

    #[inline(always)]
    fn runs_after_xdp(self) -> bool {
        // XDP leaves all tagged frames to tc.
        self.vlan_present() == 0 && tables().is_some_and(has_xdp)
    }

    #[inline(always)]
    fn has_counted(self, outcome: Outcome) -> bool {
        const COUNTED: OutcomeSet = OutcomeSet::of(&[Outcome::NotOurs, Outcome::Passthrough, Outcome::Expired]);
        self.runs_after_xdp() && COUNTED.contains(outcome)
    }
}
