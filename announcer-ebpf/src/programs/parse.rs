//! Parses a packet's headers for the slow path.

use announcer_ebpf::{
    checksum::pseudo_header,
    packet::{Frame, MAX_PART, ethernet, icmp, ip, ipv4, ipv6, transport},
};

use super::{
    hook::Hook,
    lookup::{link, maybe_partial_checksum, tables},
    packet_context::PacketContext,
};
use crate::{
    kernel::{PacketPointer, global_function},
    results::Reason,
};

global_function!(
    /// Parses the packet's headers into `packet`. The addresses are set even on failure, unless the packet is
    /// malformed.
    pub(super) fn parse<H: Hook>(hook: H, packet: &mut PacketContext) -> Result<(), Reason> {
        let frame = hook.frame();
        if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
            return Err(Reason::Malformed);
        }
        let ip = frame.part(ethernet::LEN);
        let v6 = frame.load(ethernet::ETHER_TYPE) == ethernet::IPV6;
        let len = hook.big_tcp_len();
        let header = ip::header(ip, v6, len);
        let Some(header) = header else { return Err(Reason::Malformed) };
        packet.is_v6 = v6;
        packet.flow.client = header.source;
        packet.flow.vip = header.destination;
        packet.flow.protocol = header.protocol;
        packet.frame_len = ethernet::LEN as u32 + header.total_len;
        packet.fragment_id = header.id;
        packet.fragment = header.fragment;
        packet.l4_offset = header.header_len as u16;
        if header.fragment == ip::LATER_FRAGMENT {
            return Ok(());
        }
        let l4 = ip.part_at(header.header_len as usize);
        if header.protocol != ip::TCP && header.protocol != ip::UDP {
            return if header.protocol == ip::icmp(v6) {
                parse_quoted(ip, l4, &header, packet)
            } else if v6 && ipv6::is_extension(header.protocol) {
                // The kernel parses longer chains than the datapath, and may find a Service's port behind this one.
                Err(Reason::Malformed)
            } else {
                Err(Reason::UnknownProtocol)
            };
        }
        // The packet's own length counts: padding is not a header.
        if !l4.has(transport::UDP_LEN)
            || header.total_len < header.header_len + transport::min_len(header.protocol) as u32
        {
            return Err(Reason::Malformed);
        }
        let mut checksum = transport::UDP_CHECKSUM;
        if header.protocol == ip::TCP {
            if !l4.has(transport::TCP_LEN) {
                return Err(Reason::Malformed);
            }
            packet.tcp_flags = l4.load(transport::TCP_FLAGS);
            packet.tcp_ack = u32::from_be(l4.load(transport::ACKNOWLEDGEMENT));
            packet.tcp_sequence = u32::from_be(l4.load(transport::SEQUENCE));
            checksum = transport::TCP_CHECKSUM;
        }
        packet.flow.client_port = l4.load(transport::SOURCE_PORT);
        packet.flow.port = l4.load(transport::DESTINATION_PORT);
        if !H::TC && tables().is_some_and(|tables| maybe_partial_checksum(link(tables))) {
            let len = header.total_len - header.header_len;
            let check = l4.load(checksum);
            if check == pseudo_header(header.source, header.destination, header.protocol, len) {
                return Err(Reason::PartialChecksum);
            }
        }
        Ok(())
    }
);

/// Extracts the flow from the packet that is quoted in an ICMP error. The quoted packet must have the VIP as its
/// source, and may be truncated after the ports.
#[inline(always)]
fn parse_quoted(
    ip: PacketPointer,
    icmp: PacketPointer,
    header: &ip::Header,
    packet: &mut PacketContext,
) -> Result<(), Reason> {
    let v6 = packet.is_v6;
    if !icmp.has(icmp::LEN) || header.total_len < header.header_len + icmp::LEN as u32 {
        return Err(Reason::Malformed);
    }
    if !icmp::is_error(icmp.load(icmp::TYPE), v6) {
        return Err(Reason::UnknownProtocol);
    }
    let quoted_offset = header.header_len + icmp::LEN as u32;
    let quoted = ip.part_at(quoted_offset as usize);
    let Some(inner) = ip::header(quoted, v6, 0) else {
        return Err(Reason::UnknownProtocol);
    };
    if inner.fragment == ip::LATER_FRAGMENT || (inner.protocol != ip::TCP && inner.protocol != ip::UDP) {
        return Err(Reason::UnknownProtocol);
    }
    let l4_offset = quoted_offset + inner.header_len;
    let l4 = ip.part_at(l4_offset as usize);
    if l4_offset > MAX_PART as u32 || !l4.has(transport::PORTS_LEN) || header.total_len < l4_offset + 4 {
        return Err(Reason::UnknownProtocol);
    }
    // Not about a packet from this VIP.
    if inner.source != header.destination {
        return Err(Reason::UnknownProtocol);
    }
    packet.flow.client = inner.destination;
    packet.flow.client_port = l4.load(transport::DESTINATION_PORT);
    packet.flow.port = l4.load(transport::SOURCE_PORT);
    packet.flow.protocol = inner.protocol;
    packet.quoted_ip_offset = quoted_offset as u16;
    packet.quoted_l4_offset = l4_offset as u16;
    Ok(())
}
