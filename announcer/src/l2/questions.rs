//! Asks the LAN about an address as a client there does: who has it, and whether its port accepts connections. For commands, which
//! may wait for the answers.
//!
//! A connection that a process of the node opens never reaches the LAN: kube-proxy and Cilium serve it on the spot. So its first
//! packet is made here, and sent to the leader's MAC. The kernel knows of no such connection and resets it when the answer comes.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind, Read},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::ControlFlow,
    time::{Duration, Instant},
};

use announcer_core::state::{Mac, Protocol, ServicePort};
use ipnet::IpNet;
use pnet::packet::{
    ip::{IpNextHeaderProtocol, IpNextHeaderProtocols},
    ipv4::{self, MutableIpv4Packet},
    ipv6::MutableIpv6Packet,
    tcp::{self, MutableTcpPacket, TcpFlags, TcpPacket},
    udp::{self, MutableUdpPacket, UdpPacket},
};
use socket2::{SockFilter, Socket};

use super::packet_socket;

/// A network interface of this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    pub name: String,
    pub index: u32,
    pub mac: Mac,
    pub addresses: Vec<IpNet>,
}

/// All interfaces that have a MAC.
#[must_use]
pub fn interfaces() -> Vec<Interface> {
    let convert = |interface: pnet::datalink::NetworkInterface| {
        let mac = interface.mac?.octets();
        let networks = interface.ips.iter().filter_map(|net| IpNet::new(net.ip(), net.prefix()).ok());
        Some(Interface { name: interface.name, index: interface.index, mac: Mac(mac), addresses: networks.collect() })
    };
    pnet::datalink::interfaces().into_iter().filter_map(convert).collect()
}

/// What a port is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// To accept a connection.
    Tcp,
    /// For the root's name servers: every DNS server answers that, if only by a refusal.
    Dns,
}

/// The port of DNS servers.
const DNS_PORT: u16 = 53;

impl Request {
    /// What can be asked there. None: nobody answers other UDP but the application's own client.
    #[must_use]
    pub fn of(port: &ServicePort) -> Option<Self> {
        match (port.protocol, port.port) {
            (Protocol::Tcp, _) => Some(Self::Tcp),
            (Protocol::Udp, DNS_PORT) => Some(Self::Dns),
            _ => None,
        }
    }

    const fn protocol(self) -> IpNextHeaderProtocol {
        match self {
            Self::Tcp => IpNextHeaderProtocols::Tcp,
            Self::Dns => IpNextHeaderProtocols::Udp,
        }
    }
}

/// How long to wait for the answer to a request.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long others may take to say that they have an address, too.
const ALL_ANSWER_WITHIN: Duration = Duration::from_millis(250);
/// Ports of no other connection: the kernel takes its own from below (`ip_local_port_range`).
pub const FIRST_PORT: u16 = 61_100;

const ETHERNET: usize = 14;
const ARP: u16 = 0x0806;
const IPV4: u16 = 0x0800;
const IPV6: u16 = 0x86dd;

/// The MACs that answer for `vip` on the interface's link. `host`: ask only this one.
///
/// # Errors
/// The interface is gone, or this process lacks `CAP_NET_RAW`.
pub fn who_has(interface: &Interface, vip: IpAddr, host: Option<Mac>) -> io::Result<BTreeSet<Mac>> {
    let ether_type = if vip.is_ipv4() { ARP } else { IPV6 };
    let socket = packet_socket::open_blocking(ether_type, interface.index, &[EVERYTHING])?;
    let mut answers = BTreeSet::new();
    // A question may get lost.
    for _ in 0..3 {
        socket.send(&super::probe(vip, interface.mac, host))?;
        receive(&socket, ALL_ANSWER_WITHIN, |frame| {
            answers.extend(answer_for(vip, frame));
            ControlFlow::Continue(())
        })?;
    }
    answers.remove(&interface.mac);
    Ok(answers)
}

/// The MAC that a frame names for `vip`, if it is an ARP reply or a Neighbor Advertisement.
fn answer_for(vip: IpAddr, frame: &[u8]) -> Option<Mac> {
    let payload = frame.get(ETHERNET..)?;
    match vip {
        // RFC 826: operation 2, then the sender's MAC and address.
        IpAddr::V4(vip) => {
            (payload.get(6..8)? == [0, 2] && payload.get(14..18)? == vip.octets()).then(|| mac(payload, 8))?
        }
        // RFC 4861, 4.4: next header 58, type 136, then the target address.
        IpAddr::V6(vip) => {
            let is_answer = payload.get(6)? == &58 && payload.get(40)? == &136 && payload.get(48..64)? == vip.octets();
            is_answer.then(|| mac(frame, 6))?
        }
    }
}

