//! Handover: forwarding a packet that has no local flow entry (a flow miss) to another node that may have one.
//!
//! Each Service has a current Maglev table and a history of previous ones. **The owners of a flow are the nodes that
//! these tables select for it, newest table first.** Duplicates and nodes whose datapath is dead are skipped, and at
//! most [`MAX_OWNERS`] are used. Each node has its own copy of the tables. If all copies are equal, a packet can reach
//! every owner; if they differ, forwarding stops after at most [`MAX_HOPS`] hops.

use crate::abi::{EarlierTable, MAX_EARLIER_TABLES, MAX_OWNERS, NO_NODE, ServiceEntry, TableRef};
use crate::hash::row;

/// Maximum number of times that a packet is forwarded between nodes after a flow miss. The hop count has 3 bits.
pub const MAX_HOPS: u32 = 7;

/// The owners of a flow: its current and previous backend nodes, newest first.
///
/// The list is packed into eight 16-bit lanes in two words. The newest owner is in the highest used lane; unused lanes
/// are [`NO_NODE`]. This avoids a stack array with a variable index and a loop to find duplicates, so the verifier has
/// few states to track.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owners {
    high: u64,
    low: u64,
    len: u64,
}

impl Default for Owners {
    #[inline(always)]
    fn default() -> Self {
        Self { high: u64::MAX, low: u64::MAX, len: 0 }
    }
}

const LOW_BITS: u64 = 0x0001_0001_0001_0001;
const TOP_BITS: u64 = 0x8000_8000_8000_8000;

impl Owners {
    /// Returns the number of nodes in the list.
    #[inline(always)]
    #[must_use]
    pub const fn len(&self) -> u32 {
        self.len as u32
    }

    /// Returns whether the list is empty.
    #[inline(always)]
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the node at `index` (0 is the newest), or [`NO_NODE`] if the index is out of range.
    #[inline(always)]
    #[must_use]
    pub const fn get(&self, index: u32) -> u16 {
        let lane = (self.len as u32).wrapping_sub(1).wrapping_sub(index);
        if lane >= MAX_OWNERS as u32 {
            return NO_NODE;
        }
        let word = if lane >= 4 { self.high } else { self.low };
        (word >> ((lane & 3) * 16)) as u16
    }

    /// Appends `node` if `wanted` is 1, unless the node is already listed or the list is full.
    ///
    /// This function is branchless, because the verifier would explore both sides of each branch once per Maglev table.
    #[inline(always)]
    pub const fn push(&mut self, node: u16, wanted: u64) {
        let found = self.lanes_of(node);
        let found = found.0 | found.1;
        let found = found >> 32 | found;
        let found = (found >> 16 | found) >> 15;
        let full = self.len / MAX_OWNERS as u64;
        let add = wanted & !(found | full) & 1;
        // Shift by 16 bits or not at all; mask with all ones or zero.
        let (shift, mask) = (add * 16, add.wrapping_neg());
        self.high = self.high << shift | (self.low >> 48) & mask;
        self.low = self.low << shift | node as u64 & mask;
        self.len += add;
    }

    /// Returns the index of a node in the list.
    #[inline(always)]
    #[must_use]
    pub const fn position(&self, node: u16) -> Option<u32> {
        let (high, low) = self.lanes_of(node);
        if node == NO_NODE || high | low == 0 {
            return None;
        }
        let lane = if low != 0 { lane_of(low) } else { 4 + lane_of(high) };
        Some((self.len as u32).wrapping_sub(1).wrapping_sub(lane))
    }

    #[inline(always)]
    #[must_use]
    pub const fn contains(&self, node: u16) -> bool {
        self.position(node).is_some()
    }

    /// Returns masks for `high` and `low` in which the top bit is set in each lane that holds `node`.
    #[inline(always)]
    const fn lanes_of(&self, node: u16) -> (u64, u64) {
        let pattern = node as u64 * LOW_BITS;
        (zero_lanes(self.high ^ pattern), zero_lanes(self.low ^ pattern))
    }

    /// Returns the most recent backend node other than `node`, or [`NO_NODE`] if there is none.
    #[inline(always)]
    #[must_use]
    pub const fn newest_other_than(&self, node: u16) -> u16 {
        let newest = self.get(0);
        if newest == node { self.get(1) } else { newest }
    }

    /// Returns the node to try next after a flow miss on `own_node`.
    ///
    /// This is the node that follows `own_node` in the list, wrapping around and skipping `sender` ([`NO_NODE`] on the
    /// first hop). If `own_node` is not listed, the search starts at the newest node. Returns `None` once every node
    /// has been tried, or after [`MAX_HOPS`] hops.
    #[inline(always)]
    #[must_use]
    pub const fn next_after(&self, own_node: u16, sender: u16, hop: u32) -> Option<u16> {
        let (first, limit) = match self.position(own_node) {
            Some(index) => (index + 1, self.len()),
            None => (0, self.len() + 1),
        };
        if hop >= MAX_HOPS || self.len == 0 || hop >= limit {
            return None;
        }
        let index = if first >= self.len() { 0 } else { first };
        let mut node = self.get(index);
        if node == sender {
            node = self.get(if index + 1 >= self.len() { 0 } else { index + 1 });
        }
        if node == own_node || node == sender { None } else { Some(node) }
    }
}

/// Sets the top bit of each 16-bit lane that is zero. There are no false positives, because no carry crosses lanes.
#[inline(always)]
const fn zero_lanes(word: u64) -> u64 {
    !(((word & !TOP_BITS) + !TOP_BITS) | word | !TOP_BITS)
}

