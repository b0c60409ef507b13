//! Forwards a packet to another node, directly on the same L2 segment or through a tunnel.

use announcer_ebpf::{
    abi::{
        Addr, FragmentEntry, LinkEntry, NO_NODE, NODE_BY_DETOUR, NODE_BY_UDP, NODE_REMOTE, NodeEntry, Outcome,
        POLICY_TUNNEL_ALL_REQUESTS, POLICY_V6_IN_UDP, PacketRoute, Tables,
    },
    handover::wire,
    packet::{Frame, ethernet, ethernet::Mac, icmp::Error, ip, ipv4, ipv6},
};

use crate::{
    maps::FRAGMENTS,
    programs::{
        counters::now,
        hook::Hook,
        lookup::{is_by_udp, link_to, node, own_mac, tables, tables_header},
        packet_context::{FROM_CLIENT, Next, PacketContext},
        packet_pointer::PacketPointer,
    },
};

const FORWARDED: u8 = PacketRoute::Forwarded as u8;
const HANDED_OVER: u8 = PacketRoute::HandedOver as u8;

/// The encapsulation of a packet to another node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tunnel {
    None,
    Udp,
    IpInIp,
}

/// Sends the packet to the node that was selected.
#[inline(always)]
pub(crate) fn packet<H: Hook>(hook: H, packet: *mut PacketContext) -> Next {
    if packet.is_null() {
        return Outcome::DropMalformed as u32;
    }
    // SAFETY: callers pass a valid map value, and null was ruled out above.
    let packet = unsafe { &mut *packet };
    let route = packet.route;
    let Some(tables) = tables() else { return Outcome::DropNodeUnreachable as u32 };
    let node = node(tables, packet.to_node);
    let link = link_to(tables.cast(), node);
    let v6 = packet.is_v6();
    // SAFETY: the pointer refers to a valid map value.
    let flags = unsafe { (*node).flags };
    if !H::TC && flags & NODE_BY_DETOUR != 0 {
        return Outcome::LeftToTc as u32;
    }
    let by_udp = is_by_udp(flags, v6);
    let remote = flags & NODE_REMOTE != 0 || by_udp;
    let is_coalesced_handover = route != FORWARDED && hook.is_gro_packet();
    // The kernel can segment a packet that has left an IP-in-IP tunnel only in another such tunnel.
    let needs_ip_in_ip = is_coalesced_handover && packet.from_ip_in_ip != 0;
    let mut tunnel = if remote {
        if flags & NODE_BY_UDP == 0 || needs_ip_in_ip { Tunnel::IpInIp } else { Tunnel::Udp }
    } else if is_coalesced_handover {
        tunnel_to_neighbour(tables, node, packet)
    } else {
        Tunnel::None
    };
    if tunnel != Tunnel::None && packet.sender != NO_NODE && !hook.set_packet_type() {
        return Outcome::DropNodeUnreachable as u32;
    }
    let frame = hook.frame();
    if !frame.has(ethernet::LEN + packet.ip_min_len()) {
        return Outcome::DropMalformed as u32;
    }
    // SAFETY: both headers are there; the rest are map values.
    unsafe {
        let ip = frame.part(ethernet::LEN);
        let ttl: u8 = ip.load(if v6 { ipv6::HOP_LIMIT } else { ipv4::TTL });
        if ttl <= 1 {
            return Outcome::DropTtl as u32;
        }
        let len = packet.frame_len - ethernet::LEN as u32;
        if remote && len > tunnel_mtu(link, node) && !hook.is_gro_packet() {
            let is_fragmentable = if v6 { packet.fragment != ip::UNFRAGMENTED } else { !ipv4::has_dont_fragment(ip) };
            // A hypervisor firewall lets a datagram to a port of the Service through without the tunnel. It reassembles
            // fragments, and would miss a last one that is small enough for the tunnel.
            let may_bypass = by_udp
                && packet.existing_only == 0
                && packet.fragment == ip::UNFRAGMENTED
                && len <= u32::from((*link).mtu)
                && (*tables).header.runtime.policy & POLICY_TUNNEL_ALL_REQUESTS == 0;
            if !may_bypass || !is_fragmentable && may_send_error(packet) {
                if !H::TC && packet.origin != FROM_CLIENT && flags & NODE_BY_UDP == 0 {
                    // XDP cannot route the error as `transmit` does, so the error goes to the tunnel's router.
                    ethernet::set_addresses(frame, own_mac(link), Mac::new((*node).mac));
                }
                return reject_too_big(packet, tunnel_mtu(link, node), is_fragmentable);
            }
            tunnel = Tunnel::None;
        }
        if v6 {
            ip.store(ipv6::HOP_LIMIT, ttl - 1);
        } else {
            ipv4::decrement_ttl(ip, ttl);
        }
        let encoded = wire::encode_first_byte(ip.load(0), v6, packet.to_search);
        if packet.fragment == ip::FIRST_FRAGMENT {
            let entry = FragmentEntry {
                addr: Addr::default(),
                seen: now().unwrap_or_default(),
                route,
                search: packet.to_search,
                node: packet.to_node,
            };
            let _ = FRAGMENTS.insert(&packet.fragment_key(), &entry, 0);
        }
        if tunnel == Tunnel::None {
            address_to_neighbour(frame, link, node, route, encoded);
        } else {
            let ip_in_ip = if v6 { ip::IPV6_IN_IP } else { ip::IPV4_IN_IP };
            let handover = if route == HANDED_OVER { wire::PROTOCOL_HANDOVER } else { wire::PROTOCOL_NEW_FLOW };
            let protocol = if route == FORWARDED {
                ip_in_ip
            } else if !is_coalesced_handover {
                ip.store(0, encoded);
                handover
            } else if tunnel == Tunnel::Udp {
                wire::encode_coalesced(handover, encoded)
            } else {
                ip.store(0, wire::encode_in_version(handover, encoded));
                ip_in_ip
            };
            let is_encapsulated = if tunnel == Tunnel::Udp {
                encapsulate_in_udp(hook, len, link, node, protocol)
            } else {
                encapsulate_in_ip(hook, len, link, node, protocol)
            };
            // Segmentation needs the outer header's family, which a second encapsulation does not record.
            if !is_encapsulated || (is_coalesced_handover && !hook.set_packet_type()) {
                return Outcome::DropNodeUnreachable as u32;
            }
        }
        match route {
            FORWARDED if tunnel != Tunnel::None => Outcome::Tunnelled as u32,
            FORWARDED => Outcome::Forwarded as u32,
            HANDED_OVER => Outcome::HandoverForwarded as u32,
            _ => Outcome::HandoverNewFlow as u32,
        }
    }
}

