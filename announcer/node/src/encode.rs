//! Encodes the headers of every frame that the agent builds: Ethernet, ARP, IP, UDP, TCP and Neighbor Discovery.
//!
//! Callers choose the addresses and the payload. Lengths and checksums are computed only here, except for the checksum
//! of an MLD report.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use announcer_core::state::Mac;
use announcer_ebpf::packet::{
    ip::DEFAULT_TTL,
    transport::{ACK, SYN},
};
use pnet_packet::{
    Packet,
    arp::{ArpHardwareTypes, ArpOperations, MutableArpPacket},
    ethernet::EtherTypes,
};
use smoltcp::{
    phy::ChecksumCapabilities,
    wire::{
        ETHERNET_HEADER_LEN, EthernetAddress, EthernetFrame, EthernetProtocol, Icmpv6Packet, IpAddress, IpProtocol,
        IpRepr, Ipv4Packet, NdiscRepr, TCP_HEADER_LEN, TcpPacket, TcpSeqNumber, UDP_HEADER_LEN, UdpPacket, UdpRepr,
    },
};

/// The Ethernet broadcast address.
pub const BROADCAST: Mac = Mac([0xff; 6]);
/// Length of an ARP packet for Ethernet and IPv4, in bytes.
const ARP_LEN: usize = 28;
/// Hop limit of Neighbor Discovery messages. Hosts accept only 255, which proves that no router forwarded the message.
const NDP_HOP_LIMIT: u8 = 255;

/// The addresses of an Ethernet frame.
#[derive(Debug, Clone, Copy)]
pub struct Ethernet {
    pub from: Mac,
    pub to: Mac,
}

/// The forms of ARP that the agent sends. Some hosts update their ARP cache for only one of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArpForm {
    /// A request, probe or ARP Announcement (RFC 5227 section 2.3): the target MAC is zero.
    Request,
    /// A gratuitous reply (RFC 5944 section 4.6): the target MAC equals the sender MAC.
    Reply,
}

impl Ethernet {
    /// Builds a frame with any payload.
    #[must_use]
    pub fn frame(self, ether_type: EthernetProtocol, payload: &[u8]) -> Vec<u8> {
        let mut frame = EthernetFrame::new_unchecked(vec![0; ETHERNET_HEADER_LEN + payload.len()]);
        frame.set_src_addr(EthernetAddress(self.from.0));
        frame.set_dst_addr(EthernetAddress(self.to.0));
        frame.set_ethertype(ether_type);
        frame.payload_mut().copy_from_slice(payload);
        frame.into_inner()
    }

    /// Builds an ARP frame (RFC 826).
    #[must_use]
    pub fn arp(self, form: ArpForm, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
        let mut arp = MutableArpPacket::owned(vec![0; ARP_LEN]).expect("the buffer is long enough");
        arp.set_hardware_type(ArpHardwareTypes::Ethernet);
        arp.set_protocol_type(EtherTypes::Ipv4);
        arp.set_hw_addr_len(6);
        arp.set_proto_addr_len(4);
        arp.set_sender_hw_addr(self.from.0.into());
        arp.set_sender_proto_addr(sender);
        arp.set_target_proto_addr(target);
        match form {
            ArpForm::Request => arp.set_operation(ArpOperations::Request),
            ArpForm::Reply => {
                arp.set_operation(ArpOperations::Reply);
                arp.set_target_hw_addr(self.from.0.into());
            }
        }
        self.frame(EthernetProtocol::Arp, arp.packet())
    }

    /// Builds a frame with a Neighbor Discovery message (RFC 4861).
    #[must_use]
    pub fn ndp(self, from: Ipv6Addr, to: Ipv6Addr, message: NdiscRepr<'_>) -> Vec<u8> {
        let mut bytes = vec![0; message.buffer_len()];
        let mut packet = Icmpv6Packet::new_unchecked(bytes.as_mut_slice());
        message.emit(&mut packet);
        packet.fill_checksum(&from, &to);
        self.ip(from.into(), to.into()).with_hop_limit(NDP_HOP_LIMIT).frame(IpProtocol::Icmpv6, &bytes)
    }

    /// Adds an IP header with the default hop limit and, for IPv4, the flag Don't Fragment.
    ///
    /// A client can send an IPv6 packet from an IPv4-mapped address, which the maps store like an IPv4 address. If the
    /// families differ, the IPv4 address is therefore mapped to IPv6.
    #[must_use]
    pub fn ip(self, mut from: IpAddr, mut to: IpAddr) -> IpHeaders {
        match (from, to) {
            (IpAddr::V4(ip), IpAddr::V6(_)) => from = ip.to_ipv6_mapped().into(),
            (IpAddr::V6(_), IpAddr::V4(ip)) => to = ip.to_ipv6_mapped().into(),
            _ => {}
        }
        IpHeaders { ethernet: self, from: from.into(), to: to.into(), hop_limit: DEFAULT_TTL, dont_fragment: true }
    }
}

