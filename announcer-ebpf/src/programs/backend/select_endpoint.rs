//! Selects a local pod for a new flow on the backend node.

use announcer_ebpf::{
    abi::{
        ANY_PORT, AffinityEntry, BOTH_WAYS, ENDPOINT_PRESENT, ENDPOINT_READY, FlowEntry, FlowKey, FlowTableKey,
        Outcome, REQUESTS, ReplyKey, SERVICE_EGRESS, ServiceEntry, ServiceKey, elapsed, hash_addr,
    },
    conntrack::{self, NewFlow, Table},
    hash::{remix, row},
    packet::ip,
};

use super::{
    direct_request,
    flow_table::{
        find, is_alive, is_reply_of, is_request_of, may_share_ports, note_shared_port, reply_key_of, request_key,
        valid_endpoint,
    },
    half_open,
    known_flow::{affinity_key, forget_stale, keep_endpoint},
};
use crate::{
    kernel::{Shared, SharedMap, Tables, global_function},
    maps::{AFFINITY, FLOWS, SERVICES},
    programs::{
        lookup::{find_vip, is_in_source_ranges, maybe_vip, service_index, slot, tables},
        packet_context::PacketContext,
    },
    results::Next,
};

/// Maximum number of source ports to try for a new flow whose own source port is already in use between the same client
/// and pod, through another VIP.
pub(crate) const MAX_PORT_TRIES: u32 = 8;

global_function!(
    /// Checks whether the client may open a new flow. Returns [`Next::SelectEndpoint`] if so, and otherwise a drop
    /// outcome.
    ///
    /// The client's address must be in the Service's source ranges, and must not be a VIP without egress. The leader
    /// also checks the source ranges, but not every packet passes through the leader.
    pub(crate) fn admit_client(packet: &PacketContext, service: Shared<ServiceEntry>) -> Next {
        let Some(tables) = tables() else { return Outcome::Expired.into() };
        let flow = &packet.flow;
        if !is_in_source_ranges(service, flow.client) {
            return Outcome::DropSourceRange.into();
        }
        // Otherwise, two UDP Services that answer every datagram could loop forever.
        if maybe_vip(tables, hash_addr(flow.client)) && find_vip(flow.client).is_some() && !may_be_outgoing(flow) {
            return Outcome::DropMalformed.into();
        }
        Next::SelectEndpoint
    }
);

/// Returns whether a flow from a VIP may be the outgoing flow of a pod, which a router has forwarded back to the
/// cluster.
///
/// A datagram from a port that accepts new flows does not count, because the reply could start a loop.
#[inline(always)]
fn may_be_outgoing(flow: &FlowKey) -> bool {
    let mut key = ServiceKey { addr: flow.client, port: ANY_PORT, protocol: flow.protocol, _pad: [0; 5] };
    // Entry 0, which stands for an unknown Service, has no flags.
    let wildcard = SERVICES.lookup(service_index(&key));
    let Some(wildcard) = wildcard.filter(|wildcard| wildcard.flags & SERVICE_EGRESS != 0) else { return false };
    key.port = flow.client_port;
    flow.protocol == ip::TCP || (!wildcard.has_in_range(key.port) && service_index(&key) == 0)
}

global_function!(
    /// Selects a local pod, by session affinity if possible and otherwise by the flow hash.
    pub(crate) fn select_endpoint(packet: &mut PacketContext, service: Shared<ServiceEntry>) -> Next {
        let Some(tables) = tables() else { return Outcome::Expired.into() };
        let local = service.local_endpoints;
        let slot_index = local.base.wrapping_add(row(remix(packet.hash), local.rows));
        let endpoint = match (affinity(tables, packet, service), local.rows) {
            (Some(affinity), _) if !packet.has_shared_affinity => Some(affinity.endpoint),
            (_, 0) => None,
            (_, 1) => Some(local.base as u16),
            (Some(affinity), rows) => Some(slot(slot_of_pod(local.base, rows, affinity.endpoint.into(), slot_index))),
            _ => Some(slot(slot_index)),
        };
        let Some(endpoint) = endpoint else { return Outcome::DropNoBackend.into() };
        if packet.endpoint != endpoint {
            // The earlier connection went to another pod, so it says nothing about this one's ports.
            packet.reopened_port = 0;
        }
        packet.endpoint = endpoint;
        packet.client_port = match (packet.taken_port, packet.reopened_port) {
            (0, 0) => packet.flow.client_port,
            // The client's own port may still be taken at the pod.
            (0, reopened) => reopened,
            (taken, _) => port_after(packet, taken),
        };
        forget_stale(packet);
        Next::FindPort
    }
);

global_function!(
    /// Searches a table of local endpoints for the pod of the endpoint `of`, which may belong to another port. Returns
    /// the index of its slot, or `otherwise`.
    fn slot_of_pod(base: u32, rows: u32, of: u32, otherwise: u32) -> u32 {
        /// Maximum number of pods to compare. A kubelet runs at most 110 by default.
        const MAX_PODS: u32 = 256;
        for row in 0..MAX_PODS {
            match compare_pod(base, rows, row, of) {
                OTHER_POD => {}
                SAME_POD => return base.wrapping_add(row),
                _ => break,
            }
        }
        otherwise
    }
);

// The results of `compare_pod`.
const OTHER_POD: u32 = 0;
const SAME_POD: u32 = 1;
const NO_SUCH_ROW: u32 = 2;

