use super::{Addr, plain};

/// Maximum number of endpoints per node. An index fits in a 16-bit slot.
pub const MAX_ENDPOINTS: u32 = 65_536;

/// The pod accepts new flows.
pub const ENDPOINT_READY: u16 = 1 << 0;
/// The pod exists, ready or terminating, and keeps its existing flows. If clear, the index is free and all of its flows
/// are invalid.
pub const ENDPOINT_PRESENT: u16 = 1 << 1;
/// The remaining bits identify the entry's Service for the agent, because a pod has one entry per Service. The datapath
/// ignores them.
pub const ENDPOINT_SERVICE: u16 = !(ENDPOINT_READY | ENDPOINT_PRESENT);

/// An entry of [`super::Tables::endpoints`]: the port of a pod on this node that serves one Service. It is written once
/// for each generation of the index; after that only the flags change. Port, flags and generation are one word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct EndpointEntry {
    /// The pod's address.
    pub addr: Addr,
    /// The target port, network byte order.
    pub port: u16,
    /// `ENDPOINT_*`.
    pub flags: u16,
    /// Incremented when the index is reused, which invalidates the flows of the previous endpoint.
    pub generation: u32,
}
plain!(EndpointEntry = 24);