/// The Ethernet and IP headers of a frame. Both IP addresses are of the same family.
#[derive(Debug, Clone, Copy)]
pub struct IpHeaders {
    ethernet: Ethernet,
    from: IpAddress,
    to: IpAddress,
    hop_limit: u8,
    dont_fragment: bool,
}

/// A TCP header without options. All numbers are in host byte order.
#[derive(Debug, Clone, Copy, Default)]
pub struct TcpHeader {
    pub from_port: u16,
    pub to_port: u16,
    pub sequence: u32,
    pub acknowledged: u32,
    /// [`SYN`], [`ACK`] or both.
    pub flags: u8,
    pub window: u16,
    pub urgent_pointer: u16,
}

impl IpHeaders {
    /// Replaces the hop limit, or the TTL of IPv4.
    #[must_use]
    pub fn with_hop_limit(self, hop_limit: u8) -> Self {
        Self { hop_limit, ..self }
    }

    /// Clears the IPv4 flag Don't Fragment.
    #[must_use]
    pub fn allow_fragmentation(self) -> Self {
        Self { dont_fragment: false, ..self }
    }

    /// Builds a frame with any IP payload.
    #[must_use]
    pub fn frame(self, protocol: IpProtocol, payload: &[u8]) -> Vec<u8> {
        let header = IpRepr::new(self.from, self.to, protocol, payload.len(), self.hop_limit);
        let mut bytes = vec![0; header.buffer_len()];
        header.emit(&mut bytes, &ChecksumCapabilities::default());
        bytes[header.header_len()..].copy_from_slice(payload);
        if let IpRepr::Ipv6(_) = header {
            return self.ethernet.frame(EthernetProtocol::Ipv6, &bytes);
        }
        // smoltcp always sets Don't Fragment.
        let mut packet = Ipv4Packet::new_unchecked(&mut bytes);
        packet.set_dont_frag(self.dont_fragment);
        packet.fill_checksum();
        self.ethernet.frame(EthernetProtocol::Ipv4, &bytes)
    }

    /// Builds a frame with a UDP datagram. Its checksum is zero if `checksums` disables it.
    #[must_use]
    pub fn udp(self, ports: UdpRepr, payload: &[u8], checksums: &ChecksumCapabilities) -> Vec<u8> {
        let mut bytes = vec![0; UDP_HEADER_LEN + payload.len()];
        let mut packet = UdpPacket::new_unchecked(bytes.as_mut_slice());
        ports.emit(&mut packet, &self.from, &self.to, payload.len(), |body| body.copy_from_slice(payload), checksums);
        self.frame(IpProtocol::Udp, &bytes)
    }

    /// Builds a frame with a TCP segment.
    #[must_use]
    pub fn tcp(self, header: TcpHeader, payload: &[u8]) -> Vec<u8> {
        debug_assert_eq!(header.flags & !(SYN | ACK), 0);
        let mut packet = TcpPacket::new_unchecked(vec![0; TCP_HEADER_LEN + payload.len()]);
        packet.set_src_port(header.from_port);
        packet.set_dst_port(header.to_port);
        packet.set_seq_number(TcpSeqNumber(header.sequence as i32));
        packet.set_ack_number(TcpSeqNumber(header.acknowledged as i32));
        packet.set_header_len(TCP_HEADER_LEN as u8);
        packet.set_syn(header.flags & SYN != 0);
        packet.set_ack(header.flags & ACK != 0);
        packet.set_window_len(header.window);
        packet.set_urgent_at(header.urgent_pointer);
        packet.payload_mut().copy_from_slice(payload);
        packet.fill_checksum(&self.from, &self.to);
        self.frame(IpProtocol::Tcp, &packet.into_inner())
    }
}

/// Returns the solicited-node multicast address of `ip` (RFC 4291 section 2.7.1).
#[must_use]
pub fn solicited_node(ip: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = ip.octets();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from_be_bytes([b, c]))
}

/// Returns the Ethernet address of an IPv6 multicast group (RFC 2464 section 7).
#[must_use]
pub fn group_mac(group: Ipv6Addr) -> Mac {
    let [.., a, b, c, d] = group.octets();
    Mac([0x33, 0x33, a, b, c, d])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_address_is_mapped_if_other_address_is_ipv6() {
        let ethernet = Ethernet { from: Mac::default(), to: BROADCAST };
        let build = |from: &str, to: &str| {
            ethernet.ip(from.parse().unwrap(), to.parse().unwrap()).tcp(TcpHeader::default(), &[])
        };
        assert_eq!(build("192.0.2.1", "2001:db8::1"), build("::ffff:192.0.2.1", "2001:db8::1"));
        assert_eq!(build("2001:db8::1", "192.0.2.1"), build("2001:db8::1", "::ffff:192.0.2.1"));
    }
}
