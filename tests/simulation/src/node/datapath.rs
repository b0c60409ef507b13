//! A model of the BPF programs that applies the production node selection and connection tracking code to simulated
//! maps. Parsing, checksums, tunnels and port collisions are covered by the packet tests.

use std::net::IpAddr;

use announcer_core::state::Mac;
use announcer_ebpf::{
    abi::{
        ANY_PORT, AffinityEntry, ENDPOINT_PRESENT, ENDPOINT_READY, EndpointEntry, FlowEntry, FlowKey, FlowTableKey,
        MAX_NODES, NO_NODE, NodeEntry, Outcome, POLICY_EGRESS, PacketRoute, PeerKey, Runtime, SERVICE_PASSTHROUGH,
        SERVICE_SHARED_AFFINITY, ServiceEntry, ServiceKey, Ticks, elapsed,
    },
    conntrack::{self, NewFlow, RequestMatch, Segment, Table, Update},
    hash::{hash_flow, remix, row},
    packet::transport::{ACK, SYN},
    steering::{self, Affinity, Bindings, Maps as _, MissAction, Packet, PacketKind, PortAccess, Route, Selection},
};
use announcer_node::map_sync::MemoryMaps;

use crate::lan;

/// A client's packet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Request {
    pub(crate) flow: FlowKey,
    pub(crate) segment: Segment,
}

/// The action that a node's simulated datapath takes for a client packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The packet is delivered to the pod with this IP address.
    Deliver(IpAddr),
    /// The packet is passed to kube-proxy.
    Pass,
    Forward(Mac, Route),
    Reject,
    Drop(Outcome),
}

/// Returns the slot of the interface on the LAN.
fn lan_slot(maps: &MemoryMaps) -> u32 {
    maps.links.iter().find(|(_, link)| link.ifindex == lan::LINK_INDEX).map_or(0, |(slot, _)| *slot)
}

/// Returns the position of a node's entry for the interface on the LAN.
pub(super) fn node_position(maps: &MemoryMaps, node: u16) -> u32 {
    lan_slot(maps) * MAX_NODES + u32::from(node)
}

fn table_key(flow: &FlowKey) -> FlowTableKey {
    FlowTableKey::of_port(flow.client, flow.client_port, flow.protocol)
}

fn affinity_key(flow: &FlowKey, service: &ServiceEntry) -> FlowKey {
    flow.affinity_key(service.flags & SERVICE_SHARED_AFFINITY != 0)
}

/// Returns the verdict for a packet that must not create a flow, after the search has found none.
fn without_flow(kind: PacketKind) -> Verdict {
    if steering::rejects_without_flow(kind) { Verdict::Reject } else { Verdict::Drop(Outcome::DropNoService) }
}

/// The BPF programs of the node that has these maps.
pub(crate) struct Datapath<'m>(pub(crate) &'m mut MemoryMaps);

impl steering::Maps for Datapath<'_> {
    fn runtime(&self) -> &Runtime {
        &self.0.runtime
    }

    fn not_up_at(&self) -> Ticks {
        self.0.not_up_at
    }

    fn slot(&self, index: u32) -> u16 {
        self.0.slots.get(index as usize).copied().unwrap_or(NO_NODE)
    }

    fn node(&self, index: u16) -> NodeEntry {
        self.0.nodes.get(&node_position(self.0, index)).copied().unwrap_or_default()
    }
}

