//! The kinds of traffic that the twin test sends. Each combination gets all of them.

use std::{
    fmt,
    io::{BufRead, BufReader, Read, Write},
    net::{IpAddr, Ipv6Addr, TcpStream, UdpSocket},
    panic::resume_unwind,
    thread,
    time::Duration,
};

use anyhow::{Context, ensure};

use crate::support::lab::{
    Namespace, POD_PORT,
    traffic::server::{COUNT_QUERY, COUNTED, TFTP_READ},
};

/// Number of flows in a trial. They miss one of three pods with a probability of 0.006 %.
const FLOWS: usize = 24;
/// Timeout of each step of a TCP flow. It allows for two retransmitted SYNs.
pub(super) const TCP_TIMEOUT: Duration = Duration::from_secs(4);
const UDP_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of transmissions of a UDP request. Path MTU discovery costs a datagram at each narrower hop.
const UDP_ATTEMPTS: usize = 4;
/// Number of datagrams in a UDP flow that has more than one request.
const DATAGRAMS: usize = 10;
/// Interval between one-way datagrams. A burst from all flows could overflow a queue.
const ONE_WAY_INTERVAL: Duration = Duration::from_millis(20);

/// The address and the ports of a test server.
#[derive(Debug, Clone, Copy)]
pub(super) struct Server {
    ip: IpAddr,
    tcp_port: u16,
    udp_port: u16,
}

impl Server {
    /// Returns the ports that a Service declares.
    pub(super) fn declared(ip: IpAddr) -> Self {
        Self { ip, tcp_port: 80, udp_port: 53 }
    }

    /// Returns the ports on which the server itself listens.
    pub(super) fn untranslated(ip: IpAddr) -> Self {
        Self { ip, tcp_port: POD_PORT, udp_port: POD_PORT }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Traffic {
    ShortTcp,
    /// 128 KiB in each direction.
    BulkTcp,
    /// One request in an IP packet of this many bytes, before fragmentation. The reply is slightly larger.
    Udp(usize),
    /// A series of requests, which must all reach one pod.
    UdpSession,
    /// Datagrams that get no reply, as in syslog. A final request checks that they have arrived.
    OneWayUdp,
    /// A request whose reply comes from another port (RFC 1350, section 4).
    Tftp,
}

impl Traffic {
    /// The kinds that need no conntrack helper. TCP is first, because most findings come from handshakes.
    pub(super) const USUAL: [Self; 8] = [
        Self::ShortTcp,
        Self::BulkTcp,
        Self::Udp(100),
        Self::Udp(1_500),
        Self::Udp(2_000),
        Self::Udp(8_000),
        Self::UdpSession,
        Self::OneWayUdp,
    ];

    /// Runs concurrent flows to the declared ports of each address.
    pub(super) fn try_all(self, client: &Namespace, addresses: &[IpAddr]) -> Vec<Trial> {
        concurrently(addresses, |to| self.try_one(client, Server::declared(*to)))
    }

    /// Runs concurrent flows to one server.
    pub(super) fn try_one(self, client: &Namespace, to: Server) -> Trial {
        client.run(|| Trial::of(concurrently(0..FLOWS, |_| self.flow(to))))
    }

    fn flow(self, to: Server) -> anyhow::Result<()> {
        match self {
            Self::ShortTcp => echo(&connect(to)?, 100),
            Self::BulkTcp => {
                let stream = connect(to)?;
                (0..4).try_for_each(|_| echo(&stream, 32 << 10))
            }
            Self::Udp(bytes) => {
                let payload = payload(bytes - if to.ip.is_ipv4() { 28 } else { 48 });
                ensure!(
                    UdpFlow::new(to, Some(to.udp_port))?.request(&payload)?.ends_with(&payload),
                    "the reply is corrupt"
                );
                Ok(())
            }
            Self::UdpSession => {
                let flow = UdpFlow::new(to, Some(to.udp_port))?;
                // A reply names the pod and the source that it saw.
                let first = flow.request(b"who")?;
                for _ in 1..DATAGRAMS {
                    ensure!(flow.request(b"who")? == first, "the flow's pod or source changed");
                }
                Ok(())
            }
            Self::OneWayUdp => {
                let flow = UdpFlow::new(to, Some(to.udp_port))?;
                for _ in 0..DATAGRAMS {
                    flow.send(COUNTED)?;
                    thread::sleep(ONE_WAY_INTERVAL);
                }
                let count: usize = String::from_utf8(flow.request(COUNT_QUERY)?)?.parse()?;
                // An earlier flow may have had the same source port.
                ensure!(count >= DATAGRAMS, "{count} of {DATAGRAMS} datagrams arrived");
                Ok(())
            }
            Self::Tftp => UdpFlow::new(to, None)?.request(TFTP_READ).map(drop),
        }
    }
}

/// The result of [`FLOWS`] flows to one address.
#[derive(Debug)]
pub(super) struct Trial {
    errors: Vec<anyhow::Error>,
}

impl Trial {
    fn of(flows: Vec<anyhow::Result<()>>) -> Self {
        Self { errors: flows.into_iter().filter_map(Result::err).collect() }
    }

    pub(super) fn works(&self) -> bool {
        self.errors.is_empty()
    }
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {FLOWS}", FLOWS - self.errors.len())?;
        self.errors.first().map_or(Ok(()), |error| write!(f, " ({error:#})"))
    }
}

/// TCP connections that send nothing until they are resumed.
pub(super) struct IdleConnections(Vec<anyhow::Result<TcpStream>>);

impl IdleConnections {
    pub(super) fn open(client: &Namespace, to: IpAddr) -> Self {
        Self(client.run(|| concurrently(0..FLOWS, |_| connect(Server::declared(to)))))
    }

