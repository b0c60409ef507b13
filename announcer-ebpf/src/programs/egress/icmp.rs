//! tc egress: ICMP errors about a pod's flow, sent by the pod or by this node as its router. The client knows only the
//! VIP, so the VIP is restored as the sender of the error and in the quoted packet. The error then takes the path of
//! the flow's replies.

use announcer_ebpf::{
    abi::{Addr, FlowEntry, NO_NODE, Outcome, ReplyKey},
    checksum::ChecksumDelta,
    conntrack,
    packet::{Frame, MAX_PART, ethernet, icmp, ip, ipv4, ipv6, transport},
};
use aya_ebpf::bindings::BPF_F_PSEUDO_HDR;

use super::{
    headers::{Headers, headers},
    reply_by_leader,
    reply_by_link::reply_by_link,
};
use crate::{
    kernel::{Context, PacketPointer, Skb, global_function},
    programs::{
        backend::flow_table::find_reply,
        lookup::tables,
        tc_rewrite::{self, Change, Side},
    },
    results::Translation,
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

global_function!(
    /// Restores the VIP in an outgoing ICMP error about a load-balanced flow.
    pub(super) fn translate_icmp_error(skb: Skb) -> Translation {
        const NOT_OURS: Translation = Translation::Done(Outcome::ReplyNotOurs);
        let Some(Headers { ip: header, v6 }) = headers(skb) else { return NOT_OURS };
        if header.fragment != ip::UNFRAGMENTED || header.protocol != ip::icmp(v6) {
            return NOT_OURS;
        }
        let Some(quoted) = parse_quoted(skb, &header, v6) else { return NOT_OURS };
        let Some(tables) = tables() else { return NOT_OURS };
        let Some(mut found) = find_reply(tables, &quoted.key) else { return NOT_OURS };
        conntrack::on_icmp_error(&mut found.entry, quoted.key.protocol == ip::TCP);
        let entry = *found.entry;
        let source = Change { old: header.source, new: entry.vip };
        let is_rewritten = rewrite_quoted(skb, &header, v6, &quoted, &entry)
            && tc_rewrite::addr_with_helpers(skb, v6, Side::Source, source);
        if !is_rewritten {
            return Outcome::DropReplyMalformed.into();
        }
        let leader = reply_by_leader::leader_of(tables, &entry, v6);
        if leader != NO_NODE && header.total_len <= reply_by_leader::max_len(tables, leader) {
            return Translation::ByLeader { leader: leader.into() };
        }
        if entry.leader != NO_NODE || quoted.pod == entry.vip {
            return Outcome::ErrorTranslated.into();
        }
        match reply_by_link(skb, entry.link, v6) {
            Translation::Redirected(_) => Translation::Redirected(Outcome::ErrorTranslated),
            _ => Outcome::ErrorTranslated.into(),
        }
    }
);

/// Restores the VIP and the ports in the quoted packet. Updates the ICMP checksum for that, and for the error's new
/// source. Returns false on failure.
#[inline(always)]
fn rewrite_quoted(skb: Skb, header: &ip::Header, v6: bool, quoted: &Quoted, entry: &FlowEntry) -> bool {
    let ports = transport::ports(entry.client_port, entry.port);
    let check = ethernet::LEN as u32 + header.header_len + icmp::CHECKSUM.offset as u32;
    let by_ports = ChecksumDelta::word32(quoted.ports, ports);
    // The quoted IPv4 header's checksum cancels out the change of the address.
    let inside = if v6 { by_ports.and(ChecksumDelta::addr(quoted.pod, entry.vip)) } else { by_ports };
    if !skb.l4_csum_replace(check, 0, inside.sum(), 0) || !skb.store_bytes(quoted.l4_offset, &ports, 0) {
        return false;
    }
    if v6 {
        let by_source = ChecksumDelta::addr(header.source, entry.vip);
        return skb.l4_csum_replace(check, 0, by_source.sum(), BPF_F_PSEUDO_HDR)
            && skb.store_bytes(quoted.ip_offset + ipv6::DESTINATION.offset as u32, &entry.vip, 0);
    }
    let (old, new) = (quoted.pod.as_v4(), entry.vip.as_v4());
    skb.l3_csum_replace(quoted.ip_offset + ipv4::CHECKSUM.offset as u32, old, new)
        && skb.store_bytes(quoted.ip_offset + ipv4::DESTINATION.offset as u32, &new, 0)
}

/// Parses the packet that an ICMP error quotes. The quoted packet can be truncated to its IP header and the following 8
/// bytes.
#[inline(always)]
fn parse_quoted(skb: Skb, header: &ip::Header, v6: bool) -> Option<Quoted> {
    let quoted_offset = header.header_len as usize + icmp::LEN;
    let min_len = ip::min_len(v6) + 8;
    if !frame_at(skb, quoted_offset).has(min_len) && !skb.pull_data((ethernet::LEN + quoted_offset + min_len) as u32) {
        return None;
    }
    let (message, inner) = (frame_at(skb, header.header_len as usize), frame_at(skb, quoted_offset));
    if !message.has(icmp::LEN) {
        return None;
    }
    if !icmp::is_error(message.load(icmp::TYPE), v6) {
        return None;
    }
    let ip::Header { source: client, destination: pod, protocol, header_len, fragment, .. } = ip::header(inner, v6, 0)?;
    if fragment == ip::LATER_FRAGMENT || (protocol != ip::TCP && protocol != ip::UDP) {
        return None;
    }
    let len = header_len as usize;
    let l4 = frame_at(skb, quoted_offset + len);
    if quoted_offset + len > MAX_PART || !l4.has(transport::PORTS_LEN) {
        return None;
    }
    let (client_port, pod_port) = (l4.load(transport::SOURCE_PORT), l4.load(transport::DESTINATION_PORT));
    Some(Quoted {
        ip_offset: (ethernet::LEN + quoted_offset) as u32,
        l4_offset: (ethernet::LEN + quoted_offset + len) as u32,
        pod,
        ports: transport::ports(client_port, pod_port),
        key: ReplyKey { pod, client, pod_port, client_port, protocol },
    })
}

/// Returns the part of the packet that starts `offset` bytes after the start of the IP header.
#[inline(always)]
fn frame_at(skb: Skb, offset: usize) -> PacketPointer {
    skb.frame().part(ethernet::LEN).part_at(offset)
}
