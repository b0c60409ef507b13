//! Traffic generators and CPU cost measurement for the lab benchmark.

use std::{
    io::{ErrorKind, IoSliceMut, Read, Write},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream, UdpSocket},
    os::fd::AsRawFd,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrIn, recvmsg, setsockopt, sockopt};
use serde::Serialize;

use super::super::{cpu, median};
use crate::support::lab::Namespace;

/// Number of requests in flight.
const WINDOW: usize = 64;
/// Payload that yields a minimum-size Ethernet frame.
const REQUEST: [u8; 18] = [b'.'; 18];
const REQUEST_TIMEOUT: Duration = Duration::from_millis(50);
/// Linux's default TTL.
const TTL: i32 = 64;
/// TCP payload bytes per segment, with an MTU of 1,500 and the TCP timestamp option.
const SEGMENT: u64 = 1_448;

/// Packet rate and CPU cost.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Load {
    /// Packets per second.
    pub(super) packets: f64,
    /// CPU time per packet in nanoseconds, summed over client, server and kernel.
    pub(super) cost: f64,
}

/// Measures the CPU time of this thread and of other processes.
pub(super) struct Meter {
    others: Vec<u32>,
}

impl Meter {
    pub(super) fn new(others: &[u32]) -> Self {
        Self { others: others.to_vec() }
    }

    fn time(&self) -> Result<Duration> {
        self.others.iter().try_fold(cpu::time_here()?, |sum, process| Ok(sum + cpu::time_of(*process)?))
    }

    /// Runs `work` and measures its packet rate and CPU time per packet. `work` returns the number of packets that it
    /// transferred.
    fn measure(&self, work: impl FnOnce() -> Result<u64>) -> Result<Load> {
        let (before, begun) = (self.time()?, Instant::now());
        let packets = work()?;
        let (took, cost) = (begun.elapsed(), self.time()?.saturating_sub(before));
        ensure!(packets > 0, "no packets were delivered");
        Ok(Load { packets: packets as f64 / took.as_secs_f64(), cost: cost.as_nanos() as f64 / packets as f64 })
    }
}

fn udp(to: SocketAddr) -> Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(to)?;
    socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    Ok(socket)
}

/// Measures small UDP exchanges on one flow, with [`WINDOW`] requests in flight.
pub(super) fn exchange(client: &Namespace, to: SocketAddr, time: Duration, meter: &Meter) -> Result<Load> {
    client.run(|| {
        let socket = udp(to)?;
        let mut answer = [0; 256];
        meter.measure(|| {
            let (begun, mut answers, mut under_way) = (Instant::now(), 0, 0);
            while begun.elapsed() < time {
                while under_way < WINDOW {
                    socket.send(&REQUEST)?;
                    under_way += 1;
                }
                match socket.recv(&mut answer) {
                    Ok(_) => (answers, under_way) = (answers + 1, under_way - 1),
                    // After a timeout, treat all outstanding requests as lost.
                    Err(error) if error.kind() == ErrorKind::WouldBlock => under_way = 0,
                    Err(error) => return Err(error).context("waiting for a reply"),
                }
            }
            Ok(answers)
        })
    })
}

/// Measures the median round-trip time of sequential requests, in microseconds.
pub(super) fn round_trip(client: &Namespace, to: SocketAddr, time: Duration) -> Result<f64> {
    client.run(|| {
        let socket = udp(to)?;
        let (begun, mut times, mut answer) = (Instant::now(), Vec::new(), [0; 256]);
        while begun.elapsed() < time {
            let asked = Instant::now();
            socket.send(&REQUEST)?;
            if socket.recv(&mut answer).is_ok() {
                times.push(asked.elapsed().as_secs_f64() * 1e6);
            }
        }
        median(&times).context("no reply received")
    })
}

fn tcp(to: SocketAddr, command: &str) -> Result<TcpStream> {
    let mut stream = TcpStream::connect_timeout(&to, Duration::from_secs(5))?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    stream.write_all(command.as_bytes())?;
    Ok(stream)
}

/// Measures the packet rate and CPU cost of one TCP stream from the client to the pod. Packets are counted as full-size
/// segments.
pub(super) fn send(client: &Namespace, to: SocketAddr, time: Duration, meter: &Meter) -> Result<Load> {
    client.run(|| {
        let mut stream = tcp(to, "TAKE\n")?;
        let block = vec![0; 1 << 16];
        meter.measure(|| {
            let (begun, mut bytes) = (Instant::now(), 0);
            while begun.elapsed() < time {
                stream.write_all(&block)?;
                bytes += block.len() as u64;
            }
            stream.shutdown(Shutdown::Write)?;
            // The pod closes the connection after reading all data.
            stream.read_to_end(&mut Vec::new())?;
            Ok(bytes / SEGMENT)
        })
    })
}

/// Measures the packet rate and CPU cost of one TCP stream from the pod to the client.
pub(super) fn receive(client: &Namespace, to: SocketAddr, time: Duration, meter: &Meter) -> Result<Load> {
    client.run(|| {
        let mut stream = tcp(to, "GIVE\n")?;
        let mut block = vec![0; 1 << 16];
        meter.measure(|| {
            let (begun, mut bytes) = (Instant::now(), 0);
            while begun.elapsed() < time {
                bytes += stream.read(&mut block)? as u64;
            }
            Ok(bytes / SEGMENT)
        })
    })
}

/// Returns the number of routing hops on the return path, derived from a reply's TTL.
pub(super) fn routers_back(client: &Namespace, to: SocketAddr) -> Result<i32> {
    client.run(|| {
        let socket = udp(to)?;
        setsockopt(&socket, sockopt::Ipv4RecvTtl, &true)?;
        socket.send(&REQUEST)?;
        let mut answer = [0; 256];
        let mut buffers = [IoSliceMut::new(&mut answer)];
        let mut control = nix::cmsg_space!(i32);
        let received = recvmsg::<SockaddrIn>(socket.as_raw_fd(), &mut buffers, Some(&mut control), MsgFlags::empty())?;
        for message in received.cmsgs()? {
            if let ControlMessageOwned::Ipv4Ttl(ttl) = message {
                return Ok(TTL - ttl);
            }
        }
        bail!("the reply has no IP_TTL control message")
    })
}
