//! The backend node's fast path for a SYN to a Service without special settings, from a client port that has no flow.
//! It behaves like the slow path, which handles every other SYN.

use announcer_ebpf::{
    abi::{
        ENDPOINT_PRESENT, FlowEntry, FlowKey, FlowTableKey, NO_NODE, POLICY_BY_UDP, POLICY_REPLY_BY_LEADER, hash_addr,
    },
    conntrack::{self, NewFlow, Segment},
    hash::{hash_flow, remix, row},
    packet::{
        Frame, ethernet, ip,
        transport::{self, Target},
    },
};

use super::{direct_request, flow_table::may_share_ports, half_open};
use crate::{
    kernel::{PacketPointer, SharedMap, global_function},
    maps::FLOWS,
    programs::{
        counters::{count_delivered, now},
        hook::Hook,
        lookup::{link_slot, maybe_vip, service_first_bucket, slot, tables},
    },
};

#[inline(always)]
fn is_ipv6(frame: PacketPointer) -> bool {
    frame.has(ethernet::LEN) && frame.load(ethernet::ETHER_TYPE) == ethernet::IPV6
}

/// Returns the 5-tuple and sequence number of a TCP segment without IP options or extension headers, or `None` if the
/// frame is too short.
#[inline(always)]
fn flow_of<const V6: bool>(frame: PacketPointer) -> Option<(FlowKey, u32)> {
    let l4_offset = ethernet::LEN + ip::min_len(V6);
    if !frame.has(l4_offset + transport::TCP_LEN) {
        return None;
    }
    let (ip, l4) = (frame.part(ethernet::LEN), frame.part(l4_offset));
    let (client, vip) = (ip::source(ip, V6), ip::destination(ip, V6));
    let (client_port, port) = (l4.load(transport::SOURCE_PORT), l4.load(transport::DESTINATION_PORT));
    let flow = FlowKey { client, vip, client_port, port, protocol: ip::TCP, _pad: [0; 3] };
    Some((flow, u32::from_be(l4.load(transport::SEQUENCE))))
}

global_function!(
    /// Delivers a SYN to a local pod. Returns false if the packet must take the slow path. `frame_len` excludes
    /// Ethernet padding.
    pub(crate) fn deliver_syn<H: Hook>(hook: H, frame_len: u32) -> bool {
        let (frame, Some(tables)) = (hook.frame(), tables()) else { return false };
        // Read again, as there is no room for it on the callers' stack.
        let flow = if is_ipv6(frame) { flow_of::<true>(frame) } else { flow_of::<false>(frame) };
        let Some((flow, sequence)) = flow else { return false };
        let key = FlowTableKey::of_port(flow.client, flow.client_port, flow.protocol);
        let Some(places) = half_open::Candidates::of(&key) else { return false };
        places.fetch();
        if FLOWS.lookup(&key).is_some() {
            return false;
        }
        let Some(service) = service_first_bucket(tables, hash_addr(flow.vip), flow.vip, flow.port, flow.protocol)
        else {
            return false;
        };
        let runtime = tables.runtime();
        let hash = hash_flow(&runtime.flow_hash_key, &flow, false);
        let local = service.local_endpoints;
        // The newest owner takes the flow regardless of the sender, so there is no need to check whether that was a
        // peer.
        let is_owner = service.newest.primary(hash, slot) == runtime.own_node as u16;
        // The slow path makes room for the tunnel that replies go back through.
        let has_tunnel = runtime.policy & (POLICY_REPLY_BY_LEADER | POLICY_BY_UDP) != 0;
        if service.flags != 0
            || local.rows == 0
            || !is_owner
            || has_tunnel
            || maybe_vip(tables, hash_addr(flow.client))
            || may_share_ports(flow.client)
        {
            return false;
        }
        let index = if local.rows == 1 { local.base as u16 } else { slot(local.base + row(remix(hash), local.rows)) };
        let pod = tables.endpoint(index);
        let Some(now) = now() else { return false };
        if pod.flags & ENDPOINT_PRESENT == 0 {
            return false;
        }
        let new = NewFlow { may_be_direct: direct_request::has_client(tables, flow.client), ..NewFlow::default() };
        let entry = FlowEntry {
            vip: flow.vip,
            port: flow.port,
            client_port: flow.client_port,
            port_at_pod: flow.client_port,
            endpoint: index,
            generation: pod.generation,
            vip_index: service.vip as u16,
            leader: NO_NODE,
            link: link_slot() as u16 + 1,
            ..conntrack::open(Segment::tcp(transport::SYN, sequence, 0), new, now)
        };
        if !places.store_new(&key, &entry, now) {
            return false;
        }
        let to = Target { addr: pod.addr, port: pod.port, client_port: flow.client_port };
        let is_rewritten = if flow.vip.is_v4() {
            hook.rewrite_plain_target::<false>(&flow, to)
        } else {
            hook.rewrite_plain_target::<true>(&flow, to)
        };
        if is_rewritten {
            count_delivered(service.vip, frame_len.into());
        }
        is_rewritten
    }
);
