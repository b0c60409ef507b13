//! Clients that expect to stay on one pod without a connection: UDP flows with a fixed port, and TCP clients of a
//! Service with session affinity.

use std::time::Duration;

use announcer_ebpf::{abi::FlowKey, conntrack::Segment, packet::ip};

use super::{Twin, path::End};
use crate::{oracles::Binding, world::World};

const SEND_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Debug)]
pub(super) struct BoundClient {
    service: usize,
    flow: FlowKey,
    /// The pod that this client is expected to stay on. `None` until one of its packets has reached a pod.
    binding: Option<Binding>,
    last_end: Option<End>,
    ends_at: Duration,
    sends_at: Duration,
}

impl BoundClient {
    /// Creates a client that stops sending at `ends_at`. Its lifetime must be shorter than the idle timeout of a UDP
    /// flow.
    pub(super) fn new(service: usize, flow: FlowKey, ends_at: Duration) -> Self {
        Self { service, flow, binding: None, last_end: None, ends_at, sends_at: Duration::ZERO }
    }

    /// Sends the client's next datagram, or opens its next connection, if that is due. Returns false once the client
    /// has finished.
    pub(super) fn run(&mut self, world: &mut World) -> bool {
        if world.now < self.sends_at {
            return true;
        }
        if world.now >= self.ends_at || self.binding.is_some_and(|binding| !binding.is_promised(world)) {
            return false;
        }
        self.sends_at = world.now + SEND_INTERVAL;
        let path = if self.flow.protocol == ip::TCP {
            self.flow.client_port = self.flow.client_port.wrapping_add(1);
            // With port ranges, the affinity covers all ports.
            self.flow.port = world.choose_port(self.service);
            world.request_once(self.flow)
        } else {
            let path = world.send_request(self.flow, Segment::DATAGRAM);
            if let End::Pod(pod) = path.end {
                world.send_reply(pod, &self.flow, Segment::DATAGRAM);
            }
            path
        };
        if self.last_end.replace(path.end) != Some(path.end) {
            world.trace(|| format!("client {} of service {}: {path}", self.flow.client.ip(), self.service));
        }
        match (self.binding, path.end) {
            (Some(binding), _) => binding.check(&self.flow, &path, world),
            (None, End::Pod(pod)) => {
                self.binding = Binding::new(Twin::new(pod, world), world);
                return self.binding.is_some();
            }
            (None, _) => {}
        }
        true
    }
}
