//! Builds IPv4 and IPv6 frames with `etherparse`, independently of the packet code under test. Checksums are always
//! computed in full, so an expected frame does not depend on the datapath's incremental updates.

use std::net::{IpAddr, Ipv4Addr};

use etherparse::{
    ArpEthIpv4Packet, ArpOperation, EtherType, Ethernet2Header, IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Icmpv6Header,
    Icmpv6Type, IpDscp, IpEcn, IpFragOffset, IpNumber, Ipv4Header, Ipv4Options, Ipv6Header, TcpHeader, UdpHeader,
};

pub type Mac = [u8; 6];

/// The source or destination of a packet: its MAC address, IP address and port.
pub type End = (Mac, IpAddr, u16);

pub const BROADCAST: Mac = [0xff; 6];
/// The acknowledgment number in segments from [`Packet::tcp`].
pub const ACKNOWLEDGED: u32 = 0x0bad_cafe;

/// The IP header.
#[derive(Debug, Clone)]
pub enum Ip {
    V4(Ipv4Header),
    V6 {
        header: Ipv6Header,
        /// Extension headers (RFC 8200, section 4) as protocol number and bytes. The Next Header byte is filled in
        /// later.
        extensions: Vec<(u8, Vec<u8>)>,
    },
}

/// The layer 4 header.
#[derive(Debug, Clone)]
pub enum Layer4 {
    Tcp(TcpHeader),
    /// A UDP header. If `checksum` is false, the checksum field is 0, which means no checksum (RFC 768).
    Udp {
        source: u16,
        destination: u16,
        checksum: bool,
    },
    Icmp4(Icmpv4Type),
    Icmp6(Icmpv6Type),
    /// No layer 4 header: the payload follows the IP header directly.
    Other,
}

/// The fields of an IP frame. [`Packet::bytes`] serializes them and computes lengths and checksums.
#[derive(Debug, Clone)]
pub struct Packet {
    pub eth: Ethernet2Header,
    pub ip: Ip,
    pub layer4: Layer4,
    pub payload: Vec<u8>,
    /// If set, replaces the 4-bit IP version field after the checksums are computed.
    pub nibble: Option<u8>,
    /// VLAN ID of the 802.1Q tag, or `None` for an untagged frame.
    pub vlan: Option<u16>,
}

/// An IEEE 802.1Q tag with priority 3 and VLAN ID 0.
pub const PRIORITY_TAG: [u8; 4] = [0x81, 0x00, 0x60, 0];
/// An IEEE 802.1ad tag with VLAN ID 0.
pub const SERVICE_PRIORITY_TAG: [u8; 4] = [0x88, 0xa8, 0, 0];

const HOP_BY_HOP: u8 = 0;
const FRAGMENT: u8 = 44;
const DESTINATION_OPTIONS: u8 = 60;

