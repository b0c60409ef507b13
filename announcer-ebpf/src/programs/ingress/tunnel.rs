//! Receives IP-in-IP packets from nodes on other L2 segments. Packets that are forwarded after a flow miss are marked as
//! [`wire`] describes.
//!
//! The CNI may also use IP-in-IP. A packet is decapsulated only if it comes from a node that runs announcer and the
//! inner packet is to or from a VIP.

use announcer_ebpf::{
    abi::{Addr, NO_NODE, Outcome, POLICY_REPLY_BY_LEADER, RUNTIME_EXPIRED, SourceKind, TablesHeader, hash_addr},
    handover::wire,
    packet::{Frame, ethernet, ip, ipv4, ipv6, transport},
};

use super::handover_receive::find_peer;
use crate::programs::{
    hook::Hook,
    lookup::{find_source, find_vip, is_own_address, link, maybe_vip, must_decapsulate_in_tc, tables_header},
    packet_context::{FROM_TUNNEL, HANDED_OVER, HANDED_OVER_NEW, Next, PacketContext, Step},
};

/// Returns whether an address is a VIP. Unlike the Bloom filter, this lookup has no false positives.
#[inline(always)]
fn is_vip(tables_header: *const TablesHeader, addr: Addr) -> bool {
    maybe_vip(tables_header, hash_addr(addr)) && find_vip(addr).is_some()
}

