//! The egress fast path for pod replies: TCP and UDP packets without IP options or extension headers that do not change
//! the flow state. The slow path in [`super`] can also handle these packets, but takes longer.
//!
//! The fast path is split into two programs, because the kernel copies every cloned packet that enters a program with
//! direct packet writes. [`find`] only reads, and tail-calls [`rewrite`] for load-balanced replies only.

use announcer_ebpf::{
    abi::{Addr, FlowTableKey, KnownReply, NO_NODE, Outcome, POLICY_BY_UDP, Tables, TablesHeader},
    conntrack,
    packet::{
        Frame, ethernet, ip, ipv4, ipv6,
        transport::{self, FIN, RST, SYN},
    },
};
use aya_ebpf::bindings::{__sk_buff, TC_ACT_SHOT, TC_ACT_UNSPEC};

use crate::{
    maps::{FLOWS, KNOWN_REPLY},
    programs::{
        backend::rewrite::{is_plain_change, rewrite_plain},
        counters::{count, count_vip, now_by},
        lookup::{endpoint, link_of_flow},
        packet_pointer::PacketPointer,
    },
};

/// Looks up the flow of a pod's reply, and stores the VIP and ports to restore in [`KNOWN_REPLY`]. Returns 1 on
/// success, or 0 if the packet must take the slow path.
#[inline(never)]
pub(crate) fn find<const V6: bool>(skb: *mut __sk_buff, tables: *const Tables) -> u32 {
    let l4_offset = ethernet::LEN + if V6 { ipv6::LEN } else { ipv4::MIN_LEN };
    let frame = PacketPointer::of_skb(skb);
    if !frame.has(l4_offset + transport::TCP_LEN) {
        return 0;
    }
    let header: *const TablesHeader = tables.cast();
    // SAFETY: all headers are there; map values.
    let (protocol, pod, client, ports, tcp_flags, acknowledged, runtime) = unsafe {
        let (ip, l4) = (frame.part(ethernet::LEN), frame.part(l4_offset));
        let is_plain = if V6 {
            ip.load::<u16>(ipv6::PAYLOAD_LEN) != 0
        } else {
            ip.load::<u8>(0) == 0x45 && ip.load::<u16>(2) != 0 && ip.load::<u16>(ipv4::FLAGS) & ipv4::FRAGMENT_BITS == 0
        };
        if !is_plain {
            return 0;
        }
        let (pod, client) = if V6 {
            (ipv6::addr(ip, ipv6::SOURCE), ipv6::addr(ip, ipv6::DESTINATION))
        } else {
            (Addr::v4(ip.load(ipv4::SOURCE)), Addr::v4(ip.load(ipv4::DESTINATION)))
        };
        let protocol: u8 = ip.load(if V6 { ipv6::NEXT_HEADER } else { ipv4::PROTOCOL });
        let ports: u32 = l4.load(transport::SOURCE_PORT);
        let acknowledged = u32::from_be(l4.load(transport::ACKNOWLEDGEMENT));
        (protocol, pod, client, ports, l4.load::<u8>(transport::TCP_FLAGS), acknowledged, &(*header).runtime)
    };
    let (pod_port, client_port) = (ports as u16, (ports >> 16) as u16);
    let tcp = protocol == ip::TCP;
    if !tcp && protocol != ip::UDP
        || tcp && tcp_flags & (SYN | FIN | RST) != 0
        || runtime.flags != 0
        || runtime.policy & POLICY_BY_UDP != 0
    {
        return 0;
    }
    let Some(entry) = FLOWS.get_ptr_mut(FlowTableKey::of_port(client, client_port, protocol)) else { return 0 };
    let Some(now) = now_by(header) else { return 0 };
    // SAFETY: the pointers refer to valid map values.
    let (entry, endpoint) = unsafe { (&mut *entry, &*endpoint(tables, (*entry).endpoint)) };
    let is_steady = conntrack::is_steady_for_reply(entry, tcp, now);
    let is_of_pod =
        endpoint.addr == pod && endpoint.target_port(entry.port) == pod_port && endpoint.generation == entry.generation;
    if !is_steady || !is_of_pod || entry.leader != NO_NODE || leaves_by_other_link(skb, header, entry.link) {
        return 0;
    }
    conntrack::follow_ack(entry, acknowledged);
    let new_ports = u32::from(entry.port) | u32::from(entry.client_port) << 16;
    let Some(reply) = KNOWN_REPLY.get_ptr_mut(0) else { return 0 };
    // SAFETY: this CPU's map value; programs of one hook do not interrupt each other.
    unsafe { *reply = KnownReply { vip: entry.vip, ports: new_ports, vip_index: entry.vip_index.into() } };
    u32::from(is_plain_change::<V6>((pod, entry.vip), (ports, new_ports)))
}

/// Rewrites the source of a pod's reply to the VIP and its port, using the values that [`find`] has stored. Returns the
/// tc action.
#[inline(always)]
pub(crate) fn rewrite(skb: *mut __sk_buff) -> i32 {
    // SAFETY: this CPU's map value.
    let reply = KNOWN_REPLY.get_ptr(0).map(|reply| unsafe { &*reply });
    let is_rewritten = |reply: &&KnownReply| {
        if reply.vip.is_v4() { rewrite_source::<false>(skb, reply) } else { rewrite_source::<true>(skb, reply) }
    };
    let Some(reply) = reply.filter(is_rewritten) else {
        count(Outcome::DropReplyMalformed as u32);
        return TC_ACT_SHOT;
    };
    // SAFETY: the kernel passes a valid context.
    let (bytes, segments) = unsafe { ((*skb).len, (*skb).gso_segs) };
    count_vip(reply.vip_index, |counters| {
        counters.replied_packets += u64::from(if segments == 0 { 1 } else { segments });
        counters.replied_bytes += u64::from(bytes);
    });
    count(Outcome::ReplyTranslated as u32);
    TC_ACT_UNSPEC
}

#[inline(always)]
fn rewrite_source<const V6: bool>(skb: *mut __sk_buff, reply: &KnownReply) -> bool {
    let (frame, l4_offset) = (PacketPointer::of_skb(skb), ethernet::LEN + if V6 { ipv6::LEN } else { ipv4::MIN_LEN });
    if !frame.has(l4_offset + transport::UDP_LEN) {
        return false;
    }
    // SAFETY: the frame length was checked to cover the headers.
    let (protocol, pod, ports) = unsafe {
        let ip = frame.part(ethernet::LEN);
        let pod = if V6 { ipv6::addr(ip, ipv6::SOURCE) } else { Addr::v4(ip.load(ipv4::SOURCE)) };
        (ip.load(if V6 { ipv6::NEXT_HEADER } else { ipv4::PROTOCOL }), pod, frame.load(l4_offset))
    };
    rewrite_plain::<V6, true>(skb, protocol, (pod, reply.vip), (ports, reply.ports))
}

/// Returns whether the reply is leaving through a different interface than the one on which the flow's requests arrive.
/// The egress interface need not be one of the datapath's uplinks.
#[inline(always)]
fn leaves_by_other_link(skb: *mut __sk_buff, header: *const TablesHeader, link: u16) -> bool {
    // SAFETY: a map value; the kernel passes a valid context.
    let (index, own_index) = unsafe { ((*link_of_flow(header, link)).ifindex, (*skb).ifindex) };
    link != 0 && index != 0 && index != own_index
}