/// Addresses a frame to a node on the same segment. A handover also gets its EtherType and its `encoded` first byte.
///
/// # Safety
/// `frame` must contain the Ethernet and IP headers, and the other pointers must refer to map values.
#[inline(always)]
unsafe fn address_to_neighbour(
    frame: PacketPointer,
    link: *const LinkEntry,
    node: *const NodeEntry,
    route: u8,
    encoded: u8,
) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        ethernet::set_addresses(frame, Mac::new((*node).mac), own_mac(link));
        if route != FORWARDED {
            let ether_type = if route == HANDED_OVER { wire::ETHER_TYPE_HANDOVER } else { wire::ETHER_TYPE_NEW_FLOW };
            frame.store(ethernet::ETHER_TYPE, ether_type);
            // The IPv4 header checksum stays correct for the original byte, which the receiver restores first.
            frame.store(ethernet::LEN, encoded);
        }
    }
}

/// Selects the tunnel for the handover of a coalesced packet to a node on the same segment; see [`wire`]. Without a
/// tunnel, the packet arrives only if it is never segmented.
///
/// UDP is preferred for a packet that has not arrived in IP-in-IP, because it keeps the inner header valid.
#[inline(always)]
fn tunnel_to_neighbour(tables: *const Tables, node: *const NodeEntry, packet: &PacketContext) -> Tunnel {
    const MAX_FRAME_LEN: u32 = u16::MAX as u32 + ethernet::LEN as u32 - wire::UDP_TUNNEL_LEN as u32;
    // SAFETY: the pointers refer to valid map values.
    let (addr, runtime) = unsafe { ((*node).addr, &(*tables).header.runtime) };
    let can_decapsulate = addr.is_v4() != packet.is_v6() || runtime.policy & POLICY_V6_IN_UDP != 0;
    // A routable address of a neighbour is in a subnet of this interface, so the tunnel has a source address too.
    if addr.is_unspecified() || addr.is_v6_link_local() || !can_decapsulate || packet.frame_len > MAX_FRAME_LEN {
        Tunnel::None
    } else if addr.is_v4() && runtime.tunnel_port != 0 && packet.from_ip_in_ip == 0 {
        Tunnel::Udp
    } else {
        Tunnel::IpInIp
    }
}

