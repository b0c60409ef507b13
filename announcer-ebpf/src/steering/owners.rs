//! The owners of a flow: the nodes that the Service's Maglev tables list for it, as primary or as fallback.
//!
//! A BPF program has no room for a list of all owners. Each decision needs only a few of them, which [`OwnerSummary`]
//! finds in one pass over the tables.

use crate::abi::{MAX_EARLIER_TABLES, NO_NODE, NODE_DOWN, NODE_SELF, NodeEntry, Reachability, ServiceEntry, TableRef};

/// How a node is listed for a flow: in the newest Maglev table or an earlier one, and as the primary node or a
/// fallback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Role {
    /// Whether the node is listed in the Service's newest Maglev table, as opposed to an earlier one.
    pub is_newest: bool,
    /// Whether the node is the table's primary for the flow, and not one of its fallbacks.
    pub is_primary: bool,
}

/// Calls `visit` for each node that may hold the flow with hash `hash`. It visits the Maglev tables from newest to
/// oldest, and in each table the primary node before the fallback nodes. [`ServiceEntry::pod_nodes`] come last, each as
/// the primary of an earlier table: every search visits them, but they accept no new flows.
///
/// A node that is listed several times is visited each time. `slot` reads one element of the array that holds all
/// Maglev tables.
#[inline(always)]
pub fn for_each_owner(service: &ServiceEntry, hash: u32, slot: impl Fn(u32) -> u16, mut visit: impl FnMut(u16, Role)) {
    visit_table(service.newest, true, hash, &slot, &mut visit);
    // The loop must end by its condition: Linux 6.1 rejects a loop that is entered in its middle.
    for index in 0..MAX_EARLIER_TABLES {
        if index >= service.earlier_len as usize {
            break;
        }
        visit_table(service.earlier[index].table, false, hash, &slot, &mut visit);
    }
    for node in &service.pod_nodes {
        if *node == 0 {
            break;
        }
        visit(*node - 1, Role { is_newest: false, is_primary: true });
    }
}

#[inline(always)]
fn visit_table(
    table: TableRef,
    is_newest: bool,
    hash: u32,
    slot: impl Fn(u32) -> u16,
    mut visit: impl FnMut(u16, Role),
) {
    if table.rows != 0 {
        visit(table.primary(hash, &slot), Role { is_newest, is_primary: true });
    }
    table.for_each_fallback(hash, slot, |node| visit(node, Role { is_newest, is_primary: false }));
}

/// Tracks the healthiest of the nodes that have been added. Among nodes in the same state, the first one added is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub(super) struct Best {
    /// Index of the healthiest node, or [`NO_NODE`] if there is no path to any of the nodes.
    pub(super) node: u16,
    pub(super) state: Reachability,
}

impl Best {
    const NONE: Self = Self { node: NO_NODE, state: Reachability::NoPath };

    #[inline(always)]
    fn add(&mut self, node: u16, state: Reachability) {
        if state < self.state {
            *self = Self { node, state };
        }
    }
}

/// Tracks the lowest-ranked of the nodes that have been added. The search for a flow visits that node first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub(super) struct Lowest {
    rank: u64,
    /// Index of the lowest-ranked node, or [`NO_NODE`] if no node has been added.
    pub(super) node: u16,
}

impl Lowest {
    const NONE: Self = Self { rank: u64::MAX, node: NO_NODE };

    #[inline(always)]
    pub(super) fn add(&mut self, node: u16, rank: u64) {
        if rank <= self.rank {
            *self = Self { rank, node };
        }
    }
}

/// A summary of a flow's owners, which are the nodes that the Maglev tables list for the flow. It holds the information
/// that is needed to choose a packet's next hop.
///
/// This node and the packet's sender are never chosen as the next node to search, because neither has an entry for the
/// flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct OwnerSummary {
    /// The position of the search for the flow, which visits nodes in ascending order of rank. It is the rank that the
    /// current sweep has reached, or 0 at the start of a sweep.
    position: u64,
    sender: u16,
    /// Whether this node has a local endpoint that can accept new flows. If not, this node is never stored in `newest`.
    can_accept: bool,
    /// Whether the flow uses IPv6.
    v6: bool,

    /// The healthiest node that the newest Maglev table lists for the flow. New flows go to this node if it is
    /// responsive.
    pub(super) newest: Best,
    /// The healthiest node that any earlier Maglev table lists for the flow.
    pub(super) earlier: Best,
    /// The first responsive node that the Maglev tables list for the flow, other than this node and the packet's
    /// sender.
    pub(super) first_listed: u16,
    /// The first Suspect node among the flow's primaries and fallbacks. Excludes this node, the packet's sender, and
    /// nodes for which no next hop is known.
    pub(super) suspect: u16,
    /// Whether the Maglev tables list a node for the flow that is Suspect, or to which no path is known. This node and
    /// the packet's sender are excluded.
    pub(super) has_suspect: bool,
    pub(super) has_suspect_primary: bool,
    /// Whether the newest Maglev table selects this node as the flow's primary node.
    pub(super) is_newest_primary: bool,
    /// The next primary node to search: the responsive primary node with the lowest rank greater than `position`.
    pub(super) next_primary: Lowest,
    /// The next node to search in the second sweep: the responsive owner with the lowest rank greater than `position`.
    pub(super) next_owner: Lowest,
    /// The lowest-ranked responsive primary or fallback node, other than this node and the sender.
    pub(super) lowest_owner: Lowest,
}

impl Default for OwnerSummary {
    /// Returns an empty summary for an IPv4 packet from a client.
    #[inline(always)]
    fn default() -> Self {
        Self::new(0, NO_NODE, true, false)
    }
}

impl OwnerSummary {
    #[inline(always)]
    pub(super) const fn new(position: u64, sender: u16, can_accept: bool, v6: bool) -> Self {
        Self {
            position,
            sender,
            can_accept,
            v6,
            newest: Best::NONE,
            earlier: Best::NONE,
            first_listed: NO_NODE,
            suspect: NO_NODE,
            has_suspect: false,
            has_suspect_primary: false,
            is_newest_primary: false,
            next_primary: Lowest::NONE,
            next_owner: Lowest::NONE,
            lowest_owner: Lowest::NONE,
        }
    }

    /// Adds one of the flow's primary or fallback nodes to the summary. [`NO_NODE`] stands for a node that has no
    /// index, and counts as Suspect.
    #[inline(always)]
    pub fn add(&mut self, node: u16, entry: &NodeEntry, role: Role) {
        let flags = if node == NO_NODE { 0 } else { entry.flags };
        let (state, is_self) = (Reachability::for_family(flags, self.v6), flags & NODE_SELF != 0);
        if !role.is_newest {
            self.earlier.add(node, state);
        } else if self.can_accept || !is_self {
            self.newest.add(node, state);
        }
        if is_self {
            self.is_newest_primary |= role.is_newest && role.is_primary;
            return;
        }
        if flags & NODE_DOWN != 0 || (node == self.sender && node != NO_NODE) {
            return;
        }
        if !state.answers() {
            self.has_suspect = true;
            self.has_suspect_primary |= role.is_primary;
            if self.suspect == NO_NODE && state == Reachability::Suspect {
                self.suspect = node;
            }
            return;
        }
        if self.first_listed == NO_NODE {
            self.first_listed = node;
        }
        self.lowest_owner.add(node, entry.rank);
        if entry.rank > self.position {
            self.next_owner.add(node, entry.rank);
            if role.is_primary {
                self.next_primary.add(node, entry.rank);
            }
        }
    }
}
