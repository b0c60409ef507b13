//! Steering: the decisions that take a packet to the node that has its flow.
//!
//! Only the node whose pod serves a flow has an entry for it. The node through which a packet enters the cluster keeps
//! no state, so it guesses: it looks up the flow's hash in the Service's Maglev table. The guess is wrong if
//! the table has changed since the flow began, or if the flow began while that node did not answer. The node then has a
//! *flow miss*, and must not simply give the packet to a pod, which would reset the connection.
//!
//! Instead, the packet itself searches for its flow. The flow can only be on one of the few nodes that a table has ever
//! listed for it, so the packet visits them one after the other, the likely ones first. It has no room for a list of
//! the nodes that it has visited, and a position in a list would be useless while the nodes' tables differ. All nodes
//! therefore follow one fixed order, and the packet carries only three bits of state ([`Route`]).
//!
//! - [`select_node`] makes the guess, on the entry node.
//! - [`on_flow_miss`] continues or ends the search, on each node that has no entry for the flow. `search.rs` has the
//!   rules for each kind of packet.
//!
//! The BPF programs gather the inputs and carry out the decision. The simulator calls the same functions.
//!
//! # Terms
//!
//! | Term | Meaning |
//! | --- | --- |
//! | primary | The node that a Maglev table selects for a flow. Each of a Service's earlier tables has one too. |
//! | fallback | One of up to eight nodes of a table that take the primary's place if it does not answer. |
//! | owner | A primary or fallback in any table. With egress or affinity across port ranges, any node with a pod. |
//! | acceptor | The owner that takes a new flow: the first one in the newest table that is Up, or else Stale. |
//! | displaced flow | A UDP flow or a session affinity on a node that is only its fallback. |
//! | rank | A hash of a node's name, which is the same on all nodes. It gives the order of the search. |
//! | sweep | A visit of owners by ascending rank. The first sweep visits the primaries, and the second all owners. |
//! | incomplete | Describes a search that may have missed the flow, for example because it skipped a Suspect owner. |
//!
//! The tables depend only on Kubernetes, so a flow keeps its owners while nodes fail and return. Node states only
//! decide which owner gets a packet.
//!
//! # Example
//!
//! A Service has pods on nodes 1, 3 and 4. For one connection, its table lists node 3 as the primary, and nodes 1 and 4
//! as fallbacks. The connection begins while node 3 is Suspect, so node 1 accepts it. Node 3 then recovers, and a new
//! pod on node 0 adds a table in which node 0 is the primary. By ascending rank, the owners are now 0, 4, 3 and 1.
//!
//! The client's next segment enters the cluster at node 5:
//!
//! | Node | Function | Decision | Route |
//! | --- | --- | --- | --- |
//! | 5 | [`select_node`] | The newest table's primary is Up: to node 0. | [`Route::DIRECT`] |
//! | 0 | `next_hop_to_flow` | Flow miss. There is one other primary: to node 3. | first sweep |
//! | 3 | `next_hop_to_flow` | Flow miss. No primary is left, and node 0 is the sender: to node 4. | second sweep |
//! | 4 | `next_hop_to_flow` | Flow miss. Node 3 is next, but is the sender: to node 1. | second sweep |
//! | 1 | | The flow is found, and its pod gets the segment. | |
//!
//! At each flow miss, [`find_owners`] first reduces the tables to an [`OwnerSummary`], and [`search_owners`] then calls
//! `for_connection`, which asks `next_hop_to_flow`. No node remembers the result, so each segment takes the same hops.
//!
//! - **If node 1 does not have the flow either**, the search is complete. `for_connection` on node 1 sends the segment
//!   to the acceptor, node 0, with [`Route::ACCEPT`]. There, `accept_handover` gives it to a pod, which resets the
//!   connection.
//! - **If node 1 is Suspect**, node 0 marks the search as incomplete, and the sweep ends on node 4. A reset could now
//!   break a live connection, so `last_resort` sends the segment to node 1 with [`Route::LAST_RESORT`]. Without the
//!   flow, node 1 drops the segment in [`find_owners`], and the client retransmits it.
//!
//! The test `segment_takes_hops_of_documented_example` follows all three cases.

mod owners;
mod search;
mod wildcard;

pub use self::{
    owners::{OwnerSummary, Role, for_each_owner},
    search::{Affinity, Bindings, MissAction, find_owners, is_tentative, on_flow_miss, return_route, search_owners},
    wildcard::{PortAccess, port_access, rejects_without_flow},
};
use crate::abi::{
    NO_NODE, NODE_SELF, NodeEntry, Outcome, PacketRoute, Reachability, Runtime, SERVICE_NO_ENDPOINTS, ServiceEntry,
    Ticks, elapsed,
};

