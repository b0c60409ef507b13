//! The entries of Service ports, and their Maglev tables.
//!
//! A *wildcard entry* is the Service entry with port 0. It stands for a VIP's undeclared ports: its port ranges and its
//! outgoing flows.
//!
//! A *displaced flow* is a UDP flow or a session affinity on a node that is only its fallback.

use super::{Addr, NO_NODE, Ticks, plain};
use crate::hash::row;

/// Maximum number of Service entries, one per (VIP, port, protocol). While a Service entry is being replaced, both the
/// old and the new entry count.
pub const MAX_SERVICES: u32 = 65_536;
/// Maximum number of previous Maglev tables that are kept for a Service.
pub const MAX_EARLIER_TABLES: usize = 16;
/// The port of a *wildcard* Service entry, which applies to the ports of its VIP that have no entry of their own.
pub const ANY_PORT: u16 = 0;
/// Maximum number of port ranges in a wildcard Service entry.
pub const MAX_PORT_RANGES: usize = 12;
/// Maximum number of nodes in [`ServiceEntry::pod_nodes`].
pub const MAX_POD_NODES: usize = 8;
/// Number of fallback lists that are stored after each Maglev table with more than one node. A fallback node receives a
/// flow if the node that the table selects is unavailable.
pub const FALLBACK_ROWS: u32 = 32;
/// Maximum number of fallback nodes in each fallback list of a Maglev table. Shorter lists are padded with [`NO_NODE`].
pub const FALLBACKS: u32 = 8;
/// Number of 16-bit slots in each element of [`super::Tables::slots`].
pub const SLOTS_PER_WORD: u32 = 4;
/// Total number of slots for all Maglev tables. They take 32 MiB, enough for 13,000 distinct tables of ten nodes.
pub const MAX_SLOTS: u32 = 1 << 24;

/// The Service uses ClientIP session affinity: the Maglev lookup ignores the ports, and a client stays with its pod for
/// [`ServiceEntry::affinity_timeout`].
pub const SERVICE_AFFINITY: u16 = 1 << 0;
/// The Service uses passthrough mode: packets from admitted clients are passed up to kube-proxy or Cilium.
pub const SERVICE_PASSTHROUGH: u16 = 1 << 1;
/// Service flag: only clients that [`ServiceEntry::source_ranges`] admits are served.
pub const SERVICE_SOURCE_RANGES: u16 = 1 << 2;
/// Service flag: Kubernetes lists no usable endpoint, so the datapath may reject packets.
///
/// The datapath cannot infer this from an empty Maglev table. The table is also empty if the Service has endpoints, but
/// their nodes have not created their heartbeat Leases yet.
pub const SERVICE_NO_ENDPOINTS: u16 = 1 << 3;
/// Service flag: this node's endpoint is a node-local proxy, whose address is the VIP itself. A packet stays on this
/// node if the proxy has a socket for its connection.
pub const SERVICE_LOCAL_PROXY: u16 = 1 << 4;
/// Service flag: the entry's port is [`ANY_PORT`]. The flag keeps packets to port 0 out of the fast path.
pub const SERVICE_WILDCARD: u16 = 1 << 5;
/// Service flag: the pods open flows from the VIP, so any port may have a flow. It is set on wildcard entries, and on
/// entries with session affinity.
pub const SERVICE_EGRESS: u16 = 1 << 6;
/// Service flag: one session affinity entry for each client covers all ports and protocols of the VIP.
pub const SERVICE_SHARED_AFFINITY: u16 = 1 << 7;

/// Flag: at least one node has displaced flows. These are UDP flows or session affinities that the Maglev table assigns
/// to a different node.
pub const DISPLACED_FLOWS: u16 = 1 << 0;
/// Flag: a node that does not respond (is Suspect) has UDP flows or session affinities that the Maglev table assigns to
/// a different node.
pub const DISPLACED_ON_SUSPECT: u16 = 1 << 1;
/// Flag: a Suspect node has an endpoint of the Service, and this node has not received its Maglev tables. It may
/// therefore have flows that no known table assigns to it.
pub const DISPLACED_ON_UNSYNCED: u16 = 1 << 2;

/// The lookup key for a Service port, in network byte order. With port and protocol 0, the key identifies the VIP
/// itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct ServiceKey {
    pub addr: Addr,
    pub port: u16,
    /// IP protocol number.
    pub protocol: u8,
    #[doc(hidden)]
    pub _pad: [u8; 5],
}

impl ServiceKey {
    /// Packs a port and a protocol into the key's last 64-bit word.
    #[inline(always)]
    #[must_use]
    pub const fn last_word(port: u16, protocol: u8) -> u64 {
        port as u64 | (protocol as u64) << 16
    }
}

/// The location of a Maglev table, which occupies `rows` consecutive slots starting at `base`.
///
/// Each slot holds a node index. In the table [`ServiceEntry::local_endpoints`], each slot holds an endpoint index
/// instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct TableRef {
    /// Index of the table's first slot. A table of size 1 uses no slots: `base` is then the node or endpoint index
    /// itself.
    pub base: u32,
    /// The table size (M in the Maglev paper). 0 means that the table is empty.
    pub rows: u32,
}

impl TableRef {
    /// Returns the node that this Maglev table selects for a flow hash, or [`NO_NODE`] if the table is empty. `slot`
    /// reads the slot with a given index from the storage that all Maglev tables share.
    #[inline(always)]
    pub fn primary(self, hash: u32, slot: impl Fn(u32) -> u16) -> u16 {
        match self.rows {
            0 => NO_NODE,
            1 => self.base as u16,
            rows => slot(self.base.wrapping_add(row(hash, rows))),
        }
    }

