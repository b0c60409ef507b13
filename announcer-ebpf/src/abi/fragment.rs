use super::{Addr, Ticks, plain};

/// Entries of `FRAGMENTS`.
pub const MAX_FRAGMENTS: u32 = 8_192;

/// How long later fragments can follow the first one; the same as Linux's reassembly timeout.
pub const FRAGMENT_TIMEOUT_MS: u64 = 30_000;

/// Key of `FRAGMENTS`: what all fragments of a packet have in common (RFC 791, RFC 8200 4.5).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct FragmentKey {
    pub source: Addr,
    pub destination: Addr,
    /// As loaded from the packet; IPv4 has 16 bits.
    pub id: u32,
    /// Protocol number of the packet, from the first fragment. 0 for IPv6.
    pub protocol: u8,
    #[doc(hidden)]
    pub _pad: [u8; 3],
}

/// Value of `FRAGMENTS`: where the first fragment went.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct FragmentEntry {
    /// The address to write into the later fragments: the pod's as their destination, or at egress the VIP as their
    /// source.
    pub addr: Addr,
    /// When the first fragment was seen.
    pub seen: Ticks,
    /// [`PacketRoute`].
    pub route: u8,
    /// The hop number to use when the fragments are handed over.
    pub hop: u8,
    /// Index of the node that the fragments are sent to.
    pub node: u16,
}

/// Where a packet goes, and with it the later fragments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum PacketRoute {
    /// Up to a pod of this node; at egress, out to the client.
    Local = 1,
    /// From the leader to the backend node.
    Forwarded = 2,
    /// Handover to another owner that may know the flow.
    HandedOver = 3,
    /// Handover of a new flow, which the receiving owner must accept.
    HandedOverNew = 4,
}

plain!(FragmentKey = 40, FragmentEntry = 24);
