//! The client that scripted test scenarios control. Unlike the other simulated clients, it has one source IP and
//! records every lost packet, even losses that are tolerated during a failover.

use std::{net::IpAddr, time::Duration};

use announcer_ebpf::{
    abi::FlowKey,
    conntrack::Segment,
    packet::{
        ip,
        transport::{ACK, SYN},
    },
};

use super::{
    path::{End, Path},
    tcp::{CLIENT_SYN, from_pod, to_pod},
};
use crate::{
    kubernetes::{PORT, PodId},
    world::World,
};

/// Interval between the packets of each active flow.
const SEND_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FlowKind {
    Tcp,
    /// A TCP connection that sends nothing until [`ScriptedClient::finish`].
    IdleTcp,
    Udp,
}

#[derive(Debug)]
struct Flow {
    kind: FlowKind,
    key: FlowKey,
    /// The pod that received the flow's first packet.
    pod: PodId,
}

#[derive(Debug, Default)]
pub(crate) struct ScriptedClient {
    last_port: u16,
    flows: Vec<Flow>,
    /// If set, the client opens a short connection to this VIP at every simulation step.
    pub(crate) requests_to: Option<IpAddr>,
    /// A description of each short connection and each datagram that did not reach any pod.
    pub(crate) lost: Vec<String>,
    /// A description of each flow that was rejected, was moved to another pod, or could not reach its pod when the
    /// traffic was stopped.
    pub(crate) broken: Vec<String>,
}

impl ScriptedClient {
    fn new_flow(&mut self, vip: IpAddr, protocol: u8) -> FlowKey {
        self.last_port = self.last_port.checked_add(1).expect("a scenario opens fewer than 65,536 flows");
        let (client, client_port) = (IpAddr::from([203, 0, 113, 1]).into(), self.last_port.to_be());
        FlowKey { client, vip: vip.into(), client_port, port: PORT.to_be(), protocol, ..FlowKey::default() }
    }

    /// Opens a connection and closes it at once. Returns the path of the SYN.
    pub(crate) fn request(&mut self, world: &mut World, vip: IpAddr) -> Path {
        world.request_once(self.new_flow(vip, ip::TCP))
    }

    /// Opens `count` flows that must stay on their pods.
    ///
    /// # Panics
    /// Panics if a flow reaches no pod.
    pub(crate) fn open(&mut self, world: &mut World, vip: IpAddr, kind: FlowKind, count: usize) {
        let (protocol, request) = match kind {
            FlowKind::Tcp | FlowKind::IdleTcp => (ip::TCP, CLIENT_SYN),
            FlowKind::Udp => (ip::UDP, Segment::DATAGRAM),
        };
        for _ in 0..count {
            let key = self.new_flow(vip, protocol);
            let path = world.send_request(key, request);
            let End::Pod(pod) = path.end else { panic!("cannot open a {kind:?} flow: {path}") };
            world.send_reply(pod, &key, if request.is_tcp { from_pod(pod, SYN | ACK) } else { request });
            let flow = Flow { kind, key, pod };
            // For TCP, this completes the handshake.
            flow.send(world);
            self.flows.push(flow);
        }
    }

    /// Sends the packets that are due.
    pub(crate) fn run(&mut self, world: &mut World) {
        if let Some(path) = self.requests_to.map(|vip| self.request(world, vip))
            && !matches!(path.end, End::Pod(_))
        {
            self.lost.push(format!("request at {:?}: {path}", world.now));
        }
        if !world.now.as_millis().is_multiple_of(SEND_INTERVAL.as_millis()) {
            return;
        }
        for flow in self.flows.iter().filter(|flow| flow.kind != FlowKind::IdleTcp) {
            let path = flow.send(world);
            match path.end {
                End::Pod(pod) if pod == flow.pod => {}
                End::Pod(_) | End::Rejected => self.broken.push(flow.describe(&path, world.now)),
                _ if flow.kind == FlowKind::Udp => self.lost.push(flow.describe(&path, world.now)),
                // TCP retransmits.
                End::Dropped(_) | End::Lost => {}
            }
        }
    }

    /// Sends a last packet on each flow to check that it still reaches its pod, then stops all traffic.
    pub(crate) fn finish(&mut self, world: &mut World) {
        self.requests_to = None;
        for flow in self.flows.drain(..) {
            let path = flow.send(world);
            self.broken.extend((path.end != End::Pod(flow.pod)).then(|| flow.describe(&path, world.now)));
        }
    }
}

impl Flow {
    fn send(&self, world: &mut World) -> Path {
        let (request, reply) = match self.kind {
            FlowKind::Tcp | FlowKind::IdleTcp => (to_pod(self.pod, ACK), from_pod(self.pod, ACK)),
            FlowKind::Udp => (Segment::DATAGRAM, Segment::DATAGRAM),
        };
        let path = world.send_request(self.key, request);
        if path.end == End::Pod(self.pod) {
            world.send_reply(self.pod, &self.key, reply);
        }
        path
    }

    fn describe(&self, path: &Path, now: Duration) -> String {
        format!("{:?} flow to pod {} at {now:?}: {path}", self.kind, self.pod)
    }
}
