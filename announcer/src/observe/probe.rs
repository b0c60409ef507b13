//! Sends the probes that `announcer explain` requests from this node.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind, Read},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpStream, UdpSocket},
    thread,
    time::Duration,
};

use announcer_core::{
    explain::{backends::MAX_PODS_PER_NODE, connections::ConnectResult},
    state::Mac,
};
use serde::{Deserialize, Serialize};

use crate::l2::client_probe::{self, Interface, Request};

/// Timeout for a connection to a local pod. Allows for one retransmitted SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Time that an application has to react to a connection.
const REACTION_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A probe. Each takes less time than the timeout for requests between agents.
#[derive(Debug, Serialize, Deserialize)]
pub enum Probe {
    /// Collect all ARP or NDP replies for `address`. The requests are unicast if `host` is set.
    WhoHas { interface: String, address: IpAddr, host: Option<Mac> },
    /// Wait for the first ARP or NDP reply for `address`. The requests are padded to a payload of `size` bytes.
    Answers { interface: String, address: IpAddr, size: usize },
    /// Open test connections to a VIP through the MAC address `leader`.
    Connect { interface: String, source: IpAddr, to: (IpAddr, u16, Request), leader: Mac, source_ports: BTreeSet<u16> },
    /// Open a TCP connection to each of these local pods.
    Pods(Vec<SocketAddr>),
}

/// The result of a [`Probe`].
#[derive(Debug, Serialize, Deserialize)]
pub enum ProbeResult {
    /// The MAC addresses that replied.
    Macs(BTreeSet<Mac>),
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
            Self::Connect { interface, source, to, leader, source_ports } => {
                client_probe::connect((&named(&interface)?, source), to, leader, &source_ports)
                    .map(ProbeResult::Replies)
            }
            Self::Pods(pods) => Ok(ProbeResult::Pods(thread::scope(|scope| {
                let pods = pods.into_iter().take(MAX_PODS_PER_NODE);
                let threads: Vec<_> = pods.map(|pod| scope.spawn(move || Some((pod, connect(pod)?)))).collect();
                threads.into_iter().filter_map(|thread| thread.join().ok()?).collect()
            }))),
        }
    }
}

fn named(name: &str) -> io::Result<Interface> {
    let found = client_probe::interfaces().into_iter().find(|interface| interface.name == name);
    found.ok_or_else(|| io::Error::other(format!("interface {name} does not exist")))
}

fn connect(pod: SocketAddr) -> Option<ConnectResult> {
    if has_no_route(pod.ip()) {
        return Some(ConnectResult::NoRoute);
    }
    match TcpStream::connect_timeout(&pod, CONNECT_TIMEOUT).map_err(|error| error.kind()) {
        Ok(stream) if is_ignored(&stream) => Some(ConnectResult::Ignored),
        Ok(_) => Some(ConnectResult::Accepted),
        Err(ErrorKind::ConnectionRefused) => Some(ConnectResult::Refused),
        Err(ErrorKind::TimedOut | ErrorKind::HostUnreachable) => Some(ConnectResult::TimedOut),
        Err(_) => None,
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

/// Whether the kernel has no route to `address`, or a blackhole (`EINVAL`), prohibit (`EACCES`) or unreachable route.
///
/// Connecting a UDP socket looks up the route and sends nothing.
pub(super) fn has_no_route(address: IpAddr) -> bool {
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let Ok(socket) = UdpSocket::bind((any, 0)) else { return false };
    matches!(
        socket.connect((address, 9)).map_err(|error| error.kind()),
        Err(ErrorKind::InvalidInput
            | ErrorKind::PermissionDenied
            | ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable)
    )
}
