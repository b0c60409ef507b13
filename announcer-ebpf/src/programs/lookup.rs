//! Lookups in the tables that the agent writes: settings, Bloom filter, nodes, Maglev slots, Services and VIPs.

use announcer_ebpf::abi::{
    Addr, BUCKET_ENTRIES, BUCKETS, Bucket, EndpointEntry, KeyHash, LINK_PARTIAL_CHECKSUMS, LINK_XDP, LINK_XDP_CHANGING,
    LinkEntry, MAX_ENDPOINTS, MAX_LINKS, MAX_NODES, MAX_VIPS, MainTables, NO_NODE, NODE_BY_UDP, NODE_V6_BY_UDP,
    NodeEntry, POLICY_DETOURS, POLICY_EGRESS, SLOTS_PER_WORD, ServiceEntry, ServiceKey, SourceEntry, Tables,
    TablesHeader, VIP_HAS_LEADER, VipEntry, addr_bit, hash_addr,
};
use announcer_ebpf::packet::ethernet::Mac;
use aya_ebpf::maps::lpm_trie::Key;

use crate::maps::{LINK, SERVICES, SLOTS, SOURCES, TABLES};

/// Returns the configuration tables written by the agent.
#[inline(always)]
pub(super) fn tables() -> Option<*const Tables> {
    // Only the part that this map has is accessed.
    TABLES.get_ptr(0).map(<*const MainTables>::cast)
}

/// Returns a pointer to an element of a [`Tables`] array, masking the index to keep it in bounds.
macro_rules! element {
    ($tables:expr, $table:ident, $element:ty, $len:expr, $index:expr) => {{
        // SAFETY: a map value; the length is a power of two, so the masked index is below it.
        unsafe { (&raw const (*$tables).$table).cast::<$element>().add(($index & ($len - 1)) as usize) }
    }};
}

/// Returns the [`TablesHeader`], which holds the settings and Bloom filters.
#[inline(always)]
pub(super) fn tables_header() -> Option<*const TablesHeader> {
    TABLES.get_ptr(0).map(<*const MainTables>::cast)
}

const _: () = assert!(core::mem::offset_of!(Tables, header) == 0);

/// Returns the index in `TablesHeader::links` of the interface that this program is attached to.
#[inline(always)]
pub(super) fn link_slot() -> u32 {
    LINK.load() & (MAX_LINKS - 1)
}

/// Returns the entry for the interface that this program is attached to.
#[inline(always)]
pub(super) fn link(tables_header: *const TablesHeader) -> *const LinkEntry {
    // SAFETY: a map value; the slot is below the array's length.
    unsafe { (&raw const (*tables_header).links).cast::<LinkEntry>().add(link_slot() as usize) }
}

/// Returns the entry for the interface on which a flow's requests arrive. `link` is the flow's
/// [`FlowEntry::link`](announcer_ebpf::abi::FlowEntry::link), and must not be 0.
#[inline(always)]
pub(super) fn link_of_flow(tables_header: *const TablesHeader, link: u16) -> *const LinkEntry {
    // SAFETY: a map value; the slot is kept within the array.
    unsafe {
        (&raw const (*tables_header).links)
            .cast::<LinkEntry>()
            .add((u32::from(link).wrapping_sub(1) & (MAX_LINKS - 1)) as usize)
    }
}

/// Returns the entry for the interface through which packets to `node` leave.
#[inline(always)]
pub(super) fn link_to(tables_header: *const TablesHeader, node: *const NodeEntry) -> *const LinkEntry {
    // SAFETY: the pointer refers to a valid map value.
    let detour = unsafe { (*node).detour };
    link_of_flow(tables_header, if detour == 0 { link_slot() as u16 + 1 } else { detour })
}

/// Returns whether any node is a VIP's leader.
#[inline(always)]
pub(super) fn has_leader(tables: *const Tables, vip_index: u16) -> bool {
    // SAFETY: the pointer refers to a valid map value.
    unsafe { (*vip(tables, vip_index.into())).flags & VIP_HAS_LEADER != 0 }
}

