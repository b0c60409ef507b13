//! tc egress: ICMP errors about a pod's flow, sent by the pod or by this node as its router. The client knows only the
//! VIP, so the VIP is restored as the sender of the error and in the quoted packet. The error then takes the path of
//! the flow's replies.

use announcer_ebpf::{
    abi::{Addr, NO_NODE, Outcome, ReplyKey},
    checksum, conntrack,
    packet::{Frame, MAX_PART, ethernet, icmp, ip, ipv4, ipv6, transport},
};
use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_PSEUDO_HDR},
    helpers::{bpf_l3_csum_replace, bpf_l4_csum_replace, bpf_skb_pull_data, bpf_skb_store_bytes},
};

use super::{Flag, Headers, MALFORMED, NOT_OURS, headers, reply_by_leader, return_by_link};
use crate::programs::{
    backend::{flow_table::find_reply, rewrite::rewrite_addr_with_helpers},
    lookup::tables,
    packet_pointer::PacketPointer,
};

/// The original client-to-pod packet that is quoted in an ICMP error.
struct Quoted {
    /// Offset of the quoted IP header from the start of the frame.
    ip_offset: u32,
    l4_offset: u32,
    pod: Addr,
    /// The source and destination ports, packed into one word in TCP/UDP header order.
    ports: u32,
    key: ReplyKey,
}

/// Restores the VIP in an outgoing ICMP error about a load-balanced flow, and returns the outcome. This is a BPF global
/// function; see [`crate::programs::hook`]. Returns the field of a [`super::Translation`].
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn announcer_translate_icmp_error(skb: *mut __sk_buff) -> u32 {
    let Some(Headers { ip: header, v6 }) = headers(skb) else { return NOT_OURS };
    if header.fragment != ip::UNFRAGMENTED || header.protocol != if v6 { ip::ICMPV6 } else { ip::ICMP } {
        return NOT_OURS;
    }
    let Some(quoted) = parse_quoted(skb, &header, v6) else { return NOT_OURS };
    let Some(tables) = tables() else { return NOT_OURS };
    let Some(found) = find_reply(tables, &quoted.key) else { return NOT_OURS };
    // SAFETY: the pointer refers to a valid map value.
    conntrack::on_icmp_error(unsafe { &mut *found.entry }, quoted.key.protocol == ip::TCP);
    // SAFETY: the pointer refers to a valid map value.
    let entry = unsafe { *found.entry };
    let ports = u32::from(entry.client_port) | u32::from(entry.port) << 16;
    let check = ethernet::LEN as u32 + header.header_len + icmp::CHECKSUM as u32;
    let by_ports = checksum::ChecksumDelta::word32(quoted.ports, ports);
    let by_addr = checksum::ChecksumDelta::addr(quoted.pod, entry.vip);
    // SAFETY: the helpers check offsets against the packet; the values live on the stack.
    unsafe {
        // The quoted IPv4 header's checksum cancels out the change of the address.
        let inside = if v6 { by_ports.and(by_addr) } else { by_ports };
        if bpf_l4_csum_replace(skb, check, 0, u64::from(inside.sum()), 0) != 0
            || bpf_skb_store_bytes(skb, quoted.l4_offset, (&raw const ports).cast(), 4, 0) != 0
        {
            return MALFORMED;
        }
        if v6 {
            let by_source = checksum::ChecksumDelta::addr(header.source, entry.vip);
            let pseudo = u64::from(BPF_F_PSEUDO_HDR);
            if bpf_l4_csum_replace(skb, check, 0, u64::from(by_source.sum()), pseudo) != 0
                || bpf_skb_store_bytes(
                    skb,
                    quoted.ip_offset + ipv6::DESTINATION as u32,
                    (&raw const entry.vip).cast(),
                    16,
                    0,
                ) != 0
            {
                return MALFORMED;
            }
        } else {
            let (old, new) = (quoted.pod.as_v4(), entry.vip.as_v4());
            let check = quoted.ip_offset + ipv4::CHECKSUM as u32;
            if bpf_l3_csum_replace(skb, check, u64::from(old), u64::from(new), 4) != 0
                || bpf_skb_store_bytes(skb, quoted.ip_offset + ipv4::DESTINATION as u32, (&raw const new).cast(), 4, 0)
                    != 0
            {
                return MALFORMED;
            }
        }
    }
    let at = if v6 { ipv6::SOURCE } else { ipv4::SOURCE } as u32;
    if !rewrite_addr_with_helpers(skb, ethernet::LEN as u32, v6, at, (header.source, entry.vip)) {
        return MALFORMED;
    }
    let leader = reply_by_leader::leader_of(tables, &entry, v6);
    if leader != NO_NODE && header.total_len <= reply_by_leader::max_len(tables, leader) {
        Flag::ByLeader.with(leader.into()).0
    } else if entry.leader == NO_NODE && quoted.pod != entry.vip {
        Outcome::ErrorTranslated as u32 | return_by_link(skb, entry.link.into(), v6.into()) & Flag::Redirected as u32
    } else {
        Outcome::ErrorTranslated as u32
    }
}

/// Parses the packet that an ICMP error quotes. The quoted packet can be truncated to its IP header and the following 8
/// bytes.
#[inline(always)]
fn parse_quoted(skb: *mut __sk_buff, header: &ip::Header, v6: bool) -> Option<Quoted> {
    let quoted_offset = header.header_len as usize + icmp::LEN;
    let min_len = if v6 { ipv6::LEN } else { ipv4::MIN_LEN } + 8;
    if !frame_at(skb, quoted_offset).has(min_len)
        // SAFETY: the helper fails if the packet is shorter.
        && unsafe { bpf_skb_pull_data(skb, (ethernet::LEN + quoted_offset + min_len) as u32) } != 0
    {
        return None;
    }
    let (message, inner) = (frame_at(skb, header.header_len as usize), frame_at(skb, quoted_offset));
    if !message.has(icmp::LEN) {
        return None;
    }
    // SAFETY: each header's length is checked before it is read.
    unsafe {
        if !icmp::is_error(message.load(0), v6) {
            return None;
        }
        let ip::Header { source: client, destination: pod, protocol, header_len, fragment, .. } =
            if v6 { ipv6::header(inner) } else { ipv4::header(inner) }?;
        if fragment == ip::LATER_FRAGMENT || (protocol != ip::TCP && protocol != ip::UDP) {
            return None;
        }
        let len = header_len as usize;
        let l4 = frame_at(skb, quoted_offset + len);
        if quoted_offset + len > MAX_PART || !l4.has(4) {
            return None;
        }
        let (client_port, pod_port) =
            (l4.load::<u16>(transport::SOURCE_PORT), l4.load::<u16>(transport::DESTINATION_PORT));
        Some(Quoted {
            ip_offset: (ethernet::LEN + quoted_offset) as u32,
            l4_offset: (ethernet::LEN + quoted_offset + len) as u32,
            pod,
            ports: u32::from(client_port) | u32::from(pod_port) << 16,
            key: ReplyKey { pod, client, pod_port, client_port, protocol },
        })
    }
}

/// Returns the part of the packet that starts `offset` bytes after the start of the IP header.
#[inline(always)]
fn frame_at(skb: *mut __sk_buff, offset: usize) -> PacketPointer {
    // SAFETY: the part is only read after `has`.
    unsafe { PacketPointer::of_skb(skb).part(ethernet::LEN) }.part_at(offset)
}
