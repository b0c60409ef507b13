use super::{Addr, Ticks, elapsed, plain, ticks_of_ms};

/// Capacity of the `FRAGMENTS` map.
pub const MAX_FRAGMENTS: u32 = 8_192;

/// How long after the first fragment the remaining fragments are accepted. Matches Linux's reassembly timeout.
pub const FRAGMENT_TIMEOUT_MS: u64 = 30_000;

/// Key of the `FRAGMENTS` map: the header fields that identify a fragmented packet (RFC 791, RFC 8200 4.5), and the
/// node-to-node hop (handover) by which the packet arrived.
///
/// If a node has no entry for a packet's flow, the packet is forwarded from node to node in search of that entry, and
/// can reach the same node several times. Each visit has its own entry in this map. Later fragments therefore take the
/// same hops as the first fragment, and go no further than it did if it was dropped or lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct FragmentKey {
    pub source: Addr,
    pub destination: Addr,
    /// The Identification field, in network byte order. IPv4 uses only 16 bits.
    pub id: u32,
    /// Protocol number of the packet, from the first fragment. 0 for IPv6.
    pub protocol: u8,
    /// If another node forwarded the packet because it had no entry for the flow, this is the
    /// [`crate::steering::Route::id`] of that hop. Otherwise, it is 0.
    pub handover: u8,
    /// Index of the node that forwarded the packet to this node after a flow miss. 0 if `handover` is 0.
    pub sender: u16,
}

/// Value of the `FRAGMENTS` map: the forwarding decision for the first fragment, which also applies to later fragments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct FragmentEntry {
    /// The translated address for later fragments: the pod IP as the destination at ingress, or the VIP as the source
    /// at egress.
    pub addr: Addr,
    /// When the first fragment was seen.
    pub seen: Ticks,
    /// The [`PacketRoute`], as an integer.
    pub route: u8,
    /// The state of the search for the node that has the flow's entry. It is encoded in each fragment that this node
    /// forwards as part of that search.
    ///
    /// An entry for a reply has no search state, and uses the field for [`Self::reply_link`].
    pub search: u8,
    /// Index of the node that the fragments are sent to.
    pub node: u16,
}

impl FragmentEntry {
    /// Returns the entry for a pod's reply, whose later fragments leave with `vip` as their source. They are tunnelled
    /// to `leader`, unless that is [`super::NO_NODE`]. For `link`, see [`Self::reply_link`].
    #[inline(always)]
    #[must_use]
    pub const fn of_reply(vip: Addr, seen: Ticks, link: u16, leader: u16) -> Self {
        Self { addr: vip, seen, route: PacketRoute::Local as u8, search: link as u8, node: leader }
    }

    /// Returns whether later fragments may still use this entry.
    #[inline(always)]
    #[must_use]
    pub const fn is_recent(&self, now: Ticks) -> bool {
        elapsed(now, self.seen) <= ticks_of_ms(FRAGMENT_TIMEOUT_MS)
    }

    /// Returns the interface through which a reply leaves, as in [`super::FlowEntry::link`], or 0 for any interface.
    #[inline(always)]
    #[must_use]
    pub const fn reply_link(&self) -> u16 {
        self.search as u16
    }
}

/// The forwarding decision for a packet. Later fragments follow the decision for the first fragment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(u8)]
pub enum PacketRoute {
    /// No decision yet, as in a map value that has not been written.
    #[default]
    Undecided = 0,
    /// Delivered to a local pod or, at egress, sent to the client.
    Local = 1,
    /// Forwarded by the leader to the backend node.
    Forwarded = 2,
    /// This node has no entry for the flow, so the packet is forwarded to another node that may have one.
    HandedOver = 3,
    /// Forwarded as a new flow to another backend node, which must accept it.
    HandedOverNew = 4,
}

plain!(FragmentKey = 40, FragmentEntry = 24);
