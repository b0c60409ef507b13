//! Answers liveness probes and yield requests; see [`announcer_ebpf::packet::liveness`]. The reply uses the same
//! transport as the request: a dedicated EtherType, or UDP to pass hypervisor firewalls.

use announcer_ebpf::{
    abi::{Addr, Event, EventKind, MAX_LINKS, NO_NODE, Outcome, TablesHeader},
    checksum,
    handover::wire,
    liveness::{apply_state, note_not_up, turn_into_reply},
    packet::{
        Frame, ethernet,
        ethernet::Mac,
        ip, ipv4, ipv6,
        liveness::{LEN, LivenessMessage, PROBE, STATE, YIELD_REQUEST, YIELDED, routed_term},
        transport,
    },
};

use crate::{
    maps::EVENTS,
    programs::{
        counters::now,
        hook::Hook,
        ingress::{destination, forward, handover_receive::find_peer},
        lookup::{
            find_source, find_vip, is_own_address, link, link_slot, node, node_on, own_mac, tables, tables_header,
        },
        packet_context::{Next, PacketContext, Step},
        packet_pointer::PacketPointer,
    },
};

/// Returns the part of a frame that holds the liveness message, and whether the message is encapsulated in UDP. Returns
/// `None` if the frame is too short.
#[inline(always)]
fn find_message(frame: PacketPointer) -> Option<(PacketPointer, bool)> {
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return None;
    }
    // SAFETY: the frame length was checked to cover the header.
    let (outer, ether_type) = unsafe { (frame.part(ethernet::LEN), frame.load::<u16>(ethernet::ETHER_TYPE)) };
    let headers = match ether_type {
        ethernet::IPV4 => wire::UDP_TUNNEL_LEN,
        ethernet::IPV6 => wire::UDP_TUNNEL_V6_LEN,
        _ => 0,
    };
    let part = outer.part_at(headers);
    part.has(LEN).then_some((part, headers != 0))
}

/// Authenticates and answers a liveness message. Returns the outcome, or [`Step::NodeState`].
#[inline(always)]
pub(crate) fn answer<H: Hook>(hook: H) -> Next {
    let frame = hook.frame();
    let Some(tables_header) = tables_header() else { return Outcome::NotOurs as u32 };
    // Without a key, the frame belongs to another user of this experimental EtherType.
    // SAFETY: the pointer refers to a valid map value.
    let keyless = unsafe { (*tables_header).runtime.peer_keys } == [[0, 0]; 2];
    if hook.runs_after_xdp() || keyless {
        return Outcome::NotOurs as u32;
    }
    let Some((part, by_udp)) = find_message(frame) else { return Outcome::NotOurs as u32 };
    let own = own_mac(link(tables_header));
    // SAFETY: the length was checked above.
    let (from, (mut message, tag)) = unsafe { (ethernet::source(frame), LivenessMessage::read(part)) };
    if message.kind != PROBE && message.kind != YIELD_REQUEST && message.kind != STATE {
        return Outcome::PeerAnswer as u32;
    }
    // A routed probe is bound to one address, so that it cannot be replayed to another node.
    let is_addressed = |to| routed_term(to) == message.term && is_own_address(tables_header, to);
    let is_misdirected = message.is_routed() && !(by_udp && destination(hook.frame()).is_some_and(is_addressed));
    let key = if is_misdirected { None } else { signing_key(tables_header, &message, tag, from, own) };
    let Some(key) = key else {
        // A datagram to this port may be unrelated or merely in transit, so pass it up. The agent's socket discards
        // invalid ones.
        return if by_udp { Outcome::NotOurs } else { Outcome::DropBadSignature } as u32;
    };
    if message.kind == STATE {
        return Step::NodeState as u32;
    }
    let Some(now) = now() else { return Outcome::Expired as u32 };
    // SAFETY: the pointer refers to a valid map value, and only the datapath writes this field.
    note_not_up(&message, unsafe { &mut (*tables_header.cast_mut()).not_up_at }, now);
    let vip = if message.kind == YIELD_REQUEST { find_vip(message.vip) } else { None };
    // SAFETY: the pointers refer to valid map values. The agent rewrites leader and term when it receives the event.
    let (vip, runtime) = unsafe { (vip.map(|(_, vip)| &mut *vip.cast_mut()), &(*tables_header).runtime) };
    if turn_into_reply(&mut message, vip, runtime, now) {
        report_yield(message.vip, from);
    }
    let outcome = if message.kind == YIELDED { Outcome::VipYielded } else { Outcome::ProbeAnswered };
    // SAFETY: the length was checked above.
    unsafe {
        message.write(part, message.tag(key, own, from));
        ethernet::set_addresses(frame, from, own);
    }
    reverse_udp(hook.frame());
    outcome as u32
}

