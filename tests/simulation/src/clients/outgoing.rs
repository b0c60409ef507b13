//! Flows that the pods of a Service with egress open to hosts outside the cluster.

use std::{net::IpAddr, time::Duration};

use announcer_ebpf::{
    abi::FlowKey,
    conntrack::Segment,
    packet::{
        ip,
        transport::{ACK, FIN, SYN},
    },
};
use rand::RngExt;

use super::{
    Twin,
    path::End,
    tcp::{CLIENT_SYN, from_pod, to_pod},
};
use crate::{
    kubernetes::PodId,
    node::{datapath::Datapath, ticks},
    world::World,
};

/// Time for which a TCP connection retransmits its SYN, and a UDP flow waits for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A TCP connection or UDP flow in which the remote host responds to each packet of the pod.
#[derive(Debug)]
pub(super) struct OutgoingFlow {
    /// The flow as the remote host's packets have it.
    flow: FlowKey,
    twin: Twin,
    is_answered: bool,
    ends_at: Duration,
    sends_at: Duration,
    /// When the pod last received a packet, or else opened the flow.
    received_at: Duration,
}

impl OutgoingFlow {
    /// Opens a flow from a random pod. Returns `None` if the datapath does not translate it.
    pub(super) fn open(world: &mut World, service: usize, vip: IpAddr) -> Option<Self> {
        let pods = &world.kubernetes.pods;
        let own: Vec<PodId> =
            (0..pods.len()).filter(|pod| pods[*pod].service == service && !pods[*pod].is_gone).collect();
        let pod = *own.get(world.random.random_range(0..own.len().max(1)))?;
        let (protocol, first) =
            if world.random.random_bool(0.75) { (ip::TCP, from_pod(pod, SYN)) } else { (ip::UDP, Segment::DATAGRAM) };
        let mut flow = world.new_flow(service, vip, protocol);
        flow.port = world.random.random_range(32_768..61_000_u16).to_be();
        let (ip, node) = (world.kubernetes.pods[pod].ip, &world.nodes[world.kubernetes.pods[pod].node]);
        let is_translated = node.is_forwarding(world.now)
            && !world.faults.is_paused(world.kubernetes.pods[pod].node)
            && Datapath(&mut node.maps.0.borrow_mut()).open_outgoing(ip, &flow, first, ticks(node.uptime(world.now)));
        if !is_translated {
            world.check_untranslated(pod);
            return None;
        }
        let (twin, ends_at, now) = (Twin::new(pod, world), world.random_time(5_000, 100_000), world.now);
        Some(Self { flow, twin, is_answered: false, ends_at, sends_at: now, received_at: now })
    }

    /// Exchanges the next packets if they are due. Returns whether the flow continues.
    pub(super) fn run(&mut self, world: &mut World) -> bool {
        if world.now < self.sends_at {
            return true;
        }
        let (pod, is_tcp) = (self.twin.pod, self.flow.protocol == ip::TCP);
        let is_established = is_tcp && self.is_answered;
        if !self.twin.survives(world) || !is_established && world.now - self.received_at > RESPONSE_TIMEOUT {
            return false;
        }
        self.sends_at = world.random_time(10, 1_500);
        let is_ending = world.now >= self.ends_at;
        let flags = if is_ending { FIN | ACK } else { ACK };
        let (sent, response) = match (is_tcp, self.is_answered) {
            (false, _) => (Segment::DATAGRAM, Segment::DATAGRAM),
            (true, false) => (from_pod(pod, SYN), Segment { sequence: CLIENT_SYN.sequence, ..to_pod(pod, SYN | ACK) }),
            (true, true) => (from_pod(pod, flags), to_pod(pod, flags)),
        };
        if world.faults.is_paused(world.kubernetes.pods[pod].node) {
            return true;
        }
        // The remote host of an established connection also sends on its own.
        if world.send_reply(pod, &self.flow, sent) || is_established {
            let path = world.send_request(self.flow, response);
            world.check_outgoing(self.twin, is_tcp, &path);
            if path.end == End::Pod(pod) {
                (self.is_answered, self.received_at) = (true, world.now);
            }
        }
        !is_ending
    }
}
