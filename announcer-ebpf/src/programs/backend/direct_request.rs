//! Handles direct requests: packets that a client sends to a pod IP or node port, from a port that it also uses for a
//! flow to a VIP.
//!
//! The pod sees the same 5-tuple on both paths, so its replies must follow the path of the most recent requests. This
//! module only reads the packet.

use announcer_ebpf::{
    abi::{Addr, FlowEntry, FlowTableKey, SourceKind, Tables, TablesHeader, addr_bit, hash_addr},
    conntrack,
    packet::{
        Frame,
        ethernet::{self, Mac},
        ip, ipv4, ipv6,
        transport::{self, ACK, SYN},
    },
};

use super::{direct_sender, flow_table::find};
use crate::programs::{
    counters::now,
    hook::Hook,
    lookup::{
        endpoint, find_source, has_egress_pods, link, maybe_endpoint, maybe_node_port, maybe_peer, maybe_xdp, own_mac,
        service_first_bucket, tables,
    },
    packet_pointer::PacketPointer,
};

/// Returns whether a packet may be a direct request: a SYN or UDP datagram to a local pod IP or a node port.
///
/// The packet must not be addressed to a VIP. `addr_hash` is the hash of its destination address.
#[inline(always)]
pub(crate) fn may_be<const V6: bool>(
    tables_header: *const TablesHeader,
    frame: PacketPointer,
    protocol: u8,
    addr_hash: u32,
) -> bool {
    let l4 = ethernet::LEN + if V6 { ipv6::LEN } else { ipv4::MIN_LEN };
    // SAFETY: each header's length is checked before it is read.
    unsafe {
        let is_request = match protocol {
            ip::TCP => {
                frame.has(l4 + transport::TCP_LEN) && frame.load::<u8>(l4 + transport::TCP_FLAGS) & (SYN | ACK) == SYN
            }
            other => other == ip::UDP,
        };
        is_request
            && frame.has(l4 + transport::UDP_LEN)
            && (maybe_endpoint(tables_header, addr_hash)
                || maybe_node_port(tables_header, frame.load(l4 + transport::DESTINATION_PORT)))
    }
}

/// Returns the word pointer and bit mask for a client in [`TablesHeader::direct_clients`].
#[inline(always)]
fn bit_of(tables_header: *const TablesHeader, client: Addr) -> (*mut u64, u64) {
    let bit = addr_bit(hash_addr(client));
    // SAFETY: a map value; the index is below its length by construction.
    (unsafe { &raw mut (*tables_header.cast_mut()).direct_clients.0[(bit / 64) as usize] }, 1 << (bit % 64))
}

/// Records that a client connects to pods directly.
#[inline(always)]
fn add_client(tables_header: *const TablesHeader, client: Addr) {
    let (word, bit) = bit_of(tables_header, client);
    // SAFETY: a map value. If two CPUs set bits of one word at once, the client's next SYN sets the lost one.
    unsafe { *word |= bit };
}

/// Returns whether a client may also connect to pods directly.
#[inline(always)]
pub(crate) fn has_client(tables_header: *const TablesHeader, client: Addr) -> bool {
    let (word, bit) = bit_of(tables_header, client);
    // SAFETY: the pointer refers to a valid map value.
    unsafe { *word & bit != 0 }
}

/// Returns the packet's flow table key, destination address and destination port. Returns `None` if the packet has IP
/// options or is a non-initial fragment.
#[inline(always)]
fn ends<const V6: bool>(frame: PacketPointer) -> Option<(FlowTableKey, Addr, u16)> {
    let l4 = ethernet::LEN + if V6 { ipv6::LEN } else { ipv4::MIN_LEN };
    if !frame.has(l4 + transport::UDP_LEN) {
        return None;
    }
    // SAFETY: the frame length was checked to cover the headers.
    unsafe {
        let ip = frame.part(ethernet::LEN);
        let (client, to, protocol) = if V6 {
            (ipv6::addr(ip, ipv6::SOURCE), ipv6::addr(ip, ipv6::DESTINATION), ip.load(ipv6::NEXT_HEADER))
        } else if ip.load::<u8>(0) == 0x45 && u16::from_be(ip.load(ipv4::FLAGS)) & 0x1FFF == 0 {
            (Addr::v4(ip.load(ipv4::SOURCE)), Addr::v4(ip.load(ipv4::DESTINATION)), ip.load(ipv4::PROTOCOL))
        } else {
            return None;
        };
        let key = FlowTableKey::of_port(client, frame.load(l4 + transport::SOURCE_PORT), protocol);
        Some((key, to, frame.load(l4 + transport::DESTINATION_PORT)))
    }
}

