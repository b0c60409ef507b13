//! Simulated TCP connections, with retransmission as in Linux. A pod answers a segment of an unknown connection with
//! RST.

use std::time::Duration;

use announcer_ebpf::{
    abi::FlowKey,
    conntrack::Segment,
    packet::transport::{ACK, FIN, RST, SYN},
};

use super::path::{End, Path};
use crate::{kubernetes::PodId, lan::ROUTER, world::World};

const INITIAL_RTO: Duration = Duration::from_millis(200);
const MAX_RTO: Duration = Duration::from_secs(120);
/// Number of retransmissions before a connection times out (`tcp_retries2`).
const MAX_RETRIES: u32 = 15;
/// The initial sequence number of every client.
const CLIENT_ISN: u32 = 1_000;
pub(super) const CLIENT_SYN: Segment = Segment::tcp(SYN, CLIENT_ISN, 0);

/// Returns a pod's initial sequence number. It differs between pods, because a retransmitted SYN can reach two of them.
const fn pod_isn(pod: PodId) -> u32 {
    (pod as u32 + 1) << 24
}

pub(super) const fn to_pod(pod: PodId, flags: u8) -> Segment {
    Segment::tcp(flags, CLIENT_ISN + 1, pod_isn(pod) + 1)
}

pub(super) const fn from_pod(pod: PodId, flags: u8) -> Segment {
    Segment::tcp(flags, if flags & SYN == 0 { pod_isn(pod) + 1 } else { pod_isn(pod) }, CLIENT_ISN + 1)
}

/// A reference for deciding whether a TCP connection must survive a fault: a hypothetical copy of the connection that
/// reaches its pod over a static route instead of through the load balancer.
///
/// The real connection must survive any fault that the copy would survive. The copy's packets arrive whenever the
/// router can reach the pod's node. TCP retransmits for 15 minutes, which is longer than any fault, so the copy fails
/// only when the pod loses its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Twin {
    pub(crate) pod: PodId,
    /// The reboot count of the pod's node when the pod accepted the connection.
    boot: u32,
}

impl Twin {
    pub(super) fn new(pod: PodId, world: &World) -> Self {
        Self { pod, boot: world.nodes[world.kubernetes.pods[pod].node].boot }
    }

    pub(crate) fn survives(self, world: &World) -> bool {
        let pod = &world.kubernetes.pods[self.pod];
        !pod.is_gone && world.nodes[pod.node].boot == self.boot
    }

    pub(crate) fn is_forwarded(self, world: &World) -> bool {
        self.survives(world) && world.faults.reach_each_other(ROUTER, world.kubernetes.pods[self.pod].node)
    }
}

/// A long-lived TCP connection that sends occasional segments.
#[derive(Debug)]
pub(super) struct Connection {
    service: usize,
    flow: FlowKey,
    /// The pod that accepted this connection, used to decide whether the connection would have survived without a load
    /// balancer. `None` until the client has received a SYN-ACK.
    twin: Option<Twin>,
    closes_at: Duration,
    sends_at: Duration,
    retries: u32,
}

impl Connection {
    pub(super) fn new(service: usize, flow: FlowKey, closes_at: Duration, now: Duration) -> Self {
        Self { service, flow, twin: None, closes_at, sends_at: now, retries: 0 }
    }

    /// Sends the next segment if it is due. Returns whether the connection is still open.
    pub(super) fn run(&mut self, world: &mut World) -> bool {
        if world.now < self.sends_at {
            return true;
        }
        let is_closing = world.now >= self.closes_at;
        let flags = self.twin.map_or(SYN, |_| if is_closing { FIN | ACK } else { ACK });
        let path = world.send_request(self.flow, self.twin.map_or(CLIENT_SYN, |twin| to_pod(twin.pod, flags)));
        if let Some(twin) = self.twin {
            world.check_segment(self.service, twin, &path);
        }
        let is_answered = match (path.end, self.twin) {
            (End::Rejected, _) => return false,
            (End::Pod(pod), None) => {
                self.twin = world.send_reply(pod, &self.flow, from_pod(pod, SYN | ACK)).then(|| Twin::new(pod, world));
                self.twin.is_some()
            }
            (End::Pod(pod), Some(twin)) if twin == Twin::new(pod, world) => {
                world.send_reply(pod, &self.flow, from_pod(pod, flags))
            }
            (End::Pod(pod), Some(_)) => {
                world.send_reply(pod, &self.flow, from_pod(pod, RST));
                return false;
            }
            (End::Dropped(_) | End::Lost, _) => false,
        };
        if flags & FIN != 0 && matches!(path.end, End::Pod(_)) {
            return false;
        }
        if is_answered {
            // The pause also separates the SYN from the ACK, so that faults fall between them.
            (self.sends_at, self.retries) = (world.random_time(10, 1_500), 0);
            true
        } else {
            self.sends_at = world.now + (INITIAL_RTO * 2_u32.pow(self.retries)).min(MAX_RTO);
            self.retries += 1;
            self.retries <= if self.twin.is_some() { MAX_RETRIES } else { 4 }
        }
    }
}

impl World {
    /// Opens a connection and closes it at once, without retransmission. Returns the path of the SYN.
    pub(super) fn request_once(&mut self, flow: FlowKey) -> Path {
        let path = self.send_request(flow, CLIENT_SYN);
        if let End::Pod(pod) = path.end
            && self.send_reply(pod, &flow, from_pod(pod, SYN | ACK))
            && self.send_request(flow, to_pod(pod, FIN | ACK)).end == path.end
        {
            self.send_reply(pod, &flow, from_pod(pod, FIN | ACK));
        }
        path
    }
}
