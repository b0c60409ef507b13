//! Steering: the decisions that take a packet to the node that has its flow.
//!
//! The BPF programs gather the inputs and carry out the decision. The simulator calls the same functions.

use crate::abi::{
    NO_NODE, NODE_ALIVE, NODE_PRESENT, NODE_SELF, NodeEntry, Outcome, POLICY_COPYING, PacketRoute, Runtime,
    SERVICE_NO_ENDPOINTS, ServiceEntry, TABLES_SETTLE_MS, Ticks, elapsed, ticks_of_ms,
};
use crate::handover::{self, NextHops};

/// Read access to one node's maps, as seen from the interface on which a packet arrived.
pub trait Maps {
    fn runtime(&self) -> &Runtime;

    /// Returns the slot at `index` of the Maglev tables' arena, or [`NO_NODE`] if there is no such slot.
    fn slot(&self, index: u32) -> u16;

    /// Returns a node's entry. The result for [`NO_NODE`] is ignored.
    fn node(&self, index: u16) -> NodeEntry;

    /// Returns the nodes that a packet can be forwarded to. The datapath overrides this with a BPF global function.
    #[inline(always)]
    fn next_hops(&self, service: &ServiceEntry, packet: &Packet) -> NextHops {
        next_hops(self, service, packet)
    }
}

/// The kinds of packets that are steered differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketKind {
    /// A TCP segment that opens a connection.
    Syn,
    /// Any other TCP segment.
    Segment,
    /// A UDP datagram.
    Datagram,
    /// An ICMP error that quotes a packet of the flow.
    IcmpError,
}

/// How a packet travels from one node to another. The receiver gets it as [`Packet::route`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    pub kind: PacketRoute,
    /// The three bits that a handover carries in the IP version field.
    pub state: u8,
}

impl Route {
    /// The packet is as the client sent it. It comes from the client or from the entry node.
    pub const DIRECT: Self = Self { kind: PacketRoute::Forwarded, state: 0 };
}

/// The properties of a packet that steering depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packet {
    pub kind: PacketKind,
    /// The result of [`crate::hash::hash_flow`].
    pub hash: u32,
    pub route: Route,
    /// Index of the node that handed the packet over, or [`NO_NODE`] for [`Route::DIRECT`].
    pub sender: u16,
}

/// The state that a node has for a packet despite a flow miss.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Bindings {
    /// The node has an entry for the flow, but another owner's entry takes precedence.
    pub is_tentative: bool,
    /// Session affinity binds the client to a ready pod on this node.
    pub has_affinity: bool,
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

/// The result of [`on_flow_miss`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MissAction {
    /// Deliver the packet to a local pod: that of the tentative binding, of the affinity, or of the flow hash.
    Accept {
        /// The binding is tentative, and no affinity is recorded.
        is_provisional: bool,
    },
    Forward {
        node: u16,
        route: Route,
    },
    /// Reply with a TCP reset or an ICMP error.
    Reject,
    Drop(Outcome),
}

/// Returns 1 if the flags describe a node that is present and alive, otherwise 0. The local node always counts as
/// alive. This function is branchless.
#[inline(always)]
#[must_use]
pub fn is_alive(flags: u16) -> u64 {
    const { assert!(NODE_PRESENT == 1 && NODE_ALIVE == 2 && NODE_SELF == 4) };
    let flags = u64::from(flags);
    flags & (flags >> 1 | flags >> 2) & 1
}

/// Returns the nodes that a packet can be forwarded to, according to the current and previous Maglev tables.
#[inline(always)]
pub fn next_hops(maps: &(impl Maps + ?Sized), service: &ServiceEntry, packet: &Packet) -> NextHops {
    let is_alive = |node| is_alive(maps.node(node).flags) & u64::from(node != NO_NODE);
    let owners = handover::owners(service, packet.hash, |index| maps.slot(index), is_alive);
    NextHops::of(&owners, maps.runtime().own_node as u16, packet.sender, u32::from(packet.route.state))
}

