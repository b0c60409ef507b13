//! Handles direct requests: packets that a client sends to a pod IP or node port, from a port that it also uses for a
//! flow to a VIP.
//!
//! The pod sees the same 5-tuple on both paths, so its replies must follow the path of the most recent requests. This
//! module only reads the packet.

use announcer_ebpf::{
    abi::{Addr, FlowTableKey, SourceKind, addr_bit, hash_addr},
    conntrack::{self, Table},
    packet::{
        Frame,
        ethernet::{self, Mac},
        ip, ipv4,
        transport::{self, ACK, SYN},
    },
};

use super::{direct_sender, flow_table::find};
use crate::{
    kernel::{PacketPointer, Tables, global_function, opaque},
    programs::{
        counters::now,
        hook::Hook,
        lookup::{
            find_source, has_egress_pods, link, maybe_endpoint, maybe_node_port, maybe_peer, maybe_xdp, own_mac,
            service_first_bucket, tables,
        },
    },
};

/// Returns whether a packet may be a direct request: a SYN or UDP datagram to a local pod IP or a node port.
///
/// The packet must not be addressed to a VIP. `addr_hash` is the hash of its destination address.
#[inline(always)]
pub(crate) fn may_be(tables: Tables, l4: PacketPointer, protocol: u8, addr_hash: u32) -> bool {
    let is_request = match protocol {
        ip::TCP => l4.has(transport::TCP_LEN) && l4.load(transport::TCP_FLAGS) & (SYN | ACK) == SYN,
        other => other == ip::UDP,
    };
    is_request
        && l4.has(transport::UDP_LEN)
        && (maybe_endpoint(tables, addr_hash) || maybe_node_port(tables, l4.load(transport::DESTINATION_PORT)))
}

/// Records that a client connects to pods directly.
#[inline(always)]
fn add_client(tables: Tables, client: Addr) {
    let bit = addr_bit(hash_addr(client));
    // If two CPUs set bits of one word at once, the client's next SYN sets the lost one.
    *tables.direct_clients(bit / 64) |= 1 << (bit % 64);
}

/// Returns whether a client may also connect to pods directly.
#[inline(always)]
pub(crate) fn has_client(tables: Tables, client: Addr) -> bool {
    let bit = addr_bit(hash_addr(client));
    *tables.direct_clients(bit / 64) & 1 << (bit % 64) != 0
}

/// Returns the packet's flow table key, destination address and destination port. Returns `None` if the packet has IP
/// options or is a non-initial fragment.
#[inline(always)]
fn ends<const V6: bool>(frame: PacketPointer) -> Option<(FlowTableKey, Addr, u16)> {
    let ip = frame.part(ethernet::LEN);
    let l4 = ip.part(ip::min_len(V6));
    if !l4.has(transport::UDP_LEN) {
        return None;
    }
    if !V6 && (ip.load(ip::FIRST_BYTE) != ipv4::NO_OPTIONS || ip.load(ipv4::FLAGS) & ipv4::FRAGMENT_OFFSET != 0) {
        return None;
    }
    let key = FlowTableKey::of_port(ip::source(ip, V6), l4.load(transport::SOURCE_PORT), ip::protocol(ip, V6));
    Some((key, ip::destination(ip, V6), l4.load(transport::DESTINATION_PORT)))
}

global_function!(
    /// Handles a packet that is addressed directly to a pod instead of a VIP.
    ///
    /// If a load-balanced flow uses the same client port and pod, this function updates or removes that flow's entry,
    /// so that the pod's replies to the direct packet are not translated.
    pub(crate) fn note_direct_request<H: Hook>(hook: H) {
        let (frame, Some(tables)) = (hook.frame(), tables()) else { return };
        if !frame.has(ethernet::LEN) || hook.runs_after_xdp() {
            return;
        }
        let (from, to) = (ethernet::source(frame), ethernet::destination(frame));
        if to != own_mac(link(tables)) {
            return;
        }
        let v6 = frame.load(ethernet::ETHER_TYPE) == ethernet::IPV6;
        let Some((key, addr, port)) = (if v6 { ends::<true>(frame) } else { ends::<false>(frame) }) else { return };
        update_flow::<H>(tables, from, &key, addr, port);
        if key.protocol == ip::UDP && has_egress_pods(tables) {
            direct_sender::note_sender(&key, addr.high, addr.low, port);
        }
    }
);

/// Updates the flow that has the same client port and pod as a direct request to `addr` and `port`, if there is one.
#[inline(always)]
fn update_flow<H: Hook>(tables: Tables, from: Mac, key: &FlowTableKey, addr: Addr, port: u16) {
    // Of a peer's frames, only the SYNs of a node itself count. A client's SYN may be one that was handed over and
    // passes tc once more, already translated. And pods' addresses change so often that they would fill the Bloom
    // filter.
    let is_from_peer = maybe_peer(tables, from);
    let is_node = |kind| kind == SourceKind::Node as u16 || kind == SourceKind::Neighbour as u16;
    if is_from_peer && !(key.protocol == ip::TCP && find_source(key.client).is_some_and(|source| is_node(source.kind)))
    {
        return;
    }
    if key.protocol == ip::TCP {
        add_client(tables, key.client);
    }
    let Some(mut found) = find(key) else { return };
    let Some(now) = now() else { return };
    let entry = &mut found.entry;
    let pod = tables.endpoint(entry.endpoint);
    let is_node_port = || {
        let service = service_first_bucket(tables, hash_addr(entry.vip), entry.vip, entry.port, key.protocol);
        service.is_some_and(|service| service.node_port == port)
    };
    if !(pod.addr == addr && pod.target_port(entry.port) == port || is_node_port()) {
        return;
    }
    // tc cannot tell that XDP has already translated the frame while XDP is being attached or detached, or if the NIC
    // has stripped a priority tag, which tc sees and XDP does not.
    let may_be_translated = is_from_peer || H::TC && maybe_xdp(tables);
    // The table follows from whether the first lookup returned null, and LLVM would combine that pointer with the flag
    // in one bitwise operation, which the verifier rejects.
    let table = Table::of(opaque(found.table == Table::HalfOpen));
    // If a request to the VIP updates the entry at the same time, the next one corrects it.
    let must_remove = conntrack::on_direct_request(entry, table, key.protocol == ip::TCP, may_be_translated, now);
    if must_remove {
        found.remove(key);
    }
}
