//! tc egress: changes the source of a pod's reply back to the VIP. The reply then goes straight to the client (DSR).
//!
//! Only helpers write to the packet here. They handle checksums that are completed later, by hardware or segmentation.
//! A direct write would also make the kernel copy every cloned packet that leaves, ours or not.

pub(super) mod icmp;
pub(super) mod known_reply;
pub(super) mod layer3;
mod outgoing;
pub(super) mod reply_by_leader;

use announcer_ebpf::{
    abi::{
        Addr, BOTH_WAYS, FRAGMENT_TIMEOUT_MS, FlowEntry, FlowTableKey, FragmentEntry, FragmentKey, NO_NODE, Outcome,
        ReplyKey, TAIL_CALL_KNOWN_REPLY, Ticks, elapsed, hash_addr, ticks_of_ms,
    },
    conntrack::{self, ReplyMatch, Segment},
    packet::{Frame, ethernet, ip, ipv4, ipv6, transport},
};
use aya_ebpf::{
    bindings::{__sk_buff, TC_ACT_REDIRECT, TC_ACT_SHOT, TC_ACT_UNSPEC},
    helpers::{bpf_check_mtu, bpf_skb_pull_data},
    programs::TcContext,
};

use super::{
    backend::{
        flow_table::{find, find_reply, request_key_of},
        known_flow::announcer_note_udp_reply,
        rewrite::{HeaderRewrite, rewrite_addr_with_helpers, rewrite_with_helpers},
    },
    capture,
    counters::{count, count_vip, now},
    hook::{DROPS, Hook, Tc},
    ingress,
    lookup::{has_egress_pods, link_of_flow, maybe_endpoint, tables, tables_header},
    next_hop,
    packet_pointer::PacketPointer,
};
use crate::maps::{FRAGMENTS, TAIL_CALLS};

const NOT_OURS: u32 = Outcome::ReplyNotOurs as u32;
const MALFORMED: u32 = Outcome::DropReplyMalformed as u32;

/// The result of translating an outgoing packet: an [`Outcome`], unless a [`Flag`] redefines the lower bits.
///
/// The verifier does not let a BPF global function return a struct, even with `repr(transparent)`. Such a function
/// returns the field instead, and its caller wraps it again.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(transparent)]
struct Translation(u32);

impl Translation {
    /// The fast path found the reply's flow entry, and no capture is running.
    const KNOWN: Self = Self(1 << 19);

    #[inline(always)]
    const fn has(self, flag: Flag) -> bool {
        self.0 & flag as u32 != 0
    }

    /// Returns the value that accompanies `flag`.
    #[inline(always)]
    const fn without(self, flag: Flag) -> u32 {
        self.0 & !(flag as u32)
    }
}

/// What remains to be done with a packet after its translation. A [`Translation`] has at most one flag.
#[derive(Clone, Copy)]
#[repr(u32)]
enum Flag {
    /// Redirect the packet to another interface. The value is the outcome.
    Redirected = 1 << 16,
    /// Send an ICMP "packet too big" error to the pod. The value is the tunnel MTU.
    TooBig = 1 << 17,
    /// Tunnel the translated reply to the leader. The value is the leader's node index.
    ByLeader = 1 << 18,
}

impl Flag {
    /// Combines the flag with its value, which must fit in 16 bits.
    #[inline(always)]
    const fn with(self, value: u32) -> Translation {
        Translation(self as u32 | value)
    }
}

