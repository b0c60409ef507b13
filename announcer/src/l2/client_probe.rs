//! Blocking probes that test a VIP like a LAN client: ARP or NDP resolution, and TCP or DNS connectivity. Used by
//! `explain`.
//!
//! An ordinary connection from a node never reaches the LAN, because kube-proxy or Cilium translates it locally. So
//! this module builds the first packet itself and sends it to the leader's MAC address. The kernel has no socket for
//! the connection and resets it when the reply arrives.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind, Read},
    net::IpAddr,
    ops::ControlFlow,
    time::{Duration, Instant},
};

use announcer_core::{
    explain::connections::{ConnectResult, LATE_REPLY},
    state::{Mac, Protocol, ServicePort},
};
use announcer_ebpf::packet::transport::SYN;
use announcer_node::encode::{Ethernet, TcpHeader};
use ipnet::IpNet;
use pnet::packet::{
    ip::{IpNextHeaderProtocol, IpNextHeaderProtocols},
    tcp::{TcpFlags, TcpPacket},
    udp::UdpPacket,
};
use smoltcp::{phy::ChecksumCapabilities, wire::UdpRepr};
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

/// Returns all interfaces that have a MAC address.
#[must_use]
pub fn interfaces() -> Vec<Interface> {
    let convert = |interface: pnet::datalink::NetworkInterface| {
        let mac = interface.mac?.octets();
        let networks = interface.ips.iter().filter_map(|net| IpNet::new(net.ip(), net.prefix()).ok());
        Some(Interface { name: interface.name, index: interface.index, mac: Mac(mac), addresses: networks.collect() })
    };
    pnet::datalink::interfaces().into_iter().filter_map(convert).collect()
}

/// The kind of test request to send to a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Request {
    /// A TCP SYN.
    Tcp,
    /// A DNS query for the root name servers. Every DNS server responds to it, even if only with REFUSED.
    Dns,
}

/// The well-known DNS port.
const DNS_PORT: u16 = 53;
/// Offset of the DNS flags in a UDP datagram, in bytes.
const DNS_FLAGS: usize = 10;

