use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use anyhow::Context;
use nix::sys::socket::{setsockopt, sockopt::RcvBufForce};

use super::{Response, STALL_ALLOWANCE, Stop, StopGuard};
use crate::support::lab::Namespace;

/// Maximum delay that a stream makes up for. After a longer delay, the burst of overdue datagrams could overflow a
/// queue.
const MAX_CATCH_UP: Duration = Duration::from_millis(50);

/// Makes room for the datagrams that arrive while the machine does not schedule the receiver. Has no effect without
/// `CAP_NET_ADMIN`.
pub(super) fn enlarge_receive_buffer(socket: &UdpSocket) {
    let _unprivileged = setsockopt(socket, RcvBufForce, &(4 << 20));
}

/// Sends `payload` in a UDP datagram from a new source port. Returns the responding pod and the echoed payload.
pub fn udp_request(
    from: &Namespace,
    to: SocketAddr,
    payload: &[u8],
    timeout: Duration,
) -> anyhow::Result<(Response, Vec<u8>)> {
    from.run(|| {
        let socket = UdpSocket::bind(any(to))?;
        // A connected socket ignores replies from other addresses.
        socket.connect(to)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.send(payload)?;
        let mut buffer = vec![0; 65_536];
        let length = socket.recv(&mut buffer).with_context(|| format!("no UDP answer from {to}"))?;
        let mut parts = buffer[..length].splitn(3, |b| *b == b' ');
        let mut word = || Some(String::from_utf8_lossy(parts.next()?).into_owned());
        let pod = word().context("an empty answer")?;
        let client = word().context("the response does not include the client address")?.parse()?;
        Ok((Response { pod, client }, parts.next().unwrap_or_default().to_vec()))
    })
}

/// Returns the wildcard address in the family of `to`, with port 0.
fn any(to: SocketAddr) -> SocketAddr {
    let ip: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    SocketAddr::new(ip, 0)
}

/// A UDP flow of numbered datagrams at a fixed interval, which detects every lost packet.
#[derive(Debug)]
pub struct UdpStream {
    stop: StopGuard,
    thread: JoinHandle<anyhow::Result<UdpReport>>,
}

#[derive(Debug)]
pub struct UdpReport {
    pub sent: u32,
    /// Sequence numbers that got no reply, in ascending order.
    pub lost: Vec<u32>,
    /// The pods that answered.
    pub pods: BTreeSet<String>,
}

impl UdpStream {
    #[must_use]
    pub fn start(from: &Namespace, to: SocketAddr, pace: Duration) -> Self {
        let stop = StopGuard::default();
        let stopped = stop.signal();
        let thread = from.spawn(move || run(to, pace, &stopped));
        Self { stop, thread }
    }

    /// Stops sending, waits for outstanding replies and returns the results.
    pub fn finish(self) -> anyhow::Result<UdpReport> {
        drop(self.stop);
        self.thread.join().map_err(|_| anyhow::anyhow!("the UDP client panicked"))?
    }
}

fn run(to: SocketAddr, pace: Duration, stop: &Stop) -> anyhow::Result<UdpReport> {
    let socket = UdpSocket::bind(any(to))?;
    socket.connect(to)?;
    enlarge_receive_buffer(&socket);
    let (mut sent, mut back, mut pods) = (0_u32, BTreeSet::new(), BTreeSet::new());
    let mut due = Instant::now();
    let mut buffer = [0; 2048];
    let mut quiet_since = None;
    loop {
        let now = Instant::now();
        if !stop.is_set() && now >= due {
            // An ICMP unreachable error surfaces in the next call, whose datagram then counts as lost.
            let _ = socket.send(format!("#{sent}").as_bytes());
            sent += 1;
            due = if now - due > MAX_CATCH_UP { now + pace } else { due + pace };
            continue;
        }
        let wait = if stop.is_set() { Duration::from_millis(50) } else { due - now };
        socket.set_read_timeout(Some(wait.max(Duration::from_micros(100))))?;
        if let Ok(length) = socket.recv(&mut buffer) {
            let text = String::from_utf8_lossy(&buffer[..length]);
            pods.extend(text.split(' ').next().map(str::to_owned));
            back.extend(text.rsplit('#').next().and_then(|n| n.parse::<u32>().ok()));
        }
        if stop.is_set() {
            let since = *quiet_since.get_or_insert(now);
            // Replies arrive in order, so only a missing last reply can be due to a stalled process.
            let is_last_answered = back.contains(&sent.saturating_sub(1));
            let timeout = if is_last_answered { Duration::from_secs(1) } else { STALL_ALLOWANCE };
            if back.len() == sent as usize || since.elapsed() > timeout {
                return Ok(UdpReport { sent, lost: (0..sent).filter(|n| !back.contains(n)).collect(), pods });
            }
        }
    }
}