/// Handles an outgoing packet. A packet that is not dropped continues to the next tc program.
#[inline(always)]
pub(crate) fn reply(context: &TcContext) -> i32 {
    let skb = context.skb.skb;
    let mut translated = translate(skb);
    if translated == Translation::KNOWN {
        // SAFETY: no live value needs to be dropped. The call returns only if the agent has not loaded the target
        // program yet.
        unsafe { TAIL_CALLS.tail_call(context, TAIL_CALL_KNOWN_REPLY) };
        translated = Translation(announcer_translate_reply(skb));
    }
    if translated.has(Flag::ByLeader) {
        translated = Translation(reply_by_leader::announcer_reply_by_leader(skb, translated.0 as u16));
    }
    if translated.has(Flag::TooBig) {
        if capture::is_on() {
            capture::announcer_submit_reply(skb, Outcome::RejectedTooBig as u32);
        }
        return reply_by_leader::send_too_big_to_pod(skb, translated.without(Flag::TooBig));
    }
    let outcome = translated.without(Flag::Redirected);
    let is_redirected = translated.has(Flag::Redirected);
    count(outcome);
    if outcome != NOT_OURS && capture::is_on() {
        capture::announcer_submit_reply(skb, outcome);
    }
    if DROPS >> (outcome & 63) & 1 != 0 {
        return TC_ACT_SHOT;
    }
    if is_redirected {
        return TC_ACT_REDIRECT;
    }
    let frame = PacketPointer::of_skb(skb);
    // Ends the chain of programs for a frame to another node: Cilium's host firewall drops unknown EtherTypes.
    // SAFETY: the length is checked before the header is read.
    if frame.has(ethernet::LEN) && ingress::is_between_nodes(unsafe { frame.load(ethernet::ETHER_TYPE) }) {
        Tc(skb).end_chain()
    } else {
        TC_ACT_UNSPEC
    }
}

/// Returns the linear part of the packet, pulling in data if it is shorter than `len` bytes.
#[inline(always)]
pub(crate) fn linear(skb: *mut __sk_buff, len: usize) -> Option<PacketPointer> {
    let frame = PacketPointer::of_skb(skb);
    if frame.has(len) {
        return Some(frame);
    }
    // SAFETY: the helper fails if the packet is shorter.
    if unsafe { bpf_skb_pull_data(skb, len as u32) } != 0 {
        return None;
    }
    let frame = PacketPointer::of_skb(skb);
    frame.has(len).then_some(frame)
}

#[inline(always)]
fn translate(skb: *mut __sk_buff) -> Translation {
    // SAFETY: the kernel passes a valid context.
    let protocol = unsafe { (*skb).protocol };
    if protocol == u32::from(ethernet::IPV4) {
        let Some(frame) = linear(skb, ethernet::LEN + ipv4::MIN_LEN) else { return Translation(NOT_OURS) };
        // SAFETY: the frame length was checked to cover the headers.
        let (source, protocol) = unsafe {
            let ip = frame.part(ethernet::LEN);
            (Addr::v4(ip.load(ipv4::SOURCE)), ip.load::<u8>(ipv4::PROTOCOL))
        };
        return dispatch::<false>(skb, source, protocol == ip::ICMP);
    }
    if protocol == u32::from(ethernet::IPV6) {
        let Some(frame) = linear(skb, ethernet::LEN + ipv6::LEN) else { return Translation(NOT_OURS) };
        // SAFETY: the frame length was checked to cover the headers.
        let (source, protocol) = unsafe {
            let ip = frame.part(ethernet::LEN);
            (ipv6::addr(ip, ipv6::SOURCE), ip.load::<u8>(ipv6::NEXT_HEADER))
        };
        return dispatch::<true>(skb, source, protocol == ip::ICMPV6);
    }
    Translation(NOT_OURS)
}

/// Dispatches an outgoing packet to the handler for pod replies or for ICMP errors. An ICMP error about a pod's flow
/// can come from the pod or from the node itself.
#[inline(always)]
fn dispatch<const V6: bool>(skb: *mut __sk_buff, source: Addr, icmp: bool) -> Translation {
    if icmp {
        return Translation(icmp::announcer_translate_icmp_error(skb));
    }
    let Some(tables) = tables() else { return Translation(NOT_OURS) };
    if !maybe_endpoint(tables.cast(), hash_addr(source)) {
        return Translation(NOT_OURS);
    }
    if known_reply::find::<V6>(skb, tables) != 0 {
        return Translation::KNOWN;
    }
    let opened = if has_egress_pods(tables.cast()) { outgoing::announcer_open_flow(skb) } else { outgoing::CONTINUE };
    Translation(if opened == outgoing::CONTINUE { announcer_translate_reply(skb) } else { opened })
}

/// The IP header of an outgoing packet, and its family.
pub(crate) struct Headers {
    pub(crate) ip: ip::Header,
    pub(crate) v6: bool,
}

