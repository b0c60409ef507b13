//! Adds the headers of a tunnel to another node: IP-in-IP, or UDP.

use announcer_ebpf::{
    abi::{LinkEntry, NODE_BY_UDP, NodeEntry},
    handover::wire,
    packet::{Frame, ethernet, ethernet::Mac, ip, ipv4, ipv6},
};

use super::{
    hook::Hook,
    lookup::{own_mac, tables},
};
use crate::kernel::{PacketPointer, Shared};

/// Returns the length of the headers that a tunnel to this node adds.
#[inline(always)]
pub(super) fn outer_header_len(node: Shared<NodeEntry>) -> u32 {
    let (flags, addr) = (node.flags, node.addr);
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
pub(super) fn tunnel_mtu(link: Shared<LinkEntry>, node: Shared<NodeEntry>) -> u32 {
    let (link_mtu, path_mtu) = (link.mtu, node.mtu);
    u32::from(if path_mtu == 0 { link_mtu } else { path_mtu }).saturating_sub(outer_header_len(node))
}

/// Encapsulates a packet of `len` bytes for the tunnel to `node`. Returns false on failure.
#[inline(always)]
pub(super) fn encapsulate<H: Hook>(
    hook: H,
    len: u32,
    link: Shared<LinkEntry>,
    node: Shared<NodeEntry>,
    protocol: u8,
) -> bool {
    if node.flags & NODE_BY_UDP != 0 {
        encapsulate_in_udp(hook, len, link, node, protocol)
    } else {
        encapsulate_in_ip(hook, len, link, node, protocol)
    }
}

/// Adds an outer IP header of the family of the node's address. Returns false on failure.
#[inline(always)]
pub(super) fn encapsulate_in_ip<H: Hook>(
    hook: H,
    len: u32,
    link: Shared<LinkEntry>,
    node: Shared<NodeEntry>,
    protocol: u8,
) -> bool {
    let (to, mac, v4, v6) = (node.addr, node.mac, link.v4, link.v6);
    let outer_v6 = !to.is_v4();
    let from = if outer_v6 { v6 } else { v4 };
    if from.is_unspecified() {
        return false;
    }
    let outer = ip::min_len(outer_v6);
    // Two calls with constants, so that the verifier knows the size.
    let has_room =
        if outer_v6 { hook.adjust_room(ipv6::LEN as i32, true) } else { hook.adjust_room(ipv4::MIN_LEN as i32, false) };
    let frame = hook.frame();
    if !has_room || !frame.has(ethernet::LEN + outer) || !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return false;
    }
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
    true
}

/// Encapsulates the packet in UDP for a node on the same L2 segment. The node must have an IPv4 address. Returns
/// false on failure.
#[inline(always)]
pub(super) fn encapsulate_in_udp<H: Hook>(
    hook: H,
    len: u32,
    link: Shared<LinkEntry>,
    node: Shared<NodeEntry>,
    protocol: u8,
) -> bool {
    const LEN: usize = wire::UDP_TUNNEL_LEN;
    let Some(tables) = tables() else { return false };
    let (port, from) = (tables.runtime().tunnel_port as u32, link.v4);
    if from.is_unspecified() || port == 0 || !hook.adjust_room(LEN as i32, false) {
        return false;
    }
    let frame = hook.frame();
    if !frame.has(ethernet::LEN + LEN) {
        return false;
    }
    ethernet::set_addresses(frame, Mac::new(node.mac), own_mac(link));
    frame.store(ethernet::ETHER_TYPE, ethernet::IPV4);
    write_udp_tunnel(frame.part(ethernet::LEN), from.as_v4(), node.addr.as_v4(), port, len, protocol);
    true
}

/// Writes the UDP tunnel headers for a payload of `len` bytes. `port` is used for both ports.
#[inline(always)]
pub(super) fn write_udp_tunnel(ip: PacketPointer, source: u32, destination: u32, port: u32, len: u32, protocol: u8) {
    let len = len + (wire::UDP_TUNNEL_LEN - ipv4::MIN_LEN) as u32;
    ipv4::write(ip, source, destination, (wire::TUNNEL_TTL, ip::UDP), len);
    let udp = ip.part(ipv4::MIN_LEN);
    udp.write(0, port | port << 16);
    // No checksum, as is usual for tunnels: the packet has its own.
    udp.write(4, u32::from((len as u16).to_be()));
    udp.write(8, u32::from_ne_bytes([wire::TUNNEL_MARK, protocol, 0, 0]));
}
