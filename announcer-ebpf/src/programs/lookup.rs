//! Lookups in the tables that the agent writes: settings, Bloom filter, nodes, Maglev slots, Services and VIPs.

use announcer_ebpf::{
    abi::{
        Addr, BUCKET_ENTRIES, FlowKey, KeyHash, LINK_PARTIAL_CHECKSUMS, LINK_XDP, LINK_XDP_CHANGING, LinkEntry,
        MAX_LINKS, NO_NODE, NODE_BY_UDP, NODE_V6_BY_UDP, NodeEntry, POLICY_DETOURS, POLICY_EGRESS, PeerEntry, PeerKey,
        RANGES_DENY, RangeKey, SERVICE_AFFINITY, SERVICE_SOURCE_RANGES, SLOTS_PER_WORD, ServiceEntry, ServiceKey,
        SourceEntry, VIP_HAS_LEADER, VipEntry, addr_bit, hash_addr,
    },
    hash::hash_flow,
    packet::ethernet::Mac,
};
use aya_ebpf::maps::lpm_trie::Key;

use crate::{
    kernel::{Shared, SharedMap, Tables, global_function, read_once, words},
    maps::{LINK, PEERS, RANGES, SERVICES, SLOTS, SOURCES, TABLES},
};

/// Returns the configuration tables written by the agent.
#[inline(always)]
pub(super) fn tables() -> Option<Tables> {
    Tables::of(&TABLES)
}

/// Returns the index in `TablesHeader::links` of the interface that this program is attached to.
#[inline(always)]
pub(super) fn link_slot() -> u32 {
    LINK.load() & (MAX_LINKS - 1)
}

/// Returns the entry for the interface that this program is attached to.
#[inline(always)]
pub(super) fn link(tables: Tables) -> Shared<LinkEntry> {
    tables.link(link_slot())
}

/// Returns the entry for the interface on which a flow's requests arrive. `link` is the flow's
/// [`FlowEntry::link`](announcer_ebpf::abi::FlowEntry::link), and must not be 0.
#[inline(always)]
pub(super) fn link_of_flow(tables: Tables, link: u16) -> Shared<LinkEntry> {
    tables.link(u32::from(link).wrapping_sub(1))
}

/// Returns the entry for the interface through which packets to `node` leave.
#[inline(always)]
pub(super) fn link_to(tables: Tables, node: Shared<NodeEntry>) -> Shared<LinkEntry> {
    let detour = node.detour;
    link_of_flow(tables, if detour == 0 { link_slot() as u16 + 1 } else { detour })
}

/// Returns whether any node is a VIP's leader.
#[inline(always)]
pub(super) fn has_leader(tables: Tables, vip_index: u16) -> bool {
    tables.vip(vip_index.into()).flags & VIP_HAS_LEADER != 0
}

/// Returns the leader through which a VIP's replies must return, or [`NO_NODE`] if they go directly to the client.
#[inline(always)]
pub(super) fn reply_leader(tables: Tables, vip_index: u16) -> u16 {
    VipEntry::reply_leader(tables.vip(vip_index.into()).flags)
}

/// Returns the interface's MAC address.
#[inline(always)]
pub(super) fn own_mac(link: Shared<LinkEntry>) -> Mac {
    const { assert!(core::mem::offset_of!(LinkEntry, mac) == 0) };
    Mac::from_word(words(&*link)[0])
}

/// Returns a node's MAC and flags, read as one word.
#[inline(always)]
pub(super) fn mac_and_flags(node: Shared<NodeEntry>) -> (Mac, u16) {
    const { assert!(core::mem::offset_of!(NodeEntry, mac) == 0 && core::mem::offset_of!(NodeEntry, flags) == 6) };
    let word = words(&*node)[0];
    (Mac::from_word(word), (word >> 48) as u16)
}

/// Returns the entry that describes how to reach a node from the interface that this program is attached to.
///
/// `index` must not be `NO_NODE`, which would return the entry of the last node.
#[inline(always)]
pub(super) fn node(tables: Tables, index: u16) -> Shared<NodeEntry> {
    tables.node(link_slot(), index)
}

/// Returns whether a node with these `NODE_*` flags is reached over a UDP tunnel for the given address family.
#[inline(always)]
pub(super) const fn is_by_udp(flags: u16, v6: bool) -> bool {
    flags & if v6 { NODE_V6_BY_UDP } else { NODE_BY_UDP } != 0
}

/// Returns the value of the Maglev table slot at `index`.
#[inline(always)]
pub(super) fn slot(index: u32) -> u16 {
    // The agent never refers to a slot beyond the end of the map.
    let Some(word) = SLOTS.lookup(index / SLOTS_PER_WORD) else { return NO_NODE };
    word[(index % SLOTS_PER_WORD) as usize]
}

