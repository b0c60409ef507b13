//! Packets to a possible VIP that belong to no Service: packets to other hosts (false positives of the Bloom filter),
//! echo requests to a VIP, and packets that are rejected.

use announcer_ebpf::{
    abi::{Outcome, VIP_PASSTHROUGH},
    packet::{Frame, ethernet, icmp, ip, ipv4, ipv6},
};

use super::ndp;
use crate::{
    kernel::global_function,
    programs::{counters::now, hook::Hook, lookup::find_vip, packet_context::PacketContext},
    results::{Next, Reason},
};

global_function!(
    /// Handles a packet that belongs to no Service.
    pub(crate) fn no_service<H: Hook>(hook: H, packet: &mut PacketContext, reason: Reason) -> Next {
        let Some(vip) = find_vip(packet.flow.vip) else { return Outcome::NotOurs.into() };
        packet.vip_index = vip.index as u16;
        let passthrough = vip.entry.flags & VIP_PASSTHROUGH != 0;
        let protocol = packet.flow.protocol;
        match reason {
            Reason::Malformed => Outcome::DropMalformed.into(),
            Reason::UnknownProtocol if packet.is_v6 && protocol == ip::ICMPV6 => {
                icmp_message::<H, true>(hook, packet, passthrough).into()
            }
            Reason::UnknownProtocol if !packet.is_v6 && protocol == ip::ICMP => {
                icmp_message::<H, false>(hook, packet, passthrough).into()
            }
            _ if passthrough => Outcome::Passthrough.into(),
            _ => packet.set_reject(Outcome::DropNoService),
        }
    }
);

/// Handles an ICMP message to a VIP, except errors about a flow. Answers echo requests.
#[inline(always)]
fn icmp_message<H: Hook, const V6: bool>(hook: H, packet: &PacketContext, passthrough: bool) -> Outcome {
    let frame = hook.frame();
    let unhandled = if passthrough { Outcome::Passthrough } else { Outcome::DropIcmp };
    if packet.fragment != ip::UNFRAGMENTED || !frame.has(ethernet::LEN + ip::min_len(V6)) {
        return unhandled;
    }
    let ip = frame.part(ethernet::LEN);
    let message = ip.part_at(packet.l4_offset as usize);
    if !message.has(icmp::LEN) {
        return unhandled;
    }
    if V6 && ndp::is_ndp(message.load(icmp::TYPE)) {
        return ndp::answer_ndp(hook);
    }
    // A header with options, such as a recorded route, would need an answer with options of its own.
    if packet.l4_offset as usize != ip::min_len(V6) || !icmp::is_echo_request(message, V6) {
        return unhandled;
    }
    if now().is_none() {
        return Outcome::Expired;
    }
    icmp::answer_echo(message, V6);
    if V6 {
        ipv6::turn_into_reply(ip);
    } else {
        ipv4::turn_into_reply(ip);
    }
    ethernet::set_addresses(frame, ethernet::source(frame), ethernet::destination(frame));
    Outcome::EchoAnswered
}
