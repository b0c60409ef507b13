//! Answers liveness probes and takeovers from peers; see [`announcer_ebpf::packet::liveness`]. The reply uses the same
//! transport as the request: a dedicated EtherType, or UDP to pass hypervisor firewalls.

use announcer_ebpf::{
    abi::{Addr, Event, EventKind, Outcome, TICK_SHIFT, TablesHeader, VipEntry, elapsed},
    handover::wire,
    packet::{
        Frame, ethernet,
        ethernet::Mac,
        ip, ipv4,
        liveness::{ALIVE, LEN, LivenessMessage, PROBE, TAKEOVER, YIELDED},
        transport,
    },
};

use crate::{
    maps::EVENTS,
    programs::{
        counters::now,
        hook::Hook,
        ingress::{forward, handover_receive::find_peer},
        lookup::{find_vip, is_own_address, link, link_slot, node, own_mac, tables, tables_header},
    },
};

/// Answers a liveness message.
#[inline(always)]
pub(crate) fn answer<H: Hook>(hook: H) -> u32 {
    let frame = hook.frame();
    let Some(tables_header) = tables_header() else { return Outcome::NotOurs as u32 };
    // Without a key, the frame belongs to another user of this experimental EtherType.
    // SAFETY: the pointer refers to a valid map value.
    let keyless = unsafe { (*tables_header).runtime.peer_keys } == [[0, 0]; 2];
    if hook.runs_after_xdp() || keyless || !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return Outcome::NotOurs as u32;
    }
    // SAFETY: the frame length was checked to cover the header.
    let (outer, by_udp) =
        unsafe { (frame.part(ethernet::LEN), frame.load::<u16>(ethernet::ETHER_TYPE) == ethernet::IPV4) };
    let part = outer.part_at(if by_udp { wire::UDP_TUNNEL_LEN } else { 0 });
    if !part.has(LEN) {
        return Outcome::NotOurs as u32;
    }
    let own = own_mac(link(tables_header));
    // SAFETY: the length was checked above.
    let (from, (mut message, tag)) = unsafe { (ethernet::source(frame), LivenessMessage::read(part)) };
    if message.kind != PROBE && message.kind != TAKEOVER {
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
    let mut outcome = Outcome::ProbeAnswered;
    let answer_term =
        if message.kind == TAKEOVER { yield_vip(message.vip, message.term, from) } else { Some(message.term) };
    match answer_term {
        Some(term) => (message.kind, message.term) = (ALIVE, term),
        None => (message.kind, outcome) = (YIELDED, Outcome::VipYielded),
    }
    // SAFETY: the pointer refers to a valid map value.
    let agent_heartbeat = unsafe { (*tables_header).runtime.agent_heartbeat };
    message.silence = elapsed(now, (agent_heartbeat >> TICK_SHIFT) as u32);
    // SAFETY: the length was checked above.
    unsafe {
        message.write(part, message.tag(key, own, from));
        ethernet::set_addresses(frame, from, own);
    }
    outcome as u32
}

/// Rewrites a probe carried in a TCP segment to a VIP (see [`wire::PROBE_IN_SEGMENT`]) into a UDP probe, which
/// [`answer`] can handle. Returns whether the packet was such a probe.
#[inline(always)]
pub(crate) fn take_out_of_segment<H: Hook>(hook: H) -> bool {
    const MESSAGE: usize = ipv4::MIN_LEN + transport::TCP_LEN;
    let (frame, Some(tables)) = (hook.frame(), tables()) else { return false };
    if !frame.has(ethernet::LEN + MESSAGE + LEN) {
        return false;
    }
    // SAFETY: checked; the rest are map values.
    unsafe {
        let ip = frame.part(ethernet::LEN);
        if frame.load::<u16>(ethernet::ETHER_TYPE) != ethernet::IPV4
            || ip.load::<u8>(0) != 0x45
            || ip.load::<u8>(ipv4::PROTOCOL) != ip::TCP
            || ip.load::<u16>(ipv4::MIN_LEN + transport::URGENT_POINTER) != wire::PROBE_IN_SEGMENT
            || ip.load::<u8>(MESSAGE) != PROBE
        {
            return false;
        }
        let Some(peer) = find_peer(ethernet::source(frame)) else { return false };
        let (from, to) = ((*node(tables, (*peer).node)).addr, (*link(tables.cast())).v4);
        let port = (*tables).header.runtime.tunnel_port as u32;
        if !from.is_v4() || to.is_unspecified() || port == 0 {
            return false;
        }
        forward::write_udp_tunnel(ip, (from.as_v4(), to.as_v4()), port, LEN as u32, wire::PROTOCOL_LIVENESS);
        // What is left at the end is padding.
        for at in (0..LEN).step_by(8) {
            ip.store(wire::UDP_TUNNEL_LEN + at, ip.load::<u64>(MESSAGE + at));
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

/// Yields a VIP to a peer that claims it with a higher election term; the agent then rewrites the entry. Returns `None`
/// if the VIP is yielded, including for a repeated message. If this node's term is equal or higher, returns that term,
/// and this node remains the leader.
#[inline(always)]
fn yield_vip(addr: Addr, term: u64, to: Mac) -> Option<u64> {
    let (_, vip) = find_vip(addr)?;
    let vip: *mut VipEntry = vip.cast_mut();
    // SAFETY: the pointer refers to a valid map value. The agent rewrites leader and term when it receives the event.
    unsafe {
        if (*vip).leader_links == 0 {
            return None;
        }
        if (*vip).term >= term {
            return Some((*vip).term);
        }
        (*vip).leader_links = 0;
        (*vip).term = term;
    }
    if let Some(mut entry) = EVENTS.reserve::<Event>(0) {
        let kind = EventKind::Yielded as u32;
        entry.write(Event { kind, link: link_slot(), addr, mac: to.bytes(), _pad: 0 });
        entry.submit(0);
    }
    None
}
