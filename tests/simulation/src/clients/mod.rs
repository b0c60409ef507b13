//! The simulated clients of each Service: long and short TCP connections, single datagrams, UDP flows with a fixed
//! source port, and clients that rely on session affinity. With egress, the pods open flows too.

mod outgoing;
pub(crate) mod path;
pub(crate) mod scripted;
mod stateless;
mod tcp;

use std::{net::IpAddr, time::Duration};

use announcer_ebpf::{abi::FlowKey, conntrack::Segment, packet::ip};
use rand::RngExt;

pub(crate) use self::tcp::Twin;
use self::{outgoing::OutgoingFlow, stateless::BoundClient, tcp::Connection};
use crate::{kubernetes::PORT_RANGE, world::World};

/// Number of long-lived TCP connections per Service.
const LONG_CONNECTIONS: usize = 12;
/// Number of clients per Service whose traffic must stay on one pod, because they use a UDP flow or session affinity.
const BOUND_CLIENTS: usize = 6;
/// Number of concurrent flows that the pods of a Service with egress open.
const OUTGOING_FLOWS: usize = 12;
/// Interval between the short connections to each Service.
const SHORT_CONNECTION_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct Clients {
    by_service: Vec<ServiceClients>,
    /// Number of client IP addresses allocated so far. The next client's address is derived from it.
    sources: u32,
    /// Number of replies that have reached a client.
    pub(crate) replies: u64,
}

#[derive(Debug, Default)]
struct ServiceClients {
    /// The first IP address that appeared in the Service's status. Clients keep using it even if the status changes, as
    /// they would with a cached DNS record.
    vip: Option<IpAddr>,
    connections: Vec<Connection>,
    bound: Vec<BoundClient>,
    outgoing: Vec<OutgoingFlow>,
    next_short_connection: Duration,
}

impl World {
    /// Sends every client packet that is due.
    pub(crate) fn run_clients(&mut self) {
        self.clients.by_service.resize_with(self.kubernetes.services.len(), ServiceClients::default);
        for service in 0..self.clients.by_service.len() {
            let mut clients = std::mem::take(&mut self.clients.by_service[service]);
            clients.vip = clients.vip.or_else(|| self.vip_of(service));
            if let Some(vip) = clients.vip {
                self.run_service_clients(service, vip, &mut clients);
            }
            self.clients.by_service[service] = clients;
        }
    }

    /// Returns the IP address in a Service's status.
    pub(crate) fn vip_of(&self, service: usize) -> Option<IpAddr> {
        Some(self.api.services.get(&self.kubernetes.services[service].name)?.ingress.first()?.ip)
    }

    /// Returns the Services whose status has `vip`.
    pub(crate) fn services_at(&self, vip: IpAddr) -> impl Iterator<Item = usize> {
        (0..self.kubernetes.services.len()).filter(move |service| self.vip_of(*service) == Some(vip))
    }

    fn run_service_clients(&mut self, service: usize, vip: IpAddr, clients: &mut ServiceClients) {
        if clients.next_short_connection <= self.now {
            clients.next_short_connection = self.now + SHORT_CONNECTION_INTERVAL;
            let path = self.connect(service, vip);
            self.record_connection(service, &path);
            self.check_new_flow(service, "TCP", &path);
            // In passthrough mode, an open connection survives exactly as long as its VIP stays.
            if self.kubernetes.services[service].spec.is_passthrough {
                return;
            }
            if self.random.random_bool(0.25) {
                let flow = self.new_flow(service, vip, ip::UDP);
                let path = self.send_request(flow, Segment::DATAGRAM);
                self.check_new_flow(service, "UDP", &path);
            }
            // Long-lived clients come and go, so that some of them start during each fault.
            if clients.connections.len() < LONG_CONNECTIONS {
                let flow = self.new_flow(service, vip, ip::TCP);
                clients.connections.push(Connection::new(service, flow, self.random_time(5_000, 200_000), self.now));
            }
            if clients.bound.len() < BOUND_CLIENTS {
                let is_sticky = self.kubernetes.services[service].spec.is_sticky && self.random.random_bool(0.5);
                let flow = self.new_flow(service, vip, if is_sticky { ip::TCP } else { ip::UDP });
                clients.bound.push(BoundClient::new(service, flow, self.random_time(5_000, 100_000)));
            }
            if self.kubernetes.services[service].spec.has_egress && clients.outgoing.len() < OUTGOING_FLOWS {
                clients.outgoing.extend(OutgoingFlow::open(self, service, vip));
            }
        }
        clients.connections.retain_mut(|connection| connection.run(self));
        clients.bound.retain_mut(|client| client.run(self));
        clients.outgoing.retain_mut(|flow| flow.run(self));
    }

    /// Opens and closes one connection from a new client, and returns the path of its SYN.
    pub(crate) fn connect(&mut self, service: usize, vip: IpAddr) -> path::Path {
        let flow = self.new_flow(service, vip, ip::TCP);
        self.request_once(flow)
    }

    /// Returns a flow from a new client address.
    fn new_flow(&mut self, service: usize, vip: IpAddr, protocol: u8) -> FlowKey {
        self.clients.sources += 1;
        let [_, a, b, c] = self.clients.sources.to_be_bytes();
        let client = match vip {
            IpAddr::V4(_) => IpAddr::from([100, 64 + a, b, c]),
            IpAddr::V6(_) => IpAddr::from([0x2001, 0xdb8, 0xc, 0, 0, u16::from(a), b.into(), c.into()]),
        };
        let (client_port, port) = (self.random.random(), self.choose_port(service));
        FlowKey { client: client.into(), vip: vip.into(), client_port, port, protocol, ..FlowKey::default() }
    }

    /// Returns a port that the Service forwards, in network byte order.
    fn choose_port(&mut self, service: usize) -> u16 {
        let workload = &self.kubernetes.services[service];
        let is_in_range = workload.spec.has_ranges && self.random.random_bool(0.5);
        if is_in_range { self.random.random_range(PORT_RANGE) } else { workload.port }.to_be()
    }

    /// Returns a time between `min_ms` and `max_ms` from now.
    fn random_time(&mut self, min_ms: u64, max_ms: u64) -> Duration {
        self.now + Duration::from_millis(self.random.random_range(min_ms..max_ms))
    }
}