fn mac(bytes: &[u8], at: usize) -> Option<Mac> {
    bytes.get(at..)?.first_chunk().copied().map(Mac)
}

/// Sends requests to a port of `vip` from each of these ports, through the node that has the MAC `leader`. Returns the ports that were
/// answered, and whether the answer is a refusal.
///
/// # Errors
/// The interface is gone or has no address of the VIP's family, or this process lacks `CAP_NET_RAW`.
pub fn connect(
    interface: &Interface,
    (vip, port, request): (IpAddr, u16, Request),
    leader: Mac,
    own_ports: &BTreeSet<u16>,
) -> io::Result<BTreeMap<u16, bool>> {
    let own = own_address(interface, vip)
        .ok_or_else(|| io::Error::other(format!("{} has no address of {vip}'s family", interface.name)))?;
    let ether_type = if vip.is_ipv4() { IPV4 } else { IPV6 };
    let socket = packet_socket::open_blocking(ether_type, interface.index, &from(vip))?;
    let mut answers = BTreeMap::new();
    for _ in 0..2 {
        for own_port in own_ports.iter().filter(|port| !answers.contains_key(*port)) {
            socket.send(&first_packet(request, (interface.mac, own, *own_port), (leader, vip, port)))?;
        }
        receive(&socket, PATIENCE, |frame| {
            answers.extend(answer(request, vip, port, frame).filter(|(own_port, _)| own_ports.contains(own_port)));
            if answers.len() == own_ports.len() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if answers.len() == own_ports.len() {
            break;
        }
    }
    Ok(answers)
}

/// The interface's address for connections to `vip`: one of the same network, if there is one.
#[must_use]
pub fn own_address(interface: &Interface, vip: IpAddr) -> Option<IpAddr> {
    let usable = |net: &&IpNet| match net {
        IpNet::V4(_) => vip.is_ipv4(),
        IpNet::V6(net) => vip.is_ipv6() && !net.addr().is_unicast_link_local(),
    };
    let addresses = || interface.addresses.iter().filter(usable);
    addresses().find(|net| net.contains(&vip)).or_else(|| addresses().next()).map(IpNet::addr)
}

/// To which port the VIP's port answers, and whether it refuses.
fn answer(request: Request, vip: IpAddr, port: u16, frame: &[u8]) -> Option<(u16, bool)> {
    let (protocol, segment) = payload(vip, frame.get(ETHERNET..)?)?;
    // RFC 792 and RFC 4443 3.1: "port unreachable", 8 bytes, and then the beginning of the request.
    if matches!((protocol, segment), (1, [3, 3, ..]) | (58, [1, 4, ..])) {
        let (protocol, quoted) = payload(vip, segment.get(8..)?)?;
        let quoted = UdpPacket::new(quoted).filter(|_| protocol == Request::Dns.protocol().0)?;
        return (quoted.get_destination() == port).then_some((quoted.get_source(), true));
    }
    if protocol != request.protocol().0 {
        return None;
    }
    let (source, answer) = match request {
        Request::Tcp => {
            let tcp = TcpPacket::new(segment)?;
            (tcp.get_source(), (tcp.get_destination(), tcp.get_flags() & TcpFlags::RST != 0))
        }
        Request::Dns => {
            let udp = UdpPacket::new(segment)?;
            (udp.get_source(), (udp.get_destination(), false))
        }
    };
    (source == port).then_some(answer)
}

/// The protocol and what follows the header, of an IP packet of `vip`'s family.
fn payload(vip: IpAddr, packet: &[u8]) -> Option<(u8, &[u8])> {
    let (header, protocol) = if vip.is_ipv4() { (usize::from(packet.first()? & 15) * 4, 9) } else { (40, 6) };
    Some((*packet.get(protocol)?, packet.get(header..)?))
}

/// A MAC that no card has: locally administered.
const NOBODY: Mac = Mac([2, 0, 0, 0, 0, 1]);

/// The question who has `vip`, to the node that has the MAC `leader`. To be tried, not sent.
#[must_use]
pub fn question(vip: IpAddr, leader: Mac) -> Vec<u8> {
    super::probe(vip, NOBODY, Some(leader))
}

/// What a client of the LAN sends to the node that has the MAC `leader` from its port `own_port`. To be tried, not sent.
#[must_use]
pub fn request(
    (client, own_port): (IpAddr, u16),
    (vip, port, request): (IpAddr, u16, Request),
    leader: Mac,
) -> Vec<u8> {
    first_packet(request, (NOBODY, client, own_port), (leader, vip, port))
}

/// The frame that begins a connection or carries a request.
fn first_packet(request: Request, from: (Mac, IpAddr, u16), to: (Mac, IpAddr, u16)) -> Vec<u8> {
    let addresses = (from.1, to.1);
    let segment = match request {
        Request::Tcp => syn(from.2, to.2, addresses),
        Request::Dns => dns_query(from.2, to.2, addresses),
    };
    let len = segment.len() as u16;
    let (ether_type, header) = match addresses {
        (IpAddr::V4(from), IpAddr::V4(to)) => (IPV4, ipv4_header(from, to, request.protocol(), len)),
        (IpAddr::V6(from), IpAddr::V6(to)) => (IPV6, ipv6_header(from, to, request.protocol(), len)),
        _ => (0, Vec::new()),
    };
    [&to.0.0[..], &from.0.0, &ether_type.to_be_bytes(), &header, &segment].concat()
}

fn syn(from: u16, to: u16, addresses: (IpAddr, IpAddr)) -> Vec<u8> {
    let mut segment = vec![0; 20];
    if let Some(mut tcp) = MutableTcpPacket::new(&mut segment) {
        tcp.set_source(from);
        tcp.set_destination(to);
        tcp.set_sequence(u32::from(from) << 8);
        tcp.set_data_offset(5);
        tcp.set_flags(TcpFlags::SYN);
        tcp.set_window(1_024);
        let sum = match addresses {
            (IpAddr::V4(from), IpAddr::V4(to)) => tcp::ipv4_checksum(&tcp.to_immutable(), &from, &to),
            (IpAddr::V6(from), IpAddr::V6(to)) => tcp::ipv6_checksum(&tcp.to_immutable(), &from, &to),
            _ => 0,
        };
        tcp.set_checksum(sum);
    }
    segment
}

/// RFC 1035, 4.1: one question, for the root's records of type NS (2), class IN (1).
fn dns_query(from: u16, to: u16, addresses: (IpAddr, IpAddr)) -> Vec<u8> {
    const HEADER: usize = 8;
    let [high, low] = from.to_be_bytes();
    let query = [high, low, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];
    let mut datagram = [&[0; HEADER][..], &query].concat();
    let len = datagram.len() as u16;
    if let Some(mut udp) = MutableUdpPacket::new(&mut datagram) {
        udp.set_source(from);
        udp.set_destination(to);
        udp.set_length(len);
        let sum = match addresses {
            (IpAddr::V4(from), IpAddr::V4(to)) => udp::ipv4_checksum(&udp.to_immutable(), &from, &to),
            (IpAddr::V6(from), IpAddr::V6(to)) => udp::ipv6_checksum(&udp.to_immutable(), &from, &to),
            _ => 0,
        };
        udp.set_checksum(sum);
    }
    datagram
}

fn ipv4_header(from: Ipv4Addr, to: Ipv4Addr, protocol: IpNextHeaderProtocol, payload: u16) -> Vec<u8> {
    let mut header = vec![0; 20];
    if let Some(mut ip) = MutableIpv4Packet::new(&mut header) {
        ip.set_version(4);
        ip.set_header_length(5);
        ip.set_total_length(20 + payload);
        ip.set_ttl(64);
        ip.set_next_level_protocol(protocol);
        ip.set_source(from);
        ip.set_destination(to);
        let sum = ipv4::checksum(&ip.to_immutable());
        ip.set_checksum(sum);
    }
    header
}

fn ipv6_header(from: Ipv6Addr, to: Ipv6Addr, protocol: IpNextHeaderProtocol, payload: u16) -> Vec<u8> {
    let mut header = vec![0; 40];
    if let Some(mut ip) = MutableIpv6Packet::new(&mut header) {
        ip.set_version(6);
        ip.set_payload_length(payload);
        ip.set_next_header(protocol);
        ip.set_hop_limit(64);
        ip.set_source(from);
        ip.set_destination(to);
    }
    header
}

/// Classic BPF: return the first 256 bytes of every frame.
const EVERYTHING: SockFilter = SockFilter::new(0x06, 0, 0, 256);

/// Classic BPF: only frames whose IP source is this address, so that a busy node's others do not get in the way.
fn from(address: IpAddr) -> Vec<SockFilter> {
    let (first, words): (u32, Vec<[u8; 4]>) = match address {
        IpAddr::V4(address) => (ETHERNET as u32 + 12, vec![address.octets()]),
        IpAddr::V6(address) => (ETHERNET as u32 + 8, address.octets().as_chunks().0.to_vec()),
    };
    let last = words.len() as u8 - 1;
    let compare = |(at, word): (u32, &[u8; 4])| {
        // Load the word; if it differs, jump to the last instruction.
        let to_end = (last - at as u8) * 2 + 1;
        [SockFilter::new(0x20, 0, 0, first + at * 4), SockFilter::new(0x15, 0, to_end, u32::from_be_bytes(*word))]
    };
    let all = (0..).zip(&words).flat_map(compare);
    all.chain([EVERYTHING, SockFilter::new(0x06, 0, 0, 0)]).collect()
}

/// Calls `each` with every frame that arrives within `time`, until it has enough.
fn receive(mut socket: &Socket, time: Duration, mut each: impl FnMut(&[u8]) -> ControlFlow<()>) -> io::Result<()> {
    let end = Instant::now() + time;
    let mut frame = [0; 256];
    loop {
        let left = end.saturating_duration_since(Instant::now());
        if left < Duration::from_millis(1) {
            return Ok(());
        }
        socket.set_read_timeout(Some(left))?;
        match socket.read(&mut frame) {
            Ok(len) if each(&frame[..len]).is_break() => return Ok(()),
            Ok(_) => {}
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: Mac = Mac([2, 0, 0, 0, 0, 7]);
    const LEADER: Mac = Mac([2, 0, 0, 0, 0, 1]);

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn answers_are_read_for_the_asked_address_only() {
        for (vip, other) in [("192.0.2.9", "192.0.2.8"), ("2001:db8::9", "2001:db8::8")] {
            let answer = match ip(vip) {
                IpAddr::V4(vip) => super::super::frame::gratuitous(vip, LEADER, super::super::Form::Reply).to_vec(),
                IpAddr::V6(vip) => super::super::icmpv6::advertisement(vip, LEADER),
            };
            assert_eq!((answer_for(ip(vip), &answer), answer_for(ip(other), &answer)), (Some(LEADER), None), "{vip}");
            let question = super::super::probe(ip(vip), CLIENT, None);
            assert_eq!(answer_for(ip(vip), &question), None, "a question is no answer");
        }
    }

    #[test]
    fn a_connections_first_packet_and_its_answer_fit_together() {
        for (own, vip) in [("192.0.2.7", "192.0.2.9"), ("2001:db8::7", "2001:db8::9")] {
            let (own, vip) = (ip(own), ip(vip));
            for (request, other) in [(Request::Tcp, Request::Dns), (Request::Dns, Request::Tcp)] {
                let sent = first_packet(request, (CLIENT, own, FIRST_PORT), (LEADER, vip, 80));
                assert_eq!((&sent[..6], &sent[6..12]), (&LEADER.0[..], &CLIENT.0[..]));
                let back = first_packet(request, (LEADER, vip, 80), (CLIENT, own, FIRST_PORT));
                assert_eq!(answer(request, vip, 80, &back), Some((FIRST_PORT, false)));
                assert_eq!(answer(request, vip, 81, &back), None);
                assert_eq!(answer(other, vip, 80, &back), None);
            }
        }
    }

    #[test]
    fn the_address_of_the_same_network_is_used() {
        let addresses = ["198.51.100.7/24", "192.0.2.7/24", "fe80::7/64"].map(|text| text.parse().unwrap()).to_vec();
        let interface = Interface { name: "eth0".to_owned(), index: 2, mac: CLIENT, addresses };
        assert_eq!(own_address(&interface, ip("192.0.2.9")), Some(ip("192.0.2.7")));
        assert_eq!(own_address(&interface, ip("203.0.113.9")), Some(ip("198.51.100.7")));
        assert_eq!(own_address(&interface, ip("2001:db8::9")), None);
    }
}