/// Parses the IP header of an outgoing packet.
#[inline(always)]
pub(crate) fn headers(skb: *mut __sk_buff) -> Option<Headers> {
    let frame = linear(skb, ethernet::LEN + ipv4::MIN_LEN)?;
    // SAFETY: the kernel passes a valid context; the part is only read after `has`.
    let (v6, ip) = unsafe { ((*skb).protocol == u32::from(ethernet::IPV6), frame.part(ethernet::LEN)) };
    let len = Tc(skb).big_tcp_len();
    Some(Headers { ip: if v6 { ipv6::header_of(ip, len) } else { ipv4::header_of(ip, len) }?, v6 })
}

/// Translates the source of a pod's reply back to the VIP, on the egress slow path. Called for packets whose source may
/// be a local endpoint. Returns the field of a [`Translation`]. This is a BPF global function; see [`super::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_translate_reply(skb: *mut __sk_buff) -> u32 {
    let Some(Headers { ip: header, v6 }) = headers(skb) else { return NOT_OURS };
    let fragment_key = fragment_key(&header, v6);
    if header.fragment == ip::LATER_FRAGMENT {
        return later_fragment(skb, &fragment_key, v6);
    }
    let tcp = header.protocol == ip::TCP;
    if !tcp && header.protocol != ip::UDP {
        return NOT_OURS;
    }
    // The header may be truncated after the ports. That matters only if the flow is ours.
    let whole = l4_header(skb, header.header_len, transport::min_len(header.protocol));
    let Some(l4) = whole.or_else(|| l4_header(skb, header.header_len, transport::UDP_LEN)) else { return NOT_OURS };
    // SAFETY: `l4_header` has checked the length.
    let key = unsafe { reply_key(&header, l4) };
    let segment = parse_transport(&header, l4).map(|(_, segment)| segment);
    let Some(tables) = tables() else { return NOT_OURS };
    let Some(found) = find_reply(tables, &key) else { return NOT_OURS };
    // SAFETY: the pointer refers to a valid map value.
    let entry = unsafe { *found.entry };
    // A reply of a node-local proxy stays untranslated, so it matches again on the parent of a VLAN interface.
    // SAFETY: the context is valid.
    if header.source == entry.vip && unsafe { (*skb).vlan_present } != 0 {
        return NOT_OURS;
    }
    let drop_malformed = || {
        count_vip(u32::from(entry.vip_index), |counters| counters.dropped += 1);
        MALFORMED
    };
    let Some(segment) = segment else { return drop_malformed() };
    match conntrack::match_reply(&entry, segment) {
        ReplyMatch::SameFlow => {}
        ReplyMatch::Superseded => {
            found.remove(&table_key(&key, found.direction));
            return NOT_OURS;
        }
        ReplyMatch::OtherConnection => {
            let of_requests = if found.direction == BOTH_WAYS {
                Some(found)
            } else {
                find(&request_key_of(&table_key(&key, found.direction), found.entry))
            };
            if let Some(found) = of_requests {
                // SAFETY: the pointer refers to a valid map value.
                conntrack::note_port_taken(unsafe { &mut *found.entry });
            }
            return NOT_OURS;
        }
    }
    let Some(now) = now() else { return Outcome::Expired as u32 };
    if capture::is_on() {
        capture::note_reply(&key, &entry);
    }
    if !tcp && found.half_open != 0 && found.direction == BOTH_WAYS {
        announcer_note_udp_reply(key.client.high, key.client.low, key.client_port.into(), now);
    } else if conntrack::reply_needs_update(&entry, segment, now) {
        let (flags, numbers) = (u32::from(segment.flags), u64::from(segment.sequence) << 32 | u64::from(segment.ack));
        update_entry(found.entry, flags, now, numbers);
        if found.direction != BOTH_WAYS
            && let Some(other) = find(&request_key_of(&table_key(&key, found.direction), found.entry))
        {
            update_entry(other.entry, flags, now, numbers);
        }
    }
    let mut leader = reply_by_leader::leader_of(tables, &entry, v6);
    if leader != NO_NODE && !Tc(skb).is_gro_packet() {
        let max_len = reply_by_leader::max_len(tables, leader);
        if header.total_len > max_len {
            if tcp || !reply_by_leader::may_bypass(tables, &entry) {
                count_vip(u32::from(entry.vip_index), |counters| counters.dropped += 1);
                hide_later_fragments(&header, &fragment_key, entry.vip, now);
                return Flag::TooBig.with(max_len).0;
            }
            leader = NO_NODE;
        }
    }
    if header.fragment == ip::FIRST_FRAGMENT {
        // Later fragments take the same path.
        let link = if entry.leader == NO_NODE { entry.link } else { 0 };
        let first = FragmentEntry::of_reply(entry.vip, now, link, leader);
        let _ = FRAGMENTS.insert(&fragment_key, &first, 0);
    }
    let change = HeaderRewrite {
        l4_offset: ethernet::LEN as u32 + header.header_len,
        v6,
        protocol: header.protocol,
        addr_offset: if v6 { ipv6::SOURCE } else { ipv4::SOURCE } as u32,
        addr: (header.source, entry.vip),
        ports: (
            u32::from(key.pod_port) | u32::from(key.client_port) << 16,
            u32::from(entry.port) | u32::from(entry.client_port) << 16,
        ),
    };
    if !rewrite_with_helpers(skb, &change) {
        return drop_malformed();
    }
    // SAFETY: the context is valid.
    let (bytes, segments) = unsafe { ((*skb).len, (*skb).gso_segs) };
    count_vip(u32::from(entry.vip_index), |counters| {
        counters.replied_packets += u64::from(if segments == 0 { 1 } else { segments });
        counters.replied_bytes += u64::from(bytes);
    });
    if leader != NO_NODE {
        Flag::ByLeader.with(leader.into()).0
    } else if entry.leader == NO_NODE && header.source != entry.vip {
        // An untranslated reply is never redirected: on a lower device of the other interface, it would loop.
        return_by_link(skb, u32::from(entry.link), u32::from(v6))
    } else {
        Outcome::ReplyTranslated as u32
    }
}

