//! The backend node's fast path for a SYN to a Service without special settings, from a client port that has no flow.
//! It behaves like the slow path, which handles every other SYN.

use announcer_ebpf::{
    abi::{
        Addr, ENDPOINT_PRESENT, FlowEntry, FlowKey, FlowTableKey, NO_NODE, Outcome, POLICY_BY_UDP,
        POLICY_REPLY_BY_LEADER, TablesHeader, hash_addr,
    },
    conntrack::{self, NewFlow, Segment},
    hash::{hash_flow, remix, row},
    packet::{
        Frame, ethernet, ip, ipv4, ipv6,
        transport::{self, Target},
    },
};

use super::{direct_request, flow_table::may_share_ports, half_open};
use crate::{
    maps::FLOWS,
    programs::{
        counters::{count_vip, now},
        hook::Hook,
        lookup::{endpoint, link_slot, maybe_vip, service_first_bucket, slot, tables},
        packet_pointer::PacketPointer,
    },
};

/// The return value which indicates that the packet must take the slow path.
pub(crate) const SLOW_PATH: u32 = u32::MAX;

#[inline(always)]
fn is_ipv6(frame: PacketPointer) -> bool {
    // SAFETY: the length is checked before the header is read.
    frame.has(ethernet::LEN) && unsafe { frame.load::<u16>(ethernet::ETHER_TYPE) } == ethernet::IPV6
}

/// Returns the 5-tuple and sequence number of a TCP segment without IP options or extension headers, or `None` if the
/// frame is too short.
#[inline(always)]
fn flow_of<const V6: bool>(frame: PacketPointer) -> Option<(FlowKey, u32)> {
    let l4_offset = ethernet::LEN + if V6 { ipv6::LEN } else { ipv4::MIN_LEN };
    if !frame.has(l4_offset + transport::TCP_LEN) {
        return None;
    }
    // SAFETY: the frame length was checked to cover the headers.
    unsafe {
        let (ip, l4) = (frame.part(ethernet::LEN), frame.part(l4_offset));
        let (client, vip) = if V6 {
            (ipv6::addr(ip, ipv6::SOURCE), ipv6::addr(ip, ipv6::DESTINATION))
        } else {
            (Addr::v4(ip.load(ipv4::SOURCE)), Addr::v4(ip.load(ipv4::DESTINATION)))
        };
        let (client_port, port) = (l4.load(transport::SOURCE_PORT), l4.load(transport::DESTINATION_PORT));
        let flow = FlowKey { client, vip, client_port, port, protocol: ip::TCP, _pad: [0; 3] };
        Some((flow, u32::from_be(l4.load(transport::SEQUENCE))))
    }
}

/// Delivers a SYN to a local pod and returns the outcome, or [`SLOW_PATH`]. `frame_len` excludes Ethernet padding.
#[inline(always)]
pub(crate) fn packet<H: Hook>(hook: H, frame_len: u32) -> u32 {
    let (frame, Some(tables)) = (hook.frame(), tables()) else { return SLOW_PATH };
    // Read again, as there is no room for it on the callers' stack.
    let flow = if is_ipv6(frame) { flow_of::<true>(frame) } else { flow_of::<false>(frame) };
    let Some((flow, sequence)) = flow else { return SLOW_PATH };
    let key = FlowTableKey::of_port(flow.client, flow.client_port, flow.protocol);
    let Some(places) = half_open::Candidates::of(&key) else { return SLOW_PATH };
    places.fetch();
    if FLOWS.get_ptr(&key).is_some() {
        return SLOW_PATH;
    }
    let header: *const TablesHeader = tables.cast();
    let Some(service) = service_first_bucket(tables, hash_addr(flow.vip), flow.vip, flow.port, flow.protocol) else {
        return SLOW_PATH;
    };
    // SAFETY: the pointers refer to valid map values.
    let (service, runtime) = unsafe { (&*service, &(*header).runtime) };
    let hash = hash_flow(&runtime.flow_hash_key, &flow, false);
    let local = service.local_endpoints;
    // The newest owner takes the flow regardless of the sender, so there is no need to check whether that was a peer.
    let is_owner = service.newest.primary(hash, slot) == runtime.own_node as u16;
    // The slow path makes room for the tunnel that replies go back through.
    let has_tunnel = runtime.policy & (POLICY_REPLY_BY_LEADER | POLICY_BY_UDP) != 0;
    if service.flags != 0
        || local.rows == 0
        || !is_owner
        || has_tunnel
        || maybe_vip(header, hash_addr(flow.client))
        || may_share_ports(flow.client)
    {
        return SLOW_PATH;
    }
    let index = if local.rows == 1 { local.base as u16 } else { slot(local.base + row(remix(hash), local.rows)) };
    // SAFETY: the pointer refers to a valid map value.
    let pod = unsafe { &*endpoint(tables, index) };
    let Some(now) = now() else { return SLOW_PATH };
    if pod.flags & ENDPOINT_PRESENT == 0 {
        return SLOW_PATH;
    }
    let new = NewFlow { may_be_direct: direct_request::has_client(header, flow.client), ..NewFlow::default() };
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
    if !places.store_new(&key, &raw const entry, now) {
        return SLOW_PATH;
    }
    let to = Target { addr: pod.addr, port: pod.port, client_port: flow.client_port };
    let is_rewritten = if flow.vip.is_v4() {
        hook.rewrite_plain_target::<false>(&flow, to)
    } else {
        hook.rewrite_plain_target::<true>(&flow, to)
    };
    if !is_rewritten {
        return SLOW_PATH;
    }
    count_vip(service.vip, |counters| {
        counters.delivered_packets += 1;
        counters.delivered_bytes += u64::from(frame_len);
    });
    Outcome::DeliveredNew as u32
}
