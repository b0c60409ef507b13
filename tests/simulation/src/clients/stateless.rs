//! Clients that expect to stay on one pod without a connection: UDP flows with a fixed port, and TCP clients of a Service
//! with session affinity.

use std::time::Duration;

use announcer_ebpf::{abi::FlowKey, conntrack::Segment, packet::ip};

use super::{Twin, path::End};
use crate::world::World;

const SEND_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Debug)]
pub(super) struct BoundClient {
    service: usize,
    flow: FlowKey,
    /// The pod that received the first packet.
    home: Option<Twin>,
    ends_at: Duration,
    sends_at: Duration,
}

impl BoundClient {
    /// Creates a client that ends at `ends_at`, which must be before an idle UDP flow would expire.
    pub(super) fn new(service: usize, flow: FlowKey, ends_at: Duration) -> Self {
        Self { service, flow, home: None, ends_at, sends_at: Duration::ZERO }
    }

    /// Sends the next datagram or opens the next connection if it is due. Returns whether the client continues.
    pub(super) fn run(&mut self, world: &mut World) -> bool {
        if world.now < self.sends_at {
            return true;
        }
        // Kubernetes ends the binding when the pod stops being ready.
        let is_valid = |home: Twin| home.survives(world) && world.kubernetes.pods[home.pod].is_ready;
        if world.now >= self.ends_at || !self.home.is_none_or(is_valid) {
            return false;
        }
        self.sends_at = world.now + SEND_INTERVAL;
        let path = if self.flow.protocol == ip::TCP {
            self.flow.client_port = self.flow.client_port.wrapping_add(1);
            world.request_once(self.flow)
        } else {
            let path = world.send_request(self.flow, Segment::DATAGRAM);
            if let End::Pod(pod) = path.end {
                world.send_reply(pod, &self.flow, Segment::DATAGRAM);
            }
            path
        };
        match (self.home, path.end) {
            (Some(home), _) => world.check_binding(self.service, self.flow.protocol, home, &path),
            (None, End::Pod(pod)) if world.promises_binding() => self.home = Some(Twin::new(pod, world)),
            (None, End::Pod(_)) => return false,
            (None, _) => {}
        }
        true
    }
}
