//! Receives packets that another node forwarded after a flow miss.

use announcer_ebpf::{
    abi::{Addr, Outcome, RUNTIME_EXPIRED, hash_addr},
    handover::wire,
    packet::{Frame, ethernet, ip, ipv4, ipv6, liveness},
};

use crate::{
    programs::{
        counters::count_dropped,
        hook::Hook,
        lookup::{find_peer, find_vip, maybe_peer, maybe_vip, must_decapsulate_in_tc, tables},
        packet_context::{Origin, PacketContext},
    },
    results::Next,
};

/// Restores the original IP packet from a frame that a peer forwarded because the peer had no entry for the flow.
///
/// Records the frame's origin in `packet`. Returns the next step, usually [`Next::Parse`], or the final outcome.
///
/// Other software on the LAN may use the same experimental EtherTypes, so a frame that is neither from a peer nor to a
/// VIP is passed to the kernel unchanged.
#[inline(always)]
pub(crate) fn receive<H: Hook>(hook: H, packet: &mut PacketContext, ether_type: u16) -> Next {
    let frame = hook.frame();
    let Some(tables) = tables() else { return Outcome::NotOurs.into() };
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return Outcome::NotOurs.into();
    }
    let ip = frame.part(ethernet::LEN);
    if liveness::is_liveness_message(ip.load(ip::FIRST_BYTE)) {
        return Next::Liveness;
    }
    let source = ethernet::source(frame);
    let (first_byte, v6, search) = wire::decode_first_byte(ip.load(ip::FIRST_BYTE));
    if v6 && !frame.has(ethernet::LEN + ipv6::LEN) {
        return Outcome::NotOurs.into();
    }
    let peer = if maybe_peer(tables, source) { find_peer(source) } else { None };
    let Some(peer) = peer else {
        let to = ip::destination(ip, v6);
        return not_from_peer(maybe_vip(tables, hash_addr(to)), to).into();
    };
    if tables.runtime().flags & RUNTIME_EXPIRED != 0 {
        return Outcome::Expired.into();
    }
    if !H::TC && must_decapsulate_in_tc(tables) {
        return Outcome::LeftToTc.into();
    }
    // Restore the IP packet first: whatever is passed up from here on must be what the client sent.
    ip::restore_first_byte(ip, v6, first_byte);
    frame.store(ethernet::ETHER_TYPE, if v6 { ethernet::IPV6 } else { ethernet::IPV4 });
    packet.origin = if ether_type == wire::ETHER_TYPE_HANDOVER { Origin::HandedOver } else { Origin::HandedOverNew };
    packet.sender = peer.node;
    packet.search = search;
    Next::Parse
}

/// Returns the outcome for a frame that has one of announcer's node-to-node EtherTypes, but does not come from a peer's
/// MAC address.
#[inline(always)]
fn not_from_peer(maybe_vip: bool, to: Addr) -> Outcome {
    if !maybe_vip {
        return Outcome::NotOurs;
    }
    let Some(vip) = find_vip(to) else { return Outcome::NotOurs };
    count_dropped(vip.index);
    Outcome::DropUntrustedHandover
}
