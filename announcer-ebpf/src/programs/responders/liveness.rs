//! Answers liveness probes and yield requests; see [`announcer_ebpf::packet::liveness`]. The reply uses the same
//! transport as the request: a dedicated EtherType, or UDP to pass hypervisor firewalls.

use announcer_ebpf::{
    abi::{Addr, EventKind, MAX_LINKS, NO_NODE, Outcome},
    checksum,
    handover::wire,
    liveness::{apply_state, note_not_up, turn_into_reply},
    packet::{
        Field, Frame, ethernet,
        ethernet::Mac,
        ip, ipv4, ipv6,
        liveness::{LEN, LivenessMessage, PROBE, STATE, YIELD_REQUEST, YIELDED, routed_term},
        transport,
    },
};

use super::arp::notify_agent;
use crate::{
    kernel::{PacketPointer, Tables, global_function},
    programs::{
        counters::now,
        encapsulation::write_udp_tunnel,
        hook::Hook,
        lookup::{find_peer, find_source, find_vip, is_own_address, link, node, own_mac, tables},
        packet_context::PacketContext,
    },
    results::Next,
};

/// Returns the part of a frame that holds the liveness message, and whether the message is encapsulated in UDP. Returns
/// `None` if the frame is too short.
#[inline(always)]
fn find_message(frame: PacketPointer) -> Option<(PacketPointer, bool)> {
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return None;
    }
    let (outer, ether_type) = (frame.part(ethernet::LEN), frame.load(ethernet::ETHER_TYPE));
    let headers = match ether_type {
        ethernet::IPV4 => wire::UDP_TUNNEL_LEN,
        ethernet::IPV6 => wire::UDP_TUNNEL_V6_LEN,
        _ => 0,
    };
    let part = outer.part_at(headers);
    part.has(LEN).then_some((part, headers != 0))
}

global_function!(
    /// Authenticates and answers a liveness message. Returns the outcome, or [`Next::NodeState`].
    pub(crate) fn answer_probe<H: Hook>(hook: H) -> Next {
        let frame = hook.frame();
        let Some(tables) = tables() else { return Outcome::NotOurs.into() };
        // Without a key, the frame belongs to another user of this experimental EtherType.
        let keyless = !tables.runtime().has_peer_key();
        if hook.runs_after_xdp() || keyless {
            return Outcome::NotOurs.into();
        }
        let Some((part, by_udp)) = find_message(frame) else { return Outcome::NotOurs.into() };
        let own = own_mac(link(tables));
        let (from, (mut message, tag)) = (ethernet::source(frame), LivenessMessage::read(part));
        if message.kind != PROBE && message.kind != YIELD_REQUEST && message.kind != STATE {
            return Outcome::PeerAnswer.into();
        }
        let is_misdirected = message.is_routed() && !(by_udp && is_bound_to_this_node(hook, message.term));
        let key = if is_misdirected { None } else { signing_key(tables, &message, tag, from, own) };
        let Some(key) = key else {
            // A datagram to this port may be unrelated or merely in transit, so pass it up. The agent's socket discards
            // invalid ones.
            return if by_udp { Outcome::NotOurs } else { Outcome::DropBadSignature }.into();
        };
        if message.kind == STATE {
            return Next::NodeState;
        }
        let Some(now) = now() else { return Outcome::Expired.into() };
        note_not_up(&message, &mut tables.not_up_at(), now);
        let vip = if message.kind == YIELD_REQUEST { find_vip(message.vip) } else { None };
        // The agent rewrites leader and term when it receives the event.
        let mut vip = vip.map(|vip| tables.vip_mut(vip.index));
        let has_yielded = turn_into_reply(&mut message, vip.as_deref_mut(), &tables.runtime(), now);
        if has_yielded {
            notify_agent(EventKind::Yielded, message.vip, from);
        }
        let outcome = if message.kind == YIELDED { Outcome::VipYielded } else { Outcome::ProbeAnswered };
        message.write(part, message.tag(key, own, from));
        ethernet::set_addresses(frame, from, own);
        reverse_udp(hook.frame());
        outcome.into()
    }
);

/// Returns whether a routed message with this `term` is addressed to this node. The term binds the message to one
/// address, so that it cannot be replayed to another node.
///
/// The function is not inlined, to keep the key of its lookup out of the caller's stack frame.
#[inline(never)]
fn is_bound_to_this_node<H: Hook>(hook: H, term: u64) -> bool {
    let Some(tables) = tables() else { return false };
    ip::destination_in(hook.frame()).is_some_and(|to| routed_term(to) == term && is_own_address(tables, to))
}

