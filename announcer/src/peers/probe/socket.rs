//! Packet sockets, one for each frame kind on each interface.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    io::{self, ErrorKind, Read},
    task::Poll,
    time::{Duration, Instant},
};

use announcer_node::peers::probe::{
    InterfaceId, Outgoing, OwnPort,
    frames::{self, FrameKind},
    kernel_probe::ADVERTISEMENT,
};
use socket2::{SockFilter, Socket};
use tokio::io::{Interest, unix::AsyncFd};
use tracing::debug;

use crate::l2::packet_socket;

/// Maximum number of bytes read per frame. Enough for a liveness message over IPv6.
const MAX_FRAME: usize = 128;
/// Maximum number of frames read from one socket before moving to the next.
const BATCH: usize = 1_024;
/// Socket priority for probes (`TC_PRIO_INTERACTIVE`), so that they are dequeued first. This is the highest priority
/// that needs no capability.
const PRIORITY: u32 = 6;

/// Delay before reopening a socket that failed or could not be opened.
const REOPEN_AFTER: Duration = Duration::from_millis(200);

/// The packet sockets for liveness probes, keyed by interface and frame kind.
#[derive(Debug, Default)]
pub(super) struct Sockets(BTreeMap<(InterfaceId, FrameKind), LinkSocket>);

#[derive(Debug)]
struct LinkSocket {
    port: OwnPort,
    /// The packet socket, or `None` while the interface is unusable.
    socket: Option<AsyncFd<Socket>>,
    /// When the socket was last opened or closed.
    changed_at: Instant,
}

impl Sockets {
    /// Opens and closes packet sockets to match `wanted`. Unusable interfaces get no socket.
    pub(super) fn set(&mut self, wanted: &BTreeMap<(InterfaceId, FrameKind), OwnPort>) {
        let unwanted =
            self.0.extract_if(.., |key, old| wanted.get(key).is_none_or(|new| !new.is_same_device(&old.port)));
        for (_, mut link_socket) in unwanted {
            link_socket.close();
        }
        for ((link, kind), port) in wanted {
            let key = (link.clone(), *kind);
            let link_socket = self.0.entry(key).or_insert_with(|| LinkSocket::new(*kind, *port));
            if link_socket.socket.is_none() && link_socket.changed_at.elapsed() >= REOPEN_AFTER {
                *link_socket = LinkSocket::new(*kind, *port);
            }
        }
    }

    /// Waits until any socket is readable.
    pub(super) async fn readable(&self) {
        poll_fn(|context| {
            let sockets = self.0.values().filter_map(|link_socket| link_socket.socket.as_ref());
            // Poll all sockets, so that each of them can wake this task.
            let ready = sockets.filter(|socket| socket.poll_read_ready(context).is_ready()).count();
            if ready > 0 { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Reads the pending frames from all probe sockets, and passes each to `handle` with its interface.
    pub(super) fn receive(&self, mut handle: impl FnMut(&InterfaceId, &[u8])) {
        let mut frame = [0; MAX_FRAME];
        for ((link, _), link_socket) in &self.0 {
            let Some(socket) = &link_socket.socket else { continue };
            for _ in 0..BATCH {
                match socket.try_io(Interest::READABLE, |mut socket| socket.read(&mut frame)) {
                    Ok(len) => handle(link, &frame[..len]),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    // The kernel reports this once when the link goes down. The socket works again when the link is up.
                    Err(error) => debug!(link = link.name, "cannot receive liveness probes from other nodes: {error}"),
                }
            }
        }
    }

    /// Sends a frame, or drops it if the interface does not accept it.
    pub(super) fn send(&mut self, outgoing: &Outgoing) {
        let key = (outgoing.link.clone(), outgoing.kind);
        let Some(link_socket) = self.0.get_mut(&key) else { return };
        let Some(Err(error)) = link_socket.socket.as_ref().map(|socket| socket.get_ref().send(&outgoing.frame)) else {
            return;
        };
        debug!(link = outgoing.link.name, "cannot send a liveness probe to another node: {error}");
        // The device no longer exists. After other errors, the socket works again when the link is up.
        if matches!(error.raw_os_error(), Some(libc::ENXIO | libc::ENODEV)) {
            link_socket.close();
        }
    }
}

impl LinkSocket {
    fn new(kind: FrameKind, port: OwnPort) -> Self {
        let socket = open(kind, &port)
            .inspect_err(|error| {
                debug!(index = port.index, "cannot open a socket for liveness probes between nodes: {error}")
            })
            .ok();
        Self { port, socket, changed_at: Instant::now() }
    }

    fn close(&mut self) {
        self.changed_at = Instant::now();
        if let Some(socket) = self.socket.take() {
            // Closing would delay the probes.
            packet_socket::close(socket.into_inner());
        }
    }
}

fn open(kind: FrameKind, port: &OwnPort) -> io::Result<AsyncFd<Socket>> {
    let (ether_type, filter) = filter(kind);
    let socket = packet_socket::open(ether_type, port.index, &filter)?;
    socket.get_ref().set_priority(PRIORITY)?;
    Ok(socket)
}

/// Returns the EtherType and a socket filter that accepts only probe replies of the given kind. The filter prevents
/// unrelated traffic from waking the probe thread.
fn filter(kind: FrameKind) -> (u16, Vec<SockFilter>) {
    use announcer_ebpf::{
        handover::wire,
        packet::liveness::{ALIVE, YIELDED},
    };
    const PASSED_BYTES: u32 = MAX_FRAME as u32;
    const NEXT_HEADER: u32 = 20;
    const ICMPV6: u32 = 58;
    let load = |size: u32, at: u32| SockFilter::new((libc::BPF_LD | size | libc::BPF_ABS) as u16, 0, 0, at);
    // Skips `skip` instructions unless the loaded value is equal to `value`.
    let equal =
        |value: u32, skip: u8| SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16, 0, skip, value);
    let pass = |bytes: u32| SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, bytes);
    let is_alive = || SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16, 1, 0, ALIVE.into());
    let reply_at =
        |at: u32| vec![load(libc::BPF_B, at), is_alive(), equal(YIELDED.into(), 1), pass(PASSED_BYTES), pass(0)];
    let by_udp = |payload: u32| {
        let mark = u16::from_be_bytes([wire::TUNNEL_MARK, wire::PROTOCOL_LIVENESS]).into();
        [load(libc::BPF_H, payload), equal(mark, 4)].into_iter().chain(reply_at(payload + 4)).collect()
    };
    match kind {
        FrameKind::Datapath => (frames::ETHER_TYPE, reply_at(14)),
        FrameKind::DatapathByUdp => (libc::ETH_P_IP as u16, by_udp(42)),
        FrameKind::DatapathByUdpV6 => (libc::ETH_P_IPV6 as u16, by_udp(62)),
        FrameKind::Arp => {
            let reply = 2;
            (libc::ETH_P_ARP as u16, vec![load(libc::BPF_H, 20), equal(reply, 1), pass(PASSED_BYTES), pass(0)])
        }
        FrameKind::Ndp => {
            let is_icmpv6 = [load(libc::BPF_B, NEXT_HEADER), equal(ICMPV6, 3)];
            let is_advertisement = [load(libc::BPF_B, 54), equal(ADVERTISEMENT.into(), 1), pass(PASSED_BYTES), pass(0)];
            (libc::ETH_P_IPV6 as u16, is_icmpv6.into_iter().chain(is_advertisement).collect())
        }
    }
}
