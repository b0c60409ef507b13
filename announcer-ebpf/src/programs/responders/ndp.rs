//! Neighbour discovery for VIPs (RFC 4861), the counterpart of [`super::arp`].

use announcer_ebpf::{
    abi::{Outcome, hash_addr},
    packet::{Frame, ethernet, ip, ipv6, ndp},
};

use super::arp::{check_conflict, should_answer, unanswered};
use crate::{
    kernel::global_function,
    programs::{
        counters::{count_answer, now},
        hook::Hook,
        lookup::{find_vip, link, maybe_vip, own_mac, tables},
    },
};

/// Returns whether an ICMPv6 type is a neighbour solicitation or advertisement.
#[inline(always)]
pub(crate) const fn is_ndp(kind: u8) -> bool {
    kind == 135 || kind == 136
}

global_function!(
    /// Handles an IPv6 multicast frame, or a neighbour discovery message sent to a VIP.
    pub(crate) fn answer_ndp<H: Hook>(hook: H) -> Outcome {
        let frame = hook.frame();
        let Some(tables) = tables() else { return Outcome::NotOurs };
        if hook.runs_after_xdp() || !frame.has(ethernet::LEN + ipv6::LEN + ndp::MIN_LEN) {
            return Outcome::NotOurs;
        }
        let own = own_mac(link(tables));
        // Messages with extension headers are ignored.
        let ip = frame.part(ethernet::LEN);
        if ip.load(ipv6::NEXT_HEADER) != ip::ICMPV6 || ip.load(ip::FIRST_BYTE) >> 4 != 6 {
            return Outcome::NotOurs;
        }
        let header = ip::Header {
            source: ip.load(ipv6::SOURCE),
            destination: ip.load(ipv6::DESTINATION),
            total_len: ipv6::LEN as u32 + u32::from(u16::from_be(ip.load(ipv6::PAYLOAD_LEN))),
            header_len: ipv6::LEN as u32,
            id: 0,
            protocol: ip::ICMPV6,
            fragment: ip::UNFRAGMENTED,
        };
        let message = ip.part(ipv6::LEN);
        // Check the Bloom filter before the checksum, as most messages are not about a VIP.
        if !maybe_vip(tables, hash_addr(message.load(ndp::TARGET))) {
            return Outcome::NotOurs;
        }
        let source = ethernet::source(frame);
        let Some(message) = ndp::parse(ip, message, &header) else { return Outcome::NotOurs };
        if source == own {
            return Outcome::NotOurs;
        }
        if !message.is_solicitation {
            return check_conflict(message.target, source, Outcome::NdpForeignClaim);
        }
        let Some(vip) = find_vip(message.target) else { return Outcome::NotOurs };
        let Some(now) = now() else { return Outcome::Expired };
        if !should_answer(vip.entry, now) {
            return unanswered(vip.entry, Outcome::NdpSuppressed);
        }
        if !hook.resize((ethernet::LEN + ipv6::LEN + ndp::ADVERTISEMENT_LEN) as u32) {
            return Outcome::DropMalformed;
        }
        let frame = hook.frame();
        if !frame.has(ethernet::LEN + ipv6::LEN + ndp::ADVERTISEMENT_LEN) {
            return Outcome::DropMalformed;
        }
        ndp::write_advertisement(frame.part(ethernet::LEN), message.target, header.source, own);
        let to = if header.source.is_unspecified() { ndp::ALL_NODES_MAC } else { source };
        ethernet::set_addresses(frame, to, own);
        count_answer(vip.index);
        Outcome::NdpAnswered
    }
);
