//! The first step of the slow path, which determines what kind of frame has arrived.

use announcer_ebpf::{
    abi::{Addr, Outcome, RUNTIME_EXPIRED, hash_addr},
    handover::wire::is_between_nodes,
    packet::{Frame, ethernet, ip, ipv4, ipv6},
};

use super::{handover_receive, tunnel};
use crate::{
    kernel::global_function,
    programs::{
        hook::Hook,
        lookup::{link, maybe_vip, own_mac, tables},
        packet_context::PacketContext,
        responders::{bfd, liveness},
    },
    results::Next,
};

global_function!(
    /// Determines whether a frame came from a client or from another node, and restores the client's original packet if
    /// it was encapsulated. Returns the next step, usually [`Next::Parse`], or the final outcome.
    pub(super) fn classify<H: Hook>(hook: H, packet: &mut PacketContext) -> Next {
        let frame = hook.frame();
        let Some(tables) = tables() else { return Outcome::NotOurs.into() };
        if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
            return Outcome::NotOurs.into();
        }
        let (ether_type, destination) = (frame.load(ethernet::ETHER_TYPE), ethernet::destination(frame));
        *packet = PacketContext::new();
        if destination != own_mac(link(tables)) {
            // The only such frames that the datapath answers are neighbour solicitations for a VIP.
            return if destination.is_group() && is_icmpv6(hook) { Next::Ndp } else { Next::CheckSource };
        }
        let next = if is_between_nodes(ether_type) {
            handover_receive::receive(hook, packet, ether_type)
        } else if !is_to_vip(hook, packet) {
            // A frame to a single MAC can have a multicast IPv6 destination (RFC 6085), so this can be a solicitation.
            if is_icmpv6(hook) {
                return Next::Ndp;
            }
            if bfd::is_control_packet(hook, tables) {
                return Next::Bfd;
            }
            if liveness::recognize(hook, packet) {
                return Next::Liveness;
            }
            tunnel::decapsulate(hook, packet)
        } else if liveness::take_out_of_segment(hook) {
            Next::Liveness
        } else {
            Next::Parse
        };
        let is_expired = tables.runtime().flags & RUNTIME_EXPIRED != 0;
        if next == Next::Parse && is_expired && !packet.origin.is_restored() { Outcome::Expired.into() } else { next }
    }
);

/// Returns whether an address matches the VIP Bloom filter.
#[inline(always)]
pub(super) fn matches_vip_filter(addr: Addr) -> bool {
    tables().is_some_and(|tables| maybe_vip(tables, hash_addr(addr)))
}

/// Returns whether this is an ICMPv6 packet without extension headers.
#[inline(always)]
fn is_icmpv6<H: Hook>(hook: H) -> bool {
    let frame = hook.frame();
    frame.has(ethernet::LEN + ipv6::LEN)
        && frame.load(ethernet::ETHER_TYPE) == ethernet::IPV6
        && frame.part(ethernet::LEN).load(ipv6::NEXT_HEADER) == ip::ICMPV6
}

/// Returns whether the destination matches the VIP Bloom filter. Also stores the destination in `packet`, because it is
/// needed even if parsing fails.
#[inline(always)]
fn is_to_vip<H: Hook>(hook: H, packet: &mut PacketContext) -> bool {
    let Some(addr) = ip::destination_in(hook.frame()) else { return false };
    packet.flow.vip = addr;
    matches_vip_filter(addr)
}