/// Returns the length of the headers that a tunnel to this node adds.
#[inline(always)]
pub(crate) fn outer_header_len(node: *const NodeEntry) -> u32 {
    // SAFETY: the pointer refers to a valid map value.
    let (flags, addr) = unsafe { ((*node).flags, (*node).addr) };
    if flags & NODE_BY_UDP != 0 {
        wire::UDP_TUNNEL_LEN as u32
    } else if addr.is_v4() {
        ipv4::MIN_LEN as u32
    } else {
        ipv6::LEN as u32
    }
}

/// Returns the maximum length in bytes of a packet in the tunnel to `node`, which leaves through `link`.
#[inline(always)]
pub(crate) fn tunnel_mtu(link: *const LinkEntry, node: *const NodeEntry) -> u32 {
    // SAFETY: the pointers refer to valid map values.
    let (link_mtu, path_mtu) = unsafe { ((*link).mtu, (*node).mtu) };
    u32::from(if path_mtu == 0 { link_mtu } else { path_mtu }).saturating_sub(outer_header_len(node))
}

/// Returns whether an ICMP error about the packet is allowed (RFC 1122 section 3.2.2, RFC 4443 section 2.4).
#[inline(always)]
fn may_send_error(packet: &PacketContext) -> bool {
    !packet.is_error() && packet.flow.client.is_unicast() && (packet.is_v6() || packet.fragment != ip::LATER_FRAGMENT)
}

/// Returns the slow path step that reports the tunnel's `mtu` to the packet's sender, or else a drop outcome.
///
/// The sender of an IPv6 fragment, or of an IPv4 packet without the Don't Fragment flag, relies on fragmentation and may
/// not retransmit. The error makes it send smaller fragments, from its next datagram on.
#[inline(always)]
fn reject_too_big(packet: &mut PacketContext, mtu: u32, is_fragmentable: bool) -> Next {
    if !may_send_error(packet) {
        return Outcome::DropTooBig as u32;
    }
    let outcome = if is_fragmentable { Outcome::RejectedFragmentable } else { Outcome::RejectedTooBig };
    packet.set_icmp_error(Error::too_big(packet.is_v6(), mtu), outcome)
}

/// Encapsulates a packet of `len` bytes for the tunnel to `node`. Returns false on failure.
#[inline(always)]
pub(crate) fn encapsulate<H: Hook>(
    hook: H,
    len: u32,
    link: *const LinkEntry,
    node: *const NodeEntry,
    protocol: u8,
) -> bool {
    // SAFETY: the pointer refers to a valid map value.
    if unsafe { (*node).flags } & NODE_BY_UDP != 0 {
        encapsulate_in_udp(hook, len, link, node, protocol)
    } else {
        encapsulate_in_ip(hook, len, link, node, protocol)
    }
}