impl Packet {
    fn new(from: (Mac, IpAddr), to: (Mac, IpAddr), protocol: IpNumber, layer4: Layer4) -> Self {
        let (ip, ether_type) = match (from.1, to.1) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => {
                let header = Ipv4Header {
                    time_to_live: 64,
                    identification: 0x1d0f,
                    dont_fragment: true,
                    protocol,
                    source: source.octets(),
                    destination: destination.octets(),
                    ..Ipv4Header::default()
                };
                (Ip::V4(header), EtherType::IPV4)
            }
            (IpAddr::V6(source), IpAddr::V6(destination)) => {
                let header = Ipv6Header {
                    hop_limit: 64,
                    next_header: protocol,
                    source: source.octets(),
                    destination: destination.octets(),
                    ..Ipv6Header::default()
                };
                (Ip::V6 { header, extensions: Vec::new() }, EtherType::IPV6)
            }
            (from, to) => unreachable!("{from} and {to} belong to different IP families"),
        };
        Self {
            eth: Ethernet2Header { source: from.0, destination: to.0, ether_type },
            ip,
            layer4,
            payload: Vec::new(),
            nibble: None,
            vlan: None,
        }
    }

    /// Builds a mid-connection TCP segment with the ACK flag set.
    pub fn tcp(from: (Mac, impl Into<IpAddr>, u16), to: (Mac, impl Into<IpAddr>, u16)) -> Self {
        let mut tcp = TcpHeader::new(from.2, to.2, ACKNOWLEDGED, 29_200);
        tcp.ack = true;
        tcp.acknowledgment_number = ACKNOWLEDGED;
        Self::new((from.0, from.1.into()), (to.0, to.1.into()), IpNumber::TCP, Layer4::Tcp(tcp))
    }

    /// Builds a TCP SYN.
    pub fn syn(from: (Mac, impl Into<IpAddr>, u16), to: (Mac, impl Into<IpAddr>, u16)) -> Self {
        Self::tcp(from, to).flags(|tcp| {
            tcp.ack = false;
            tcp.acknowledgment_number = 0;
            tcp.syn = true;
        })
    }

    pub fn udp(from: (Mac, impl Into<IpAddr>, u16), to: (Mac, impl Into<IpAddr>, u16)) -> Self {
        let layer4 = Layer4::Udp { source: from.2, destination: to.2, checksum: true };
        Self::new((from.0, from.1.into()), (to.0, to.1.into()), IpNumber::UDP, layer4)
    }

    pub fn icmp(from: (Mac, impl Into<IpAddr>), to: (Mac, impl Into<IpAddr>), message: Icmpv4Type) -> Self {
        Self::new((from.0, from.1.into()), (to.0, to.1.into()), IpNumber::ICMP, Layer4::Icmp4(message))
    }

    pub fn icmp6(from: (Mac, impl Into<IpAddr>), to: (Mac, impl Into<IpAddr>), message: Icmpv6Type) -> Self {
        Self::new((from.0, from.1.into()), (to.0, to.1.into()), IpNumber::IPV6_ICMP, Layer4::Icmp6(message))
    }

    /// Builds an ICMP or ICMPv6 echo request, or an echo reply if `answer` is set.
    pub fn echo(from: (Mac, IpAddr), to: (Mac, IpAddr), id: u16, seq: u16, answer: bool) -> Self {
        let echo = IcmpEchoHeader { id, seq };
        match (from.1, answer) {
            (IpAddr::V4(_), false) => Self::icmp(from, to, Icmpv4Type::EchoRequest(echo)),
            (IpAddr::V4(_), true) => Self::icmp(from, to, Icmpv4Type::EchoReply(echo)),
            (IpAddr::V6(_), false) => Self::icmp6(from, to, Icmpv6Type::EchoRequest(echo)),
            (IpAddr::V6(_), true) => Self::icmp6(from, to, Icmpv6Type::EchoReply(echo)),
        }
    }

    /// Builds an ICMP or ICMPv6 error with the given type, code and remaining header bytes. The caller adds the quoted
    /// packet as the payload.
    pub fn error(from: (Mac, IpAddr), to: (Mac, IpAddr), [type_u8, code_u8]: [u8; 2], bytes5to8: [u8; 4]) -> Self {
        match from.1 {
            IpAddr::V4(_) => Self::icmp(from, to, Icmpv4Type::Unknown { type_u8, code_u8, bytes5to8 }),
            IpAddr::V6(_) => Self::icmp6(from, to, Icmpv6Type::Unknown { type_u8, code_u8, bytes5to8 }),
        }
    }

    /// Sets the IPv4 Identification field to 0, as announcer does in the packets that it generates (RFC 6864).
    #[must_use]
    pub fn own(mut self) -> Self {
        if let Ip::V4(ip) = &mut self.ip {
            ip.identification = 0;
        }
        self
    }

    /// Builds a packet with the given IP protocol number and no layer 4 header.
    pub fn other(from: (Mac, impl Into<IpAddr>), to: (Mac, impl Into<IpAddr>), protocol: u8) -> Self {
        Self::new((from.0, from.1.into()), (to.0, to.1.into()), IpNumber(protocol), Layer4::Other)
    }

    /// Whether this is an IPv6 packet.
    pub fn is_v6(&self) -> bool {
        matches!(self.ip, Ip::V6 { .. })
    }

    /// Returns the source and destination IP addresses.
    pub fn addresses(&self) -> [IpAddr; 2] {
        match &self.ip {
            Ip::V4(ip) => [ip.source.into(), ip.destination.into()],
            Ip::V6 { header, .. } => [header.source.into(), header.destination.into()],
        }
    }

    #[must_use]
    pub fn flags(mut self, set: impl FnOnce(&mut TcpHeader)) -> Self {
        if let Layer4::Tcp(tcp) = &mut self.layer4 {
            set(tcp);
        }
        self
    }

    #[must_use]
    pub fn payload(mut self, payload: impl Into<Vec<u8>>) -> Self {
        self.payload = payload.into();
        self
    }

    /// Sets the TTL or hop limit.
    #[must_use]
    pub fn ttl(mut self, ttl: u8) -> Self {
        match &mut self.ip {
            Ip::V4(ip) => ip.time_to_live = ttl,
            Ip::V6 { header, .. } => header.hop_limit = ttl,
        }
        self
    }

    /// Sets DSCP Expedited Forwarding (RFC 3246) and ECT(1).
    #[must_use]
    pub fn urgent(mut self) -> Self {
        match &mut self.ip {
            Ip::V4(ip) => (ip.dscp, ip.ecn) = (IpDscp::try_new(46).expect("6 bits"), IpEcn::ONE),
            Ip::V6 { header, .. } => header.traffic_class = 46 << 2 | 1,
        }
        self
    }

    /// Sets the source and destination MAC addresses.
    #[must_use]
    pub fn hop(mut self, from: Mac, to: Mac) -> Self {
        self.eth.source = from;
        self.eth.destination = to;
        self
    }

    /// Rewrites the MAC addresses and decrements the TTL, as a router does.
    #[must_use]
    pub fn forwarded(self, from: Mac, to: Mac) -> Self {
        let ttl = match &self.ip {
            Ip::V4(ip) => ip.time_to_live - 1,
            Ip::V6 { header, .. } => header.hop_limit - 1,
        };
        self.hop(from, to).ttl(ttl)
    }

    /// Converts the packet to a handover frame. A node that has no flow entry for a packet sends such a frame to the
    /// next backend node that may have one.
    ///
    /// Sets the EtherType, and overwrites the IP version field with the IP family and `search`, the progress of the
    /// search for the node that has the flow.
    #[must_use]
    pub fn handed(mut self, ether_type: u16, search: u8) -> Self {
        self.eth.ether_type = EtherType(ether_type);
        self.nibble = Some(if self.is_v6() { 8 | search } else { search });
        self
    }

    #[must_use]
    pub fn destination(mut self, addr: impl Into<IpAddr>, port: u16) -> Self {
        match (&mut self.ip, addr.into()) {
            (Ip::V4(ip), IpAddr::V4(addr)) => ip.destination = addr.octets(),
            (Ip::V6 { header, .. }, IpAddr::V6(addr)) => header.destination = addr.octets(),
            (_, addr) => unreachable!("{addr} does not match the packet's IP family"),
        }
        match &mut self.layer4 {
            Layer4::Tcp(tcp) => tcp.destination_port = port,
            Layer4::Udp { destination, .. } => *destination = port,
            _ => {}
        }
        self
    }

    #[must_use]
    pub fn source(mut self, addr: impl Into<IpAddr>, port: u16) -> Self {
        match (&mut self.ip, addr.into()) {
            (Ip::V4(ip), IpAddr::V4(addr)) => ip.source = addr.octets(),
            (Ip::V6 { header, .. }, IpAddr::V6(addr)) => header.source = addr.octets(),
            (_, addr) => unreachable!("{addr} does not match the packet's IP family"),
        }
        match &mut self.layer4 {
            Layer4::Tcp(tcp) => tcp.source_port = port,
            Layer4::Udp { source, .. } => *source = port,
            _ => {}
        }
        self
    }

    /// Sets the source port.
    #[must_use]
    pub fn from_port(self, port: u16) -> Self {
        let [source, _] = self.addresses();
        self.source(source, port)
    }

    #[must_use]
    pub fn without_udp_checksum(mut self) -> Self {
        if let Layer4::Udp { checksum, .. } = &mut self.layer4 {
            *checksum = false;
        }
        self
    }

    #[must_use]
    pub fn tag(mut self, vlan: u16) -> Self {
        self.vlan = Some(vlan);
        self
    }

    /// Marks the packet as a fragment. `offset` is in units of 8 bytes, and `more` sets the More Fragments flag.
    #[must_use]
    pub fn fragment(mut self, offset: u16, more: bool) -> Self {
        match &mut self.ip {
            Ip::V4(ip) => {
                ip.dont_fragment = false;
                ip.more_fragments = more;
                ip.fragment_offset = IpFragOffset::try_new(offset).expect("13 bits");
            }
            Ip::V6 { extensions, .. } => {
                let [a, b] = (offset << 3 | u16::from(more)).to_be_bytes();
                extensions.push((FRAGMENT, vec![0, 0, a, b, 0x1d, 0x0f, 0x1d, 0x0f]));
            }
        }
        self
    }

    /// Adds Router Alert and padding, as IPv4 options or as an IPv6 Hop-by-Hop header.
    #[must_use]
    pub fn options(mut self) -> Self {
        match &mut self.ip {
            Ip::V4(ip) => ip.options = Ipv4Options::try_from(&[0x94, 4, 0, 0, 1, 1, 1, 0][..]).expect("two words"),
            Ip::V6 { extensions, .. } => extensions.insert(0, (HOP_BY_HOP, vec![0, 0, 5, 2, 0, 0, 1, 0])),
        }
        self
    }

    /// Adds `count` IPv6 Destination Options headers that contain only padding.
    #[must_use]
    pub fn destination_options(mut self, count: usize) -> Self {
        if let Ip::V6 { extensions, .. } = &mut self.ip {
            extensions.extend(vec![(DESTINATION_OPTIONS, vec![0, 0, 1, 4, 0, 0, 0, 0]); count]);
        }
        self
    }

    /// Sets the IPv4 options (a multiple of 4 bytes, at most 40).
    #[must_use]
    pub fn ipv4_options(mut self, options: &[u8]) -> Self {
        if let Ip::V4(ip) = &mut self.ip {
            ip.options = Ipv4Options::try_from(options).expect("whole words, at most 40 bytes");
        }
        self
    }

    /// Length of the IP header in bytes, including extension headers.
    pub fn ip_len(&self) -> usize {
        match &self.ip {
            Ip::V4(ip) => ip.header_len(),
            Ip::V6 { extensions, .. } => 40 + extensions.iter().map(|(_, bytes)| bytes.len()).sum::<usize>(),
        }
    }

    /// Serializes the frame, computing all lengths and checksums.
    pub fn bytes(&self) -> Vec<u8> {
        let layer4 = self.layer4_bytes();
        let mut ip = self.ip_bytes(layer4.len() + self.payload.len());
        if let Some(nibble) = self.nibble {
            ip[0] = (ip[0] & 0x0f) | (nibble << 4);
        }
        let mut frame = Vec::with_capacity(14 + ip.len() + layer4.len() + self.payload.len());
        frame.extend_from_slice(&self.eth.destination);
        frame.extend_from_slice(&self.eth.source);
        if let Some(vlan) = self.vlan {
            frame.extend_from_slice(&[0x81, 0x00]);
            frame.extend_from_slice(&vlan.to_be_bytes());
        }
        frame.extend_from_slice(&self.eth.ether_type.0.to_be_bytes());
        frame.extend(ip);
        frame.extend(layer4);
        frame.extend_from_slice(&self.payload);
        frame
    }

    /// Serializes the frame with these VLAN tags, the outermost first.
    pub fn bytes_with_tags(&self, tags: &[[u8; 4]]) -> Vec<u8> {
        let frame = self.bytes();
        [&frame[..12], tags.as_flattened(), &frame[12..]].concat()
    }

    /// Returns up to `length` bytes from the start of the IP header, as quoted in an ICMP error.
    pub fn quoted(&self, length: usize) -> Vec<u8> {
        let bytes = self.bytes();
        bytes[14..bytes.len().min(14 + length)].to_vec()
    }

    fn ip_bytes(&self, len: usize) -> Vec<u8> {
        match &self.ip {
            Ip::V4(ip) => {
                let mut ip = ip.clone();
                ip.set_payload_len(len).expect("fits an IPv4 packet");
                ip.header_checksum = ip.calc_header_checksum();
                ip.to_bytes().to_vec()
            }
            Ip::V6 { header, extensions } => {
                let mut header = header.clone();
                let protocol = header.next_header.0;
                let between: usize = extensions.iter().map(|(_, bytes)| bytes.len()).sum();
                header.payload_length = u16::try_from(between + len).expect("fits an IPv6 packet");
                if let Some((first, _)) = extensions.first() {
                    header.next_header = IpNumber(*first);
                }
                let mut ip = header.to_bytes().to_vec();
                for (at, (_, bytes)) in extensions.iter().enumerate() {
                    let next = extensions.get(at + 1).map_or(protocol, |(number, _)| *number);
                    ip.push(next);
                    ip.extend_from_slice(&bytes[1..]);
                }
                ip
            }
        }
    }

    fn layer4_bytes(&self) -> Vec<u8> {
        let fits = "fits an IP packet";
        match (&self.layer4, &self.ip) {
            (Layer4::Tcp(tcp), ip) => {
                let mut tcp = tcp.clone();
                let checksum = match ip {
                    Ip::V4(ip) => tcp.calc_checksum_ipv4(ip, &self.payload),
                    Ip::V6 { header, .. } => tcp.calc_checksum_ipv6(header, &self.payload),
                };
                tcp.checksum = checksum.expect(fits);
                tcp.to_bytes().to_vec()
            }
            (Layer4::Udp { source, destination, checksum: false }, _) => {
                UdpHeader::without_ipv4_checksum(*source, *destination, self.payload.len())
                    .expect(fits)
                    .to_bytes()
                    .to_vec()
            }
            (Layer4::Udp { source, destination, checksum: true }, ip) => {
                let udp = match ip {
                    Ip::V4(ip) => UdpHeader::with_ipv4_checksum(*source, *destination, ip, &self.payload),
                    Ip::V6 { header, .. } => {
                        UdpHeader::with_ipv6_checksum(*source, *destination, header, &self.payload)
                    }
                };
                udp.expect(fits).to_bytes().to_vec()
            }
            (Layer4::Icmp4(message), _) => {
                Icmpv4Header::with_checksum(message.clone(), &self.payload).to_bytes().to_vec()
            }
            (Layer4::Icmp6(message), Ip::V6 { header, .. }) => {
                let (from, to) = (header.source, header.destination);
                Icmpv6Header::with_checksum(*message, from, to, &self.payload).expect(fits).to_bytes().to_vec()
            }
            (Layer4::Icmp6(_), Ip::V4(_)) => unreachable!("ICMPv6 in IPv4"),
            (Layer4::Other, _) => Vec::new(),
        }
    }
}

