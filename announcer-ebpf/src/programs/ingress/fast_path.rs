//! The fast path, for most packets: unfragmented TCP and UDP without IP options or extensions, of a Service without
//! special settings. It forwards them to a node on the same segment, or delivers them to the pod that has the flow.
//! Everything else takes the slow path, which can also handle these packets, but takes longer.
//!
//! **Bloom filter first.** The first check is whether the destination may be a VIP, which takes one bit. From then on
//! the flow stays in registers. The tables are arrays, whose lookups the kernel inlines. The only hash table is the
//! flow table, and only the backend node reads it.

use announcer_ebpf::{
    abi::{
        ENDPOINT_PRESENT, FlowKey, FlowTableKey, NO_NODE, NODE_HAS_PATH, NODE_SELF, NODE_UP, Outcome, hash_addr_v4,
        hash_addr_v6, node_avoid_flag,
    },
    checksum::pseudo_header,
    conntrack,
    handover::wire,
    hash::{addresses_v4, addresses_v6, flow_hash, ports},
    packet::{
        Frame,
        ethernet::{self, Mac},
        ip, ipv4, ipv6,
        transport::{self, ACK, FIN, RST, SYN, Target},
    },
};

use crate::{
    kernel::{PacketPointer, SharedMap, Tables},
    maps::FLOWS,
    programs::{
        backend::{direct_request, local_proxy, syn_fast_path},
        counters::{count, count_delivered, count_forwarded, now, now_by},
        hook::Hook,
        lookup::{
            link, mac_and_flags, maybe_partial_checksum, maybe_peer, maybe_vip, node, own_mac, service_first_bucket,
            slot, tables,
        },
        responders::bfd::is_to_bfd_port,
    },
};

/// A return value indicating that the packet must take the slow path.
pub(crate) const SLOW_PATH: i32 = i32::MIN;

/// Returns whether a UDP header is addressed to the tunnel port.
#[inline(always)]
fn is_to_tunnel_port(tables: Tables, udp: PacketPointer) -> bool {
    udp.has(transport::PORTS_LEN) && tables.runtime().tunnel_port == u64::from(udp.load(transport::DESTINATION_PORT))
}