/// Addresses a reply over UDP to the sender of the request. Both ports are the same.
#[inline(always)]
fn reverse_udp(frame: PacketPointer) {
    const V6_LEN: usize = wire::UDP_TUNNEL_V6_LEN + LEN;
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return;
    }
    // SAFETY: each packet's length is checked before it is accessed.
    unsafe {
        let (ip, ether_type) = (frame.part(ethernet::LEN), frame.load::<u16>(ethernet::ETHER_TYPE));
        if ether_type == ethernet::IPV4 {
            ip.store(ipv4::SOURCE, ip.load::<u64>(ipv4::SOURCE).rotate_left(32));
        } else if ether_type == ethernet::IPV6 && frame.has(ethernet::LEN + V6_LEN) {
            let source = ipv6::addr(ip, ipv6::SOURCE);
            ipv6::set_addr(ip, ipv6::SOURCE, ipv6::addr(ip, ipv6::DESTINATION));
            ipv6::set_addr(ip, ipv6::DESTINATION, source);
            // Unlike IPv4, IPv6 requires a UDP checksum (RFC 8200 section 8.1).
            ip.store(ipv6::LEN + transport::UDP_CHECKSUM, 0_u16);
            let mut sum = u64::from(((V6_LEN - ipv6::LEN) as u16 + u16::from(ip::UDP)).to_be());
            for at in (ipv6::SOURCE..V6_LEN).step_by(4) {
                sum += u64::from(ip.load::<u32>(at));
            }
            let check = checksum::complete(sum);
            ip.store(ipv6::LEN + transport::UDP_CHECKSUM, if check == 0 { u16::MAX } else { check });
        }
    }
}

/// Applies a peer's report of another node's health (a [`STATE`] message) to that node's entries for all interfaces.
///
/// [`answer`] has already authenticated the message. This is a separate step because `answer` leaves no room on the
/// stack.
#[inline(always)]
pub(crate) fn receive_state<H: Hook>(hook: H) -> u32 {
    let (Some(tables), Some(now)) = (tables(), now()) else { return Outcome::Expired as u32 };
    let Some((part, _)) = find_message(hook.frame()) else { return Outcome::DropMalformed as u32 };
    // SAFETY: `find_message` has checked the length.
    let (message, _) = unsafe { LivenessMessage::read(part) };
    if let Some(source) = find_source(message.vip).filter(|source| source.node != NO_NODE) {
        for link in 0..MAX_LINKS {
            let entry = node_on(tables, link, source.node).cast_mut();
            // SAFETY: the pointers refer to valid map values. The agent rewrites the entry when it returns.
            unsafe { apply_state(&message, &mut *entry, &(*tables).header.runtime, now) };
        }
    }
    Outcome::StateReceived as u32
}

/// Rewrites a probe carried in a TCP segment to a VIP (see [`wire::PROBE_IN_SEGMENT`]) into a UDP probe, which
/// [`answer`] can handle. Returns whether the packet was such a probe.
#[inline(always)]
pub(crate) fn take_out_of_segment<H: Hook>(hook: H) -> bool {
    let frame = hook.frame();
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return false;
    }
    // SAFETY: the length was checked above.
    unsafe {
        let ip = frame.part(ethernet::LEN);
        if frame.load::<u16>(ethernet::ETHER_TYPE) == ethernet::IPV6 {
            ip.load::<u8>(ipv6::NEXT_HEADER) == ip::TCP && rewrite_segment(frame, ipv6::LEN, ipv6::SOURCE + 12)
        } else {
            ip.load::<u8>(0) == 0x45
                && ip.load::<u8>(ipv4::PROTOCOL) == ip::TCP
                && rewrite_segment(frame, ipv4::MIN_LEN, ipv4::SOURCE)
        }
    }
}

/// Implements [`take_out_of_segment`] for one IP family. The offsets are those of the TCP header and of the source IP's
/// last 32 bits in the packet, and must be constants.
#[inline(always)]
fn rewrite_segment(frame: PacketPointer, tcp: usize, source: usize) -> bool {
    const WINDOW: usize = 14;
    let message = tcp + transport::TCP_LEN;
    if !frame.has(ethernet::LEN + message + LEN) {
        return false;
    }
    // SAFETY: the frame length was checked to cover the message; the rest are map values.
    unsafe {
        let ip = frame.part(ethernet::LEN);
        if ip.load::<u16>(tcp + transport::URGENT_POINTER) != wire::PROBE_IN_SEGMENT || ip.load::<u8>(message) != PROBE
        {
            return false;
        }
        let Some(tables) = tables() else { return false };
        let Some(peer) = find_peer(ethernet::source(frame)) else { return false };
        let (from, to) = ((*node(tables, (*peer).node)).addr, (*link(tables.cast())).v4);
        let port = (*tables).header.runtime.tunnel_port as u32;
        if !from.is_v4() || to.is_unspecified() || port == 0 {
            return false;
        }
        let sent: u16 = ip.load(tcp + WINDOW);
        let received = wire::source_digest(ip.load(source), ip.load(tcp + transport::SOURCE_PORT));
        let translation = if sent == u16::MAX || sent == received { 0 } else { wire::SOURCE_TRANSLATED };
        frame.store(ethernet::ETHER_TYPE, ethernet::IPV4);
        forward::write_udp_tunnel(ip, (from.as_v4(), to.as_v4()), port, LEN as u32, wire::PROTOCOL_LIVENESS);
        ip.store(ipv4::MIN_LEN + transport::UDP_LEN + 2, translation);
        // What is left at the end is padding.
        for at in (0..LEN).step_by(8) {
            ip.store(wire::UDP_TUNNEL_LEN + at, ip.load::<u64>(message + at));
        }
    }
    true
}

