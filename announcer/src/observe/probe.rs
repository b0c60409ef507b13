//! Sends the probes that `announcer explain` requests from this node.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind, Read},
    net::{IpAddr, Shutdown, SocketAddr, TcpStream, UdpSocket},
    thread,
    time::Duration,
};

use announcer_core::{
    explain::{
        backends::MAX_PODS_PER_NODE,
        connections::{ConnectResult, LATE_REPLY},
    },
    state::{Mac, Protocol},
};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};

use crate::l2::client_probe::{self, Interface, Request};

/// Timeout for a connection to a local pod. Allows for one retransmitted SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Time that an application has to react to a connection.
const REACTION_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The UDP port that IANA reserves for traceroute, on which no host listens.
const TRACEROUTE_PORT: u16 = 33_434;
/// Maximum number of transmissions of [`Probe::ClosedPort`].
const MAX_DATAGRAMS: usize = 3;

/// A probe. Each takes less time than the timeout for requests between agents.
#[derive(Debug, Serialize, Deserialize)]
pub enum Probe {
    /// Collect all ARP or NDP replies for `address`. The requests are unicast if `host` is set.
    WhoHas { interface: String, address: IpAddr, host: Option<Mac> },
    /// Wait for the first ARP or NDP reply for `address`. The requests are padded to a payload of `size` bytes.
    Answers { interface: String, address: IpAddr, size: usize },
    /// Send UDP packets of at least `size` bytes to a closed port, and wait for an ICMP error, as traceroute does.
    ClosedPort { address: IpAddr, size: u32 },
    /// Open test connections to a VIP through the MAC address `leader`.
    Connect { interface: String, source: IpAddr, to: (IpAddr, u16, Request), leader: Mac, source_ports: BTreeSet<u16> },
    /// Open a TCP connection, or send an empty UDP datagram, to each of these local pods. `source` is the node's IP on
    /// the LAN, so that a reply needs the pod's route to that network.
    Pods { pods: Vec<SocketAddr>, protocol: Protocol, source: Option<IpAddr> },
}

/// The result of a [`Probe`].
#[derive(Debug, Serialize, Deserialize)]
pub enum ProbeResult {
    /// The MAC addresses that replied.
    Macs(BTreeSet<Mac>),
    /// Whether the host or a router has answered.
    Answered(bool),
    /// The result for each source port that received a reply.
    Replies(BTreeMap<u16, ConnectResult>),
    /// The result for each pod. A pod is omitted if a local error prevented the attempt.
    Pods(Vec<(SocketAddr, ConnectResult)>),
}

impl Probe {
    /// Sends the probe and blocks until it has finished.
    ///
    /// # Errors
    /// Fails if the interface does not exist or the process lacks `CAP_NET_RAW`.
    pub fn run(self) -> io::Result<ProbeResult> {
        match self {
            Self::WhoHas { interface, address, host } => {
                client_probe::who_has(&named(&interface)?, address, host).map(ProbeResult::Macs)
            }
            Self::Answers { interface, address, size } => {
                client_probe::first_answer(&named(&interface)?, address, size).map(ProbeResult::Macs)
            }
            Self::ClosedPort { address, size } => {
                let socket = udp_socket((address, TRACEROUTE_PORT).into())?;
                let payload =
                    vec![0; size.min(u16::MAX.into()).saturating_sub(if address.is_ipv4() { 28 } else { 48 }) as usize];
                Ok(ProbeResult::Answered((0..MAX_DATAGRAMS).any(|_| send_datagram(&socket, &payload).is_err())))
            }
            Self::Connect { interface, source, to, leader, source_ports } => {
                client_probe::connect((&named(&interface)?, source), to, leader, &source_ports)
                    .map(ProbeResult::Replies)
            }
            Self::Pods { pods, protocol, source } => Ok(ProbeResult::Pods(thread::scope(|scope| {
                let pods = pods.into_iter().take(MAX_PODS_PER_NODE);
                let threads: Vec<_> =
                    pods.map(|pod| scope.spawn(move || Some((pod, connect(pod, protocol, source)?)))).collect();
                threads.into_iter().filter_map(|thread| thread.join().ok()?).collect()
            }))),
        }
    }
}

