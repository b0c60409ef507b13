//! Forwards a packet to another node, directly on the same L2 segment or through a tunnel.

use announcer_ebpf::{
    abi::{
        Addr, FragmentEntry, LinkEntry, NO_NODE, NODE_BY_DETOUR, NODE_BY_UDP, NODE_REMOTE, NodeEntry, Outcome,
        POLICY_TUNNEL_ALL_REQUESTS, POLICY_V6_IN_UDP, PacketRoute,
    },
    handover::wire,
    packet::{Frame, ethernet, ethernet::Mac, icmp::Error, ip, ipv4},
};

use crate::{
    kernel::{PacketPointer, Shared, Tables, global_function},
    maps::FRAGMENTS,
    programs::{
        counters::now,
        encapsulation::{encapsulate_in_ip, encapsulate_in_udp, tunnel_mtu},
        hook::Hook,
        lookup::{is_by_udp, link_to, node, own_mac, tables},
        packet_context::{Origin, PacketContext},
    },
    results::Next,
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

global_function!(
    /// Sends the packet to the node that was selected.
    pub(crate) fn forward<H: Hook>(hook: H, packet: &mut PacketContext) -> Next {
        let route = packet.route;
        let Some(tables) = tables() else { return Outcome::DropNodeUnreachable.into() };
        let node = node(tables, packet.to_node);
        let link = link_to(tables, node);
        let v6 = packet.is_v6;
        let flags = node.flags;
        if !H::TC && flags & NODE_BY_DETOUR != 0 {
            return Outcome::LeftToTc.into();
        }
        let by_udp = is_by_udp(flags, v6);
        let remote = flags & NODE_REMOTE != 0 || by_udp;
        let is_coalesced_handover = route != FORWARDED && hook.is_gro_packet();
        // The kernel can segment a packet that has left an IP-in-IP tunnel only in another such tunnel.
        let needs_ip_in_ip = is_coalesced_handover && packet.is_from_ip_in_ip;
        let mut tunnel = if remote {
            if flags & NODE_BY_UDP == 0 || needs_ip_in_ip { Tunnel::IpInIp } else { Tunnel::Udp }
        } else if is_coalesced_handover {
            tunnel_to_neighbour(tables, node, packet)
        } else {
            Tunnel::None
        };
        if tunnel != Tunnel::None && packet.sender != NO_NODE && !hook.set_packet_type() {
            return Outcome::DropNodeUnreachable.into();
        }
        let frame = hook.frame();
        if !frame.has(ethernet::LEN + packet.ip_min_len()) {
            return Outcome::DropMalformed.into();
        }
        let ip = frame.part(ethernet::LEN);
        let ttl = ip.load(ip::ttl_field(v6));
        if ttl <= 1 {
            return Outcome::DropTtl.into();
        }
        let len = packet.frame_len - ethernet::LEN as u32;
        if remote && len > tunnel_mtu(link, node) && !hook.is_gro_packet() {
            let is_fragmentable = if v6 { packet.fragment != ip::UNFRAGMENTED } else { !ipv4::has_dont_fragment(ip) };
            // A hypervisor firewall lets a datagram to a port of the Service through without the tunnel. It reassembles
            // fragments, and would miss a last one that is small enough for the tunnel.
            let may_bypass = by_udp
                && !packet.is_existing_only
                && packet.fragment == ip::UNFRAGMENTED
                && len <= u32::from(link.mtu)
                && tables.runtime().policy & POLICY_TUNNEL_ALL_REQUESTS == 0;
            if !may_bypass || !is_fragmentable && may_send_error(packet) {
                if !H::TC && packet.origin != Origin::Client && flags & NODE_BY_UDP == 0 {
                    // XDP cannot route the error as `transmit` does, so the error goes to the tunnel's router.
                    ethernet::set_addresses(frame, own_mac(link), Mac::new(node.mac));
                }
                return reject_too_big(packet, tunnel_mtu(link, node), is_fragmentable);
            }
            tunnel = Tunnel::None;
        }
        ip::decrement_ttl(ip, v6, ttl);
        let encoded = wire::encode_first_byte(ip.load(ip::FIRST_BYTE), v6, packet.to_search);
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
                ip.store(ip::FIRST_BYTE, encoded);
                handover
            } else if tunnel == Tunnel::Udp {
                wire::encode_coalesced(handover, encoded)
            } else {
                ip.store(ip::FIRST_BYTE, wire::encode_in_version(handover, encoded));
                ip_in_ip
            };
            let is_encapsulated = if tunnel == Tunnel::Udp {
                encapsulate_in_udp(hook, len, link, node, protocol)
            } else {
                encapsulate_in_ip(hook, len, link, node, protocol)
            };
            // Segmentation needs the outer header's family, which a second encapsulation does not record.
            if !is_encapsulated || (is_coalesced_handover && !hook.set_packet_type()) {
                return Outcome::DropNodeUnreachable.into();
            }
        }
        match route {
            FORWARDED if tunnel != Tunnel::None => Outcome::Tunnelled.into(),
            FORWARDED => Outcome::Forwarded.into(),
            HANDED_OVER => Outcome::HandoverForwarded.into(),
            _ => Outcome::HandoverNewFlow.into(),
        }
    }
);