/// Returns the leader through which a VIP's replies must return, or [`NO_NODE`] if they go directly to the client.
#[inline(always)]
pub(super) fn reply_leader(tables: *const Tables, vip_index: u16) -> u16 {
    // SAFETY: the pointer refers to a valid map value.
    VipEntry::reply_leader(unsafe { (*vip(tables, vip_index.into())).flags })
}

/// Returns the interface's MAC address.
#[inline(always)]
pub(super) fn own_mac(link: *const LinkEntry) -> Mac {
    const { assert!(core::mem::offset_of!(LinkEntry, mac) == 0) };
    // SAFETY: a map value, whose first word begins with the MAC.
    Mac::from_word(unsafe { *link.cast::<u64>() })
}

/// Returns a node's MAC and flags, read as one word.
#[inline(always)]
pub(super) fn mac_and_flags(node: *const NodeEntry) -> (Mac, u16) {
    const { assert!(core::mem::offset_of!(NodeEntry, mac) == 0 && core::mem::offset_of!(NodeEntry, flags) == 6) };
    // SAFETY: the pointer refers to a valid map value.
    let word = unsafe { *node.cast::<u64>() };
    (Mac::from_word(word), (word >> 48) as u16)
}

/// Returns the entry that describes how to reach a node from the interface that this program is attached to.
///
/// `index` must not be `NO_NODE`, which would return the entry of the last node.
#[inline(always)]
pub(super) fn node(tables: *const Tables, index: u16) -> *const NodeEntry {
    node_on(tables, link_slot(), index)
}

/// Returns the entry that describes how to reach node `index` from the local interface with index `link`.
#[inline(always)]
pub(super) fn node_on(tables: *const Tables, link: u32, index: u16) -> *const NodeEntry {
    // In two steps, as Linux 6.1 loses the bounds of the sum.
    let row = element!(tables, nodes, NodeEntry, MAX_LINKS * MAX_NODES, link * MAX_NODES);
    // SAFETY: the row is part of a map value and has MAX_NODES entries, a power of two, so the masked index is in
    // bounds.
    unsafe { row.add((u32::from(index) & (MAX_NODES - 1)) as usize) }
}

/// Returns the VIP entry at `index`.
#[inline(always)]
pub(super) fn vip(tables: *const Tables, index: u32) -> *const VipEntry {
    element!(tables, vips, VipEntry, MAX_VIPS, index)
}

/// Returns the local endpoint entry at `index`.
#[inline(always)]
pub(super) fn endpoint(tables: *const Tables, index: u16) -> *const EndpointEntry {
    element!(tables, endpoints, EndpointEntry, MAX_ENDPOINTS, u32::from(index))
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
    let Some(word) = SLOTS.get_ptr(index / SLOTS_PER_WORD) else { return NO_NODE };
    // SAFETY: a map value of four slots.
    unsafe { *word.cast::<u16>().add((index % SLOTS_PER_WORD) as usize) }
}

/// Returns whether an address hash (from `hash_addr`) matches the VIP Bloom filter.
#[inline(always)]
pub(super) fn maybe_vip(tables_header: *const TablesHeader, addr_hash: u32) -> bool {
    let bit = addr_bit(addr_hash);
    // SAFETY: a map value; the index is below its length by construction.
    unsafe { (*tables_header).bloom_filter.vips[(bit / 64) as usize] >> (bit % 64) & 1 != 0 }
}

/// Returns whether an address hash matches the local endpoint Bloom filter.
#[inline(always)]
pub(super) fn maybe_endpoint(tables_header: *const TablesHeader, addr_hash: u32) -> bool {
    let bit = addr_bit(addr_hash);
    // SAFETY: the pointer refers to a valid map value, and the index is in bounds by construction.
    unsafe { (*tables_header).bloom_filter.endpoints[(bit / 64) as usize] >> (bit % 64) & 1 != 0 }
}

/// Returns whether a port, in network byte order, may be a node port with an endpoint on this node, according to the
/// Bloom filter.
#[inline(always)]
pub(super) fn maybe_node_port(tables_header: *const TablesHeader, port: u16) -> bool {
    // SAFETY: the pointer refers to a valid map value, and the index is in bounds by construction.
    unsafe { (*tables_header).bloom_filter.endpoints[usize::from(port / 64)] >> (port % 64) & 1 != 0 }
}

