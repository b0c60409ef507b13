//! Rewrites addresses and ports in a tc program, where a checksum may be partial (left to the NIC or to GSO).

use announcer_ebpf::{
    abi::Addr,
    checksum::ChecksumDelta,
    packet::{Field, Frame, ethernet, ip, ipv4, ipv6, transport},
};
use aya_ebpf::bindings::{BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR, BPF_F_RECOMPUTE_CSUM};

use crate::kernel::{Context, Skb};

/// A value before and after a rewrite.
#[derive(Clone, Copy)]
pub(super) struct Change<T> {
    pub(super) old: T,
    pub(super) new: T,
}

/// Selects the address to rewrite.
#[derive(Clone, Copy)]
pub(super) enum Side {
    Source,
    Destination,
}

impl Side {
    #[inline(always)]
    const fn v4(self) -> Field<u32> {
        match self {
            Self::Source => ipv4::SOURCE,
            Self::Destination => ipv4::DESTINATION,
        }
    }

    #[inline(always)]
    const fn v6(self) -> Field<Addr> {
        match self {
            Self::Source => ipv6::SOURCE,
            Self::Destination => ipv6::DESTINATION,
        }
    }
}

/// A rewrite of an address and both ports.
pub(super) struct HeaderRewrite {
    /// Offset of the L4 header from the start of the frame.
    pub(super) l4_offset: u32,
    pub(super) v6: bool,
    /// The IP protocol number: TCP or UDP.
    pub(super) protocol: u8,
    pub(super) side: Side,
    pub(super) addr: Change<Addr>,
    /// Both ports, as packed by [`transport::ports`].
    pub(super) ports: Change<u32>,
}

/// Rewrites an address and the ports with BPF helpers. Returns false on failure.
#[inline(always)]
pub(super) fn with_helpers(skb: Skb, change: &HeaderRewrite) -> bool {
    let HeaderRewrite { l4_offset, addr, ports, .. } = *change;
    let tcp = change.protocol == ip::TCP;
    let check = l4_offset + if tcp { transport::TCP_CHECKSUM } else { transport::UDP_CHECKSUM }.offset as u32;
    let udp = if tcp { 0 } else { BPF_F_MARK_MANGLED_0 };
    let by_addr = ChecksumDelta::addr(addr.old, addr.new).sum();
    let by_ports = ChecksumDelta::word32(ports.old, ports.new).sum();
    let rewrite_ports = || skb.l4_csum_replace(check, 0, by_ports, udp) && skb.store_bytes(l4_offset, &ports.new, 0);
    skb.l4_csum_replace(check, 0, by_addr, BPF_F_PSEUDO_HDR | udp)
        && (ports.old == ports.new || rewrite_ports())
        && addr_with_helpers(skb, change.v6, change.side, addr)
}

/// Writes an address in the IP header and updates the IPv4 header checksum. Returns false on failure.
#[inline(always)]
pub(super) fn addr_with_helpers(skb: Skb, v6: bool, side: Side, addr: Change<Addr>) -> bool {
    if v6 {
        // Some NICs provide a checksum over the whole packet. `BPF_F_PSEUDO_HDR` has already adjusted it for the L4
        // checksum. This is enough for IPv4, whose header checksum cancels out the address change, but not for IPv6.
        return skb.store_bytes((ethernet::LEN + side.v6().offset) as u32, &addr.new, BPF_F_RECOMPUTE_CSUM);
    }
    let (old, new) = (addr.old.as_v4(), addr.new.as_v4());
    skb.l3_csum_replace((ethernet::LEN + ipv4::CHECKSUM.offset) as u32, old, new)
        && skb.store_bytes((ethernet::LEN + side.v4().offset) as u32, &new, 0)
}

/// Rewrites an address and the ports of a TCP or UDP packet without IP options or extension headers.
///
/// Returns false, leaving the packet unchanged, if [`is_plain_change`] returns false.
///
/// The function writes to the packet directly, because writing through a BPF helper would cost as much as a map lookup.
/// Only the checksum update uses a helper, because only the kernel records whether the checksum is partial.
#[inline(always)]
pub(super) fn plain<const V6: bool>(
    skb: Skb,
    protocol: u8,
    side: Side,
    addr: Change<Addr>,
    ports: Change<u32>,
) -> bool {
    if protocol == ip::TCP {
        rewrite_headers::<V6, true>(skb, side, addr, ports)
    } else {
        rewrite_headers::<V6, false>(skb, side, addr, ports)
    }
}

/// Returns whether [`plain`] can make this change.
///
/// A change of ports is possible only if the address change has a non-zero checksum delta. The rewrite needs to know
/// whether the checksum is partial, and detects this from the effect that the address change has on the checksum.
#[inline(always)]
pub(super) fn is_plain_change<const V6: bool>(addr: Change<Addr>, ports: Change<u32>) -> bool {
    ports.old == ports.new || !addr_delta::<V6>(addr).is_none()
}

#[inline(always)]
fn addr_delta<const V6: bool>(Change { old, new }: Change<Addr>) -> ChecksumDelta {
    if V6 { ChecksumDelta::addr(old, new) } else { ChecksumDelta::word32(old.as_v4(), new.as_v4()) }
}

#[inline(always)]
fn rewrite_headers<const V6: bool, const TCP: bool>(
    skb: Skb,
    side: Side,
    addr: Change<Addr>,
    ports: Change<u32>,
) -> bool {
    let l4_offset = ethernet::LEN + ip::min_len(V6);
    let end = l4_offset + if TCP { transport::TCP_LEN } else { transport::UDP_LEN };
    let checksum = if TCP { transport::TCP_CHECKSUM } else { transport::UDP_CHECKSUM };
    let (frame, by_addr) = (skb.frame(), addr_delta::<V6>(addr));
    if !frame.has(end) || !is_plain_change::<V6>(addr, ports) {
        return false;
    }
    let old = frame.part(l4_offset).load(checksum);
    let flags = BPF_F_PSEUDO_HDR | if TCP { 0 } else { BPF_F_MARK_MANGLED_0 };
    if !skb.l4_csum_replace((l4_offset + checksum.offset) as u32, 0, by_addr.sum(), flags) {
        return false;
    }
    if V6 {
        // Some NICs provide a checksum over the whole packet. In IPv4, the header checksum cancels out the address
        // change.
        skb.csum_update(by_addr.sum());
    }
    // The helper may have moved the packet.
    let frame = skb.frame();
    if !frame.has(end) {
        return false;
    }
    let (ip, l4) = (frame.part(ethernet::LEN), frame.part(l4_offset));
    // A checksum that hardware or segmentation will complete is that of the pseudo header, which does not cover the
    // ports.
    let (check, by_ports) = (l4.load(checksum), ChecksumDelta::word32(ports.old, ports.new));
    if TCP && check == by_addr.apply(old) {
        l4.store(checksum, by_ports.apply(check));
    } else if !TCP && check == by_addr.apply_udp(old) {
        l4.store(checksum, by_ports.apply_udp(check));
    }
    l4.store(transport::PORTS, ports.new);
    if V6 {
        ip.store(side.v6(), addr.new);
    } else {
        ip.store(side.v4(), addr.new.as_v4());
        ip.store(ipv4::CHECKSUM, by_addr.apply(ip.load(ipv4::CHECKSUM)));
    }
    true
}