impl Datapath<'_> {
    /// Processes a client packet that arrived from the MAC address `from`, as the ingress program would.
    pub(crate) fn ingress(&mut self, request: &Request, from: Mac, route: Route, now: Ticks) -> Verdict {
        let Request { flow, segment } = request;
        let kind = match segment.flags & (SYN | ACK) {
            _ if !segment.is_tcp => PacketKind::Datagram,
            SYN => PacketKind::Syn,
            _ => PacketKind::Segment,
        };
        let peer = self.0.peers.get(&PeerKey { mac: from.0, link: lan_slot(self.0) as u16 }).map(|peer| peer.node);
        let is_handover = route.kind != PacketRoute::Forwarded;
        let Some((service, access)) = self.find_service(flow, kind) else {
            let returned = steering::return_route(route).filter(|_| peer.is_some());
            return returned.map_or(Verdict::Drop(Outcome::DropUnknownService), |route| Verdict::Forward(from, route));
        };
        if service.flags & SERVICE_PASSTHROUGH != 0 {
            return Verdict::Pass;
        }
        let packet = Packet {
            kind,
            hash: hash_flow(&self.0.runtime.flow_hash_key, flow, service.affinity_timeout != 0),
            route,
            sender: peer.filter(|_| is_handover).unwrap_or(NO_NODE),
        };
        match peer {
            Some(_) => {}
            None if is_handover => return Verdict::Drop(Outcome::DropUntrustedHandover),
            None => match steering::select_node(self, &service, &packet, now) {
                Selection::Local => {}
                Selection::Forward { node, route } => return Verdict::Forward(Mac(self.node(node).mac), route),
                Selection::Reject if access == PortAccess::ExistingFlows => return without_flow(kind),
                Selection::Reject => return Verdict::Reject,
                Selection::Drop(outcome) => return Verdict::Drop(outcome),
            },
        }
        self.backend(request, &service, access, &packet, now)
    }

    /// Returns the entry of the flow's port, or else the wildcard entry if that may accept the packet.
    fn find_service(&self, flow: &FlowKey, kind: PacketKind) -> Option<(ServiceEntry, PortAccess)> {
        let key = ServiceKey { addr: flow.vip, port: flow.port, protocol: flow.protocol, ..ServiceKey::default() };
        if let Some(service) = self.0.services.get(&key) {
            return Some((*service, PortAccess::Open));
        }
        let wildcard = self.0.services.get(&ServiceKey { port: ANY_PORT, ..key })?;
        let access = steering::port_access(wildcard, flow.port, kind);
        (access != PortAccess::Closed).then_some((*wildcard, access))
    }

    fn backend(
        &mut self,
        request: &Request,
        service: &ServiceEntry,
        access: PortAccess,
        packet: &Packet,
        now: Ticks,
    ) -> Verdict {
        let known = self.0.flows.get(&table_key(&request.flow)).filter(|(entry, table)| {
            self.endpoint(entry.endpoint, entry.generation).is_some_and(|pod| {
                let is_ready = pod.flags & ENDPOINT_READY != 0;
                conntrack::match_request(entry, *table, request.segment, is_ready, now) == RequestMatch::SameFlow
            })
        });
        let is_tentative = known.is_some_and(|(entry, table)| {
            steering::is_tentative(&self.0.runtime, service, entry, *table, request.segment)
        });
        if known.is_some() && !is_tentative {
            return self.deliver_known(request, service, now);
        }
        let affinity = if access == PortAccess::Open { self.affinity(&request.flow, service, now) } else { None };
        match steering::on_flow_miss(
            self,
            service,
            packet,
            Bindings { is_tentative, affinity: Affinity::of(affinity) },
            now,
        ) {
            MissAction::Accept { is_provisional } if is_tentative => {
                if !is_provisional {
                    self.clear_provisional(&request.flow, service);
                }
                self.deliver_known(request, service, now)
            }
            MissAction::Accept { .. } | MissAction::Reject if access == PortAccess::ExistingFlows => {
                without_flow(packet.kind)
            }
            MissAction::Accept { is_provisional } => {
                let Some(endpoint) = self.select_endpoint(service, packet, affinity) else {
                    return Verdict::Drop(Outcome::DropNoBackend);
                };
                let has_affinity = service.affinity_timeout != 0;
                self.deliver_new(
                    request,
                    service,
                    endpoint,
                    NewFlow { has_affinity, may_be_direct: false, is_provisional },
                    now,
                )
            }
            MissAction::Forward { node, route } => Verdict::Forward(Mac(self.node(node).mac), route),
            MissAction::Reject => Verdict::Reject,
            MissAction::Drop(outcome) => Verdict::Drop(outcome),
        }
    }

    fn select_endpoint(&self, service: &ServiceEntry, packet: &Packet, affinity: Option<AffinityEntry>) -> Option<u16> {
        let local = service.local_endpoints;
        let in_row = |row| if local.rows == 1 { local.base as u16 } else { self.slot(local.base + row) };
        let by_hash = (local.rows != 0).then(|| in_row(row(remix(packet.hash), local.rows)));
        let Some(affinity) = affinity else { return by_hash };
        if service.flags & SERVICE_SHARED_AFFINITY == 0 {
            return Some(affinity.endpoint);
        }
        let pod = |endpoint: u16| self.0.endpoints[&u32::from(endpoint)].addr;
        (0..local.rows).map(in_row).find(|endpoint| pod(*endpoint) == pod(affinity.endpoint)).or(by_hash)
    }

    fn clear_provisional(&mut self, flow: &FlowKey, service: &ServiceEntry) {
        if let Some((entry, _)) =
            self.0.flows.get_mut(&table_key(flow)).filter(|(entry, _)| entry.state.is_provisional())
        {
            entry.state.clear_provisional();
            let entry = *entry;
            if service.affinity_timeout != 0 {
                self.record_affinity(flow, service, &entry);
            }
        }
    }

    fn deliver_known(&mut self, Request { flow, segment }: &Request, service: &ServiceEntry, now: Ticks) -> Verdict {
        let Some((entry, table)) = self.0.flows.get_mut(&table_key(flow)) else {
            unreachable!("the caller found the flow")
        };
        let mut with_affinity = None;
        if conntrack::request_needs_update(entry, *table, *segment, now)
            && conntrack::on_request(entry, *table, *segment, now) == Update::Establishes
        {
            with_affinity = entry.state.records_affinity().then_some(*entry);
            conntrack::establish(entry, |_| true);
            *table = Table::Flows;
        }
        let entry = *entry;
        if let Some(half_open) = with_affinity {
            self.record_affinity(flow, service, &half_open);
        }
        Verdict::Deliver(self.0.endpoints[&u32::from(entry.endpoint)].addr.ip())
    }

    fn deliver_new(
        &mut self,
        Request { flow, segment }: &Request,
        service: &ServiceEntry,
        endpoint: u16,
        new: NewFlow,
        now: Ticks,
    ) -> Verdict {
        let pod = self.0.endpoints[&u32::from(endpoint)];
        let entry = FlowEntry {
            vip: flow.vip,
            port: flow.port,
            client_port: flow.client_port,
            port_at_pod: flow.client_port,
            endpoint,
            generation: pod.generation,
            ..conntrack::open(*segment, new, now)
        };
        self.0.flows.insert(table_key(flow), (entry, Table::HalfOpen));
        if !segment.is_tcp && entry.state.records_affinity() {
            self.record_affinity(flow, service, &entry);
        }
        Verdict::Deliver(pod.addr.ip())
    }

    /// Stores a flow for the first packet that `pod` sends, as the egress program would. Returns whether the pod has
    /// egress with the flow's VIP.
    pub(crate) fn open_outgoing(&mut self, pod: IpAddr, flow: &FlowKey, first: Segment, now: Ticks) -> bool {
        let (Some(pod), Some(opened)) = (self.0.egress.pods.get(&pod.into()), conntrack::open_outgoing(first, now))
        else {
            return false;
        };
        if self.0.runtime.policy & POLICY_EGRESS == 0 || pod.vip != flow.vip {
            return false;
        }
        let FlowKey { vip, port, client_port, .. } = *flow;
        let (endpoint, generation) = (pod.endpoint, self.0.endpoints[&u32::from(pod.endpoint)].generation);
        let entry = FlowEntry { vip, port, client_port, port_at_pod: client_port, endpoint, generation, ..opened };
        self.0.flows.insert(table_key(flow), (entry, Table::Flows));
        true
    }

    /// Processes a pod's reply, as the egress program would. Returns whether its source is rewritten to the VIP.
    pub(crate) fn egress(&mut self, flow: &FlowKey, reply: Segment, now: Ticks) -> bool {
        let Some((entry, table)) = self.0.flows.get_mut(&table_key(flow)) else { return false };
        if conntrack::on_reply(entry, *table == Table::HalfOpen, reply, now) == Update::Establishes {
            conntrack::establish(entry, |_| true);
            *table = Table::Flows;
        }
        true
    }

    fn endpoint(&self, index: u16, generation: u32) -> Option<&EndpointEntry> {
        let pod = self.0.endpoints.get(&u32::from(index))?;
        (pod.generation == generation && pod.flags & ENDPOINT_PRESENT != 0).then_some(pod)
    }

    fn affinity(&self, flow: &FlowKey, service: &ServiceEntry, now: Ticks) -> Option<AffinityEntry> {
        if service.flags & SERVICE_SHARED_AFFINITY != 0 && service.local_endpoints.rows == 0 {
            return None;
        }
        let entry = self.0.affinities.get(&affinity_key(flow, service))?;
        let is_ready = self.endpoint(entry.endpoint, entry.generation)?.flags & ENDPOINT_READY != 0;
        (is_ready && elapsed(now, entry.seen) <= service.affinity_timeout).then_some(*entry)
    }

    fn record_affinity(&mut self, flow: &FlowKey, service: &ServiceEntry, entry: &FlowEntry) {
        let key = affinity_key(flow, service);
        self.0.affinities.insert(key, AffinityEntry::of(entry, self.0.affinities.get(&key), true));
    }
}
