use super::{Addr, plain};

/// Maximum number of prefixes in `SOURCES`.
pub const MAX_SOURCES: u32 = 16_384;
/// Maximum number of prefixes in `RANGES`.
pub const MAX_RANGES: u32 = 65_536;

/// Value of `SOURCES`: which node, pod or router has an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct SourceEntry {
    /// [`SourceKind`].
    pub kind: u16,
    /// Index of the node with this address, if announcer runs there, or [`super::NO_NODE`]. Tunnelled packets are
    /// accepted only from such nodes.
    pub node: u16,
}

/// A frame from a peer whose source address is a node's or a pod's was sent by that peer itself, not forwarded by it.
/// So it is treated like a client's: a backend node is selected for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u16)]
pub enum SourceKind {
    Node = 1,
    Pod = 2,
    /// A node's address on a segment shared with this node. That node tunnels nothing except replies.
    Neighbour = 3,
    /// A router whose BFD control packets this node answers. Clients may have its address.
    Router = 4,
}

/// Key data of `RANGES`. The prefix length is 32 bits more than the one of the address, which is 128 for a single
/// address and 96 + n for IPv4.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct RangeKey {
    /// [`super::ServiceEntry::source_ranges`].
    pub group: u32,
    /// The address as 32-bit words.
    pub addr: [u32; 4],
}

impl RangeKey {
    #[inline(always)]
    #[must_use]
    pub const fn new(group: u32, addr: Addr) -> Self {
        let words = [addr.high as u32, (addr.high >> 32) as u32, addr.low as u32, (addr.low >> 32) as u32];
        Self { group, addr: words }
    }
}

plain!(SourceEntry = 4, RangeKey = 20);
