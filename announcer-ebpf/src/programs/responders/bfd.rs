//! Answers BFD control packets from this node's BGP peers; see [`announcer_ebpf::packet::bfd`].

use announcer_ebpf::{
    abi::{Outcome, SourceKind},
    checksum::{complete, pseudo_header},
    packet::{Frame, bfd, ethernet, ip, ipv4, ipv6, transport},
};

use crate::{
    kernel::{PacketPointer, Tables, global_function},
    programs::{
        counters::now,
        hook::Hook,
        lookup::{find_source, is_own_address, tables},
    },
};

/// Returns whether BFD is enabled and a UDP header is addressed to its control port.
#[inline(always)]
pub(crate) fn is_to_bfd_port(tables: Tables, udp: PacketPointer) -> bool {
    udp.has(transport::PORTS_LEN) && tables.runtime().bfd_port == u64::from(udp.load(transport::DESTINATION_PORT))
}

/// Returns whether the frame is a BFD control packet without IP options or extensions.
#[inline(always)]
pub(crate) fn is_control_packet<H: Hook>(hook: H, tables: Tables) -> bool {
    let frame = hook.frame();
    if !frame.has(ethernet::LEN + ipv6::LEN) {
        return false;
    }
    let ip = frame.part(ethernet::LEN);
    if frame.load(ethernet::ETHER_TYPE) == ethernet::IPV6 {
        ip.load(ipv6::NEXT_HEADER) == ip::UDP && is_to_bfd_port(tables, ip.part(ipv6::LEN))
    } else {
        ipv4::is_plain(ip) && ip.load(ipv4::PROTOCOL) == ip::UDP && is_to_bfd_port(tables, ip.part(ipv4::MIN_LEN))
    }
}

global_function!(
    /// Answers a control packet from a configured router. Other packets are passed up unchanged.
    pub(crate) fn answer_bfd<H: Hook>(hook: H) -> Outcome {
        let frame = hook.frame();
        let Some(tables) = tables() else { return Outcome::NotOurs };
        if hook.runs_after_xdp() || !frame.has(ethernet::LEN + ipv6::LEN) {
            return Outcome::NotOurs;
        }
        let (ip, v6) = (frame.part(ethernet::LEN), frame.load(ethernet::ETHER_TYPE) == ethernet::IPV6);
        let (from, to, ttl) = (ip::source(ip, v6), ip::destination(ip, v6), ip.load(ip::ttl_field(v6)));
        let is_router = find_source(from).is_some_and(|source| source.kind == SourceKind::Router as u16);
        // The packet may be in transit rather than addressed to this node.
        if ttl != bfd::TTL || !is_router || !is_own_address(tables, to) {
            return Outcome::NotOurs;
        }
        if now().is_none() {
            return Outcome::Expired;
        }
        let frame = hook.frame();
        let pseudo = pseudo_header(from, to, ip::UDP, UDP_LEN.into());
        if v6 { answer_at::<H, { ipv6::LEN }>(frame, pseudo) } else { answer_at::<H, { ipv4::MIN_LEN }>(frame, pseudo) }
    }
);

/// Length in bytes of a BFD control packet, including its UDP header.
const UDP_LEN: u16 = (transport::UDP_LEN + bfd::LEN) as u16;

/// Rewrites a BFD control packet into its reply. `IP_LEN` is the length of the IP header. `pseudo` is the pseudo-header
/// sum, which is the same for the request and the reply.
#[inline(always)]
fn answer_at<H: Hook, const IP_LEN: usize>(frame: PacketPointer, pseudo: u16) -> Outcome {
    if !frame.has(ethernet::LEN + IP_LEN + UDP_LEN as usize) {
        return Outcome::NotOurs;
    }
    let (ip, udp) = (frame.part(ethernet::LEN), frame.part(ethernet::LEN + IP_LEN));
    if udp.load(transport::UDP_LENGTH) != UDP_LEN.to_be() || !bfd::answer(udp.part(transport::UDP_LEN)) {
        return Outcome::NotOurs;
    }
    // A router on the same host may send a partial checksum, expecting offload. Only at tc does the packet keep
    // that offload state.
    if !H::TC || udp.load(transport::UDP_CHECKSUM) != pseudo {
        udp.store(transport::UDP_CHECKSUM, 0_u16);
        let words: [u32; UDP_LEN as usize / 4] = udp.read(0);
        let check = complete(words.iter().fold(u64::from(pseudo), |sum, word| sum + u64::from(*word)));
        udp.store(transport::UDP_CHECKSUM, if check == 0 { 0xFFFF } else { check });
    }
    // Both sides send to the same destination port, so the ports can stay. The IP header checksum does not change.
    ip::swap_addresses(ip, IP_LEN == ipv6::LEN);
    ethernet::set_addresses(frame, ethernet::source(frame), ethernet::destination(frame));
    Outcome::BfdAnswered
}