/// If a dropped packet is a first fragment, makes the later ones leave with `vip` instead of the pod's IP.
#[inline(always)]
fn hide_later_fragments(header: &ip::Header, key: &FragmentKey, vip: Addr, now: Ticks) {
    if header.fragment == ip::FIRST_FRAGMENT {
        let first = FragmentEntry::of_reply(vip, now, 0, NO_NODE);
        let _ = FRAGMENTS.insert(key, first, 0);
    }
}

/// Builds the key that all fragments of an outgoing packet share.
#[inline(always)]
fn fragment_key(header: &ip::Header, v6: bool) -> FragmentKey {
    FragmentKey {
        source: header.source,
        destination: header.destination,
        id: header.id,
        protocol: if v6 { 0 } else { header.protocol },
        handover: 0,
        sender: 0,
    }
}

/// Reads the TCP or UDP header at `l4`. Returns `None` for another protocol, or if the header is truncated.
#[inline(always)]
fn parse_transport(header: &ip::Header, l4: PacketPointer) -> Option<(ReplyKey, Segment)> {
    // SAFETY: each header's length is checked before it is read.
    unsafe {
        if header.protocol == ip::TCP && l4.has(transport::TCP_LEN) {
            let numbers = u64::from_be(l4.load(transport::SEQUENCE));
            let segment = Segment::tcp(l4.load(transport::TCP_FLAGS), (numbers >> 32) as u32, numbers as u32);
            Some((reply_key(header, l4), segment))
        } else if header.protocol == ip::UDP && l4.has(transport::UDP_LEN) {
            Some((reply_key(header, l4), Segment::DATAGRAM))
        } else {
            None
        }
    }
}

/// Builds the flow lookup key for a pod's reply.
///
/// # Safety
/// `l4` must contain at least the source and destination ports.
#[inline(always)]
pub(crate) unsafe fn reply_key(header: &ip::Header, l4: PacketPointer) -> ReplyKey {
    // SAFETY: guaranteed by the caller.
    let (pod_port, client_port) = unsafe { (l4.load(transport::SOURCE_PORT), l4.load(transport::DESTINATION_PORT)) };
    ReplyKey { pod: header.source, client: header.destination, pod_port, client_port, protocol: header.protocol }
}