/// Selects the node for a packet from a client.
#[inline(always)]
pub fn select_node(maps: &impl Maps, service: &ServiceEntry, packet: &Packet) -> Selection {
    let mut node = handover::owner(service.newest, packet.hash, |index| maps.slot(index));
    if node == NO_NODE || is_alive(maps.node(node).flags) == 0 {
        // Until the agent has written a new table, use the newest owner that is alive. If the table is empty because no
        // endpoint accepts new flows, terminating pods still have theirs.
        node = maps.next_hops(service, packet).newest;
    }
    if node == NO_NODE {
        // A pod that is no longer ready keeps its connections, and its node may return before they time out.
        let may_have_owner = service.earlier_len != 0 && packet.kind == PacketKind::Segment;
        if service.flags & SERVICE_NO_ENDPOINTS != 0 && !may_have_owner {
            Selection::Reject
        } else {
            Selection::Drop(Outcome::DropNodeUnreachable)
        }
    } else if maps.node(node).flags & NODE_SELF != 0 {
        Selection::Local
    } else {
        Selection::Forward { node, route: Route::DIRECT }
    }
}

/// Decides what to do with a packet whose flow is not in this node's flow table.
#[inline(always)]
pub fn on_flow_miss(
    maps: &impl Maps,
    service: &ServiceEntry,
    packet: &Packet,
    bindings: Bindings,
    now: Ticks,
) -> MissAction {
    const ACCEPT: MissAction = MissAction::Accept { is_provisional: false };
    let forward = |node, kind| MissAction::Forward { node, route: Route { kind, state: packet.route.state + 1 } };
    let has_endpoints = service.local_endpoints.rows != 0;
    let (is_syn, is_segment) = (packet.kind == PacketKind::Syn, packet.kind == PacketKind::Segment);
    let must_accept = packet.route.kind == PacketRoute::HandedOverNew;
    // With session affinity, another owner may know this client's pod.
    let asks_owners = !is_syn || (service.affinity_timeout != 0 && !bindings.has_affinity);
    let mut other_owner = NO_NODE;
    if !must_accept && (asks_owners || !has_endpoints) {
        let hops = maps.next_hops(service, packet);
        other_owner = if is_segment { NO_NODE } else { hops.newest_other };
        let may_be_new = is_syn || packet.kind == PacketKind::Datagram;
        if asks_owners {
            let is_first = packet.route.kind != PacketRoute::HandedOver;
            if may_be_new && !has_endpoints && is_first && other_owner != NO_NODE {
                // This node could not accept the flow if the packet came back, so the next node must accept it.
                return forward(other_owner, PacketRoute::HandedOverNew);
            }
            if hops.next != NO_NODE {
                // During an upgrade, the flow may not have been copied yet. The last owner would reset the connection.
                return if is_segment && maps.runtime().policy & POLICY_COPYING != 0 {
                    MissAction::Drop(Outcome::DropTablesChanging)
                } else {
                    forward(hops.next, PacketRoute::HandedOver)
                };
            }
            if is_segment && elapsed(now, service.tables_changed) < ticks_of_ms(TABLES_SETTLE_MS) {
                return MissAction::Drop(Outcome::DropTablesChanging);
            }
            if may_be_new && u32::from(hops.newest) != maps.runtime().own_node && hops.newest != NO_NODE {
                return forward(hops.newest, PacketRoute::HandedOverNew);
            }
        }
    }
    if packet.kind == PacketKind::IcmpError {
        MissAction::Drop(Outcome::DropIcmp)
    } else if has_endpoints || bindings.has_affinity || bindings.is_tentative {
        ACCEPT
    } else if other_owner != NO_NODE {
        forward(other_owner, PacketRoute::HandedOverNew)
    } else if service.flags & SERVICE_NO_ENDPOINTS != 0 && packet.sender == NO_NODE {
        MissAction::Reject
    } else {
        MissAction::Drop(Outcome::DropNoBackend)
    }
}