/// Handles a packet that is addressed directly to a pod instead of a VIP. Always returns 0.
///
/// If a load-balanced flow uses the same client port and pod, this function updates or removes that flow's entry, so
/// that the pod's replies to the direct packet are not translated.
#[inline(always)]
pub(crate) fn note<H: Hook>(hook: H) -> u32 {
    let (frame, Some(tables)) = (hook.frame(), tables()) else { return 0 };
    if !frame.has(ethernet::LEN) || hook.runs_after_xdp() {
        return 0;
    }
    // SAFETY: the frame length was checked to cover the header.
    let (v6, from, to) = unsafe {
        let v6 = frame.load::<u16>(ethernet::ETHER_TYPE) == ethernet::IPV6;
        (v6, ethernet::source(frame), ethernet::destination(frame))
    };
    if to != own_mac(link(tables.cast())) {
        return 0;
    }
    let Some((key, addr, port)) = (if v6 { ends::<true>(frame) } else { ends::<false>(frame) }) else { return 0 };
    update_flow::<H>(tables, from, &key, (addr, port));
    if key.protocol == ip::UDP && has_egress_pods(tables.cast()) {
        direct_sender::announcer_note_sender(&key, addr.high, addr.low, port.into());
    }
    0
}

/// Updates the flow that has the same client port and pod as a direct request to `addr` and `port`, if there is one.
#[inline(always)]
fn update_flow<H: Hook>(tables: *const Tables, from: Mac, key: &FlowTableKey, (addr, port): (Addr, u16)) {
    // Of a peer's frames, only the SYNs of a node itself count. A client's SYN may be one that was handed over and
    // passes tc once more, already translated. And pods' addresses change so often that they would fill the Bloom
    // filter.
    let is_from_peer = maybe_peer(tables.cast(), from);
    let is_node = |kind| kind == SourceKind::Node as u16 || kind == SourceKind::Neighbour as u16;
    if is_from_peer && !(key.protocol == ip::TCP && find_source(key.client).is_some_and(|source| is_node(source.kind)))
    {
        return;
    }
    if key.protocol == ip::TCP {
        add_client(tables.cast(), key.client);
    }
    let Some(found) = find(key) else { return };
    let Some(now) = now() else { return };
    // SAFETY: map values. If a request to the VIP updates the entry at the same time, the next one puts it right.
    let (entry, pod): (&mut FlowEntry, _) = unsafe { (&mut *found.entry, &*endpoint(tables, (*found.entry).endpoint)) };
    let is_node_port = || {
        let service = service_first_bucket(tables, hash_addr(entry.vip), entry.vip, entry.port, key.protocol);
        // SAFETY: the pointer refers to a valid map value.
        service.is_some_and(|service| unsafe { (*service).node_port } == port)
    };
    if !(pod.addr == addr && pod.target_port(entry.port) == port || is_node_port()) {
        return;
    }
    // tc cannot tell that XDP has already translated the frame while XDP is being attached or detached, or if the NIC
    // has stripped a priority tag, which tc sees and XDP does not.
    let may_be_translated = is_from_peer || H::TC && maybe_xdp(tables.cast());
    if conntrack::on_direct_request(entry, found.table(), key.protocol == ip::TCP, may_be_translated, now) {
        found.remove(key);
    }
}
