//! Receives IP-in-IP packets from nodes on other L2 segments. Packets that are forwarded after a flow miss are marked
//! as [`wire`] describes.
//!
//! The CNI may also use IP-in-IP. A packet is decapsulated only if it comes from a node that runs announcer and the
//! inner packet is to or from a VIP.

use announcer_ebpf::{
    abi::{Addr, NO_NODE, Outcome, POLICY_REPLY_BY_LEADER, RUNTIME_EXPIRED, SourceKind, hash_addr},
    handover::wire,
    packet::{Frame, ethernet, ip, ipv4, ipv6, transport},
};

use crate::{
    kernel::Tables,
    programs::{
        hook::Hook,
        lookup::{find_peer, find_source, find_vip, is_own_address, link, maybe_vip, must_decapsulate_in_tc, tables},
        packet_context::{Origin, PacketContext},
    },
    results::Next,
};

/// Returns whether an address is a VIP. Unlike the Bloom filter, this lookup has no false positives.
#[inline(always)]
fn is_vip(tables: Tables, addr: Addr) -> bool {
    maybe_vip(tables, hash_addr(addr)) && find_vip(addr).is_some()
}

/// Decapsulates a packet from a peer and records its origin in `packet`. Returns the next step, usually
/// [`Next::Parse`], or the final outcome.
#[inline(always)]
pub(crate) fn decapsulate<H: Hook>(hook: H, packet: &mut PacketContext) -> Next {
    let frame = hook.frame();
    let Some(tables) = tables() else { return Outcome::NotOurs.into() };
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN + ipv4::MIN_LEN) {
        return Outcome::NotOurs.into();
    }
    let outer = frame.part(ethernet::LEN);
    let outer_v6 = frame.load(ethernet::ETHER_TYPE) == ethernet::IPV6;
    let (from, to, protocol, own_addr) = if outer_v6 {
        if !frame.has(ethernet::LEN + ipv6::LEN + ipv4::MIN_LEN) {
            return Outcome::NotOurs.into();
        }
        let (from, to) = (outer.load(ipv6::SOURCE), outer.load(ipv6::DESTINATION));
        (from, to, outer.load(ipv6::NEXT_HEADER), link(tables).v6)
    } else {
        if !ipv4::is_plain(outer) {
            return Outcome::NotOurs.into();
        }
        let (from, to) = (Addr::v4(outer.load(ipv4::SOURCE)), Addr::v4(outer.load(ipv4::DESTINATION)));
        (from, to, outer.load(ipv4::PROTOCOL), link(tables).v4)
    };
    // A node may have several addresses, and others use any of them.
    let by_udp = !outer_v6 && protocol == ip::UDP;
    if !by_udp && to != own_addr && !is_own_address(tables, to) {
        return Outcome::NotOurs.into();
    }
    let (protocol, outer_len) = if by_udp {
        if !frame.has(ethernet::LEN + wire::UDP_TUNNEL_LEN + ipv4::MIN_LEN) {
            return Outcome::NotOurs.into();
        }
        let udp = outer.part(ipv4::MIN_LEN);
        let [mark, protocol]: [u8; 2] = udp.read(transport::UDP_LEN);
        let port = u64::from(udp.load(transport::DESTINATION_PORT));
        // An agent's datagram is passed up.
        if mark != wire::TUNNEL_MARK || port == 0 || port != tables.runtime().tunnel_port {
            return Outcome::NotOurs.into();
        }
        if outer.load(ipv4::TTL) != wire::TUNNEL_TTL {
            return Outcome::NotOurs.into();
        }
        (protocol, wire::UDP_TUNNEL_LEN)
    } else {
        (protocol, ip::min_len(outer_v6))
    };
    let inner = outer.part_at(outer_len);
    if !inner.has(ipv4::MIN_LEN) {
        return Outcome::NotOurs.into();
    }
    let (protocol, encoded) = if by_udp {
        wire::decode_coalesced(protocol, inner.load(ip::FIRST_BYTE))
    } else {
        wire::decode_in_version(protocol, inner.load(ip::FIRST_BYTE))
    };
    let (first_byte, v6, search) = match protocol {
        ip::IPV4_IN_IP => (encoded, false, 0),
        ip::IPV6_IN_IP => (encoded, true, 0),
        wire::PROTOCOL_HANDOVER | wire::PROTOCOL_NEW_FLOW => wire::decode_first_byte(encoded),
        _ => return Outcome::NotOurs.into(),
    };
    if v6 && !inner.has(ipv6::LEN) {
        return Outcome::NotOurs.into();
    }
    let inner_destination = ip::destination(inner, v6);
    // An inner packet from a VIP is a reply that returns through its leader.
    let is_reply = !is_vip(tables, inner_destination);
    if is_reply {
        packet.flow.vip = ip::source(inner, v6);
        if !is_vip(tables, packet.flow.vip) {
            return Outcome::NotOurs.into();
        }
    }
    let (node, is_neighbour) = if by_udp {
        // The packet comes directly from the peer's interface, so its source MAC identifies the peer.
        let Some(peer) = find_peer(ethernet::source(frame)) else { return Outcome::NotOurs.into() };
        (peer.node, true)
    } else {
        let Some(peer) = find_source(from) else { return Outcome::NotOurs.into() };
        // A routed packet with the address of a node on the same segment comes from a pod or is spoofed. The
        // exception is a reply that returns through a leader that has moved to the sender's segment.
        let may_return = is_reply && tables.runtime().policy & POLICY_REPLY_BY_LEADER != 0;
        let is_routed = || outer.load(ip::ttl_field(outer_v6)) != wire::TUNNEL_TTL;
        let is_neighbour = peer.kind == SourceKind::Neighbour as u16;
        if !may_return && is_neighbour && is_routed() {
            return Outcome::NotOurs.into();
        }
        (peer.node, is_neighbour)
    };
    if node == NO_NODE {
        return Outcome::NotOurs.into();
    }
    if tables.runtime().flags & RUNTIME_EXPIRED != 0 {
        return Outcome::Expired.into();
    }
    // Only tc can have the kernel resolve the client's MAC.
    if !H::TC && (is_reply || must_decapsulate_in_tc(tables)) {
        return Outcome::LeftToTc.into();
    }
    ip::restore_first_byte(inner, v6, first_byte);
    // Two calls with constants, see `encapsulation::encapsulate_in_ip`.
    let decapsulated = if by_udp {
        hook.adjust_room(-(wire::UDP_TUNNEL_LEN as i32), v6)
    } else if outer_v6 {
        hook.adjust_room(-(ipv6::LEN as i32), v6)
    } else {
        hook.adjust_room(-(ipv4::MIN_LEN as i32), v6)
    };
    let frame = hook.frame();
    if !decapsulated || !frame.has(ethernet::LEN) {
        return Outcome::DropMalformed.into();
    }
    frame.store(ethernet::ETHER_TYPE, if v6 { ethernet::IPV6 } else { ethernet::IPV4 });
    if is_reply {
        packet.sender = node;
        return Outcome::ReplyRelayed.into();
    }
    packet.origin = match protocol {
        wire::PROTOCOL_HANDOVER => Origin::HandedOver,
        wire::PROTOCOL_NEW_FLOW => Origin::HandedOverNew,
        _ => Origin::Tunnel,
    };
    packet.sender = if packet.origin == Origin::Tunnel { NO_NODE } else { node };
    // On one segment the leader is known anyway, and a node that hands a packet over is not it.
    packet.leader = if is_neighbour && packet.origin != Origin::Tunnel { NO_NODE } else { node };
    packet.search = search;
    packet.is_from_ip_in_ip = !by_udp;
    Next::Parse
}