    pub(super) fn resume(self) -> Trial {
        Trial::of(concurrently(self.0, |stream| echo(&stream?, 100)))
    }
}

/// Calls `work` for each item on a thread of its own, which inherits the caller's network namespace.
fn concurrently<T: Send, R: Send>(items: impl IntoIterator<Item = T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    let work = &work;
    thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(move || work(item))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    })
}

fn payload(bytes: usize) -> Vec<u8> {
    // The period is prime, so that misplaced segments and fragments change the content.
    let period: Vec<u8> = (0..251).collect();
    period.repeat(bytes.div_ceil(period.len()))[..bytes].to_vec()
}

/// Connects to a pod's echo service.
fn connect(to: Server) -> anyhow::Result<TcpStream> {
    let mut stream = TcpStream::connect_timeout(&(to.ip, to.tcp_port).into(), TCP_TIMEOUT).context("connecting")?;
    stream.set_read_timeout(Some(TCP_TIMEOUT))?;
    stream.set_write_timeout(Some(TCP_TIMEOUT))?;
    stream.write_all(b"ECHO\n")?;
    BufReader::new(&stream).skip_until(b'\n').context("reading the greeting")?;
    Ok(stream)
}

fn echo(mut stream: &TcpStream, bytes: usize) -> anyhow::Result<()> {
    let (sent, mut received) = (payload(bytes), vec![0; bytes]);
    stream.write_all(&sent).context("sending")?;
    stream.read_exact(&mut received).context("reading the echo")?;
    ensure!(received == sent, "the echo is corrupt");
    Ok(())
}

struct UdpFlow {
    socket: UdpSocket,
    to: Server,
    /// The source port that replies must have, or `None` for any.
    reply_port: Option<u16>,
}

impl UdpFlow {
    fn new(to: Server, reply_port: Option<u16>) -> anyhow::Result<Self> {
        let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
        socket.set_read_timeout(Some(UDP_TIMEOUT))?;
        Ok(Self { socket, to, reply_port })
    }

    fn send(&self, payload: &[u8]) -> anyhow::Result<()> {
        self.socket.send_to(payload, (self.to.ip, self.to.udp_port)).map(drop).context("sending")
    }

    fn request(&self, payload: &[u8]) -> anyhow::Result<Vec<u8>> {
        let mut reply = vec![0; 16 << 10];
        let mut attempt = || self.send(payload).and_then(|()| self.socket.recv_from(&mut reply).context("no reply"));
        let (length, from) = (1..UDP_ATTEMPTS).find_map(|_| attempt().ok()).map_or_else(attempt, Ok)?;
        let is_from_vip =
            from.ip().to_canonical() == self.to.ip && self.reply_port.is_none_or(|port| port == from.port());
        ensure!(is_from_vip, "the reply came from {from}");
        reply.truncate(length);
        Ok(reply)
    }
}