/// Addresses a reply over UDP to the sender of the request. Both ports are the same.
#[inline(always)]
fn reverse_udp(frame: PacketPointer) {
    const V6_LEN: usize = wire::UDP_TUNNEL_V6_LEN + LEN;
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return;
    }
    let (ip, ether_type) = (frame.part(ethernet::LEN), frame.load(ethernet::ETHER_TYPE));
    if ether_type == ethernet::IPV4 {
        ip::swap_addresses(ip, false);
    } else if ether_type == ethernet::IPV6 && frame.has(ethernet::LEN + V6_LEN) {
        ip::swap_addresses(ip, true);
        // Unlike IPv4, IPv6 requires a UDP checksum (RFC 8200 section 8.1).
        ip.part(ipv6::LEN).store(transport::UDP_CHECKSUM, 0_u16);
        let mut sum = u64::from(((V6_LEN - ipv6::LEN) as u16 + u16::from(ip::UDP)).to_be());
        for at in (ipv6::SOURCE.offset..V6_LEN).step_by(4) {
            sum += u64::from(ip.read::<u32>(at));
        }
        let check = checksum::complete(sum);
        ip.part(ipv6::LEN).store(transport::UDP_CHECKSUM, if check == 0 { u16::MAX } else { check });
    }
}

global_function!(
    /// Applies a peer's report of another node's health (a [`STATE`] message) to that node's entries for all
    /// interfaces.
    ///
    /// [`answer_probe`] has already authenticated the message. This is a separate step because `answer_probe` leaves no
    /// room on the stack.
    pub(crate) fn receive_state<H: Hook>(hook: H) -> Outcome {
        let (Some(tables), Some(now)) = (tables(), now()) else { return Outcome::Expired };
        let Some((part, _)) = find_message(hook.frame()) else { return Outcome::DropMalformed };
        let (message, _) = LivenessMessage::read(part);
        if let Some(source) = find_source(message.vip).filter(|source| source.node != NO_NODE) {
            for link in 0..MAX_LINKS {
                // The agent rewrites the entry when it returns.
                apply_state(&message, &mut tables.node_mut(link, source.node), &tables.runtime(), now);
            }
        }
        Outcome::StateReceived
    }
);

/// Rewrites a probe carried in a TCP segment to a VIP (see [`wire::PROBE_IN_SEGMENT`]) into a UDP probe, which
/// [`answer_probe`] can handle. Returns whether the packet was such a probe.
#[inline(always)]
pub(crate) fn take_out_of_segment<H: Hook>(hook: H) -> bool {
    let frame = hook.frame();
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return false;
    }
    let ip = frame.part(ethernet::LEN);
    if frame.load(ethernet::ETHER_TYPE) == ethernet::IPV6 {
        ip.load(ipv6::NEXT_HEADER) == ip::TCP && rewrite_segment(frame, ipv6::LEN, ipv6::SOURCE.offset + 12)
    } else {
        ip.load(ip::FIRST_BYTE) == ipv4::NO_OPTIONS
            && ip.load(ipv4::PROTOCOL) == ip::TCP
            && rewrite_segment(frame, ipv4::MIN_LEN, ipv4::SOURCE.offset)
    }
}

/// Implements [`take_out_of_segment`] for one IP family. The offsets are those of the TCP header and of the source IP's
/// last 32 bits in the packet, and must be constants.
#[inline(always)]
fn rewrite_segment(frame: PacketPointer, tcp: usize, source: usize) -> bool {
    const WINDOW: Field<u16> = Field::at(14);
    let message = tcp + transport::TCP_LEN;
    if !frame.has(ethernet::LEN + message + LEN) {
        return false;
    }
    let ip = frame.part(ethernet::LEN);
    let segment = ip.part(tcp);
    if segment.load(transport::URGENT_POINTER) != wire::PROBE_IN_SEGMENT || ip.read::<u8>(message) != PROBE {
        return false;
    }
    let Some(tables) = tables() else { return false };
    let Some(peer) = find_peer(ethernet::source(frame)) else { return false };
    let (from, to) = (node(tables, peer.node).addr, link(tables).v4);
    let port = tables.runtime().tunnel_port as u32;
    if !from.is_v4() || to.is_unspecified() || port == 0 {
        return false;
    }
    let sent = segment.load(WINDOW);
    let received = wire::source_digest(ip.read(source), segment.load(transport::SOURCE_PORT));
    let translation = if sent == u16::MAX || sent == received { 0 } else { wire::SOURCE_TRANSLATED };
    frame.store(ethernet::ETHER_TYPE, ethernet::IPV4);
    write_udp_tunnel(ip, from.as_v4(), to.as_v4(), port, LEN as u32, wire::PROTOCOL_LIVENESS);
    ip.write(ipv4::MIN_LEN + transport::UDP_LEN + 2, translation);
    // What is left at the end is padding.
    for at in (0..LEN).step_by(8) {
        ip.write(wire::UDP_TUNNEL_LEN + at, ip.read::<u64>(message + at));
    }
    true
}