/// Addresses a frame to a node on the same segment. A handover also gets its EtherType and its `encoded` first byte.
#[inline(always)]
fn address_to_neighbour(
    frame: PacketPointer,
    link: Shared<LinkEntry>,
    node: Shared<NodeEntry>,
    route: u8,
    encoded: u8,
) {
    ethernet::set_addresses(frame, Mac::new(node.mac), own_mac(link));
    if route != FORWARDED {
        let ether_type = if route == HANDED_OVER { wire::ETHER_TYPE_HANDOVER } else { wire::ETHER_TYPE_NEW_FLOW };
        frame.store(ethernet::ETHER_TYPE, ether_type);
        // The IPv4 header checksum stays correct for the original byte, which the receiver restores first.
        frame.part(ethernet::LEN).store(ip::FIRST_BYTE, encoded);
    }
}

/// Selects the tunnel for the handover of a coalesced packet to a node on the same segment; see [`wire`]. Without a
/// tunnel, the packet arrives only if it is never segmented.
///
/// UDP is preferred for a packet that has not arrived in IP-in-IP, because it keeps the inner header valid.
#[inline(always)]
fn tunnel_to_neighbour(tables: Tables, node: Shared<NodeEntry>, packet: &PacketContext) -> Tunnel {
    const MAX_FRAME_LEN: u32 = u16::MAX as u32 + ethernet::LEN as u32 - wire::UDP_TUNNEL_LEN as u32;
    let (addr, runtime) = (node.addr, tables.runtime());
    let can_decapsulate = addr.is_v4() != packet.is_v6 || runtime.policy & POLICY_V6_IN_UDP != 0;
    // A routable address of a neighbour is in a subnet of this interface, so the tunnel has a source address too.
    if addr.is_unspecified() || addr.is_v6_link_local() || !can_decapsulate || packet.frame_len > MAX_FRAME_LEN {
        Tunnel::None
    } else if addr.is_v4() && runtime.tunnel_port != 0 && !packet.is_from_ip_in_ip {
        Tunnel::Udp
    } else {
        Tunnel::IpInIp
    }
}

/// Returns whether an ICMP error about the packet is allowed (RFC 1122 section 3.2.2, RFC 4443 section 2.4).
#[inline(always)]
fn may_send_error(packet: &PacketContext) -> bool {
    !packet.is_error() && packet.flow.client.is_unicast() && (packet.is_v6 || packet.fragment != ip::LATER_FRAGMENT)
}

/// Returns the slow path step that reports the tunnel's `mtu` to the packet's sender, or else a drop outcome.
///
/// The sender of an IPv6 fragment, or of an IPv4 packet without the Don't Fragment flag, relies on fragmentation and
/// may not retransmit. The error makes it send smaller fragments, from its next datagram on.
#[inline(always)]
fn reject_too_big(packet: &mut PacketContext, mtu: u32, is_fragmentable: bool) -> Next {
    if !may_send_error(packet) {
        return Outcome::DropTooBig.into();
    }
    let outcome = if is_fragmentable { Outcome::RejectedFragmentable } else { Outcome::RejectedTooBig };
    packet.set_icmp_error(Error::too_big(packet.is_v6, mtu), outcome)
}
