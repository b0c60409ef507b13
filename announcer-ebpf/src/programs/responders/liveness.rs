//! Answers liveness probes and yield requests; see [`announcer_ebpf::packet::liveness`]. The reply uses the same
//! transport as the request: a dedicated EtherType, or UDP to pass hypervisor firewalls.

use announcer_ebpf::{
    abi::{Addr, Event, EventKind, MAX_LINKS, NO_NODE, Outcome, TablesHeader},
    handover::wire,
    liveness::{apply_state, note_not_up, turn_into_reply},
    packet::{
        Frame, ethernet,
        ethernet::Mac,
        ip, ipv4, ipv6,
        liveness::{LEN, LivenessMessage, PROBE, STATE, YIELD_REQUEST, YIELDED},
        transport,
    },
};

use crate::{
    maps::EVENTS,
    programs::{
        counters::now,
        hook::Hook,
        ingress::{forward, handover_receive::find_peer},
        lookup::{
            find_source, find_vip, is_own_address, link, link_slot, node, node_on, own_mac, tables, tables_header,
        },
        packet_context::next,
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
    let (outer, by_udp) =
        unsafe { (frame.part(ethernet::LEN), frame.load::<u16>(ethernet::ETHER_TYPE) == ethernet::IPV4) };
    let part = outer.part_at(if by_udp { wire::UDP_TUNNEL_LEN } else { 0 });
    part.has(LEN).then_some((part, by_udp))
}

/// Authenticates and answers a liveness message. Returns the outcome, or [`next::NODE_STATE`].
#[inline(always)]
pub(crate) fn answer<H: Hook>(hook: H) -> u32 {
    let frame = hook.frame();
    let Some(tables_header) = tables_header() else { return Outcome::NotOurs as u32 };
    // Without a key, the frame belongs to another user of this experimental EtherType.
    // SAFETY: the pointer refers to a valid map value.
    let keyless = unsafe { (*tables_header).runtime.peer_keys } == [[0, 0]; 2];
    if hook.runs_after_xdp() || keyless {
        return Outcome::NotOurs as u32;
    }
    let Some((part, by_udp)) = find_message(frame) else { return Outcome::NotOurs as u32 };
    // SAFETY: the frame contains a message, which is longer than an IPv4 header.
    let outer = unsafe { frame.part(ethernet::LEN) };
    let own = own_mac(link(tables_header));
    // SAFETY: the length was checked above.
    let (from, (mut message, tag)) = unsafe { (ethernet::source(frame), LivenessMessage::read(part)) };
    if message.kind != PROBE && message.kind != YIELD_REQUEST && message.kind != STATE {
        return Outcome::PeerAnswer as u32;
    }
    // A routed probe is bound to one address, so that it cannot be replayed to another node.
    let is_misdirected = message.is_routed() && {
        // SAFETY: the frame length was checked to cover the header.
        let to: u32 = unsafe { outer.load(ipv4::DESTINATION) };
        !by_udp || u64::from(to) != message.term || !is_own_address(tables_header, Addr::v4(to))
    };
    let key = if is_misdirected { None } else { signing_key(tables_header, &message, tag, from, own) };
    let Some(key) = key else {
        // A datagram to this port may be unrelated or merely in transit, so pass it up. The agent's socket discards
        // invalid ones.
        return if by_udp { Outcome::NotOurs } else { Outcome::DropBadSignature } as u32;
    };
    if message.kind == STATE {
        return next::NODE_STATE;
    }
    if by_udp {
        // Both ports are the same, and the header's checksum does not change.
        // SAFETY: the frame length was checked to cover the header.
        unsafe {
            let (source, destination): (u32, u32) = (outer.load(ipv4::SOURCE), outer.load(ipv4::DESTINATION));
            outer.store(ipv4::SOURCE, destination);
            outer.store(ipv4::DESTINATION, source);
        }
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
    outcome as u32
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

/// Removes the outer header from a UDP probe in an IP-in-IP packet, so that [`answer`] can handle it. Returns whether the
/// packet was such a probe.
///
/// Both headers must have the same addresses. A probe whose source was translated on the way is therefore not answered,
/// just as a forwarded packet would not be accepted.
#[inline(always)]
pub(crate) fn take_out_of_tunnel<H: Hook>(hook: H) -> bool {
    const PROBE_LEN: usize = wire::UDP_TUNNEL_LEN + LEN;
    let (frame, Some(tables_header)) = (hook.frame(), tables_header()) else { return false };
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN + PROBE_LEN) {
        return false;
    }
    // SAFETY: the frame length was checked to cover the probe; the rest are map values.
    unsafe {
        let outer = frame.part(ethernet::LEN);
        let inner = outer.part(ipv4::MIN_LEN);
        let udp = inner.part(ipv4::MIN_LEN);
        if !wire::is_tunnel_protocol(outer.load(ipv4::PROTOCOL))
            || frame.load::<u16>(ethernet::ETHER_TYPE) != ethernet::IPV4
            || outer.load::<u64>(ipv4::SOURCE) != inner.load::<u64>(ipv4::SOURCE)
            || outer.load::<u32>(ipv4::DESTINATION) != (*link(tables_header)).v4.as_v4()
            || outer.load::<u8>(0) != 0x45
            || outer.load::<u16>(ipv4::FLAGS) & ipv4::FRAGMENT_BITS != 0
            || inner.load::<u8>(0) != 0x45
            || inner.load::<u8>(ipv4::PROTOCOL) != ip::UDP
            || u64::from(udp.load::<u16>(transport::DESTINATION_PORT)) != (*tables_header).runtime.tunnel_port
            || udp.load::<u16>(transport::UDP_LEN) != u16::from_ne_bytes([wire::TUNNEL_MARK, wire::PROTOCOL_LIVENESS])
        {
            return false;
        }
        // What is left at the end is padding.
        for at in (0..PROBE_LEN).step_by(8) {
            outer.store(at, inner.load::<u64>(at));
        }
    }
    true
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
