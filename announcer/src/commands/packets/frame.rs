//! One-line descriptions of Ethernet frames.

use std::net::IpAddr;

use announcer_ebpf::handover::wire::{TUNNEL_MARK, UDP_TUNNEL_LEN};
use pnet::packet::{
    arp::{ArpOperations, ArpPacket},
    ethernet::{EtherTypes, EthernetPacket},
    icmpv6::{Icmpv6Types, ndp::NeighborSolicitPacket},
    ip::{IpNextHeaderProtocol, IpNextHeaderProtocols},
    ipv4::Ipv4Packet,
    ipv6::Ipv6Packet,
    tcp::{TcpFlags, TcpPacket},
    udp::UdpPacket,
};

/// Parses the protocol, addresses and payload of an IP packet. `bytes` starts at the IP header.
fn ip(bytes: &[u8]) -> Option<(IpNextHeaderProtocol, [IpAddr; 2], &[u8])> {
    let at = |offset: usize| bytes.get(offset..);
    match bytes.first()? >> 4 {
        4 => {
            let ip = Ipv4Packet::new(bytes)?;
            let ends = [ip.get_source().into(), ip.get_destination().into()];
            Some((ip.get_next_level_protocol(), ends, at(usize::from(ip.get_header_length()) * 4)?))
        }
        6 => {
            let ip = Ipv6Packet::new(bytes)?;
            let ends = [ip.get_source().into(), ip.get_destination().into()];
            Some((ip.get_next_header(), ends, at(Ipv6Packet::minimum_packet_size())?))
        }
        _ => None,
    }
}

/// Returns the protocol, addresses and payload of the IP packet in a frame. If the frame is tunnelled between nodes,
/// returns those of the inner packet.
fn innermost(frame: &[u8]) -> Option<(IpNextHeaderProtocol, [IpAddr; 2], &[u8])> {
    let outer = ip(frame.get(EthernetPacket::minimum_packet_size()..)?)?;
    let inner = match outer.0 {
        IpNextHeaderProtocols::Ipv4 | IpNextHeaderProtocols::Ipv6 => outer.2,
        IpNextHeaderProtocols::Udp if outer.2.get(UdpPacket::minimum_packet_size()) == Some(&TUNNEL_MARK) => {
            // Skip the UDP header and the four-byte tunnel header.
            outer.2.get(UDP_TUNNEL_LEN - Ipv4Packet::minimum_packet_size()..).unwrap_or_default()
        }
        _ => return Some(outer),
    };
    ip(inner).or(Some(outer))
}

/// Returns the source and destination IP of a packet, or the sender and target IP of an ARP or NDP message.
pub(super) fn ends(frame: &[u8]) -> [Option<IpAddr>; 2] {
    if let Some(arp) = arp(frame) {
        return [Some(arp.get_sender_proto_addr().into()), Some(arp.get_target_proto_addr().into())];
    }
    let Some((_, [source, destination], payload)) = innermost(frame) else { return [None, None] };
    [Some(source), Some(solicited(payload).unwrap_or(destination))]
}

fn arp(frame: &[u8]) -> Option<ArpPacket<'_>> {
    let ethernet = EthernetPacket::new(frame)?;
    let is_arp = ethernet.get_ethertype() == EtherTypes::Arp;
    if is_arp { ArpPacket::new(frame.get(EthernetPacket::minimum_packet_size()..)?) } else { None }
}

/// Returns the target address if `payload` is a Neighbor Solicitation.
fn solicited(payload: &[u8]) -> Option<IpAddr> {
    let message = NeighborSolicitPacket::new(payload)?;
    (message.get_icmpv6_type() == Icmpv6Types::NeighborSolicit).then(|| message.get_target_addr().into())
}

/// Returns a one-line description of a frame that is not part of a load-balanced flow, such as an ARP or NDP message.
pub(super) fn describe(frame: &[u8]) -> String {
    if let Some(arp) = arp(frame) {
        let (sender, target) = (arp.get_sender_proto_addr(), arp.get_target_proto_addr());
        return if arp.get_operation() == ArpOperations::Request && sender != target {
            format!("ARP {sender} asks who has {target}")
        } else {
            format!("ARP {sender} is at {}", arp.get_sender_hw_addr())
        };
    }
    let Some((protocol, [source, destination], payload)) = innermost(frame) else {
        return EthernetPacket::new(frame)
            .map_or_else(String::new, |frame| format!("EtherType {}", frame.get_ethertype()));
    };
    match solicited(payload).filter(|_| protocol == IpNextHeaderProtocols::Icmpv6) {
        Some(target) => format!("NDP {source} asks who has {target}"),
        None => format!("{source} > {destination} {}", name(protocol)),
    }
}

fn name(protocol: IpNextHeaderProtocol) -> String {
    match protocol {
        IpNextHeaderProtocols::Icmp => "ICMP".to_owned(),
        IpNextHeaderProtocols::Icmpv6 => "ICMPv6".to_owned(),
        protocol => protocol.to_string().to_uppercase(),
    }
}

/// Formats a packet's transport protocol, including the TCP flags.
pub(super) fn describe_payload(protocol: u8, frame: &[u8]) -> String {
    let name = name(IpNextHeaderProtocol(protocol));
    let segment = innermost(frame).filter(|(protocol, ..)| *protocol == IpNextHeaderProtocols::Tcp);
    let Some(segment) = segment.and_then(|(_, _, payload)| TcpPacket::new(payload)) else { return name };
    let flags = segment.get_flags();
    const NAMES: [(u8, &str); 4] =
        [(TcpFlags::SYN, "SYN"), (TcpFlags::FIN, "FIN"), (TcpFlags::RST, "RST"), (TcpFlags::ACK, "ACK")];
    NAMES.iter().filter(|(flag, _)| flags & flag != 0).fold(name, |text, (_, flag)| text + " " + flag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_arp_and_tcp_frames() {
        let ethernet = |kind: [u8; 2]| [&[2; 12][..], &kind].concat();
        let arp = [0, 1, 8, 0, 6, 4, 0, 1, 2, 2, 2, 2, 2, 2, 10, 0, 0, 50, 0, 0, 0, 0, 0, 0, 10, 0, 0, 200];
        let arp = [ethernet([8, 6]), arp.to_vec()].concat();
        assert_eq!(describe(&arp), "ARP 10.0.0.50 asks who has 10.0.0.200");
        assert_eq!(ends(&arp), ["10.0.0.50", "10.0.0.200"].map(|ip| ip.parse().ok()));
        let ip = [0x45, 0, 0, 40, 0, 0, 0, 0, 64, 6, 0, 0, 10, 0, 0, 50, 10, 0, 0, 200];
        let tcp = [1, 1, 0, 80, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, 0x12, 0, 0, 0, 0, 0, 0];
        let frame = [ethernet([8, 0]), ip.to_vec(), tcp.to_vec()].concat();
        assert_eq!(describe_payload(6, &frame), "TCP SYN ACK");
        assert_eq!(describe_payload(17, &[]), "UDP");
        assert_eq!(describe(&frame[..20]), "EtherType Ipv4", "truncated frame");
    }
}