/// Returns whether an address hash (from `hash_addr`) matches the VIP Bloom filter.
#[inline(always)]
pub(super) fn maybe_vip(tables: Tables, addr_hash: u32) -> bool {
    let bit = addr_bit(addr_hash);
    tables.header().bloom_filter.vips[(bit / 64) as usize] >> (bit % 64) & 1 != 0
}

/// Returns whether an address hash matches the local endpoint Bloom filter.
#[inline(always)]
pub(super) fn maybe_endpoint(tables: Tables, addr_hash: u32) -> bool {
    let bit = addr_bit(addr_hash);
    tables.header().bloom_filter.endpoints[(bit / 64) as usize] >> (bit % 64) & 1 != 0
}

/// Returns whether a port, in network byte order, may be a node port with an endpoint on this node, according to the
/// Bloom filter.
#[inline(always)]
pub(super) fn maybe_node_port(tables: Tables, port: u16) -> bool {
    tables.header().bloom_filter.endpoints[usize::from(port / 64)] >> (port % 64) & 1 != 0
}

/// Returns whether a MAC address matches the peer Bloom filter.
#[inline(always)]
pub(super) fn maybe_peer(tables: Tables, mac: Mac) -> bool {
    let bit = mac.bit();
    tables.header().bloom_filter.peers[(bit / 64) as usize] >> (bit % 64) & 1 != 0
}

/// Looks up a key in its first hash bucket only, which holds most keys. Returns a Service or VIP index, or 0. The
/// caller must compare the full key, because the index may belong to another key with the same tag.
#[inline(always)]
fn index_first_bucket(tables: Tables, key_hash: KeyHash) -> u32 {
    let bucket = tables.bucket(key_hash.first_bucket());
    for entry in 0..BUCKET_ENTRIES {
        // The agent writes an entry as one word.
        let word = read_once(&bucket.0[entry]);
        if (word >> 32) as u32 == key_hash.tag() {
            return word as u32;
        }
    }
    0
}

/// Looks up a Service in its first hash bucket only. If this returns `None`, the Service may still be in its second
/// bucket.
#[inline(always)]
pub(super) fn service_first_bucket(
    tables: Tables,
    addr_hash: u32,
    addr: Addr,
    port: u16,
    protocol: u8,
) -> Option<Shared<ServiceEntry>> {
    let index = index_first_bucket(tables, KeyHash::new(addr_hash, port, protocol));
    let service = SERVICES.lookup(index)?;
    // Port, protocol and padding are compared as one word.
    let same = service.key.addr.low == addr.low
        && service.key.addr.high == addr.high
        && words(&service.key)[2] == ServiceKey::last_word(port, protocol);
    same.then_some(service)
}

/// A VIP that a lookup has found.
#[derive(Clone, Copy)]
pub(super) struct Vip {
    /// The index in the tables and in `VIP_COUNTERS`.
    pub(super) index: u32,
    pub(super) entry: Shared<VipEntry>,
}

/// Looks up a VIP. Faster than [`find_vip`] if the VIP is in the first of its two hash buckets.
#[inline(always)]
pub(super) fn vip_first_bucket(tables: Tables, addr_hash: u32, addr: Addr) -> Option<Vip> {
    let index = index_first_bucket(tables, KeyHash::new(addr_hash, 0, 0));
    let entry = tables.vip(index);
    if index != 0 && entry.addr == addr && entry.is_taken == 0 { Some(Vip { index, entry }) } else { find_vip(addr) }
}

/// Looks up a VIP by its address. An IP that another host has is not a VIP.
#[inline(always)]
pub(super) fn find_vip(addr: Addr) -> Option<Vip> {
    find_vip_entry(addr, false)
}

/// Like [`find_vip`], but also finds an IP that another host has ([`VipEntry::is_taken`]).
#[inline(always)]
pub(super) fn find_vip_or_taken_ip(addr: Addr) -> Option<Vip> {
    find_vip_entry(addr, true)
}

#[inline(always)]
fn find_vip_entry(addr: Addr, may_be_taken: bool) -> Option<Vip> {
    let tables = tables()?;
    match vip_index(addr.high, addr.low, may_be_taken.into()) {
        0 => None,
        index => Some(Vip { index, entry: tables.vip(index) }),
    }
}

global_function!(
    /// Returns the index of a Service, or 0 if it is not found.
    pub(super) fn service_index(key: &ServiceKey) -> u32 {
        let Some(tables) = tables() else { return 0 };
        let key = *key;
        find_index(tables, KeyHash::of(&key), |index| {
            let Some(service) = SERVICES.lookup(index) else { return false };
            let found = service.key;
            found.addr == key.addr && found.port == key.port && found.protocol == key.protocol
        })
    }
);

