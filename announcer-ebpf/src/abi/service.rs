use super::{Addr, Ticks, plain};

/// Maximum number of (VIP, port, protocol) entries. An entry that is being replaced temporarily uses two.
pub const MAX_SERVICES: u32 = 65_536;
/// Maximum number of earlier tables in a Service's table history.
pub const MAX_EARLIER_TABLES: usize = 16;
/// Maximum number of owners of a flow.
pub const MAX_OWNERS: usize = 8;
/// Slots in one element of [`super::Tables::slots`].
pub const SLOTS_PER_WORD: u32 = 4;
/// All slots of all Maglev tables: 32 MiB, enough for 16,000 different tables of ten nodes.
pub const MAX_SLOTS: u32 = 1 << 24;

/// Session affinity (ClientIP): the row depends on the client address only, and a client keeps its pod for
/// [`ServiceEntry::affinity_timeout`].
pub const SERVICE_AFFINITY: u16 = 1 << 0;
/// The Service uses the kernel path: its packets are passed up to kube-proxy or Cilium.
pub const SERVICE_KERNEL_PATH: u16 = 1 << 1;
/// Only clients in [`ServiceEntry::source_ranges`] are served.
pub const SERVICE_SOURCE_RANGES: u16 = 1 << 2;
/// Kubernetes lists no usable endpoint, so the datapath may reject packets. An empty Maglev table is not enough: the
/// table is also empty while the endpoints' nodes are declared dead, and these nodes may return.
pub const SERVICE_NO_ENDPOINTS: u16 = 1 << 3;

/// Key of a Service's port, in network byte order. With port and protocol 0 it is the key of the VIP itself.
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
    /// Port and protocol as they are in the key's last word.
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
    /// The first slot. A table with one row uses no slot: `base` is then the node or endpoint index itself.
    pub base: u32,
    /// Number of rows, Maglev's M. 0 = an empty table.
    pub rows: u32,
}

/// An earlier table of the Service that some flow still needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct EarlierTable {
    pub table: TableRef,
    /// When a newer table superseded this one. UDP ignores tables that were superseded longer ago than its timeout.
    pub superseded: Ticks,
}

/// An entry of [`super::Tables::services`]. An entry never changes: to update a Service, the agent writes a new entry
/// and then switches one word of the hash index to it. So the tables and the local endpoints change together. The first
/// cache line has everything that most packets need.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct ServiceEntry {
    pub key: ServiceKey,
    /// The Maglev table that selects the backend node of new flows.
    pub newest: TableRef,
    /// Index in [`super::Tables::vips`] and `VIP_COUNTERS`.
    pub vip: u32,
    /// `SERVICE_*`.
    pub flags: u16,
    /// Used length of `earlier`, which is sorted newest first.
    pub earlier_len: u16,
    /// The ready endpoints on this node; if there are none, the terminating endpoints that still serve.
    pub local_endpoints: TableRef,
    /// When the table history (`newest` and `earlier`) last changed on this node.
    pub tables_changed: Ticks,
    /// How long a client keeps its pod after its last new connection. 0 = no session affinity.
    pub affinity_timeout: Ticks,
    /// The group of `RANGES` that has the allowed clients.
    pub source_ranges: u32,
    /// The node port that maps to the same pods, in network byte order. 0 if there is none.
    pub node_port: u16,
    #[doc(hidden)]
    pub _pad: u16,
    pub earlier: [EarlierTable; MAX_EARLIER_TABLES],
}

impl ServiceEntry {
    /// This entry with source range group 0, which is always empty. The agent writes this in place if it cannot
    /// program a Service's source ranges: the one exception to the rule that an entry never changes.
    #[must_use]
    pub const fn denying_all_clients(self) -> Self {
        Self { flags: self.flags | SERVICE_SOURCE_RANGES, source_ranges: 0, ..self }
    }
}

plain!(ServiceKey = 24, TableRef = 8, EarlierTable = 12, ServiceEntry = 256);
