//! Address translation: DNAT from the VIP to a pod.

use announcer_ebpf::{
    abi::{FragmentEntry, NO_NODE, Outcome, POLICY_BY_UDP, POLICY_REPLY_BY_LEADER, PacketRoute},
    checksum::ChecksumDelta,
    handover::wire,
    packet::{
        Field, Frame, ethernet, icmp, ip, ipv4, ipv6,
        transport::{self, Target},
    },
};

use crate::{
    kernel::{Tables, global_function},
    maps::FRAGMENTS,
    programs::{
        encapsulation::outer_header_len,
        hook::Hook,
        lookup::{link, node, tables},
        packet_context::PacketContext,
    },
};

global_function!(
    /// Delivers a packet to the selected pod and returns the outcome.
    pub(crate) fn deliver<H: Hook>(hook: H, packet: &PacketContext) -> Outcome {
        let Some(tables) = tables() else { return Outcome::DropMalformed };
        let pod = tables.endpoint(packet.endpoint);
        let to = Target { addr: pod.addr, port: pod.target_port(packet.flow.port), client_port: packet.client_port };
        if packet.is_error() {
            return if rewrite_icmp_error(hook, packet, to) { Outcome::DeliveredError } else { Outcome::DropMalformed };
        }
        if packet.fragment == ip::FIRST_FRAGMENT {
            let entry = FragmentEntry {
                addr: to.addr,
                seen: packet.now,
                route: PacketRoute::Local as u8,
                search: 0,
                node: NO_NODE,
            };
            // If this fails, the later fragments are dropped and counted, and the client retransmits the packet.
            let _ = FRAGMENTS.insert(&packet.fragment_key(), &entry, 0);
        }
        if !hook.rewrite_target(packet, to) {
            return Outcome::DropMalformed;
        }
        // Another node may lead later, and replies then go through it.
        let by_udp = tables.runtime().policy & POLICY_BY_UDP != 0;
        if packet.tcp_flags & transport::SYN != 0 && (packet.leader != NO_NODE || by_udp) {
            clamp_mss(hook, packet, tables);
        }
        packet.outcome
    }
);

/// Clamps the MSS in the client's SYN or SYN-ACK, so that the pod's replies fit in the tunnel to the leader. The MSS
/// option is recognised only as the first TCP option.
#[inline(always)]
fn clamp_mss<H: Hook>(hook: H, packet: &PacketContext, tables: Tables) {
    const KIND_AND_LEN: Field<u16> = Field::at(transport::TCP_LEN);
    const MSS: Field<u16> = Field::at(transport::TCP_LEN + 2);
    let (policy, mtu) = (tables.runtime().policy, link(tables).mtu);
    if policy & (POLICY_REPLY_BY_LEADER | POLICY_BY_UDP) == 0 {
        return;
    }
    let by_udp = policy & POLICY_BY_UDP != 0;
    let l4 = hook.frame().part(ethernet::LEN).part_at(packet.l4_offset as usize);
    if !l4.has(MSS.offset + 2) {
        return;
    }
    let (kind, size) = (l4.load(KIND_AND_LEN), l4.load(MSS));
    let tunnel_header =
        if by_udp { wire::UDP_TUNNEL_LEN as u32 } else { outer_header_len(node(tables, packet.leader)) };
    let max_mss = u32::from(mtu).saturating_sub(tunnel_header + packet.ip_min_len() as u32 + transport::TCP_LEN as u32);
    if kind == transport::MSS_OPTION && u32::from(u16::from_be(size)) > max_mss {
        // If this fails the connection still works, except for full-size segments.
        hook.rewrite_tcp_word(packet, MSS, size, (max_mss as u16).to_be());
    }
}

/// Translates an ICMP error for delivery to a pod, rewriting the quoted packet's source to the pod. ICMP checksums are
/// never offloaded, so direct packet writes are also safe in tc.
#[inline(always)]
fn rewrite_icmp_error<H: Hook>(hook: H, packet: &PacketContext, to: Target) -> bool {
    let frame = hook.frame();
    let v6 = packet.is_v6;
    if !frame.has(ethernet::LEN + packet.ip_min_len()) {
        return false;
    }
    let ip = frame.part(ethernet::LEN);
    let (icmp, quoted, l4) = (
        ip.part_at(packet.l4_offset as usize),
        ip.part_at(packet.quoted_ip_offset as usize),
        ip.part_at(packet.quoted_l4_offset as usize),
    );
    if !icmp.has(icmp::LEN) || !l4.has(transport::PORTS_LEN) {
        return false;
    }
    let old = l4.load(transport::PORTS);
    let new = transport::ports(to.port, to.client_port);
    l4.store(transport::PORTS, new);
    let mut change = ChecksumDelta::word32(old, new);
    let outer = transport::set_destination(ip, v6, to.addr);
    if v6 {
        if !quoted.has(ipv6::LEN) {
            return false;
        }
        // The address is covered twice: by the pseudo header and in the quoted packet.
        let inner = ChecksumDelta::addr(quoted.load(ipv6::SOURCE), to.addr);
        quoted.store(ipv6::SOURCE, to.addr);
        change = change.and(outer).and(inner);
    } else {
        if !quoted.has(ipv4::MIN_LEN) {
            return false;
        }
        // The quoted IPv4 header's checksum cancels out the change of the address.
        let inner = ChecksumDelta::word32(quoted.load(ipv4::SOURCE), to.addr.as_v4());
        quoted.store(ipv4::SOURCE, to.addr.as_v4());
        quoted.store(ipv4::CHECKSUM, inner.apply(quoted.load(ipv4::CHECKSUM)));
    }
    icmp.store(icmp::CHECKSUM, change.apply(icmp.load(icmp::CHECKSUM)));
    true
}