global_function!(
    /// Returns the index of a VIP, or 0 if it is not found. `high` and `low` are the halves of its [`Addr`].
    /// `max_taken` is the largest [`VipEntry::is_taken`] that matches.
    ///
    /// This is separate from the Service lookup because it needs less stack.
    fn vip_index(high: u64, low: u64, max_taken: u64) -> u32 {
        let Some(tables) = tables() else { return 0 };
        let addr = Addr { high, low };
        find_index(tables, KeyHash::new(hash_addr(addr), 0, 0), |index| {
            let vip = tables.vip(index);
            index != 0 && vip.addr == addr && vip.is_taken <= max_taken
        })
    }
);

/// Searches both hash buckets of a key and returns its Service or VIP index, or 0. `is_of_key` tests whether the entry
/// at an index has that key. Free bucket entries have index 0, which matches no key.
#[inline(always)]
fn find_index(tables: Tables, key_hash: KeyHash, is_of_key: impl Fn(u32) -> bool) -> u32 {
    let mut bucket = tables.bucket(key_hash.first_bucket());
    for _ in 0..2 {
        for entry in 0..BUCKET_ENTRIES {
            let word = read_once(&bucket.0[entry]);
            if (word >> 32) as u32 == key_hash.tag() && is_of_key(word as u32) {
                return word as u32;
            }
        }
        bucket = tables.bucket(key_hash.second_bucket());
    }
    0
}

/// Looks up the node, pod or router that an IP address belongs to.
///
/// The function returns a handle instead of a value. With a value, LLVM may emit instructions that read the
/// uninitialized payload of `None`, and the verifier rejects such instructions.
#[inline(always)]
pub(super) fn find_source(addr: Addr) -> Option<Shared<SourceEntry>> {
    SOURCES.get(Key::new(128, addr)).map(Shared::from)
}

/// Returns whether an IP address belongs to this node.
#[inline(always)]
pub(super) fn is_own_address(tables: Tables, addr: Addr) -> bool {
    let own_node = tables.runtime().own_node;
    find_source(addr).is_some_and(|source| u32::from(source.node) == own_node)
}

/// Returns whether any local pod opens flows from a VIP.
#[inline(always)]
pub(super) fn has_egress_pods(tables: Tables) -> bool {
    tables.runtime().policy & POLICY_EGRESS != 0
}

/// Returns whether XDP handles this interface's frames before tc.
#[inline(always)]
pub(super) fn has_xdp(tables: Tables) -> bool {
    link(tables).flags & LINK_XDP != 0
}

/// Returns whether XDP handles this interface's frames before tc, or is being attached or detached.
#[inline(always)]
pub(super) fn maybe_xdp(tables: Tables) -> bool {
    link(tables).flags & (LINK_XDP | LINK_XDP_CHANGING) != 0
}

/// Returns whether packets on an interface can have partial checksums.
#[inline(always)]
pub(super) fn maybe_partial_checksum(link: Shared<LinkEntry>) -> bool {
    link.flags & LINK_PARTIAL_CHECKSUMS != 0
}

/// Returns whether XDP must leave the packets that other nodes have encapsulated to tc, without changing them. Only tc
/// can detect a partial checksum, and transmit on another interface with every driver.
#[inline(always)]
pub(super) fn must_decapsulate_in_tc(tables: Tables) -> bool {
    maybe_partial_checksum(link(tables)) || tables.runtime().policy & POLICY_DETOURS != 0
}

/// Finds the peer that has this MAC on this interface.
#[inline(always)]
pub(super) fn find_peer(mac: Mac) -> Option<Shared<PeerEntry>> {
    PEERS.lookup(PeerKey { mac: mac.bytes(), link: link_slot() as u16 })
}

/// Returns whether the Service's `loadBalancerSourceRanges` admit this client.
#[inline(always)]
pub(super) fn is_in_source_ranges(service: Shared<ServiceEntry>, client: Addr) -> bool {
    if service.flags & SERVICE_SOURCE_RANGES == 0 {
        return true;
    }
    // The agent can clear this word at any time. The group of a deny list without its flag would be an allow list, so
    // the word is read only once.
    let ranges = read_once(&service.source_ranges);
    let is_listed = RANGES.get(Key::new(160, RangeKey::new(ranges & !RANGES_DENY, client))).is_some();
    is_listed == (ranges & RANGES_DENY == 0)
}

/// Returns the flow hash for lookups in the Service's Maglev tables.
#[inline(always)]
pub(super) fn row_hash(tables: Tables, service: Shared<ServiceEntry>, flow: &FlowKey) -> u32 {
    hash_flow(&tables.runtime().flow_hash_key, flow, service.flags & SERVICE_AFFINITY != 0)
}