fn named(name: &str) -> io::Result<Interface> {
    let found = client_probe::interfaces().into_iter().find(|interface| interface.name == name);
    found.ok_or_else(|| io::Error::other(format!("interface {name} does not exist")))
}

fn connect(pod: SocketAddr, protocol: Protocol, source: Option<IpAddr>) -> Option<ConnectResult> {
    if has_no_route(pod.ip()) {
        return Some(ConnectResult::NoRoute);
    }
    let attempt = || -> io::Result<ConnectResult> {
        let kind = if protocol == Protocol::Tcp { Type::STREAM } else { Type::DGRAM };
        let socket = Socket::new(Domain::for_address(pod), kind, None)?;
        if let Some(source) = source {
            socket.bind(&SocketAddr::new(source, 0).into())?;
        }
        socket.connect_timeout(&pod.into(), CONNECT_TIMEOUT)?;
        if protocol != Protocol::Tcp {
            return send_datagram(&socket.into(), &[]);
        }
        Ok(if is_ignored(&socket.into()) { ConnectResult::Ignored } else { ConnectResult::Accepted })
    };
    match attempt().map_err(|error| error.kind()) {
        Ok(result) => Some(result),
        Err(ErrorKind::ConnectionRefused) => Some(ConnectResult::Refused),
        Err(ErrorKind::TimedOut | ErrorKind::HostUnreachable) => Some(ConnectResult::TimedOut),
        Err(_) => None,
    }
}

/// Sends a datagram, which counts as accepted unless it causes an ICMP error (RFC 1122 section 4.1.3.1).
fn send_datagram(socket: &UdpSocket, payload: &[u8]) -> io::Result<ConnectResult> {
    socket.set_read_timeout(Some(LATE_REPLY))?;
    match socket.send(payload).and_then(|_| socket.recv(&mut [0])) {
        Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
        _ => Ok(ConnectResult::Accepted),
    }
}

/// Closes the sending direction, and returns whether the application then neither sends data nor closes its side.
///
/// The kernel completes a handshake even for a stopped process. This test works with any protocol, and sends no more
/// than the kubelet's `tcpSocket` probe does.
fn is_ignored(mut stream: &TcpStream) -> bool {
    let closed = stream.set_read_timeout(Some(REACTION_TIMEOUT)).and_then(|()| stream.shutdown(Shutdown::Write));
    closed.and_then(|()| stream.read(&mut [0])).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

/// Returns a UDP socket that is connected to `to`.
fn udp_socket(to: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(to), Type::DGRAM, None)?;
    socket.connect(&to.into()).map(|()| socket.into())
}

/// Whether the kernel has no route to `address`, or a blackhole (`EINVAL`), prohibit (`EACCES`) or unreachable route.
///
/// Connecting a UDP socket looks up the route and sends nothing.
pub(super) fn has_no_route(address: IpAddr) -> bool {
    matches!(
        udp_socket((address, TRACEROUTE_PORT).into()).map_err(|error| error.kind()),
        Err(ErrorKind::InvalidInput
            | ErrorKind::PermissionDenied
            | ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable)
    )
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn datagram_is_refused_only_by_closed_port() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let open = server.local_addr().unwrap();
        let closed = SocketAddr::from(([127, 0, 0, 2], open.port()));
        let results = [open, closed].map(|pod| connect(pod, Protocol::Udp, Some(Ipv4Addr::new(127, 0, 0, 3).into())));
        assert_eq!(results, [Some(ConnectResult::Accepted), Some(ConnectResult::Refused)]);
        assert_eq!(server.recv_from(&mut []).unwrap().1.ip(), Ipv4Addr::new(127, 0, 0, 3));
    }
}