    /// Calls `visit` for each fallback node of a flow hash, in order of preference.
    ///
    /// The node that this Maglev table selects for the hash is called the primary. A fallback node receives the flow if
    /// the primary is unavailable. The list of fallback nodes can include the primary itself. A table with only one
    /// node has no fallback nodes.
    #[inline(always)]
    pub fn for_each_fallback(self, hash: u32, slot: impl Fn(u32) -> u16, mut visit: impl FnMut(u16)) {
        if self.rows < 2 {
            return;
        }
        // The hash's upper bits have selected the primary.
        let first = self.base.wrapping_add(self.fallbacks_offset()).wrapping_add(hash % FALLBACK_ROWS * FALLBACKS);
        for index in 0..FALLBACKS {
            match slot(first.wrapping_add(index)) {
                NO_NODE => break,
                node => visit(node),
            }
        }
    }

    /// Returns the offset, in slots from `base`, of the lists of fallback nodes. They begin at the first 64-bit word
    /// boundary after the Maglev table itself.
    #[inline(always)]
    #[must_use]
    pub const fn fallbacks_offset(self) -> u32 {
        self.rows.wrapping_add(SLOTS_PER_WORD - 1) / SLOTS_PER_WORD * SLOTS_PER_WORD
    }

    /// Returns the number of slots that a multi-node Maglev table occupies, including its lists of fallback nodes.
    #[must_use]
    pub const fn slots_with_fallbacks(self) -> u32 {
        self.fallbacks_offset().saturating_add(FALLBACK_ROWS * FALLBACKS)
    }
}

/// A previous Maglev table of a Service, kept because existing flows still depend on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct EarlierTable {
    pub table: TableRef,
    /// The time at which a newer Maglev table replaced this one. Once the UDP flow timeout has elapsed since then, this
    /// table is no longer used for UDP flows.
    pub superseded: Ticks,
}

/// An entry in [`super::Tables::services`], which describes one port of a Service.
///
/// Entries are immutable. To update a Service, the agent writes a new entry and then points the hash index at it with a
/// single write. The Maglev tables and the local endpoints therefore change atomically.
///
/// The first cache line holds all fields that most packets need.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct ServiceEntry {
    pub key: ServiceKey,
    /// The Maglev table that selects the backend node of new flows.
    pub newest: TableRef,
    /// Index of the Service's VIP in [`super::Tables::vips`] and in the `VIP_COUNTERS` map.
    pub vip: u32,
    /// A bit set of `SERVICE_*` flags.
    pub flags: u16,
    /// Number of valid entries in `earlier`, which is sorted newest first.
    pub earlier_len: u16,
    /// The Maglev table of the Service's ready endpoints on this node. If this node has no ready endpoints, the table
    /// holds the terminating endpoints that are still serving.
    pub local_endpoints: TableRef,
    /// When this node last added a Maglev table to `newest` or `earlier`. Removing a table does not count.
    pub table_added: Ticks,
    /// The session affinity timeout, measured from the client's last new connection. 0 disables session affinity.
    pub affinity_timeout: Ticks,
    /// ID of the prefix group in `RANGES` that lists the allowed client addresses, or with [`super::RANGES_DENY`] the
    /// denied ones. Both are in one word, so that they change atomically.
    pub source_ranges: u32,
    /// The node port that maps to the same pods, in network byte order. 0 if there is none.
    pub node_port: u16,
    /// A bit set of `DISPLACED_*` flags. They are stored separately from `flags`, because any bit in that field
    /// disables the fast path.
    pub displaced_flows: u16,
    pub earlier: [EarlierTable; MAX_EARLIER_TABLES],
    /// The nodes that may have a flow or a session affinity regardless of the Maglev tables, because their pod opened
    /// the flow, or the client first used another port. Each is a node index plus 1, and 0 ends the list.
    pub pod_nodes: [u16; MAX_POD_NODES],
    /// The first and last port of each range in which a wildcard entry accepts new flows, in host byte order. Unused
    /// ranges are zero.
    pub port_ranges: [[u16; 2]; MAX_PORT_RANGES],
}

impl ServiceEntry {
    /// Whether `port`, in network byte order, is in one of the entry's port ranges.
    #[inline(always)]
    #[must_use]
    pub fn has_in_range(&self, port: u16) -> bool {
        let port = u16::from_be(port);
        port != 0 && self.port_ranges.iter().any(|[first, last]| *first <= port && port <= *last)
    }

    /// Returns the ID of the Service's prefix group in `RANGES`.
    #[inline(always)]
    #[must_use]
    pub const fn range_group(&self) -> u32 {
        self.source_ranges & !super::RANGES_DENY
    }

    /// Whether the Service's prefix group lists the denied clients.
    #[inline(always)]
    #[must_use]
    pub const fn has_deny_list(&self) -> bool {
        self.source_ranges & super::RANGES_DENY != 0
    }

    /// Returns a copy of this entry that denies all clients. The copy refers to source range group 0, which is always
    /// empty.
    ///
    /// If the agent cannot program a Service's source ranges, it overwrites the existing entry with this copy. This is
    /// the only case in which an entry is modified in place.
    #[must_use]
    pub const fn denying_all_clients(self) -> Self {
        Self { flags: self.flags | SERVICE_SOURCE_RANGES, source_ranges: 0, ..self }
    }
}

plain!(ServiceKey = 24, TableRef = 8, EarlierTable = 12, ServiceEntry = 320);