/// Sends a translated reply to the gateway of the interface on which the flow's requests arrive, because a router may
/// drop asymmetric traffic.
///
/// `link` identifies that interface; see [`FlowEntry::link`]. Returns the outcome, with [`Flag::Redirected`] if the
/// reply was redirected instead of following the node's routing table.
#[inline(never)]
fn return_by_link(skb: *mut __sk_buff, link: u32, v6: u32) -> u32 {
    const BY_ROUTE: u32 = Outcome::ReplyTranslated as u32;
    let Some(tables_header) = tables_header() else { return BY_ROUTE };
    if link == 0 {
        return BY_ROUTE;
    }
    let link = link_of_flow(tables_header, link as u16);
    // SAFETY: map values; the kernel passes a valid context.
    let (index, gateway, own_index) =
        unsafe { ((*link).ifindex, if v6 != 0 { (*link).gateway_v6 } else { (*link).gateway_v4 }, (*skb).ifindex) };
    if index == 0 || index == own_index {
        return BY_ROUTE;
    }
    if gateway.is_unspecified() {
        return Outcome::ReplyByOtherLink as u32;
    }
    let mut mtu = 0_u32;
    // SAFETY: the helper writes only what is passed.
    let fits = unsafe { bpf_check_mtu(skb.cast(), index, &raw mut mtu, 0, 0) } == 0;
    if fits && next_hop::via(index, gateway) == TC_ACT_REDIRECT { Flag::Redirected.with(BY_ROUTE).0 } else { BY_ROUTE }
}

/// Changes the source address of a non-initial fragment of a pod's reply to the VIP. Returns the field of a
/// [`Translation`].
#[inline(always)]
fn later_fragment(skb: *mut __sk_buff, fragment_key: &FragmentKey, v6: bool) -> u32 {
    let Some(first) = FRAGMENTS.get_ptr(fragment_key) else { return NOT_OURS };
    let Some(now) = now() else { return Outcome::Expired as u32 };
    // SAFETY: the pointer refers to a valid map value.
    let (vip, seen, link, leader) =
        unsafe { ((*first).addr, (*first).seen, u32::from((*first).reply_link()), (*first).node) };
    // Identifications are reused: this fragment may belong to a packet that has nothing to do with a VIP.
    if elapsed(now, seen) > ticks_of_ms(FRAGMENT_TIMEOUT_MS) {
        return NOT_OURS;
    }
    let at = if v6 { ipv6::SOURCE } else { ipv4::SOURCE } as u32;
    if !rewrite_addr_with_helpers(skb, ethernet::LEN as u32, v6, at, (fragment_key.source, vip)) {
        MALFORMED
    } else if leader != NO_NODE {
        Flag::ByLeader.with(leader.into()).0
    } else {
        return_by_link(skb, link, u32::from(v6))
    }
}

/// Returns the part of the packet that starts at the L4 header, or `None` if it is shorter than `min_len` bytes.
#[inline(always)]
pub(crate) fn l4_header(skb: *mut __sk_buff, ip_len: u32, min_len: usize) -> Option<PacketPointer> {
    // SAFETY: the part is only read after `has`.
    let l4 = unsafe { PacketPointer::of_skb(skb).part(ethernet::LEN) }.part_at(ip_len as usize);
    if l4.has(min_len) {
        return Some(l4);
    }
    // SAFETY: the context is valid, and the helper fails if the packet is shorter.
    if unsafe { bpf_skb_pull_data(skb, ethernet::LEN as u32 + ip_len + min_len as u32) } != 0 {
        return None;
    }
    // SAFETY: the part is only read after `has`.
    let l4 = unsafe { PacketPointer::of_skb(skb).part(ethernet::LEN) }.part_at(ip_len as usize);
    l4.has(min_len).then_some(l4)
}

/// Returns the flow table key for a reply whose flow entry has the given `direction`.
#[inline(always)]
fn table_key(reply: &ReplyKey, direction: u8) -> FlowTableKey {
    if direction == BOTH_WAYS {
        FlowTableKey::of_port(reply.client, reply.client_port, reply.protocol)
    } else {
        FlowTableKey::of_reply(reply)
    }
}

/// Updates a flow entry's flags and timestamp for a reply from the pod. `tcp_flags` is 0 for UDP. `numbers` holds the
/// TCP sequence number in its upper 32 bits and the acknowledgement number in its lower 32 bits.
#[inline(never)]
fn update_entry(entry: *mut FlowEntry, tcp_flags: u32, now: u32, numbers: u64) -> u32 {
    let (sequence, ack) = ((numbers >> 32) as u32, numbers as u32);
    let segment = Segment { is_tcp: tcp_flags != 0, flags: tcp_flags as u8, sequence, ack };
    // SAFETY: a map value. If two CPUs update its state at once, a closed flow may only be kept longer.
    let _ = conntrack::on_reply(unsafe { &mut *entry }, false, segment, now);
    0
}