/// Decapsulates a packet from a peer and records its origin in `packet`. Returns the next step, usually
/// [`Step::Parse`], or the final outcome.
#[inline(always)]
pub(crate) fn decapsulate<H: Hook>(hook: H, packet: &mut PacketContext) -> Next {
    const NOT_OURS: u32 = Outcome::NotOurs as u32;
    let frame = hook.frame();
    let Some(tables_header) = tables_header() else { return NOT_OURS };
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN + ipv4::MIN_LEN) {
        return NOT_OURS;
    }
    // SAFETY: each header's length is checked before it is read; the rest are map values.
    unsafe {
        let outer = frame.part(ethernet::LEN);
        let outer_v6 = frame.load::<u16>(ethernet::ETHER_TYPE) == ethernet::IPV6;
        let (from, to, protocol, own_addr) = if outer_v6 {
            if !frame.has(ethernet::LEN + ipv6::LEN + ipv4::MIN_LEN) {
                return NOT_OURS;
            }
            let (from, to) = (ipv6::addr(outer, ipv6::SOURCE), ipv6::addr(outer, ipv6::DESTINATION));
            (from, to, outer.load::<u8>(ipv6::NEXT_HEADER), (*link(tables_header)).v6)
        } else {
            if outer.load::<u8>(0) != 0x45 || outer.load::<u16>(ipv4::FLAGS) & ipv4::FRAGMENT_BITS != 0 {
                return NOT_OURS;
            }
            let (from, to) = (Addr::v4(outer.load(ipv4::SOURCE)), Addr::v4(outer.load(ipv4::DESTINATION)));
            (from, to, outer.load::<u8>(ipv4::PROTOCOL), (*link(tables_header)).v4)
        };
        // A node may have several addresses, and others use any of them.
        let by_udp = !outer_v6 && protocol == ip::UDP;
        if !by_udp && to != own_addr && !is_own_address(tables_header, to) {
            return NOT_OURS;
        }
        let (protocol, outer_len) = if by_udp {
            if !frame.has(ethernet::LEN + wire::UDP_TUNNEL_LEN + ipv4::MIN_LEN) {
                return NOT_OURS;
            }
            let udp = outer.part(ipv4::MIN_LEN);
            let [mark, protocol]: [u8; 2] = udp.load(transport::UDP_LEN);
            let port = u64::from(udp.load::<u16>(transport::DESTINATION_PORT));
            // An agent's datagram is passed up.
            if mark != wire::TUNNEL_MARK || port == 0 || port != (*tables_header).runtime.tunnel_port {
                return NOT_OURS;
            }
            if outer.load::<u8>(ipv4::TTL) != wire::TUNNEL_TTL {
                return NOT_OURS;
            }
            (protocol, wire::UDP_TUNNEL_LEN)
        } else {
            (protocol, if outer_v6 { ipv6::LEN } else { ipv4::MIN_LEN })
        };
        let inner = outer.part_at(outer_len);
        if !inner.has(ipv4::MIN_LEN) {
            return NOT_OURS;
        }
        let (protocol, encoded) = if by_udp {
            wire::decode_coalesced(protocol, inner.load(0))
        } else {
            wire::decode_in_version(protocol, inner.load(0))
        };
        let (first_byte, v6, search) = match protocol {
            ip::IPV4_IN_IP => (encoded, false, 0),
            ip::IPV6_IN_IP => (encoded, true, 0),
            wire::PROTOCOL_HANDOVER | wire::PROTOCOL_NEW_FLOW => wire::decode_first_byte(encoded),
            _ => return NOT_OURS,
        };
        if v6 && !inner.has(ipv6::LEN) {
            return NOT_OURS;
        }
        let inner_destination =
            if v6 { ipv6::addr(inner, ipv6::DESTINATION) } else { Addr::v4(inner.load(ipv4::DESTINATION)) };
        // An inner packet from a VIP is a reply that returns through its leader.
        let is_reply = !is_vip(tables_header, inner_destination);
        if is_reply {
            packet.flow.vip = if v6 { ipv6::addr(inner, ipv6::SOURCE) } else { Addr::v4(inner.load(ipv4::SOURCE)) };
            if !is_vip(tables_header, packet.flow.vip) {
                return NOT_OURS;
            }
        }
        let (node, is_neighbour) = if by_udp {
            // The packet comes directly from the peer's interface, so its source MAC identifies the peer.
            let Some(peer) = find_peer(ethernet::source(frame)) else { return NOT_OURS };
            ((*peer).node, true)
        } else {
            let Some(peer) = find_source(from) else { return NOT_OURS };
            // A routed packet with the address of a node on the same segment comes from a pod or is spoofed. The
            // exception is a reply that returns through a leader that has moved to the sender's segment.
            let may_return = is_reply && (*tables_header).runtime.policy & POLICY_REPLY_BY_LEADER != 0;
            let is_routed = || outer.load::<u8>(if outer_v6 { ipv6::HOP_LIMIT } else { ipv4::TTL }) != wire::TUNNEL_TTL;
            let is_neighbour = peer.kind == SourceKind::Neighbour as u16;
            if !may_return && is_neighbour && is_routed() {
                return NOT_OURS;
            }
            (peer.node, is_neighbour)
        };
        if node == NO_NODE {
            return NOT_OURS;
        }
        if (*tables_header).runtime.flags & RUNTIME_EXPIRED != 0 {
            return Outcome::Expired as u32;
        }
        // Only tc can have the kernel resolve the client's MAC.
        if !H::TC && (is_reply || must_decapsulate_in_tc(tables_header)) {
            return Outcome::LeftToTc as u32;
        }
        if v6 {
            inner.store(0, first_byte);
        } else {
            ipv4::restore_first_byte(inner, first_byte);
        }
        // Two calls with constants, see `forward::encapsulate_in_ip`.
        let decapsulated = if by_udp {
            hook.adjust_room(-(wire::UDP_TUNNEL_LEN as i32), v6)
        } else if outer_v6 {
            hook.adjust_room(-(ipv6::LEN as i32), v6)
        } else {
            hook.adjust_room(-(ipv4::MIN_LEN as i32), v6)
        };
        let frame = hook.frame();
        if !decapsulated || !frame.has(ethernet::LEN) {
            return Outcome::DropMalformed as u32;
        }
        frame.store(ethernet::ETHER_TYPE, if v6 { ethernet::IPV6 } else { ethernet::IPV4 });
        if is_reply {
            packet.sender = node;
            return Outcome::ReplyRelayed as u32;
        }
        packet.origin = match protocol {
            wire::PROTOCOL_HANDOVER => HANDED_OVER,
            wire::PROTOCOL_NEW_FLOW => HANDED_OVER_NEW,
            _ => FROM_TUNNEL,
        };
        packet.sender = if packet.origin == FROM_TUNNEL { NO_NODE } else { node };
        // On one segment the leader is known anyway, and a node that hands a packet over is not it.
        packet.leader = if is_neighbour && packet.origin != FROM_TUNNEL { NO_NODE } else { node };
        packet.search = search;
        packet.from_ip_in_ip = u8::from(!by_udp);
    }
    Step::Parse as u32
}