impl Request {
    /// Returns the test request for a Service port, or `None` if the port is neither TCP nor DNS over UDP.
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

/// Timeout for the reply to a test request.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to collect ARP or NDP replies after each probe.
const PROBE_WINDOW: Duration = Duration::from_millis(250);
/// First source port of test connections. It is above the default `ip_local_port_range`, to avoid collisions.
pub const FIRST_PORT: u16 = 61_100;

const ETHERNET: usize = 14;
const ARP: u16 = 0x0806;
const IPV4: u16 = 0x0800;
const IPV6: u16 = 0x86dd;

/// Probes `vip` with ARP or NDP and returns the MAC addresses that reply. If `host` is set, the probe is unicast to it.
///
/// # Errors
/// Fails if the interface does not exist or the process lacks `CAP_NET_RAW`.
pub fn who_has(interface: &Interface, vip: IpAddr, host: Option<Mac>) -> io::Result<BTreeSet<Mac>> {
    resolve(interface, vip, &super::probe(vip, interface.mac, host), false)
}

/// Probes `address` with ARP or NDP until a host replies. The frames are padded to a payload of `size` bytes.
///
/// # Errors
/// Fails if `size` exceeds the interface's MTU, or the process lacks `CAP_NET_RAW`.
pub fn first_answer(interface: &Interface, address: IpAddr, size: usize) -> io::Result<BTreeSet<Mac>> {
    let mut request = super::probe(address, interface.mac, None);
    request.resize(request.len().max(ETHERNET + size.min(u16::MAX.into())), 0);
    resolve(interface, address, &request, true)
}

fn resolve(interface: &Interface, address: IpAddr, request: &[u8], is_one_enough: bool) -> io::Result<BTreeSet<Mac>> {
    let ether_type = if address.is_ipv4() { ARP } else { IPV6 };
    let socket = packet_socket::open_blocking(ether_type, interface.index, &[EVERYTHING])?;
    let mut answers = BTreeSet::new();
    // Repeat the probe to tolerate packet loss.
    for _ in 0..3 {
        socket.send(request)?;
        receive(&socket, PROBE_WINDOW, |frame| {
            answers.extend(answer_for(address, frame));
            if is_one_enough && !answers.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if is_one_enough && !answers.is_empty() {
            break;
        }
    }
    answers.remove(&interface.mac);
    Ok(answers)
}

/// Returns the sender's MAC address if the frame is an ARP reply or a Neighbor Advertisement for `vip`.
fn answer_for(vip: IpAddr, frame: &[u8]) -> Option<Mac> {
    let payload = frame.get(ETHERNET..)?;
    match vip {
        // RFC 826: operation 2, then the sender's MAC and address.
        IpAddr::V4(vip) => {
            (payload.get(6..8)? == [0, 2] && payload.get(14..18)? == vip.octets()).then(|| mac(payload, 8))?
        }
        // RFC 4861, 4.4: next header 58, type 136, then the target address.
        IpAddr::V6(vip) => {
            let is_response =
                payload.get(6)? == &58 && payload.get(40)? == &136 && payload.get(48..64)? == vip.octets();
            is_response.then(|| mac(frame, 6))?
        }
    }
}

fn mac(bytes: &[u8], at: usize) -> Option<Mac> {
    bytes.get(at..)?.first_chunk().copied().map(Mac)
}

/// Sends a test request to `vip` from each source port in `own_ports`, with `leader` as the destination MAC address.
///
/// The result has an entry for each source port that received a reply.
///
/// # Errors
/// Fails if the interface does not exist or the process lacks `CAP_NET_RAW`.
pub fn connect(
    (interface, own): (&Interface, IpAddr),
    (vip, port, request): (IpAddr, u16, Request),
    leader: Mac,
    own_ports: &BTreeSet<u16>,
) -> io::Result<BTreeMap<u16, ConnectResult>> {
    let ether_type = if vip.is_ipv4() { IPV4 } else { IPV6 };
    let socket = packet_socket::open_blocking(ether_type, interface.index, &from(vip))?;
    let (mut answers, begun) = (BTreeMap::new(), Instant::now());
    for _ in 0..2 {
        for own_port in own_ports.iter().filter(|port| !answers.contains_key(*port)) {
            socket.send(&first_packet(request, (interface.mac, own, *own_port), (leader, vip, port)))?;
        }
        receive(&socket, REPLY_TIMEOUT, |frame| {
            if let Some((own_port, result)) = answer(request, vip, port, frame)
                && own_ports.contains(&own_port)
            {
                answers.entry(own_port).or_insert(match (request, result) {
                    // A DNS server may take longer, to query its upstream servers.
                    (Request::Tcp, ConnectResult::Accepted) if begun.elapsed() > LATE_REPLY => ConnectResult::Late,
                    _ => result,
                });
            }
            if answers.len() == own_ports.len() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if answers.len() == own_ports.len() {
            break;
        }
    }
    Ok(answers)
}

/// Parses a reply from the VIP's port. Returns the local port and the result.
fn answer(request: Request, vip: IpAddr, port: u16, frame: &[u8]) -> Option<(u16, ConnectResult)> {
    let (protocol, segment) = payload(vip, frame.get(ETHERNET..)?)?;
    // ICMP port unreachable (RFC 792, RFC 4443 section 3.1): an 8-byte header, then the start of the request.
    if matches!((protocol, segment), (1, [3, 3, ..]) | (58, [1, 4, ..])) {
        let (protocol, quoted) = payload(vip, segment.get(8..)?)?;
        let quoted = UdpPacket::new(quoted).filter(|_| protocol == Request::Dns.protocol().0)?;
        return (quoted.get_destination() == port).then_some((quoted.get_source(), ConnectResult::Refused));
    }
    if protocol != request.protocol().0 {
        return None;
    }
    let result = match (request, segment.get(DNS_FLAGS..)) {
        (Request::Tcp, _) if TcpPacket::new(segment)?.get_flags() & TcpFlags::RST != 0 => ConnectResult::Refused,
        // A response (the first bit) with RCODE 5 (RFC 1035 section 4.1.1).
        (Request::Dns, Some([0x80..=0xff, second, ..])) if second & 0x0f == 5 => ConnectResult::QueryRefused,
        _ => ConnectResult::Accepted,
    };
    // TCP has its ports at the same offsets as UDP.
    let ports = UdpPacket::new(segment)?;
    (ports.get_source() == port).then_some((ports.get_destination(), result))
}

/// Returns the protocol number and payload of an IP packet that has the same IP version as `vip`.
fn payload(vip: IpAddr, packet: &[u8]) -> Option<(u8, &[u8])> {
    let (header, protocol) = if vip.is_ipv4() { (usize::from(packet.first()? & 15) * 4, 9) } else { (40, 6) };
    Some((*packet.get(protocol)?, packet.get(header..)?))
}

/// The locally administered source MAC address of synthetic frames.
const SYNTHETIC_MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);

/// Builds a synthetic ARP or NDP probe for `vip`, addressed to the MAC `leader`. Used for tracing and never sent.
#[must_use]
pub fn neighbour_request(vip: IpAddr, leader: Mac) -> Vec<u8> {
    super::probe(vip, SYNTHETIC_MAC, Some(leader))
}

/// Builds a client's first packet from source port `own_port`, addressed to the MAC `leader`. Used for tracing and
/// never sent.
#[must_use]
pub fn request(
    (client, own_port): (IpAddr, u16),
    (vip, port, request): (IpAddr, u16, Request),
    leader: Mac,
) -> Vec<u8> {
    first_packet(request, (SYNTHETIC_MAC, client, own_port), (leader, vip, port))
}

/// Builds the frame with a TCP SYN or a DNS query.
fn first_packet(request: Request, from: (Mac, IpAddr, u16), to: (Mac, IpAddr, u16)) -> Vec<u8> {
    let (from_mac, from_ip, from_port) = from;
    let (to_mac, to_ip, to_port) = to;
    let headers = Ethernet { from: from_mac, to: to_mac }.ip(from_ip, to_ip).allow_fragmentation();
    match request {
        Request::Tcp => {
            let sequence = u32::from(from_port) << 8;
            let syn = TcpHeader { from_port, to_port, sequence, flags: SYN, window: 1_024, ..TcpHeader::default() };
            headers.tcp(syn, &[])
        }
        Request::Dns => {
            let ports = UdpRepr { src_port: from_port, dst_port: to_port };
            headers.udp(ports, &dns_query(from_port), &ChecksumCapabilities::default())
        }
    }
}

/// Builds a DNS query for the root zone, type NS (2), class IN (1) (RFC 1035 section 4.1).
fn dns_query(id: u16) -> [u8; 17] {
    let [high, low] = id.to_be_bytes();
    [high, low, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1]
}

/// Classic BPF instruction that accepts a frame, truncated to 256 bytes.
const EVERYTHING: SockFilter = SockFilter::new(0x06, 0, 0, 256);

/// Builds a classic BPF filter that accepts only frames with this source IP, so that other traffic on a busy node does
/// not fill the socket buffer.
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

/// Calls `each` with every frame that arrives within `time`, until it returns `Break`.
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
    fn arp_and_ndp_replies_for_other_addresses_are_ignored() {
        for (vip, other) in [("192.0.2.9", "192.0.2.8"), ("2001:db8::9", "2001:db8::8")] {
            let answer = match ip(vip) {
                IpAddr::V4(vip) => super::super::frame::gratuitous(vip, LEADER, super::super::ArpForm::Reply),
                IpAddr::V6(vip) => super::super::icmpv6::advertisement(vip, LEADER),
            };
            assert_eq!((answer_for(ip(vip), &answer), answer_for(ip(other), &answer)), (Some(LEADER), None), "{vip}");
            let probe = super::super::probe(ip(vip), CLIENT, None);
            assert_eq!(answer_for(ip(vip), &probe), None, "a probe must not be parsed as a reply");
        }
    }

    #[test]
    fn reply_to_test_connection_must_match_its_port_and_protocol() {
        for (own, vip) in [("192.0.2.7", "192.0.2.9"), ("2001:db8::7", "2001:db8::9")] {
            let (own, vip) = (ip(own), ip(vip));
            for (request, other) in [(Request::Tcp, Request::Dns), (Request::Dns, Request::Tcp)] {
                let sent = first_packet(request, (CLIENT, own, FIRST_PORT), (LEADER, vip, 80));
                assert_eq!((&sent[..6], &sent[6..12]), (&LEADER.0[..], &CLIENT.0[..]));
                let back = first_packet(request, (LEADER, vip, 80), (CLIENT, own, FIRST_PORT));
                assert_eq!(answer(request, vip, 80, &back), Some((FIRST_PORT, ConnectResult::Accepted)));
                assert_eq!(answer(request, vip, 81, &back), None);
                assert_eq!(answer(other, vip, 80, &back), None);
            }
        }
    }

    #[test]
    fn dns_response_is_refusal_only_with_rcode_refused() {
        let (own, vip) = (ip("192.0.2.7"), ip("192.0.2.9"));
        for (flags, result) in [
            ([0x81, 0x85], ConnectResult::QueryRefused),
            ([0x81, 0x80], ConnectResult::Accepted),
            // Another protocol on the DNS port.
            (*b"de", ConnectResult::Accepted),
        ] {
            let mut reply = first_packet(Request::Dns, (LEADER, vip, DNS_PORT), (CLIENT, own, FIRST_PORT));
            reply[ETHERNET + 20 + DNS_FLAGS..][..2].copy_from_slice(&flags);
            assert_eq!(answer(Request::Dns, vip, DNS_PORT, &reply), Some((FIRST_PORT, result)));
        }
    }
}
