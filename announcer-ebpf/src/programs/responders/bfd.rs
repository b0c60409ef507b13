//! Answers BFD control packets from this node's BGP peers; see [`announcer_ebpf::packet::bfd`].

use announcer_ebpf::{
    abi::{Addr, Outcome, SourceKind, TablesHeader},
    checksum::{complete, pseudo_header},
    packet::{Frame, bfd, ethernet, ip, ipv4, ipv6, transport},
};

use crate::programs::{
    counters::now,
    hook::Hook,
    lookup::{find_source, is_own_address, tables_header},
    packet_pointer::PacketPointer,
};

/// Offset of the length in a UDP header.
const UDP_LENGTH: usize = 4;

/// Returns whether BFD is enabled and a UDP packet is addressed to its control port. `l4` is the offset of the UDP
/// header.
#[inline(always)]
pub(crate) fn is_to_bfd_port(tables_header: *const TablesHeader, frame: PacketPointer, l4: usize) -> bool {
    let port = l4 + transport::DESTINATION_PORT;
    // SAFETY: a map value; the length is checked before the port is read.
    frame.has(port + 2) && unsafe { (*tables_header).runtime.bfd_port == u64::from(frame.load::<u16>(port)) }
}

/// Returns whether the frame is a BFD control packet without IP options or extensions.
#[inline(always)]
pub(crate) fn is_control_packet<H: Hook>(hook: H, tables_header: *const TablesHeader) -> bool {
    let frame = hook.frame();
    if !frame.has(ethernet::LEN + ipv6::LEN) {
        return false;
    }
    // SAFETY: the frame is long enough for the longer of the two IP headers.
    unsafe {
        let ip = frame.part(ethernet::LEN);
        if frame.load::<u16>(ethernet::ETHER_TYPE) == ethernet::IPV6 {
            ip.load::<u8>(ipv6::NEXT_HEADER) == ip::UDP
                && is_to_bfd_port(tables_header, frame, ethernet::LEN + ipv6::LEN)
        } else {
            ip.load::<u8>(0) == 0x45
                && ip.load::<u16>(ipv4::FLAGS) & ipv4::FRAGMENT_BITS == 0
                && ip.load::<u8>(ipv4::PROTOCOL) == ip::UDP
                && is_to_bfd_port(tables_header, frame, ethernet::LEN + ipv4::MIN_LEN)
        }
    }
}

/// Answers a control packet from a configured router. Other packets are passed up unchanged.
#[inline(always)]
pub(crate) fn answer<H: Hook>(hook: H) -> u32 {
    const NOT_OURS: u32 = Outcome::NotOurs as u32;
    let frame = hook.frame();
    let Some(tables_header) = tables_header() else { return NOT_OURS };
    if hook.runs_after_xdp() || !frame.has(ethernet::LEN + ipv6::LEN) {
        return NOT_OURS;
    }
    // SAFETY: the frame length was checked to cover the headers.
    let (v6, from, to, ttl) = unsafe {
        let ip = frame.part(ethernet::LEN);
        if frame.load::<u16>(ethernet::ETHER_TYPE) == ethernet::IPV6 {
            (true, ipv6::addr(ip, ipv6::SOURCE), ipv6::addr(ip, ipv6::DESTINATION), ip.load::<u8>(ipv6::HOP_LIMIT))
        } else {
            let (from, to) = (Addr::v4(ip.load(ipv4::SOURCE)), Addr::v4(ip.load(ipv4::DESTINATION)));
            (false, from, to, ip.load::<u8>(ipv4::TTL))
        }
    };
    let is_router = find_source(from).is_some_and(|source| source.kind == SourceKind::Router as u16);
    // The packet may be in transit rather than addressed to this node.
    if ttl != bfd::TTL || !is_router || !is_own_address(tables_header, to) {
        return NOT_OURS;
    }
    if now().is_none() {
        return Outcome::Expired as u32;
    }
    let frame = hook.frame();
    let pseudo = pseudo_header(from, to, ip::UDP, UDP_LEN.into());
    if v6 { answer_at::<H, { ipv6::LEN }>(frame, pseudo) } else { answer_at::<H, { ipv4::MIN_LEN }>(frame, pseudo) }
}

/// Length in bytes of a BFD control packet, including its UDP header.
const UDP_LEN: u16 = (transport::UDP_LEN + bfd::LEN) as u16;

/// Rewrites a BFD control packet into its reply. `IP_LEN` is the length of the IP header. `pseudo` is the pseudo-header
/// sum, which is the same for the request and the reply.
#[inline(always)]
fn answer_at<H: Hook, const IP_LEN: usize>(frame: PacketPointer, pseudo: u16) -> u32 {
    if !frame.has(ethernet::LEN + IP_LEN + UDP_LEN as usize) {
        return Outcome::NotOurs as u32;
    }
    // SAFETY: all headers and the message are there.
    unsafe {
        let (ip, udp) = (frame.part(ethernet::LEN), frame.part(ethernet::LEN + IP_LEN));
        if udp.load::<u16>(UDP_LENGTH) != UDP_LEN.to_be() || !bfd::answer(udp.part(transport::UDP_LEN)) {
            return Outcome::NotOurs as u32;
        }
        // A router on the same host may send a partial checksum, expecting offload. Only at tc does the packet keep
        // that offload state.
        if !H::TC || udp.load::<u16>(transport::UDP_CHECKSUM) != pseudo {
            udp.store(transport::UDP_CHECKSUM, 0_u16);
            let words: [u32; UDP_LEN as usize / 4] = udp.load(0);
            let check = complete(words.iter().fold(u64::from(pseudo), |sum, word| sum + u64::from(*word)));
            udp.store(transport::UDP_CHECKSUM, if check == 0 { 0xFFFF } else { check });
        }
        // Both sides send to the same destination port, so the ports can stay. The IP header checksum does not change.
        if IP_LEN == ipv6::LEN {
            let (source, destination): ([u64; 2], [u64; 2]) = (ip.load(ipv6::SOURCE), ip.load(ipv6::DESTINATION));
            ip.store(ipv6::SOURCE, destination);
            ip.store(ipv6::DESTINATION, source);
        } else {
            let (source, destination): (u32, u32) = (ip.load(ipv4::SOURCE), ip.load(ipv4::DESTINATION));
            ip.store(ipv4::SOURCE, destination);
            ip.store(ipv4::DESTINATION, source);
        }
        ethernet::set_addresses(frame, ethernet::source(frame), ethernet::destination(frame));
    }
    Outcome::BfdAnswered as u32
}