/// Returns whether a MAC address matches the peer Bloom filter.
#[inline(always)]
pub(super) fn maybe_peer(tables_header: *const TablesHeader, mac: Mac) -> bool {
    let bit = mac.bit();
    // SAFETY: the pointer refers to a valid map value, and the index is in bounds by construction.
    unsafe { (*tables_header).bloom_filter.peers[(bit / 64) as usize] >> (bit % 64) & 1 != 0 }
}

/// Looks up a key in its first hash bucket only, which holds most keys. Returns a Service or VIP index, or 0. The
/// caller must compare the full key, because the index may belong to another key with the same tag.
#[inline(always)]
fn index_first_bucket(tables: *const Tables, key_hash: KeyHash) -> u32 {
    let bucket = element!(tables, hash_index, Bucket, BUCKETS, key_hash.first_bucket());
    for entry in 0..BUCKET_ENTRIES {
        // SAFETY: a map value; the index is below the bucket's length. The agent writes an entry as one word.
        let word = unsafe { (&raw const (*bucket).0[entry]).read_volatile() };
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
    tables: *const Tables,
    addr_hash: u32,
    addr: Addr,
    port: u16,
    protocol: u8,
) -> Option<*const ServiceEntry> {
    let index = index_first_bucket(tables, KeyHash::new(addr_hash, port, protocol));
    let service = SERVICES.get_ptr(index)?;
    // SAFETY: a map value. Port, protocol and padding are compared as one word.
    let same = unsafe {
        let key = &(*service).key;
        let last = (&raw const key.port).cast::<u64>().read();
        key.addr.low == addr.low && key.addr.high == addr.high && last == ServiceKey::last_word(port, protocol)
    };
    same.then_some(service)
}

/// Looks up a VIP and returns its index and entry. Faster than [`find_vip`] if the VIP is in the first of its two hash
/// buckets.
#[inline(always)]
pub(super) fn vip_first_bucket(tables: *const Tables, addr_hash: u32, addr: Addr) -> Option<(u32, *const VipEntry)> {
    let index = index_first_bucket(tables, KeyHash::new(addr_hash, 0, 0));
    let vip = element!(tables, vips, VipEntry, MAX_VIPS, index);
    // SAFETY: the pointer refers to a valid map value.
    if index != 0 && unsafe { (*vip).addr == addr && (*vip).is_taken == 0 } {
        Some((index, vip))
    } else {
        find_vip(addr)
    }
}

/// Looks up a VIP by its address, and returns its index and entry. An IP that another host has is not a VIP.
#[inline(always)]
pub(super) fn find_vip(addr: Addr) -> Option<(u32, *const VipEntry)> {
    find_vip_entry(addr, false)
}

/// Like [`find_vip`], but also finds an IP that another host has ([`VipEntry::is_taken`]).
#[inline(always)]
pub(super) fn find_vip_or_taken_ip(addr: Addr) -> Option<(u32, *const VipEntry)> {
    find_vip_entry(addr, true)
}

#[inline(always)]
fn find_vip_entry(addr: Addr, may_be_taken: bool) -> Option<(u32, *const VipEntry)> {
    let tables = tables()?;
    match announcer_find_vip(addr.high, addr.low, may_be_taken.into()) {
        0 => None,
        index => Some((index, element!(tables, vips, VipEntry, MAX_VIPS, index))),
    }
}

/// Returns the index of a Service, or 0 if it is not found. This is a BPF global function; see [`super::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn announcer_find_service(key: *const ServiceKey) -> u32 {
    let Some(tables) = tables() else { return 0 };
    if key.is_null() {
        return 0;
    }
    // SAFETY: callers pass a key on their stack.
    let key = unsafe { *key };
    find_index(tables, KeyHash::of(&key), |index| {
        let Some(service) = SERVICES.get_ptr(index) else { return false };
        // SAFETY: the pointer refers to a valid map value.
        let found = unsafe { (*service).key };
        found.addr == key.addr && found.port == key.port && found.protocol == key.protocol
    })
}

