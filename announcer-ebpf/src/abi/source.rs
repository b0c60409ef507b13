use super::{Addr, plain};

/// Maximum number of node, pod and router prefixes (the capacity of the `SOURCES` map).
pub const MAX_SOURCES: u32 = 16_384;
/// Maximum number of `loadBalancerSourceRanges` prefixes (the capacity of the `RANGES` map).
pub const MAX_RANGES: u32 = 131_072;
/// Flag in [`super::ServiceEntry::source_ranges`]: the group lists the denied clients instead of the allowed ones.
/// No [`RangeKey`] has this bit.
pub const RANGES_DENY: u32 = 1 << 31;

/// Value of the `SOURCES` map: identifies the node, pod or router that an IP address belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct SourceEntry {
    /// The [`SourceKind`], as an integer.
    pub kind: u16,
    /// Index of the node that has this address, or [`super::NO_NODE`] if the address does not belong to a node that
    /// runs announcer. Tunnelled packets are accepted only from nodes that run announcer.
    pub node: u16,
}

/// The kind of host that a source IP address belongs to.
///
/// If a frame arrives from another node and its source IP belongs to a node or pod, the sending node originated the
/// frame and is not forwarding it for a client. Such a frame is load-balanced in the same way as a frame from a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u16)]
pub enum SourceKind {
    Node = 1,
    Pod = 2,
    /// A node on the same L2 segment as this node. A request in IP-in-IP from such a node must have the TTL
    /// [`TUNNEL_TTL`](crate::handover::wire::TUNNEL_TTL).
    Neighbour = 3,
    /// A router whose BFD control packets this node answers. Client traffic may also use this source address.
    Router = 4,
}

/// Key data of the `RANGES` map.
///
/// The prefix length in the trie is 32 bits for the group, plus the prefix length of the address. The address prefix
/// length is 128 for a single address, and 96 + n for an IPv4 /n prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct RangeKey {
    /// The prefix group ID; see [`super::ServiceEntry::source_ranges`].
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
