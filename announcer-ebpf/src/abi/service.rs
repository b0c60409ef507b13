use super::{Addr, Ticks, plain};

/// Maximum number of Service entries, one per (VIP, port, protocol). While a Service entry is being replaced, both the
/// old and the new entry count.
pub const MAX_SERVICES: u32 = 65_536;
/// Maximum number of previous Maglev tables that are kept for a Service.
pub const MAX_EARLIER_TABLES: usize = 16;
/// Maximum number of current and previous backend nodes that are considered for a flow.
pub const MAX_OWNERS: usize = 8;
/// Number of 16-bit slots in each element of [`super::Tables::slots`].
pub const SLOTS_PER_WORD: u32 = 4;
/// Total number of slots for all Maglev tables. They take 32 MiB, enough for 16,000 distinct tables of ten nodes.
pub const MAX_SLOTS: u32 = 1 << 24;

/// The Service uses ClientIP session affinity: the Maglev lookup ignores the ports, and a client stays with its pod for
/// [`ServiceEntry::affinity_timeout`].
pub const SERVICE_AFFINITY: u16 = 1 << 0;
/// The Service uses the kernel path: its packets are passed up to kube-proxy or Cilium.
pub const SERVICE_KERNEL_PATH: u16 = 1 << 1;
/// Only clients in [`ServiceEntry::source_ranges`] are served.
pub const SERVICE_SOURCE_RANGES: u16 = 1 << 2;
/// Kubernetes lists no usable endpoint, so the datapath may reject packets. An empty Maglev table does not justify
/// that: the table is also empty while the endpoints' nodes are declared dead, and those nodes may recover.
pub const SERVICE_NO_ENDPOINTS: u16 = 1 << 3;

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

/// A Maglev table: `rows` consecutive slots from `base`. Each slot holds a node index, or an endpoint index for
/// [`ServiceEntry::local_endpoints`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct TableRef {
    /// Index of the table's first slot. A table of size 1 uses no slots: `base` is then the node or endpoint index
    /// itself.
    pub base: u32,
    /// The table size (M in the Maglev paper). 0 means that the table is empty.
    pub rows: u32,
}

/// A previous Maglev table of a Service, kept because existing flows still depend on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct EarlierTable {
    pub table: TableRef,
    /// When a newer Maglev table superseded this one. UDP flows ignore a table that was superseded more than the UDP
    /// flow timeout ago.
    pub superseded: Ticks,
}

/// An entry of [`super::Tables::services`]. Entries are immutable: to update a Service, the agent writes a new entry
/// and then points the hash index at it with a single write. The Maglev tables and the local endpoints therefore change
/// atomically. The first cache line holds all fields that most packets need.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct ServiceEntry {
    pub key: ServiceKey,
    /// The Maglev table that selects the backend node of new flows.
    pub newest: TableRef,
    /// Index in [`super::Tables::vips`] and `VIP_COUNTERS`.
    pub vip: u32,
    /// A bit set of `SERVICE_*` flags.
    pub flags: u16,
    /// Number of valid entries in `earlier`, which is sorted newest first.
    pub earlier_len: u16,
    /// The ready endpoints on this node; if there are none, the terminating endpoints that still serve.
    pub local_endpoints: TableRef,
    /// When the Service's Maglev tables (`newest` and `earlier`) last changed on this node.
    pub tables_changed: Ticks,
    /// The session affinity timeout, measured from the client's last new connection. 0 disables session affinity.
    pub affinity_timeout: Ticks,
    /// ID of the prefix group in `RANGES` that lists the allowed client addresses.
    pub source_ranges: u32,
    /// The node port that maps to the same pods, in network byte order. 0 if there is none.
    pub node_port: u16,
    #[doc(hidden)]
    pub _pad: u16,
    pub earlier: [EarlierTable; MAX_EARLIER_TABLES],
}

impl ServiceEntry {
    /// Returns a copy of this entry that denies all clients, by selecting the always-empty source range group 0. The
    /// agent writes the copy in place if it cannot program a Service's source ranges. This is the only case in which an
    /// entry is modified.
    #[must_use]
    pub const fn denying_all_clients(self) -> Self {
        Self { flags: self.flags | SERVICE_SOURCE_RANGES, source_ranges: 0, ..self }
    }
}

plain!(ServiceKey = 24, TableRef = 8, EarlierTable = 12, ServiceEntry = 256);
