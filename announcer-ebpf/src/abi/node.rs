use super::{Addr, MAX_LINKS, SPARE, plain};

/// Maximum number of nodes, and the number of entries per interface slot in [`super::Tables::nodes`].
pub const MAX_NODES: u32 = 1_024;
/// Capacity of `PEERS`.
pub const MAX_PEERS: u32 = MAX_NODES * MAX_LINKS;
/// A slot without a node.
pub const NO_NODE: u16 = u16::MAX;

/// The entry is in use.
pub const NODE_PRESENT: u16 = 1 << 0;
/// The node's datapath is alive, so the node can own flows.
pub const NODE_ALIVE: u16 = 1 << 1;
/// This node itself.
pub const NODE_SELF: u16 = 1 << 2;
/// The node is on another segment: packets go through a tunnel to `addr`, by way of the next hop `mac`.
pub const NODE_REMOTE: u16 = 1 << 3;

/// The node is on this segment but is reached over a UDP tunnel, for example because of a hypervisor firewall.
pub const NODE_BY_UDP: u16 = 1 << 4;
/// With [`NODE_BY_UDP`]: IPv6 packets are tunnelled too. Linux before 6.4 cannot decapsulate them from IPv4 at tc.
pub const NODE_V6_BY_UDP: u16 = 1 << 5;

/// An entry of [`super::Tables::nodes`]: how to reach a node from one interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct NodeEntry {
    /// The node's MAC, or the next hop's for a node on another segment. One word with `flags`.
    pub mac: [u8; 6],
    /// `NODE_*`.
    pub flags: u16,
    #[doc(hidden)]
    pub _pad: u64,
    #[cfg(feature = "next-layout")]
    #[doc(hidden)]
    pub _spare: u64,
    /// The node's address, which is the remote end of the tunnel.
    pub addr: Addr,
}

/// Key of `PEERS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct PeerKey {
    pub mac: [u8; 6],
    /// Slot of the interface on which the peer has this MAC.
    pub link: u16,
}

/// Value of `PEERS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct PeerEntry {
    /// The node's index, without the interface slot's offset.
    pub node: u16,
    #[doc(hidden)]
    pub _pad: u16,
}

plain!(NodeEntry = 32 + SPARE, PeerKey = 8, PeerEntry = 4);