/// Read access to one node's maps, as seen from the interface on which a packet arrived.
pub trait Maps {
    fn runtime(&self) -> &Runtime;

    /// Returns when a peer last reported that it considers this node unhealthy. See
    /// [`crate::abi::TablesHeader::not_up_at`].
    fn not_up_at(&self) -> Ticks;

    /// Returns the node index that is stored at position `index` of the array that holds all Maglev tables, or
    /// [`NO_NODE`] if there is no such position.
    fn slot(&self, index: u32) -> u16;

    /// Returns the entry for the node with this index. If `index` is [`NO_NODE`], the caller ignores the result.
    fn node(&self, index: u16) -> NodeEntry;

    /// Adds the flow's owners to `summary`. The owners are the nodes that the Maglev tables list for the flow.
    ///
    /// The datapath overrides this method with one that does the same work in BPF global functions, because the
    /// verifier checks each global function only once.
    #[inline(always)]
    fn summarize(&self, service: &ServiceEntry, hash: u32, mut summary: OwnerSummary) -> OwnerSummary {
        for_each_owner(service, hash, |index| self.slot(index), |node, role| summary.add(node, &self.node(node), role));
        summary
    }
}

/// The type of a packet, as far as it affects which node the packet is sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PacketKind {
    /// A TCP segment that opens a connection.
    #[default]
    Syn,
    /// A TCP segment other than the SYN that opens a connection.
    Segment,
    /// A UDP datagram.
    Datagram,
    /// An ICMP error that quotes a packet of the flow.
    IcmpError,
}

/// The forwarding metadata that a packet carries from one node to another: why it was forwarded, and how far the search
/// for its flow has progressed. The receiver gets it as [`Packet::route`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Route {
    pub kind: PacketRoute,
    /// The progress of the search for a flow across nodes. These three bits are carried in the IP version field of a
    /// forwarded packet.
    pub state: u8,
}

impl Route {
    /// The route of a packet that is not part of a search for its flow. Such a packet comes directly from the client,
    /// or from the node through which it entered the cluster.
    pub const DIRECT: Self = Self { kind: PacketRoute::Forwarded, state: 0 };
    /// The route of a packet whose flow was not found on any node. The receiver must deliver the packet to a local pod,
    /// and never forwards it again.
    pub const ACCEPT: Self = Self { kind: PacketRoute::HandedOverNew, state: 0 };
    /// The route of a packet that is sent to a node that is suspected to have failed. The receiver delivers the packet
    /// if it has the flow, and drops it otherwise.
    pub const LAST_RESORT: Self = Self::search(4);

    /// Search state bit: the search for the flow is in its second sweep.
    pub const SECOND_SWEEP: u8 = 1;
    /// Search state bit: the flow may be on a node that the search does not visit. The details depend on the packet and
    /// on the sweep, and each meaning has its own accessor:
    ///
    /// | Packet | Route | Accessor |
    /// | --- | --- | --- |
    /// | TCP segment, ICMP error | both sweeps | `is_incomplete` |
    /// | SYN, UDP | first sweep | `requests_second_sweep` |
    /// | SYN, UDP | second sweep | `has_skipped_suspect` |
    /// | SYN, UDP | [`Self::ACCEPT`] | `is_incomplete` |
    pub const INCOMPLETE: u8 = 2;
    /// Search state bits: a node has returned the packet to its sender, because it lacks the Service's current tables
    /// or cannot reach the acceptor.
    ///
    /// The original sender then continues the search from that node's position in the search order. The value includes
    /// the "incomplete" bit, so that it differs from the state of [`Self::LAST_RESORT`].
    pub const RETURNED: u8 = 4 | Self::INCOMPLETE;

    /// Returns the route of a packet that is forwarded in search of the node that has its flow. `state` holds the
    /// search state bits.
    #[inline(always)]
    #[must_use]
    pub const fn search(state: u8) -> Self {
        Self { kind: PacketRoute::HandedOver, state }
    }

    /// Returns a non-zero number that uniquely identifies this route's kind and search state.
    #[inline(always)]
    #[must_use]
    pub const fn id(self) -> u8 {
        (self.kind as u8) << 3 | self.state
    }

    /// Returns the route to the next node of the first sweep. `is_marked` sets [`Self::INCOMPLETE`].
    #[inline(always)]
    const fn first_sweep(is_marked: bool) -> Self {
        Self::search(0).marked_if(is_marked)
    }

    /// Returns the route to the next node of the second sweep. `is_marked` sets [`Self::INCOMPLETE`].
    #[inline(always)]
    const fn second_sweep(is_marked: bool) -> Self {
        Self::search(Self::SECOND_SWEEP).marked_if(is_marked)
    }