global_function!(
    /// Compares the IP of the endpoint in a row of a table with that of the endpoint `of`. It is a separate
    /// function, so that the verifier does not check it for each iteration of its caller.
    ///
    /// If the caller compared `row` with `rows`, the compiler would merge the two bounds of its loop into one that
    /// Linux 6.1 cannot follow.
    fn compare_pod(base: u32, rows: u32, row: u32, of: u32) -> u32 {
        let Some(tables) = tables().filter(|_| row < rows) else { return NO_SUCH_ROW };
        let is_same = tables.endpoint(slot(base.wrapping_add(row))).addr == tables.endpoint(of as u16).addr;
        if is_same { SAME_POD } else { OTHER_POD }
    }
);

global_function!(
    /// Chooses the client port that the pod will see. Returns [`Next::FindPort`] if another port must be tried.
    ///
    /// The client keeps its original port, unless it already uses that port to reach the same pod through another VIP.
    pub(crate) fn find_port(packet: &mut PacketContext) -> Next {
        let Some(tables) = tables() else { return Outcome::Expired.into() };
        let FlowKey { client, client_port, protocol, .. } = packet.flow;
        let (endpoint, now) = (tables.endpoint(packet.endpoint), packet.now);
        let (pod, pod_port) = (endpoint.addr, endpoint.target_port(packet.flow.port));
        let reply = ReplyKey { pod, client, pod_port, client_port: packet.client_port, protocol };
        let key = FlowTableKey::of_port(client, packet.client_port, protocol);
        let (mut is_shared, mut is_taken) = (packet.client_port != client_port, false);
        let found = if packet.is_port_in_use || is_shared { find(&key) } else { None };
        if let Some(found) = found {
            if !is_request_of(&found.entry, &packet.flow) && is_alive(tables, &found.entry, protocol, now) {
                is_shared = true;
                is_taken = is_reply_of(tables, &found.entry, &reply);
            } else if found.table == Table::Flows {
                // `FLOWS` is searched first, so what is left there would hide the new entry.
                let _ = FLOWS.remove(&key);
            }
        }
        // A direct connection from this port removes the earlier flow's entry for replies, but not a separate one for
        // requests. So the flow counts as reopened only if its entry for replies is still there.
        let mut has_replies = packet.direction == BOTH_WAYS;
        if !is_taken && may_share_ports(client) {
            let key = FlowTableKey::of_reply(&reply);
            if let Some(other) = find(&key) {
                has_replies = is_request_of(&other.entry, &packet.flow);
                is_taken = !has_replies && is_alive(tables, &other.entry, protocol, now);
                if !is_taken && other.table == Table::Flows {
                    let _ = FLOWS.remove(&key);
                }
            }
        }
        if is_taken {
            packet.client_port = port_after(packet, packet.client_port);
            return Next::FindPort;
        }
        if !has_replies {
            packet.reopened_port = 0;
        }
        packet.direction = if is_shared { REQUESTS } else { BOTH_WAYS };
        Next::StoreFlow
    }
);

/// Returns the next client port to try after a collision: a pseudo-random port of at least 32768. The original client
/// port is restored in the pod's replies.
#[inline(always)]
fn port_after(packet: &PacketContext, taken: u16) -> u16 {
    (remix(packet.hash ^ u32::from(taken)) as u16 | 0x8000).to_be()
}

global_function!(
    /// Stores the flow. New flows go into the half-open table, so that a SYN flood cannot evict established flows.
    pub(crate) fn store_flow(packet: &PacketContext, service: Shared<ServiceEntry>) -> Next {
        let Some(tables) = tables() else { return Outcome::Expired.into() };
        let has_affinity = service.affinity_timeout != 0;
        let endpoint = tables.endpoint(packet.endpoint);
        let (generation, flags) = (endpoint.generation, endpoint.flags);
        if flags & ENDPOINT_PRESENT == 0 {
            return Outcome::DropNoBackend.into();
        }
        // If this port was just used for a connection to the VIP, any state on the pod belongs to that connection.
        let is_doubtful = packet.flow.protocol == ip::TCP && packet.reopened_port == 0;
        let may_be_direct = is_doubtful && direct_request::has_client(tables, packet.flow.client);
        let new = NewFlow { has_affinity, may_be_direct, is_provisional: packet.is_provisional };
        let entry = FlowEntry {
            vip: packet.flow.vip,
            port: packet.flow.port,
            client_port: packet.flow.client_port,
            port_at_pod: packet.client_port,
            endpoint: packet.endpoint,
            generation,
            vip_index: packet.vip_index,
            leader: packet.leader,
            link: packet.link.into(),
            ..conntrack::open(packet.segment(), new, packet.now)
        };
        let key = request_key(&packet.flow, packet.direction);
        half_open::store(&key, &entry, packet.now);
        if packet.direction != BOTH_WAYS {
            note_shared_port(packet.flow.client, packet.now);
            half_open::store(&reply_key_of(&key, &entry, endpoint), &entry, packet.now);
        }
        if has_affinity && packet.flow.protocol == ip::UDP {
            // Many UDP clients send one packet from each port.
            keep_endpoint(packet, &entry);
        }
        Next::Deliver
    }
);

/// Returns the client's session affinity entry, if its endpoint is on this node and ready.
#[inline(always)]
pub(crate) fn affinity(tables: Tables, packet: &PacketContext, service: Shared<ServiceEntry>) -> Option<AffinityEntry> {
    let (affinity_timeout, pods) = (service.affinity_timeout, service.local_endpoints.rows);
    // An affinity from another port must not keep a packet on a node that has no pod for this one.
    if affinity_timeout == 0 || packet.is_existing_only || (packet.has_shared_affinity && pods == 0) {
        return None;
    }
    let entry = *AFFINITY.lookup(affinity_key(packet))?;
    let endpoint = valid_endpoint(tables, entry.endpoint, entry.generation)?;
    let ready = endpoint.flags & ENDPOINT_READY != 0;
    (ready && elapsed(packet.now, entry.seen) <= affinity_timeout).then_some(entry)
}
