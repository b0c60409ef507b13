//! Neighbour discovery for VIPs (RFC 4861), the counterpart of [`super::arp`].

use announcer_ebpf::{
    abi::{Outcome, hash_addr},
    packet::{Frame, ethernet, ip, ipv6, ndp},
};

use super::arp::{CONFLICT, check_conflict, should_answer, unanswered};
use crate::programs::{
    counters::{count_vip, now},
    hook::Hook,
    lookup::{find_vip, link, maybe_vip, own_mac, tables_header},
};

/// Returns whether an ICMPv6 type is a neighbour solicitation or advertisement.
#[inline(always)]
pub(crate) const fn is_ndp(kind: u8) -> bool {
    kind == 135 || kind == 136
}

/// Handles an IPv6 multicast frame, or a neighbour discovery message sent to a VIP.
#[inline(always)]
pub(crate) fn ndp<H: Hook>(hook: H) -> u32 {
    const NOT_OURS: u32 = Outcome::NotOurs as u32;
    let frame = hook.frame();
    let Some(tables_header) = tables_header() else { return NOT_OURS };
    if hook.runs_after_xdp() || !frame.has(ethernet::LEN + ipv6::LEN + ndp::MIN_LEN) {
        return NOT_OURS;
    }
    let own = own_mac(link(tables_header));
    // SAFETY: the headers are there. Messages with extension headers are ignored.
    let (source, header, message) = unsafe {
        let ip = frame.part(ethernet::LEN);
        if ip.load::<u8>(ipv6::NEXT_HEADER) != ip::ICMPV6 || ip.load::<u8>(0) >> 4 != 6 {
            return NOT_OURS;
        }
        let header = ip::Header {
            source: ipv6::addr(ip, ipv6::SOURCE),
            destination: ipv6::addr(ip, ipv6::DESTINATION),
            total_len: ipv6::LEN as u32 + u32::from(u16::from_be(ip.load(ipv6::PAYLOAD_LEN))),
            header_len: ipv6::LEN as u32,
            id: 0,
            protocol: ip::ICMPV6,
            fragment: ip::UNFRAGMENTED,
        };
        let message = ip.part(ipv6::LEN);
        // Check the Bloom filter before the checksum, as most messages are not about a VIP.
        if !maybe_vip(tables_header, hash_addr(ndp::target(message))) {
            return NOT_OURS;
        }
        (ethernet::source(frame), header, ndp::parse(ip, message, &header))
    };
    let Some(message) = message else { return NOT_OURS };
    if source == own {
        return NOT_OURS;
    }
    if !message.is_solicitation {
        let conflict = check_conflict(message.target, source);
        return if conflict == CONFLICT { Outcome::NdpForeignClaim as u32 } else { conflict };
    }
    let Some((index, vip)) = find_vip(message.target) else { return NOT_OURS };
    let Some(now) = now() else { return Outcome::Expired as u32 };
    if !should_answer(vip, now) {
        return unanswered(vip, Outcome::NdpSuppressed);
    }
    if !hook.resize((ethernet::LEN + ipv6::LEN + ndp::ADVERTISEMENT_LEN) as u32) {
        return Outcome::DropMalformed as u32;
    }
    let frame = hook.frame();
    if !frame.has(ethernet::LEN + ipv6::LEN + ndp::ADVERTISEMENT_LEN) {
        return Outcome::DropMalformed as u32;
    }
    // SAFETY: the length was checked above.
    unsafe {
        ndp::write_advertisement(frame.part(ethernet::LEN), message.target, header.source, own);
        let to = if header.source.is_unspecified() { ndp::ALL_NODES_MAC } else { source };
        ethernet::set_addresses(frame, to, own);
    }
    count_vip(index, |counters| counters.answers = counters.answers.wrapping_add(1));
    Outcome::NdpAnswered as u32
}
