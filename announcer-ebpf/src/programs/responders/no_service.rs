//! Packets to a possible VIP that belong to no Service: packets to other hosts (false positives of the Bloom filter),
//! echo requests to a VIP, and packets that are rejected.

use announcer_ebpf::{
    abi::{Outcome, VIP_PASSTHROUGH},
    packet::{Frame, ethernet, icmp, ip, ipv4, ipv6},
};

use super::ndp;
use crate::programs::{
    counters::now,
    hook::Hook,
    lookup::find_vip,
    packet_context::{Next, PacketContext, reason},
};

/// Handles a packet that belongs to no Service, for one of the reasons in [`reason`].
#[inline(always)]
pub(crate) fn packet<H: Hook>(hook: H, packet: *mut PacketContext, reason: u32) -> Next {
    if packet.is_null() {
        return Outcome::DropMalformed as u32;
    }
    // SAFETY: callers pass a valid map value, and null was ruled out above.
    let packet = unsafe { &mut *packet };
    let Some((index, vip)) = find_vip(packet.flow.vip) else { return Outcome::NotOurs as u32 };
    packet.vip_index = index as u16;
    // SAFETY: the pointer refers to a valid map value.
    let passthrough = unsafe { (*vip).flags } & VIP_PASSTHROUGH != 0;
    match reason {
        reason::MALFORMED => Outcome::DropMalformed as u32,
        reason::UNKNOWN_PROTOCOL if is_icmp(packet) => icmp_message(hook, packet, passthrough),
        _ if passthrough => Outcome::Passthrough as u32,
        _ => packet.set_reject(Outcome::DropNoService),
    }
}

#[inline(always)]
fn is_icmp(packet: &PacketContext) -> bool {
    packet.flow.protocol == if packet.is_v6() { ip::ICMPV6 } else { ip::ICMP }
}

/// Handles an ICMP message to a VIP, except errors about a flow. Answers echo requests.
#[inline(always)]
fn icmp_message<H: Hook>(hook: H, packet: &PacketContext, passthrough: bool) -> u32 {
    let v6 = packet.is_v6();
    let frame = hook.frame();
    let unhandled = if passthrough { Outcome::Passthrough as u32 } else { Outcome::DropIcmp as u32 };
    if packet.fragment != ip::UNFRAGMENTED
        || !frame.has(ethernet::LEN + ipv4::MIN_LEN)
        || (v6 && !frame.has(ethernet::LEN + ipv6::LEN))
    {
        return unhandled;
    }
    // SAFETY: each header's length is checked before it is read.
    unsafe {
        let ip = frame.part(ethernet::LEN);
        let message = ip.part_at(packet.l4_offset as usize);
        if !message.has(icmp::LEN) {
            return unhandled;
        }
        if v6 && ndp::is_ndp(message.load(0)) {
            return hook.ndp();
        }
        // A header with options, such as a recorded route, would need an answer with options of its own.
        if packet.l4_offset as usize != packet.ip_min_len() || !icmp::is_echo_request(message, v6) {
            return unhandled;
        }
        if now().is_none() {
            return Outcome::Expired as u32;
        }
        icmp::answer_echo(message, v6);
        if v6 {
            ipv6::turn_into_reply(ip);
        } else {
            ipv4::turn_into_reply(ip);
        }
        ethernet::set_addresses(frame, ethernet::source(frame), ethernet::destination(frame));
        Outcome::EchoAnswered as u32
    }
}