/// Processes an IP packet on the fast path and returns the XDP or tc action, or [`SLOW_PATH`]. `frame` must be long
/// enough for an Ethernet header and a minimal IPv4 header.
#[inline(always)]
pub(crate) fn packet<H: Hook, const V6: bool>(hook: H, frame: PacketPointer) -> i32 {
    let Some(tables) = tables() else { return hook.finish(Outcome::NotOurs) };
    if V6 && !frame.has(ethernet::LEN + ipv6::LEN) {
        return hook.finish(Outcome::NotOurs);
    }
    let ip = frame.part(ethernet::LEN);
    let (vip, protocol) = (ip::destination(ip, V6), ip::protocol(ip, V6));
    let addr_hash = if V6 { hash_addr_v6(vip) } else { hash_addr_v4(vip.as_v4()) };
    let l4 = ip.part(ip::min_len(V6));
    if !maybe_vip(tables, addr_hash) {
        // A neighbour solicitation for a VIP is sent to a multicast address, not to the VIP.
        if wire::is_tunnel_protocol(protocol)
            || (V6 && protocol == ip::ICMPV6)
            || (protocol == ip::UDP && is_to_tunnel_port(tables, l4))
            || (protocol == ip::UDP && is_to_bfd_port(tables, l4))
        {
            return SLOW_PATH;
        }
        if direct_request::may_be(tables, l4, protocol, addr_hash) {
            direct_request::note_direct_request(hook);
        }
        return hook.finish(Outcome::NotOurs);
    }
    let (destination, source, flags) = (ethernet::destination(frame), ethernet::source(frame), tables.runtime().flags);
    if H::TC && source == local_proxy::delivery_mark() {
        // The packet has been delivered and counted already; see `local_proxy::mark_delivered`.
        return hook.into_action(Outcome::NotOurs, false);
    }
    let own_link = link(tables);
    // Promiscuous mode shows frames to other MACs. The slow path sorts them out, and also handles multicast.
    if destination != own_mac(own_link) || flags != 0 || !l4.has(transport::TCP_LEN) {
        return SLOW_PATH;
    }
    let is_plain = if V6 { ip.load(ip::FIRST_BYTE) >> 4 == 6 } else { ipv4::is_plain(ip) };
    if !is_plain {
        return SLOW_PATH;
    }
    let len = if V6 {
        u16::from_be(ip.load(ipv6::PAYLOAD_LEN))
    } else {
        u16::from_be(ip.load(ipv4::TOTAL_LEN)).wrapping_sub(ipv4::MIN_LEN as u16)
    };
    // The packet's own length counts, as the frame may be padded. If the total length is too small, `len` wraps around
    // to a value that no frame has.
    let min_len = transport::min_len(protocol) as u16;
    if (protocol != ip::TCP && protocol != ip::UDP) || len < min_len || len > 0xFF00 {
        return SLOW_PATH;
    }
    let client = ip::source(ip, V6);
    let (client_port, port) = (l4.load(transport::SOURCE_PORT), l4.load(transport::DESTINATION_PORT));
    if !H::TC && maybe_partial_checksum(own_link) {
        let check =
            if protocol == ip::TCP { l4.load(transport::TCP_CHECKSUM) } else { l4.load(transport::UDP_CHECKSUM) };
        if check == pseudo_header(client, vip, protocol, u32::from(len)) {
            return hook.finish(Outcome::LeftToTc);
        }
    }
    let flow = FlowKey { client, vip, client_port, port, protocol, _pad: [0; 3] };
    if !maybe_peer(tables, source) {
        let action = forward::<H, V6>(hook, tables, frame, destination, addr_hash, &flow);
        if action != LOCAL_NODE {
            return action;
        }
    }
    if flow.protocol == ip::TCP {
        let flags = l4.load(transport::TCP_FLAGS) & (SYN | FIN | RST | ACK);
        if flags == SYN {
            // It may be another node's probe, see `wire::PROBE_IN_SEGMENT`.
            if l4.load(transport::URGENT_POINTER) != 0 {
                return SLOW_PATH;
            }
            let is_delivered = syn_fast_path::deliver_syn(hook, frame_len::<V6>(ip) as u32);
            return if is_delivered { hook.finish(Outcome::DeliveredNew) } else { SLOW_PATH };
        }
        if flags & !ACK != 0 {
            return SLOW_PATH;
        }
    }
    if H::TC { deliver_by_tc::<H, V6>(hook, &flow) } else { deliver::<H, V6>(hook, tables, ip, &flow) }
}

/// Calls [`deliver`] in a separate stack frame, because the tc helpers that rewrite packets need a lot of stack.
#[inline(never)]
fn deliver_by_tc<H: Hook, const V6: bool>(hook: H, flow: &FlowKey) -> i32 {
    let (frame, l4_offset) = (hook.frame(), ethernet::LEN + ip::min_len(V6));
    let Some(tables) = tables() else { return SLOW_PATH };
    if !frame.has(l4_offset + transport::TCP_LEN) {
        return SLOW_PATH;
    }
    let ip = frame.part(ethernet::LEN);
    deliver::<H, V6>(hook, tables, ip, flow)
}

/// A return value indicating that this node is the flow's backend node.
const LOCAL_NODE: i32 = i32::MIN + 1;