/// Builds an ARP frame for Ethernet and IPv4 (RFC 826). `eth` holds the Ethernet source and destination addresses.
pub fn arp(eth: (Mac, Mac), operation: ArpOperation, sender: (Mac, Ipv4Addr), target: (Mac, Ipv4Addr)) -> Vec<u8> {
    let packet = ArpEthIpv4Packet {
        operation,
        sender_mac: sender.0,
        sender_ipv4: sender.1.octets(),
        target_mac: target.0,
        target_ipv4: target.1.octets(),
    };
    let header = Ethernet2Header { source: eth.0, destination: eth.1, ether_type: EtherType::ARP };
    let mut frame = header.to_bytes().to_vec();
    frame.extend_from_slice(&packet.to_bytes());
    frame
}

#[cfg(test)]
mod tests {
    use etherparse::{NetSlice, SlicedPacket, TransportSlice};

    use super::*;

    #[test]
    fn serialized_packet_parses_with_valid_checksums() {
        for (from, to) in [("192.0.2.1", "192.0.2.2"), ("2001:db8::1", "2001:db8::2")] {
            let from = ([2; 6], from.parse::<IpAddr>().expect("an address"), 40_000);
            let to = ([4; 6], to.parse::<IpAddr>().expect("an address"), 80);
            for packet in [Packet::tcp(from, to), Packet::syn(from, to).options(), Packet::udp(from, to)] {
                let bytes = packet.payload(*b"odd").bytes();
                let sliced = SlicedPacket::from_ethernet(&bytes).expect("whole headers");
                let checksums = match (sliced.net, sliced.transport) {
                    (Some(NetSlice::Ipv4(ip)), Some(TransportSlice::Tcp(tcp))) => {
                        (tcp.to_header().calc_checksum_ipv4(&ip.header().to_header(), b"odd"), tcp.checksum())
                    }
                    (Some(NetSlice::Ipv4(ip)), Some(TransportSlice::Udp(udp))) => {
                        (udp.to_header().calc_checksum_ipv4(&ip.header().to_header(), b"odd"), udp.checksum())
                    }
                    (Some(NetSlice::Ipv6(ip)), Some(TransportSlice::Tcp(tcp))) => {
                        (tcp.to_header().calc_checksum_ipv6(&ip.header().to_header(), b"odd"), tcp.checksum())
                    }
                    (Some(NetSlice::Ipv6(ip)), Some(TransportSlice::Udp(udp))) => {
                        (udp.to_header().calc_checksum_ipv6(&ip.header().to_header(), b"odd"), udp.checksum())
                    }
                    other => panic!("read as {other:?}"),
                };
                assert_eq!(checksums.0.ok(), Some(checksums.1));
            }
        }
    }
}
