//! Address translation: DNAT from the VIP to a pod, and the reverse for replies.

use announcer_ebpf::{
    abi::{Addr, FragmentEntry, NO_NODE, Outcome, POLICY_BY_UDP, POLICY_REPLY_BY_LEADER, PacketRoute, Tables},
    checksum::ChecksumDelta,
    handover::wire,
    packet::{
        Frame, ethernet, icmp, ip, ipv4, ipv6,
        transport::{self, Target},
    },
};
use aya_ebpf::{
    bindings::{
        __sk_buff, BPF_F_ADJ_ROOM_DECAP_L3_IPV4, BPF_F_ADJ_ROOM_DECAP_L3_IPV6, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4,
        BPF_F_ADJ_ROOM_ENCAP_L3_IPV6, BPF_F_ADJ_ROOM_ENCAP_L4_UDP, BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR,
        BPF_F_RECOMPUTE_CSUM,
    },
    helpers::{bpf_csum_update, bpf_l3_csum_replace, bpf_l4_csum_replace, bpf_skb_store_bytes},
};

use crate::{
    maps::FRAGMENTS,
    programs::{
        hook::Hook,
        ingress::forward,
        lookup::{endpoint, link, node, tables},
        packet_context::PacketContext,
        packet_pointer::PacketPointer,
    },
};

/// Delivers a packet to the selected pod and returns the outcome.
#[inline(always)]
pub(crate) fn deliver<H: Hook>(hook: H, packet: *const PacketContext) -> u32 {
    const MALFORMED: u32 = Outcome::DropMalformed as u32;
    if packet.is_null() {
        return MALFORMED;
    }
    // SAFETY: callers pass a valid map value, and null was ruled out above.
    let packet = unsafe { &*packet };
    let Some(tables) = tables() else { return MALFORMED };
    // SAFETY: the pointer refers to a valid map value.
    let pod = unsafe { &*endpoint(tables, packet.endpoint) };
    let to = Target { addr: pod.addr, port: pod.target_port(packet.flow.port), client_port: packet.client_port };
    if packet.is_error() {
        return if rewrite_icmp_error(hook, packet, to) { Outcome::DeliveredError as u32 } else { MALFORMED };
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
        return MALFORMED;
    }
    // Another node may lead later, and replies then go through it.
    // SAFETY: the pointer refers to a valid map value.
    let by_udp = unsafe { (*tables).header.runtime.policy } & POLICY_BY_UDP != 0;
    if packet.tcp_flags & transport::SYN != 0 && (packet.leader != NO_NODE || by_udp) {
        clamp_mss(hook, packet, tables);
    }
    u32::from(packet.outcome)
}

/// Clamps the MSS in the client's SYN or SYN-ACK, so that the pod's replies fit in the tunnel to the leader. The MSS
/// option is recognised only as the first TCP option.
#[inline(always)]
fn clamp_mss<H: Hook>(hook: H, packet: &PacketContext, tables: *const Tables) {
    // SAFETY: the pointers refer to valid map values.
    let (policy, mtu) = unsafe { ((*tables).header.runtime.policy, (*link(tables.cast())).mtu) };
    if policy & (POLICY_REPLY_BY_LEADER | POLICY_BY_UDP) == 0 {
        return;
    }
    let by_udp = policy & POLICY_BY_UDP != 0;
    const MSS: usize = transport::TCP_LEN;
    // SAFETY: the part is only read after `has`.
    let l4 = unsafe { hook.frame().part(ethernet::LEN) }.part_at(packet.l4_offset as usize);
    if !l4.has(MSS + 4) {
        return;
    }
    // SAFETY: the length was checked above.
    let (kind, size) = unsafe { (l4.load::<u16>(MSS), l4.load::<u16>(MSS + 2)) };
    let tunnel_header =
        if by_udp { wire::UDP_TUNNEL_LEN as u32 } else { forward::outer_header_len(node(tables, packet.leader)) };
    let max_mss = u32::from(mtu).saturating_sub(tunnel_header + packet.ip_min_len() as u32 + transport::TCP_LEN as u32);
    if kind == transport::MSS_OPTION && u32::from(u16::from_be(size)) > max_mss {
        // If this fails the connection still works, except for full-size segments.
        hook.rewrite_tcp_word(packet, MSS as u32 + 2, size, (max_mss as u16).to_be());
    }
}