/// Forwards a packet to its backend node. Forwarding reads neither flow state nor the clock, and modifies only the
/// frame and the counters.
#[inline(always)]
fn forward<H: Hook, const V6: bool>(
    hook: H,
    tables: Tables,
    frame: PacketPointer,
    own_mac: Mac,
    addr_hash: u32,
    flow: &FlowKey,
) -> i32 {
    let runtime = tables.runtime();
    let hash_key = &runtime.flow_hash_key;
    let addresses = if V6 {
        addresses_v6(hash_key, flow.client, flow.vip)
    } else {
        addresses_v4(flow.client.as_v4(), flow.vip.as_v4())
    };
    let hash = flow_hash(hash_key, addresses, ports(flow.client_port, flow.port, flow.protocol));
    let Some(service) = service_first_bucket(tables, addr_hash, flow.vip, flow.port, flow.protocol) else {
        return SLOW_PATH;
    };
    let (flags, table, vip) = (service.flags, service.newest, service.vip);
    if flags != 0 {
        return SLOW_PATH;
    }
    // `NO_NODE` is masked to the last entry, which may be a node's, so it must be excluded.
    let backend_node = table.primary(hash, slot);
    let (mac, flags) = mac_and_flags(node(tables, backend_node));
    // A node that must avoid the other IP family can still take this flow. Any further flag, such as one for a tunnel,
    // needs the slow path.
    let (avoids_this_family, avoids_other_family) = (node_avoid_flag(V6), node_avoid_flag(!V6));
    let is_direct_peer = flags & !avoids_other_family == NODE_HAS_PATH | NODE_UP;
    if !is_direct_peer || backend_node == NO_NODE {
        // This node takes the flow itself, unless it must avoid the flow's IP family.
        let is_local = flags & (NODE_SELF | avoids_this_family) == NODE_SELF;
        return if is_local && backend_node != NO_NODE { LOCAL_NODE } else { SLOW_PATH };
    }
    let ip = frame.part(ethernet::LEN);
    let ttl = ip.load(ip::ttl_field(V6));
    if ttl <= 1 {
        return SLOW_PATH;
    }
    ip::decrement_ttl(ip, V6, ttl);
    ethernet::set_addresses(frame, mac, own_mac);
    count_forwarded(vip, frame_len::<V6>(ip));
    // The deadline must be noticed even by a CPU that only forwards, so check the clock for one packet in 256.
    if count(Outcome::Forwarded) & 0xFF == 0 {
        check_datapath_timeout();
    }
    hook.into_action(Outcome::Forwarded, false)
}

/// Returns the length of the frame without padding.
#[inline(always)]
fn frame_len<const V6: bool>(ip: PacketPointer) -> u64 {
    let (len, rest) = if V6 {
        (ip.load(ipv6::PAYLOAD_LEN), ethernet::LEN + ipv6::LEN)
    } else {
        (ip.load(ipv4::TOTAL_LEN), ethernet::LEN)
    };
    u64::from(u16::from_be(len)) + rest as u64
}

/// Delivers a packet of a known flow to its pod, if the packet does not change the flow's state. The caller must check
/// the TCP flags first.
#[inline(always)]
fn deliver<H: Hook, const V6: bool>(hook: H, tables: Tables, ip: PacketPointer, flow: &FlowKey) -> i32 {
    let key = FlowTableKey::of_port(flow.client, flow.client_port, flow.protocol);
    let Some(entry) = FLOWS.lookup(&key) else { return SLOW_PATH };
    let endpoint = tables.endpoint(entry.endpoint);
    let Some(now) = now_by(tables) else { return SLOW_PATH };
    if entry.vip != flow.vip
        || entry.port != flow.port
        // The slow path marks packets to a node-local proxy.
        || endpoint.addr == flow.vip
        // This packet was not tunnelled, so the replies must not be either.
        || entry.leader != NO_NODE
        || endpoint.generation != entry.generation
        || endpoint.flags & ENDPOINT_PRESENT == 0
        || !conntrack::is_steady_for_request(&entry, now)
    {
        return SLOW_PATH;
    }
    let to = Target { addr: endpoint.addr, port: endpoint.target_port(entry.port), client_port: entry.port_at_pod };
    let frame_len = frame_len::<V6>(ip);
    if !hook.rewrite_plain_target::<V6>(flow, to) {
        return SLOW_PATH;
    }
    count_delivered(entry.vip_index.into(), frame_len);
    hook.finish(Outcome::DeliveredKnown)
}

/// Marks the datapath as expired if the agent has been absent for longer than the datapath may keep forwarding without
/// it (the datapath timeout).
#[inline(never)]
fn check_datapath_timeout() {
    now();
}
