//! Parses the headers of an outgoing packet, which need not be in its linear part.

use announcer_ebpf::{
    abi::{Addr, FragmentEntry, FragmentKey, NO_NODE, ReplyKey, Ticks},
    conntrack::Segment,
    packet::{Frame, ethernet, ip, ipv4, transport},
};

use crate::{
    kernel::{Context, PacketPointer, Skb},
    maps::FRAGMENTS,
    programs::{hook::Hook, tc_hook::is_v6},
};

/// The IP header of an outgoing packet, and its family.
pub(super) struct Headers {
    pub(super) ip: ip::Header,
    pub(super) v6: bool,
}

/// Parses the IP header of an outgoing packet.
#[inline(always)]
pub(super) fn headers(skb: Skb) -> Option<Headers> {
    let frame = linear(skb, ethernet::LEN + ipv4::MIN_LEN)?;
    let (v6, ip) = (is_v6(skb), frame.part(ethernet::LEN));
    let len = skb.big_tcp_len();
    Some(Headers { ip: ip::header(ip, v6, len)?, v6 })
}

/// Returns the linear part of the packet, pulling in data if it is shorter than `len` bytes.
#[inline(always)]
pub(super) fn linear(skb: Skb, len: usize) -> Option<PacketPointer> {
    let frame = skb.frame();
    if frame.has(len) {
        return Some(frame);
    }
    if !skb.pull_data(len as u32) {
        return None;
    }
    let frame = skb.frame();
    frame.has(len).then_some(frame)
}

/// Returns the part of the packet that starts at the L4 header, or `None` if it is shorter than `min_len` bytes.
#[inline(always)]
pub(super) fn l4_header(skb: Skb, ip_len: u32, min_len: usize) -> Option<PacketPointer> {
    let l4 = skb.frame().part(ethernet::LEN).part_at(ip_len as usize);
    if l4.has(min_len) {
        return Some(l4);
    }
    if !skb.pull_data(ethernet::LEN as u32 + ip_len + min_len as u32) {
        return None;
    }
    let l4 = skb.frame().part(ethernet::LEN).part_at(ip_len as usize);
    l4.has(min_len).then_some(l4)
}

/// Reads the TCP or UDP header at `l4`. Returns `None` for another protocol, or if the header is truncated.
#[inline(always)]
pub(super) fn parse_transport(header: &ip::Header, l4: PacketPointer) -> Option<(ReplyKey, Segment)> {
    if header.protocol == ip::TCP && l4.has(transport::TCP_LEN) {
        let numbers = u64::from_be(l4.read(transport::SEQUENCE.offset));
        let segment = Segment::tcp(l4.load(transport::TCP_FLAGS), (numbers >> 32) as u32, numbers as u32);
        Some((reply_key(header, l4), segment))
    } else if header.protocol == ip::UDP && l4.has(transport::UDP_LEN) {
        Some((reply_key(header, l4), Segment::DATAGRAM))
    } else {
        None
    }
}

/// Builds the flow lookup key for a pod's reply.
#[inline(always)]
pub(super) fn reply_key(header: &ip::Header, l4: PacketPointer) -> ReplyKey {
    let (pod_port, client_port) = (l4.load(transport::SOURCE_PORT), l4.load(transport::DESTINATION_PORT));
    ReplyKey { pod: header.source, client: header.destination, pod_port, client_port, protocol: header.protocol }
}

/// Builds the key that all fragments of an outgoing packet share.
#[inline(always)]
pub(super) fn fragment_key(header: &ip::Header, v6: bool) -> FragmentKey {
    FragmentKey {
        source: header.source,
        destination: header.destination,
        id: header.id,
        protocol: if v6 { 0 } else { header.protocol },
        handover: 0,
        sender: 0,
    }
}

/// If a dropped packet is a first fragment, makes the later ones leave with `vip` instead of the pod's IP.
#[inline(always)]
pub(super) fn hide_later_fragments(header: &ip::Header, key: &FragmentKey, vip: Addr, now: Ticks) {
    if header.fragment == ip::FIRST_FRAGMENT {
        let first = FragmentEntry::of_reply(vip, now, 0, NO_NODE);
        let _ = FRAGMENTS.insert(key, first, 0);
    }
}