/// Returns whether a packet is a liveness message over UDP. If the message is inside a tunnel packet, removes the outer
/// header, so that [`answer`] can handle it. `packet` must hold the destination address.
///
/// Both headers must have the same addresses. A probe whose source was translated on the way is therefore not answered,
/// just as a forwarded packet would not be accepted.
#[inline(always)]
pub(crate) fn recognize<H: Hook>(hook: H, packet: &PacketContext) -> bool {
    let (frame, Some(tables_header)) = (hook.frame(), tables_header()) else { return false };
    if !frame.has(ethernet::LEN) {
        return false;
    }
    // SAFETY: the length was checked above.
    if unsafe { frame.load::<u16>(ethernet::ETHER_TYPE) } == ethernet::IPV6 {
        recognize_in_family::<true>(frame, tables_header, &packet.flow.vip)
    } else {
        recognize_in_family::<false>(frame, tables_header, &packet.flow.vip)
    }
}

#[inline(always)]
fn recognize_in_family<const V6: bool>(frame: PacketPointer, tables_header: *const TablesHeader, to: &Addr) -> bool {
    let (source, ip_len, len) = if V6 {
        (ipv6::SOURCE, ipv6::LEN, wire::UDP_TUNNEL_V6_LEN + LEN)
    } else {
        (ipv4::SOURCE, ipv4::MIN_LEN, wire::UDP_TUNNEL_LEN + LEN)
    };
    if !frame.has(ethernet::LEN + len) {
        return false;
    }
    // SAFETY: each packet's length is checked before it is accessed; the rest are map values.
    unsafe {
        let outer = frame.part(ethernet::LEN);
        if !plain_protocol::<V6>(outer).is_some_and(wire::is_tunnel_protocol) {
            return is_in_udp::<V6>(outer, tables_header);
        }
        let (inner, own) = (outer.part(ip_len), &*link(tables_header));
        if !frame.has(ethernet::LEN + ip_len + len)
            || *to != if V6 { own.v6 } else { own.v4 }
            || !is_in_udp::<V6>(inner, tables_header)
        {
            return false;
        }
        for at in (source..ip_len).step_by(8) {
            if outer.load::<u64>(at) != inner.load::<u64>(at) {
                return false;
            }
        }
        // What is left at the end is padding.
        for at in (0..len).step_by(4) {
            outer.store(at, inner.load::<u32>(at));
        }
    }
    true
}

/// Returns the protocol that follows an IP header, or `None` for an IPv4 fragment or header with options.
///
/// # Safety
/// The frame slice must contain the IP header.
#[inline(always)]
unsafe fn plain_protocol<const V6: bool>(ip: PacketPointer) -> Option<u8> {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let is_plain = V6 || ip.load::<u8>(0) == 0x45 && ip.load::<u16>(ipv4::FLAGS) & ipv4::FRAGMENT_BITS == 0;
        is_plain.then_some(ip.load(if V6 { ipv6::NEXT_HEADER } else { ipv4::PROTOCOL }))
    }
}

/// Returns whether an IP packet has the UDP headers of a liveness message.
///
/// # Safety
/// The frame slice must be long enough for those headers.
#[inline(always)]
unsafe fn is_in_udp<const V6: bool>(ip: PacketPointer, tables_header: *const TablesHeader) -> bool {
    // SAFETY: guaranteed by the caller; the rest is a map value.
    unsafe {
        let udp = ip.part(if V6 { ipv6::LEN } else { ipv4::MIN_LEN });
        let port = (*tables_header).runtime.tunnel_port;
        plain_protocol::<V6>(ip) == Some(ip::UDP)
            && port != 0
            && u64::from(udp.load::<u16>(transport::DESTINATION_PORT)) == port
            && udp.load::<u16>(transport::UDP_LEN) == u16::from_ne_bytes([wire::TUNNEL_MARK, wire::PROTOCOL_LIVENESS])
    }
}

/// Returns the peer key that authenticates a message, or `None` if neither key matches its tag.
#[inline(always)]
fn signing_key(
    tables_header: *const TablesHeader,
    message: &LivenessMessage,
    tag: u64,
    from: Mac,
    to: Mac,
) -> Option<[u64; 2]> {
    for index in 0..2 {
        // SAFETY: the pointer refers to a valid map value.
        let key = unsafe { (*tables_header).runtime.peer_keys[index] };
        if key != [0, 0] && message.tag(key, from, to) == tag {
            return Some(key);
        }
    }
    None
}

/// Notifies the agent that the datapath has stopped announcing a VIP, because the peer with MAC address `to` has taken
/// it over.
#[inline(always)]
fn report_yield(addr: Addr, to: Mac) {
    if let Some(mut entry) = EVENTS.reserve::<Event>(0) {
        let kind = EventKind::Yielded as u32;
        entry.write(Event { kind, link: link_slot(), addr, mac: to.bytes(), _pad: 0 });
        entry.submit(0);
    }
}