/// Returns the index of a VIP, or 0 if it is not found. `high` and `low` are the halves of its [`Addr`].
/// `max_taken` is the largest [`VipEntry::is_taken`] that matches.
///
/// This is separate from the Service lookup because it needs less stack. This is a BPF global function; see
/// [`super::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_find_vip(high: u64, low: u64, max_taken: u64) -> u32 {
    let Some(tables) = tables() else { return 0 };
    let addr = Addr { high, low };
    find_index(tables, KeyHash::new(hash_addr(addr), 0, 0), |index| {
        let vip = element!(tables, vips, VipEntry, MAX_VIPS, index);
        // SAFETY: the pointer refers to a valid map value.
        index != 0 && unsafe { (*vip).addr == addr && (*vip).is_taken <= max_taken }
    })
}

/// Searches both hash buckets of a key and returns its Service or VIP index, or 0. `is_of_key` tests whether the entry
/// at an index has that key. Free bucket entries have index 0, which matches no key.
#[inline(always)]
fn find_index(tables: *const Tables, key_hash: KeyHash, is_of_key: impl Fn(u32) -> bool) -> u32 {
    let mut bucket = element!(tables, hash_index, Bucket, BUCKETS, key_hash.first_bucket());
    for _ in 0..2 {
        for entry in 0..BUCKET_ENTRIES {
            // SAFETY: the pointer refers to a valid map value, and the index is in bounds by construction.
            let word = unsafe { (&raw const (*bucket).0[entry]).read_volatile() };
            if (word >> 32) as u32 == key_hash.tag() && is_of_key(word as u32) {
                return word as u32;
            }
        }
        bucket = element!(tables, hash_index, Bucket, BUCKETS, key_hash.second_bucket());
    }
    0
}

/// Looks up the node, pod or router that an IP address belongs to.
///
/// The function returns a reference instead of a value. With a value, LLVM may emit instructions that read the
/// uninitialized payload of `None`, and the verifier rejects such instructions.
#[inline(always)]
pub(super) fn find_source(addr: Addr) -> Option<&'static SourceEntry> {
    SOURCES.get(Key::new(128, addr))
}

/// Returns whether an IP address belongs to this node.
#[inline(always)]
pub(super) fn is_own_address(tables_header: *const TablesHeader, addr: Addr) -> bool {
    // SAFETY: the pointer refers to a valid map value.
    let own_node = unsafe { (*tables_header).runtime.own_node };
    find_source(addr).is_some_and(|source| u32::from(source.node) == own_node)
}

/// Returns whether any local pod opens flows from a VIP.
#[inline(always)]
pub(super) fn has_egress_pods(tables_header: *const TablesHeader) -> bool {
    // SAFETY: the pointer refers to a valid map value.
    unsafe { (*tables_header).runtime.policy & POLICY_EGRESS != 0 }
}

/// Returns whether XDP handles this interface's frames before tc.
#[inline(always)]
pub(super) fn has_xdp(tables_header: *const TablesHeader) -> bool {
    // SAFETY: the pointer refers to a valid map value.
    unsafe { (*link(tables_header)).flags & LINK_XDP != 0 }
}

/// Returns whether XDP handles this interface's frames before tc, or is being attached or detached.
#[inline(always)]
pub(super) fn maybe_xdp(tables_header: *const TablesHeader) -> bool {
    // SAFETY: the pointer refers to a valid map value.
    unsafe { (*link(tables_header)).flags & (LINK_XDP | LINK_XDP_CHANGING) != 0 }
}

/// Returns whether packets on an interface can have partial checksums.
#[inline(always)]
pub(super) fn maybe_partial_checksum(link: *const LinkEntry) -> bool {
    // SAFETY: the pointer refers to a valid map value.
    unsafe { (*link).flags & LINK_PARTIAL_CHECKSUMS != 0 }
}

/// Returns whether XDP must leave the packets that other nodes have encapsulated to tc, without changing them. Only tc
/// can detect a partial checksum, and transmit on another interface with every driver.
#[inline(always)]
pub(super) fn must_decapsulate_in_tc(tables_header: *const TablesHeader) -> bool {
    // SAFETY: the pointer refers to a valid map value.
    maybe_partial_checksum(link(tables_header)) || unsafe { (*tables_header).runtime.policy } & POLICY_DETOURS != 0
}