    #[inline(always)]
    const fn marked_if(self, is_marked: bool) -> Self {
        Self { state: self.state | if is_marked { Self::INCOMPLETE } else { 0 }, ..self }
    }

    /// Returns whether the sender has ended the search, and has selected the receiver as the acceptor.
    #[inline(always)]
    fn must_accept(self) -> bool {
        self.kind == PacketRoute::HandedOverNew
    }

    #[inline(always)]
    const fn is_second_sweep(self) -> bool {
        self.has(Self::SECOND_SWEEP)
    }

    #[inline(always)]
    const fn is_returned(self) -> bool {
        self.has(Self::RETURNED)
    }

    /// Returns whether the search may have missed the flow, if it ends now.
    #[inline(always)]
    const fn is_incomplete(self) -> bool {
        self.has(Self::INCOMPLETE)
    }

    /// For a SYN or a UDP datagram: returns whether a node of the first sweep has asked for the second sweep.
    #[inline(always)]
    const fn requests_second_sweep(self) -> bool {
        !self.is_second_sweep() && self.has(Self::INCOMPLETE)
    }

    /// For a SYN or a UDP datagram: returns whether the second sweep has skipped a Suspect owner that may have the
    /// client's binding.
    #[inline(always)]
    const fn has_skipped_suspect(self) -> bool {
        self.has(Self::SECOND_SWEEP | Self::INCOMPLETE)
    }

    #[inline(always)]
    const fn has(self, bits: u8) -> bool {
        self.state & bits == bits
    }
}

/// The properties of a packet that determine which node it is sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Packet {
    pub kind: PacketKind,
    /// The hash of the packet's flow, from [`crate::hash::hash_flow`].
    pub hash: u32,
    pub route: Route,
    /// Index of the node that forwarded the packet after a flow miss, or [`NO_NODE`] for [`Route::DIRECT`].
    pub sender: u16,
}

/// The result of [`select_node`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Selection {
    /// Look up the flow on this node.
    Local,
    Forward {
        node: u16,
        route: Route,
    },
    /// Reply with a TCP reset or an ICMP error.
    Reject,
    Drop(Outcome),
}

/// Selects the backend node for a packet from a client.
///
/// Each Maglev table lists a primary node and several fallback nodes for the packet's flow. The order of preference is:
///
/// 1. the first Up node that the newest table lists or, if there is none, the first Stale node;
/// 2. an Up or Stale node that an earlier table lists, unless the packet is a SYN;
/// 3. a listed node that is Suspect or Down, so that a node that is wrongly suspected still receives its traffic.
///
/// Shortly after a table change, the preferred node may not have the new table yet, and may not have noticed that. It
/// would then reset the connections of a Suspect node that only the new table lists. During that time, this node starts
/// the search for such a TCP segment itself, which marks the segment as incomplete.
#[inline(always)]
pub fn select_node(maps: &impl Maps, service: &ServiceEntry, packet: &Packet, now: Ticks) -> Selection {
    let primary = service.newest.primary(packet.hash, |index| maps.slot(index));
    let v6 = !service.key.addr.is_v4();
    if primary != NO_NODE && Reachability::for_family(maps.node(primary).flags, v6) == Reachability::Up {
        return send_to(maps, primary, Route::DIRECT);
    }
    let OwnerSummary { newest, earlier, has_suspect, .. } =
        maps.summarize(service, packet.hash, OwnerSummary::new(0, NO_NODE, true, v6));
    let is_syn = packet.kind == PacketKind::Syn;
    let is_segment = packet.kind == PacketKind::Segment;
    // A pod that is no longer ready keeps its connections, and only earlier tables list its node.
    let prefers_earlier = !is_syn && !newest.state.answers() && earlier.state < newest.state;
    let choice = if prefers_earlier { earlier } else { newest };
    if choice.node == NO_NODE {
        let may_have_flow = !is_syn && service.earlier_len != 0;
        if may_have_flow || service.flags & SERVICE_NO_ENDPOINTS == 0 {
            return Selection::Drop(Outcome::DropNodeUnreachable);
        }
        // This node may not know of a new endpoint yet. The flow miss resets a connection only if it is sure.
        return if is_segment { Selection::Local } else { Selection::Reject };
    }
    if is_segment && !choice.state.answers() {
        return send_to(maps, choice.node, Route::LAST_RESORT);
    }
    if is_segment && has_suspect && elapsed(now, service.table_added) < search::CATCH_UP_TIME {
        return Selection::Local;
    }
    send_to(maps, choice.node, Route::DIRECT)
}

#[inline(always)]
fn send_to(maps: &impl Maps, node: u16, route: Route) -> Selection {
    if maps.node(node).flags & NODE_SELF != 0 { Selection::Local } else { Selection::Forward { node, route } }
}

#[cfg(test)]
mod tests;
