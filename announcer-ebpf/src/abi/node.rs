use super::{Addr, MAX_LINKS, SPARE, plain};

/// Maximum number of nodes, and the number of entries per interface slot in [`super::Tables::nodes`].
pub const MAX_NODES: u32 = 1_024;
/// Maximum number of peer MAC addresses (the capacity of the `PEERS` map).
pub const MAX_PEERS: u32 = MAX_NODES * MAX_LINKS;
/// The node index that means "no node".
pub const NO_NODE: u16 = u16::MAX;

/// The entry's `mac` and `addr` are valid.
pub const NODE_HAS_PATH: u16 = 1 << 0;
/// The node is Up: its datapath answers and its agent runs. A node without any of the [`NODE_STATE`] flags is Suspect.
pub const NODE_UP: u16 = 1 << 1;
/// The entry describes the local node.
pub const NODE_SELF: u16 = 1 << 2;
/// The node is on another L2 segment, so packets are tunnelled to `addr` via the next hop `mac`.
pub const NODE_REMOTE: u16 = 1 << 3;

/// The node is on the same L2 segment but is reached over a UDP tunnel, for example because of a hypervisor firewall.
pub const NODE_BY_UDP: u16 = 1 << 4;
/// Set with [`NODE_BY_UDP`] if IPv6 packets also use the UDP tunnel. Before Linux 6.4, a tc program cannot decapsulate
/// IPv6 from IPv4.
pub const NODE_V6_BY_UDP: u16 = 1 << 5;

/// The node is Stale: its datapath answers, but its tables may be outdated.
pub const NODE_STALE: u16 = 1 << 6;
/// The node is Down: Kubernetes confirms its failure, so its connections may be reset.
pub const NODE_DOWN: u16 = 1 << 7;
/// The flags that hold a node's state. At most one of them is set.
pub const NODE_STATE: u16 = NODE_UP | NODE_STALE | NODE_DOWN;

/// How likely a packet is to reach a node, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Reachability {
    Up,
    Stale,
    Suspect,
    Down,
    /// No packet can be sent to the node, whatever its state.
    NoPath,
}

impl Reachability {
    /// Interprets a node's `NODE_*` flags. The local node is always Up.
    #[inline(always)]
    #[must_use]
    pub const fn of(flags: u16) -> Self {
        if flags & NODE_SELF != 0 {
            Self::Up
        } else if flags & NODE_HAS_PATH == 0 {
            Self::NoPath
        } else if flags & NODE_UP != 0 {
            Self::Up
        } else if flags & NODE_STALE != 0 {
            Self::Stale
        } else if flags & NODE_DOWN != 0 {
            Self::Down
        } else {
            Self::Suspect
        }
    }

    /// Returns whether the node's datapath is known to answer.
    #[inline(always)]
    #[must_use]
    pub const fn answers(self) -> bool {
        matches!(self, Self::Up | Self::Stale)
    }
}

/// An entry of [`super::Tables::nodes`]: how to reach a node from one interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct NodeEntry {
    /// The node's MAC address, or the next hop's if the node is on another L2 segment. Shares a 64-bit word with
    /// `flags`.
    pub mac: [u8; 6],
    /// A bit set of `NODE_*` flags.
    pub flags: u16,
    /// A hash of the node's name, which orders the nodes in a search; see [`crate::steering`]. 0 if the entry is
    /// unused.
    pub rank: u64,
    #[cfg(feature = "next-layout")]
    #[doc(hidden)]
    pub _spare: u64,
    /// The node's address, which is the remote end of the tunnel.
    pub addr: Addr,
}

/// Key of the `PEERS` map: a peer's MAC address and the local interface on which it is seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct PeerKey {
    pub mac: [u8; 6],
    /// Slot of the interface on which the peer has this MAC.
    pub link: u16,
}

/// Value of the `PEERS` map: the node that a MAC address belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct PeerEntry {
    /// The node's index, without the interface slot's offset.
    pub node: u16,
    #[doc(hidden)]
    pub _pad: u16,
}

plain!(NodeEntry = 32 + SPARE, PeerKey = 8, PeerEntry = 4);