/// Returns whether a packet is a liveness message over UDP. If the message is inside a tunnel packet, removes the outer
/// header, so that [`answer_probe`] can handle it. `packet` must hold the destination address.
///
/// Both headers must have the same addresses. A probe whose source was translated on the way is therefore not answered,
/// just as a forwarded packet would not be accepted.
#[inline(always)]
pub(crate) fn recognize<H: Hook>(hook: H, packet: &PacketContext) -> bool {
    let (frame, Some(tables)) = (hook.frame(), tables()) else { return false };
    if !frame.has(ethernet::LEN) {
        return false;
    }
    if frame.load(ethernet::ETHER_TYPE) == ethernet::IPV6 {
        recognize_in_family::<true>(frame, tables, &packet.flow.vip)
    } else {
        recognize_in_family::<false>(frame, tables, &packet.flow.vip)
    }
}

#[inline(always)]
fn recognize_in_family<const V6: bool>(frame: PacketPointer, tables: Tables, to: &Addr) -> bool {
    let (source, ip_len, len) = if V6 {
        (ipv6::SOURCE.offset, ipv6::LEN, wire::UDP_TUNNEL_V6_LEN + LEN)
    } else {
        (ipv4::SOURCE.offset, ipv4::MIN_LEN, wire::UDP_TUNNEL_LEN + LEN)
    };
    if !frame.has(ethernet::LEN + len) {
        return false;
    }
    let outer = frame.part(ethernet::LEN);
    if !plain_protocol::<V6>(outer).is_some_and(wire::is_tunnel_protocol) {
        return is_in_udp::<V6>(outer, tables);
    }
    let (inner, own) = (outer.part(ip_len), link(tables));
    if !frame.has(ethernet::LEN + ip_len + len)
        || *to != if V6 { own.v6 } else { own.v4 }
        || !is_in_udp::<V6>(inner, tables)
    {
        return false;
    }
    for at in (source..ip_len).step_by(8) {
        if outer.read::<u64>(at) != inner.read::<u64>(at) {
            return false;
        }
    }
    // What is left at the end is padding.
    for at in (0..len).step_by(4) {
        outer.write(at, inner.read::<u32>(at));
    }
    true
}

/// Returns the protocol that follows an IP header, or `None` for an IPv4 fragment or header with options.
#[inline(always)]
fn plain_protocol<const V6: bool>(ip: PacketPointer) -> Option<u8> {
    let is_plain = V6 || ipv4::is_plain(ip);
    is_plain.then_some(ip::protocol(ip, V6))
}

/// Returns whether an IP packet has the UDP headers of a liveness message.
#[inline(always)]
fn is_in_udp<const V6: bool>(ip: PacketPointer, tables: Tables) -> bool {
    let udp = ip.part(ip::min_len(V6));
    let port = tables.runtime().tunnel_port;
    plain_protocol::<V6>(ip) == Some(ip::UDP)
        && port != 0
        && u64::from(udp.load(transport::DESTINATION_PORT)) == port
        && udp.read::<u16>(transport::UDP_LEN) == u16::from_ne_bytes([wire::TUNNEL_MARK, wire::PROTOCOL_LIVENESS])
}

/// Returns the peer key that authenticates a message, or `None` if neither key matches its tag.
#[inline(always)]
fn signing_key(tables: Tables, message: &LivenessMessage, tag: u64, from: Mac, to: Mac) -> Option<[u64; 2]> {
    for index in 0..2 {
        let key = tables.runtime().peer_keys[index];
        if key[0] | key[1] != 0 && message.tag(key, from, to) == tag {
            return Some(key);
        }
    }
    None
}