/// Translates an ICMP error for delivery to a pod, rewriting the quoted packet's source to the pod. ICMP checksums are
/// never offloaded, so direct packet writes are also safe in tc.
#[inline(always)]
fn rewrite_icmp_error<H: Hook>(hook: H, packet: &PacketContext, to: Target) -> bool {
    let frame = hook.frame();
    let v6 = packet.is_v6();
    if !frame.has(ethernet::LEN + packet.ip_min_len()) {
        return false;
    }
    // SAFETY: each header's length is checked before it is read.
    unsafe {
        let ip = frame.part(ethernet::LEN);
        let (icmp, quoted, l4) = (
            ip.part_at(packet.l4_offset as usize),
            ip.part_at(packet.quoted_ip_offset as usize),
            ip.part_at(packet.quoted_l4_offset as usize),
        );
        if !icmp.has(icmp::LEN) || !l4.has(4) {
            return false;
        }
        let old: u32 = l4.load(transport::SOURCE_PORT);
        let new = u32::from(to.port) | u32::from(to.client_port) << 16;
        l4.store(transport::SOURCE_PORT, new);
        let mut change = ChecksumDelta::word32(old, new);
        let outer = transport::set_destination(ip, v6, to.addr);
        if v6 {
            if !quoted.has(ipv6::LEN) {
                return false;
            }
            // The address is covered twice: by the pseudo header and in the quoted packet.
            let inner = ChecksumDelta::addr(ipv6::addr(quoted, ipv6::SOURCE), to.addr);
            ipv6::set_addr(quoted, ipv6::SOURCE, to.addr);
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
    }
    true
}

/// An address and port rewrite performed in tc.
pub(crate) struct HeaderRewrite {
    /// Offset of the L4 header from the start of the frame.
    pub(crate) l4_offset: u32,
    pub(crate) v6: bool,
    /// The IP protocol number: TCP or UDP.
    pub(crate) protocol: u8,
    /// Offset of the address from the start of the IP header.
    pub(crate) addr_offset: u32,
    /// Old and new address.
    pub(crate) addr: (Addr, Addr),
    /// The old and new port pairs, each packed into one word in TCP/UDP header order.
    pub(crate) ports: (u32, u32),
}

/// Rewrites addresses and ports with BPF helpers, which also handle partial checksums that the NIC or GSO completes.
#[inline(always)]
pub(crate) fn rewrite_with_helpers(skb: *mut __sk_buff, change: &HeaderRewrite) -> bool {
    let tcp = change.protocol == ip::TCP;
    let check = change.l4_offset + if tcp { transport::TCP_CHECKSUM } else { transport::UDP_CHECKSUM } as u32;
    let udp = if tcp { 0 } else { u64::from(BPF_F_MARK_MANGLED_0) };
    let by_addr = ChecksumDelta::addr(change.addr.0, change.addr.1).sum();
    let by_ports = ChecksumDelta::word32(change.ports.0, change.ports.1).sum();
    // SAFETY: the helpers check offsets against the packet; the values live on the stack.
    unsafe {
        if bpf_l4_csum_replace(skb, check, 0, u64::from(by_addr), u64::from(BPF_F_PSEUDO_HDR) | udp) != 0 {
            return false;
        }
        let other_ports = change.ports.0 != change.ports.1;
        if other_ports && bpf_l4_csum_replace(skb, check, 0, u64::from(by_ports), udp) != 0 {
            return false;
        }
        if other_ports && bpf_skb_store_bytes(skb, change.l4_offset, (&raw const change.ports.1).cast(), 4, 0) != 0 {
            return false;
        }
    }
    rewrite_addr_with_helpers(skb, ethernet::LEN as u32, change.v6, change.addr_offset, change.addr)
}

/// Rewrites an address and the ports of a TCP or UDP packet without IP options or extension headers, in a tc program.
/// `SOURCE` selects the source address instead of the destination address.
///
/// Returns false, leaving the packet unchanged, if [`is_plain_change`] returns false.
///
/// The function writes to the packet directly, because writing through a BPF helper would cost as much as a map lookup.
/// Only the checksum update uses a helper, because only the kernel records whether the checksum is partial.
#[inline(always)]
pub(crate) fn rewrite_plain<const V6: bool, const SOURCE: bool>(
    skb: *mut __sk_buff,
    protocol: u8,
    addr: (Addr, Addr),
    ports: (u32, u32),
) -> bool {
    if protocol == ip::TCP {
        rewrite_headers::<V6, SOURCE, true>(skb, addr, ports)
    } else {
        rewrite_headers::<V6, SOURCE, false>(skb, addr, ports)
    }
}

#[inline(always)]
fn addr_delta<const V6: bool>((old, new): (Addr, Addr)) -> ChecksumDelta {
    if V6 { ChecksumDelta::addr(old, new) } else { ChecksumDelta::word32(old.as_v4(), new.as_v4()) }
}

/// Returns whether [`rewrite_plain`] can make this change. `addr` and `ports` are (old, new) pairs, as in
/// [`HeaderRewrite`].
///
/// A change of ports is possible only if the address change has a non-zero checksum delta. The rewrite needs to know
/// whether the checksum is partial, and detects this from the effect that the address change has on the checksum.
#[inline(always)]
pub(crate) fn is_plain_change<const V6: bool>(addr: (Addr, Addr), ports: (u32, u32)) -> bool {
    ports.0 == ports.1 || !addr_delta::<V6>(addr).is_none()
}

#[inline(always)]
fn rewrite_headers<const V6: bool, const SOURCE: bool, const TCP: bool>(
    skb: *mut __sk_buff,
    addr: (Addr, Addr),
    ports: (u32, u32),
) -> bool {
    let l4 = ethernet::LEN + if V6 { ipv6::LEN } else { ipv4::MIN_LEN };
    let (end, check_at, mangled) = if TCP {
        (l4 + transport::TCP_LEN, l4 + transport::TCP_CHECKSUM, 0)
    } else {
        (l4 + transport::UDP_LEN, l4 + transport::UDP_CHECKSUM, u64::from(BPF_F_MARK_MANGLED_0))
    };
    let (frame, by_addr) = (PacketPointer::of_skb(skb), addr_delta::<V6>(addr));
    if !frame.has(end) || !is_plain_change::<V6>(addr, ports) {
        return false;
    }
    // SAFETY: checked. The helpers check their offsets.
    let old: u16 = unsafe {
        let old = frame.load(check_at);
        let flags = u64::from(BPF_F_PSEUDO_HDR) | mangled;
        if bpf_l4_csum_replace(skb, check_at as u32, 0, u64::from(by_addr.sum()), flags) != 0 {
            return false;
        }
        if V6 {
            // Some NICs provide a checksum over the whole packet. In IPv4, the header checksum cancels out the address
            // change.
            bpf_csum_update(skb, by_addr.sum());
        }
        old
    };
    // The helper may have moved the packet.
    let frame = PacketPointer::of_skb(skb);
    if !frame.has(end) {
        return false;
    }
    // SAFETY: the length was checked above.
    unsafe {
        let (ip, check) = (frame.part(ethernet::LEN), frame.load::<u16>(check_at));
        // A checksum that hardware or segmentation will complete is that of the pseudo header, which does not cover the
        // ports.
        let by_ports = ChecksumDelta::word32(ports.0, ports.1);
        if TCP && check == by_addr.apply(old) {
            frame.store(check_at, by_ports.apply(check));
        } else if !TCP && check == by_addr.apply_udp(old) {
            frame.store(check_at, by_ports.apply_udp(check));
        }
        frame.store(l4, ports.1);
        if V6 {
            ipv6::set_addr(ip, if SOURCE { ipv6::SOURCE } else { ipv6::DESTINATION }, addr.1);
        } else {
            ip.store(if SOURCE { ipv4::SOURCE } else { ipv4::DESTINATION }, addr.1.as_v4());
            ip.store(ipv4::CHECKSUM, by_addr.apply(ip.load(ipv4::CHECKSUM)));
        }
    }
    true
}

/// Writes an address in the IP header and updates the IPv4 header checksum.
#[inline(always)]
pub(crate) fn rewrite_addr_with_helpers(
    skb: *mut __sk_buff,
    ip: u32,
    v6: bool,
    at: u32,
    (old, new): (Addr, Addr),
) -> bool {
    // SAFETY: the helpers check offsets against the packet, and the values live on the stack.
    unsafe {
        if v6 {
            // Some NICs provide a checksum over the whole packet. `BPF_F_PSEUDO_HDR` has already adjusted it for the L4
            // checksum. This is enough for IPv4, whose header checksum cancels out the address change, but not for
            // IPv6.
            let flags = u64::from(BPF_F_RECOMPUTE_CSUM);
            return bpf_skb_store_bytes(skb, ip + at, (&raw const new).cast(), 16, flags) == 0;
        }
        let (old, new) = (old.as_v4(), new.as_v4());
        bpf_l3_csum_replace(skb, ip + ipv4::CHECKSUM as u32, u64::from(old), u64::from(new), 4) == 0
            && bpf_skb_store_bytes(skb, ip + at, (&raw const new).cast(), 4, 0) == 0
    }
}

/// Returns the flags for `bpf_skb_adjust_room`. They identify UDP encapsulation, which the kernel needs to segment the
/// packet.
///
/// `was_v6` and `v6` give the family of the outermost IP header before and after the change.
#[inline(always)]
pub(crate) const fn room_flags(bytes: i32, was_v6: bool, v6: bool) -> u64 {
    let flags = match (bytes > 0, v6) {
        (true, false) if bytes == wire::UDP_TUNNEL_LEN as i32 => {
            BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 | BPF_F_ADJ_ROOM_ENCAP_L4_UDP
        }
        (true, false) => BPF_F_ADJ_ROOM_ENCAP_L3_IPV4,
        (true, true) => BPF_F_ADJ_ROOM_ENCAP_L3_IPV6,
        // Kernels before 6.4 do not know these flags. They are needed only if the family changes.
        (false, _) if was_v6 == v6 => 0,
        (false, false) => BPF_F_ADJ_ROOM_DECAP_L3_IPV4,
        (false, true) => BPF_F_ADJ_ROOM_DECAP_L3_IPV6,
    };
    flags as u64
}