/// Adds an outer IP header of the family of the node's address. Returns false on failure.
#[inline(always)]
fn encapsulate_in_ip<H: Hook>(hook: H, len: u32, link: *const LinkEntry, node: *const NodeEntry, protocol: u8) -> bool {
    // SAFETY: the pointers refer to valid map values.
    let (to, mac, v4, v6) = unsafe { ((*node).addr, (*node).mac, (*link).v4, (*link).v6) };
    let outer_v6 = !to.is_v4();
    let from = if outer_v6 { v6 } else { v4 };
    if from.is_unspecified() {
        return false;
    }
    let outer = if outer_v6 { ipv6::LEN } else { ipv4::MIN_LEN };
    // Two calls with constants, so that the verifier knows the size.
    let has_room =
        if outer_v6 { hook.adjust_room(ipv6::LEN as i32, true) } else { hook.adjust_room(ipv4::MIN_LEN as i32, false) };
    let frame = hook.frame();
    if !has_room || !frame.has(ethernet::LEN + outer) || !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return false;
    }
    // SAFETY: the length was checked above.
    unsafe {
        ethernet::set_addresses(frame, Mac::new(mac), own_mac(link));
        let ip = frame.part(ethernet::LEN);
        if outer_v6 {
            if !frame.has(ethernet::LEN + ipv6::LEN) {
                return false;
            }
            frame.store(ethernet::ETHER_TYPE, ethernet::IPV6);
            ipv6::write(ip, from, to, protocol, len);
            ip.store(ipv6::HOP_LIMIT, wire::TUNNEL_TTL);
        } else {
            frame.store(ethernet::ETHER_TYPE, ethernet::IPV4);
            ipv4::write(ip, from.as_v4(), to.as_v4(), (wire::TUNNEL_TTL, protocol), len);
        }
    }
    true
}

/// Encapsulates the packet in UDP for a node on the same L2 segment. The node must have an IPv4 address. Returns
/// false on failure.
#[inline(always)]
fn encapsulate_in_udp<H: Hook>(
    hook: H,
    len: u32,
    link: *const LinkEntry,
    node: *const NodeEntry,
    protocol: u8,
) -> bool {
    const LEN: usize = wire::UDP_TUNNEL_LEN;
    let Some(tables_header) = tables_header() else { return false };
    // SAFETY: the pointers refer to valid map values.
    let (port, from) = unsafe { ((*tables_header).runtime.tunnel_port as u32, (*link).v4) };
    if from.is_unspecified() || port == 0 || !hook.adjust_room(LEN as i32, false) {
        return false;
    }
    let frame = hook.frame();
    if !frame.has(ethernet::LEN + LEN) {
        return false;
    }
    // SAFETY: the length was checked above; the rest are map values.
    unsafe {
        ethernet::set_addresses(frame, Mac::new((*node).mac), own_mac(link));
        frame.store(ethernet::ETHER_TYPE, ethernet::IPV4);
        write_udp_tunnel(frame.part(ethernet::LEN), (from.as_v4(), (*node).addr.as_v4()), port, len, protocol);
    }
    true
}

/// Writes the UDP tunnel headers for a payload of `len` bytes. `addr` is (source, destination); `port` is used for both
/// ports.
///
/// # Safety
/// The frame slice must be at least [`wire::UDP_TUNNEL_LEN`] bytes long.
#[inline(always)]
pub(crate) unsafe fn write_udp_tunnel(ip: PacketPointer, addr: (u32, u32), port: u32, len: u32, protocol: u8) {
    let len = len + (wire::UDP_TUNNEL_LEN - ipv4::MIN_LEN) as u32;
    // SAFETY: guaranteed by the caller.
    unsafe {
        ipv4::write(ip, addr.0, addr.1, (wire::TUNNEL_TTL, ip::UDP), len);
        let udp = ip.part(ipv4::MIN_LEN);
        udp.store(0, port | port << 16);
        // No checksum, as is usual for tunnels: the packet has its own.
        udp.store(4, u32::from((len as u16).to_be()));
        udp.store(8, u32::from_ne_bytes([wire::TUNNEL_MARK, protocol, 0, 0]));
    }
}