/// Returns the index (0 = lowest) of the 16-bit lane whose top bit is set. Exactly one lane must have that bit set.
#[inline(always)]
const fn lane_of(top: u64) -> u32 {
    // The multiplication moves the constant's entry for this lane into the product's top lane.
    ((top >> 15).wrapping_mul(0x0000_0001_0002_0003) >> 48) as u32
}

/// Returns the node that a Maglev table selects for a flow hash, or [`NO_NODE`]. `slot` reads a table slot by index.
#[inline(always)]
pub fn owner(table: TableRef, hash: u32, slot: impl Fn(u32) -> u16) -> u16 {
    match table.rows {
        0 => NO_NODE,
        1 => table.base as u16,
        rows => slot(table.base.wrapping_add(row(hash, rows))),
    }
}

/// Returns the live nodes that a Service's current and previous Maglev tables select for a flow. `alive` must return 1
/// if a node's datapath is alive on this interface, and 0 otherwise or for [`NO_NODE`]. It returns a number because
/// [`Owners::push`] is branchless.
#[inline(always)]
pub fn owners(service: &ServiceEntry, hash: u32, slot: impl Fn(u32) -> u16, alive: impl Fn(u16) -> u64) -> Owners {
    let mut owners = Owners::default();
    let newest = owner(service.newest, hash, &slot);
    owners.push(newest, alive(newest));
    // The loop must end by its condition: Linux 6.1 rejects a loop that is entered in its middle.
    for index in 0..MAX_EARLIER_TABLES {
        if index >= service.earlier_len as usize {
            break;
        }
        let earlier: EarlierTable = service.earlier[index];
        let node = owner(earlier.table, hash, &slot);
        owners.push(node, alive(node));
    }
    owners
}

/// The nodes that a packet can be forwarded to after a flow miss. A field is [`NO_NODE`] if there is no such node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NextHops {
    /// The next node to try; see [`Owners::next_after`].
    pub next: u16,
    /// The flow's most recent backend node.
    pub newest: u16,
    /// The flow's most recent backend node other than this node.
    pub newest_other: u16,
}

impl NextHops {
    #[inline(always)]
    #[must_use]
    pub const fn of(owners: &Owners, own_node: u16, sender: u16, hop: u32) -> Self {
        let next = match owners.next_after(own_node, sender, hop) {
            Some(node) => node,
            None => NO_NODE,
        };
        Self { next, newest: owners.get(0), newest_other: owners.newest_other_than(own_node) }
    }
}

/// The wire format of handover packets, which are forwarded between nodes after a flow miss. They have a dedicated
/// EtherType or, in a tunnel, a dedicated protocol number. The IP version field carries the address family and the hop
/// count.
pub mod wire {
    use super::MAX_HOPS;

    /// EtherType of a packet that is forwarded after a flow miss (IEEE 802 Local Experimental EtherType 1), in network
    /// byte order.
    pub const ETHER_TYPE_HANDOVER: u16 = 0x88B5_u16.to_be();
    /// EtherType of a forwarded new flow that the receiver must accept (IEEE 802 Local Experimental EtherType 2), in
    /// network byte order.
    pub const ETHER_TYPE_NEW_FLOW: u16 = 0x88B6_u16.to_be();

    /// The IP protocol number that replaces [`ETHER_TYPE_HANDOVER`] in a tunnel. It is reserved for experiments (RFC
    /// 3692 2.1).
    pub const PROTOCOL_HANDOVER: u8 = 253;
    /// The IP protocol number that replaces [`ETHER_TYPE_NEW_FLOW`] in a tunnel.
    pub const PROTOCOL_NEW_FLOW: u8 = 254;

    /// The inner protocol number of a liveness message in a UDP tunnel.
    pub const PROTOCOL_LIVENESS: u8 = 255;

    /// Encapsulation overhead of a UDP tunnel in bytes: IPv4 and UDP headers, [`TUNNEL_MARK`], the inner protocol
    /// number, and two zero bytes.
    pub const UDP_TUNNEL_LEN: usize = 32;
    /// TTL of UDP tunnel packets. They are never routed, so a lower TTL means that the sender is not a node on this
    /// segment (GTSM, RFC 5082). This excludes pods, whose datagrams carry their node's MAC and often its IP, but have
    /// been routed by that node.
    pub const UDP_TUNNEL_TTL: u8 = 255;
    /// Distinguishes tunnelled packets from agent datagrams, which begin with a version number.
    pub const TUNNEL_MARK: u8 = 0xA4;
    /// Urgent pointer value (with URG clear) that marks a TCP segment to a VIP as carrying a liveness message.
    /// Firewalls between the nodes treat such a probe like a client's packet.
    pub const PROBE_IN_SEGMENT: u16 = u16::from_ne_bytes([TUNNEL_MARK, PROTOCOL_LIVENESS]);

    /// Encodes the address family (1 bit) and the hop count (3 bits) into the version nibble of an IP header's first
    /// byte. The low nibble is preserved.
    #[inline(always)]
    #[must_use]
    pub const fn encode_first_byte(first_byte: u8, v6: bool, hop: u32) -> u8 {
        let hop = if hop > MAX_HOPS { MAX_HOPS } else { hop };
        (v6 as u8) << 7 | (hop as u8) << 4 | first_byte & 0x0F
    }

    /// Decodes the first byte into the original byte, whether the packet is IPv6, and the hop number.
    #[inline(always)]
    #[must_use]
    pub const fn decode_first_byte(encoded: u8) -> (u8, bool, u32) {
        let v6 = encoded & 0x80 != 0;
        ((if v6 { 0x60 } else { 0x40 }) | encoded & 0x0F, v6, (encoded >> 4 & 7) as u32)
    }
}

#[cfg(test)]
mod tests;
