//! Receives packets that another node forwarded after a flow miss, and looks up peers by MAC address.

use announcer_ebpf::{
    abi::{Addr, Outcome, PeerEntry, PeerKey, RUNTIME_EXPIRED, hash_addr},
    handover::wire,
    packet::{Frame, ethernet, ethernet::Mac, ipv4, ipv6, liveness},
};

use crate::{
    maps::PEERS,
    programs::{
        counters::count_vip,
        hook::Hook,
        lookup::{find_vip, link_slot, maybe_peer, maybe_vip, must_decapsulate_in_tc, tables_header},
        packet_context::{HANDED_OVER, HANDED_OVER_NEW, Next, PacketContext, Step},
    },
};

/// Finds the peer that has this MAC on this interface.
#[inline(always)]
pub(crate) fn find_peer(mac: Mac) -> Option<*const PeerEntry> {
    PEERS.get_ptr(PeerKey { mac: mac.bytes(), link: link_slot() as u16 })
}

/// Restores the original IP packet from a frame that a peer forwarded because the peer had no entry for the flow.
///
/// Records the frame's origin in `packet`. Returns the next step, usually [`Step::Parse`], or the final outcome.
///
/// Other software on the LAN may use the same experimental EtherTypes, so a frame that is neither from a peer nor to a
/// VIP is passed to the kernel unchanged.
#[inline(always)]
pub(crate) fn receive<H: Hook>(hook: H, packet: &mut PacketContext, ether_type: u16) -> Next {
    let frame = hook.frame();
    let Some(tables_header) = tables_header() else { return Outcome::NotOurs as u32 };
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return Outcome::NotOurs as u32;
    }
    // SAFETY: the frame length was checked to cover the header.
    if liveness::is_liveness_message(unsafe { frame.load(ethernet::LEN) }) {
        return Step::Liveness as u32;
    }
    // SAFETY: both headers are there, IPv6's after its length is checked; the rest are map values.
    unsafe {
        let (ip, source) = (frame.part(ethernet::LEN), ethernet::source(frame));
        let (first_byte, v6, search) = wire::decode_first_byte(ip.load(0));
        if v6 && !frame.has(ethernet::LEN + ipv6::LEN) {
            return Outcome::NotOurs as u32;
        }
        let peer = if maybe_peer(tables_header, source) { find_peer(source) } else { None };
        let Some(peer) = peer else {
            let to = if v6 { ipv6::addr(ip, ipv6::DESTINATION) } else { Addr::v4(ip.load(ipv4::DESTINATION)) };
            return not_from_peer(maybe_vip(tables_header, hash_addr(to)), to);
        };
        if (*tables_header).runtime.flags & RUNTIME_EXPIRED != 0 {
            return Outcome::Expired as u32;
        }
        if !H::TC && must_decapsulate_in_tc(tables_header) {
            return Outcome::LeftToTc as u32;
        }
        // Restore the IP packet first: whatever is passed up from here on must be what the client sent.
        if v6 {
            ip.store(0, first_byte);
        } else {
            ipv4::restore_first_byte(ip, first_byte);
        }
        frame.store(ethernet::ETHER_TYPE, if v6 { ethernet::IPV6 } else { ethernet::IPV4 });
        packet.origin = if ether_type == wire::ETHER_TYPE_HANDOVER { HANDED_OVER } else { HANDED_OVER_NEW };
        packet.sender = (*peer).node;
        packet.search = search;
    }
    Step::Parse as u32
}

/// Returns the outcome for a frame that has one of announcer's node-to-node EtherTypes, but does not come from a peer's
/// MAC address.
#[inline(always)]
fn not_from_peer(maybe_vip: bool, to: Addr) -> u32 {
    if !maybe_vip {
        return Outcome::NotOurs as u32;
    }
    let Some((index, _)) = find_vip(to) else { return Outcome::NotOurs as u32 };
    count_vip(index, |counters| counters.dropped += 1);
    Outcome::DropUntrustedHandover as u32
}
