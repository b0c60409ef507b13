//! The search for a flow after a flow miss.
//!
//! The first sweep visits the flow's primaries, and the second sweep all of its owners. A sweep starts at the lowest
//! rank, and each node forwards the packet to the next higher rank, skipping itself, the sender and nodes that do not
//! answer. Ranks are the same on all nodes. The search therefore ends even if their tables differ, and it visits every
//! owner that they all list.
//!
//! A node marks the packet as incomplete if an owner is Suspect, or if its own tables or node states may be outdated.
//! If they are likely to be, it returns the packet to the sender, which continues the search with its own tables.
//!
//! | Packet | Sweeps | At the end |
//! | --- | --- | --- |
//! | SYN without session affinity | none | Accepted here, or by the acceptor if this node has no endpoint. |
//! | UDP, SYN with session affinity | first; second if incomplete | Accepted by the acceptor. |
//! | TCP segment | both | Accepted by the acceptor, whose pod resets the connection. |
//! | TCP segment, incomplete | both | Sent to a Suspect owner as a last resort, or dropped. |
//! | ICMP error | both | Dropped. |
//!
//! A UDP flow or a session affinity *binds* a client to a pod. A binding is *provisional* if a Suspect owner may already
//! have one, and otherwise *firm*. The original binding wins, because a search looks for bindings in this order:
//!
//! 1. a firm binding on a primary, in the first sweep;
//! 2. any binding on another node than the newest primary, in the second sweep;
//! 3. a provisional binding on the newest primary, where the search ends.
//!
//! A provisional binding becomes firm when a search reaches it without skipping a Suspect owner.

use core::ops::ControlFlow;

use super::{Maps, OwnerSummary, Packet, PacketKind, Route};
use crate::abi::{
    AGENT_TIMEOUT, AffinityEntry, DISPLACED_ON_SUSPECT, DISPLACED_ON_UNSYNCED, FlowEntry, NO_NODE, Outcome,
    POLICY_COPYING, POLICY_OUTDATED, PacketRoute, Runtime, SERVICE_EGRESS, SERVICE_NO_ENDPOINTS, ServiceEntry,
    TABLES_SETTLE_MS, Ticks, elapsed, ticks_of_ms,
};
use crate::conntrack::{self, Segment, Table};
use crate::liveness::agent_silence;

/// Maximum age of the agent's last heartbeat. If the heartbeat is older, the datapath assumes that its Maglev tables
/// may be outdated. An idle agent renews the heartbeat every second.
const MAX_AGENT_SILENCE: Ticks = ticks_of_ms(1_500);
/// How long a node may have outdated Maglev tables after it has lost contact with its peers.
pub(super) const CATCH_UP_TIME: Ticks = ticks_of_ms(8_000);
/// How long it takes until this node learns of flows that were redirected to other nodes while it was unreachable.
/// Those nodes must first count and report the flows.
const DISPLACED_REPORT_TIME: Ticks = ticks_of_ms(20_000);

/// The local state that may assign a client to a pod on this node, even though no confirmed flow entry matches the
/// packet. This is either an unconfirmed flow entry or a session affinity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Bindings {
    /// Whether this node has an unconfirmed entry for the flow. If another node also has an entry, that entry takes
    /// precedence. See [`is_tentative`].
    pub is_tentative: bool,
    pub affinity: Affinity,
}

/// Whether session affinity binds the client to a ready pod on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Affinity {
    #[default]
    None,
    /// This node created the affinity at a time when it could not rule out that another node already had one for the
    /// client. If another node does, that node's affinity takes precedence.
    Provisional,
    Firm,
}

impl Affinity {
    /// Classifies a client's session affinity entry as provisional or firm. Returns the `None` variant if there is no
    /// valid entry.
    #[inline(always)]
    #[must_use]
    pub const fn of(entry: Option<AffinityEntry>) -> Self {
        match entry {
            None => Self::None,
            Some(AffinityEntry { is_provisional: 0, .. }) => Self::Firm,
            Some(_) => Self::Provisional,
        }
    }
}

/// The result of [`on_flow_miss`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MissAction {
    /// Deliver the packet to a local pod, selected by the unconfirmed flow entry, session affinity or the flow hash.
    Accept {
        /// Whether a Suspect node may already have the flow or the client's session affinity.
        ///
        /// If so, a new UDP flow entry or affinity entry is marked as provisional, which lets the other node's entry
        /// take precedence. The mark is cleared when a later packet is accepted without this flag.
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

/// Returns whether the local flow entry `entry` is unconfirmed, so that other nodes must still be searched for the
/// packet's flow. An entry is unconfirmed in two cases:
///
/// - It belongs to a UDP flow that this node accepted while another node, which might have had the flow, was
///   unresponsive.
/// - It belongs to a half-open TCP connection, `segment` does not acknowledge the pod's reply, and another node may
///   have the real connection. The SYN may have been spoofed or retransmitted to a second node, or pods on two nodes
///   may have chosen the same source port. This case does not apply during an upgrade, because the reply may not have
///   been recorded then.
#[inline(always)]
#[must_use]
pub fn is_tentative(
    runtime: &Runtime,
    service: &ServiceEntry,
    entry: &FlowEntry,
    table: Table,
    segment: Segment,
) -> bool {
    let may_be_elsewhere = match table {
        Table::HalfOpen => service.earlier_len != 0 || service.newest.rows > 1 || service.pod_nodes[1] != 0,
        Table::Flows => service.pod_nodes[1] != 0,
    };
    entry.state.is_provisional()
        || (may_be_elsewhere && conntrack::lacks_answer(entry, segment) && runtime.policy & POLICY_COPYING == 0)
}

/// Decides what to do with a packet whose flow is not in this node's flow table, or whose local entry may be overridden
/// by another node's entry.
#[inline(always)]
pub fn on_flow_miss(
    maps: &impl Maps,
    service: &ServiceEntry,
    packet: &Packet,
    bindings: Bindings,
    now: Ticks,
) -> MissAction {
    match find_owners(maps, service, packet, bindings, now) {
        ControlFlow::Break(action) => action,
        ControlFlow::Continue(owners) => search_owners(maps, service, packet, bindings, owners, now),
    }
}

/// The first step of [`on_flow_miss`]: summarizes the flow's owners, unless the action does not depend on them.
#[inline(always)]
pub fn find_owners(
    maps: &impl Maps,
    service: &ServiceEntry,
    packet: &Packet,
    bindings: Bindings,
    now: Ticks,
) -> ControlFlow<MissAction, OwnerSummary> {
    let Packet { kind, route, sender, hash } = *packet;
    let has_endpoints = service.local_endpoints.rows != 0;
    if route == Route::LAST_RESORT {
        return ControlFlow::Break(MissAction::Drop(Outcome::DropSearchIncomplete));
    }
    if (is_plain_syn(service, kind) && has_endpoints)
        || (kind == PacketKind::Syn && bindings.affinity == Affinity::Firm)
    {
        return ControlFlow::Break(MissAction::Accept { is_provisional: false });
    }
    if is_outdated(maps.runtime(), now)
        && !bindings.is_tentative
        && bindings.affinity == Affinity::None
        && sender != NO_NODE
        && let Some(route) = on_unknown_service(route)
    {
        return ControlFlow::Break(MissAction::Forward { node: sender, route });
    }
    let own_node = maps.runtime().own_node as u16;
    let position = match route.kind {
        PacketRoute::HandedOver => maps.node(if route.has(Route::RETURNED) { sender } else { own_node }).rank,
        _ => 0,
    };
    let empty = OwnerSummary::new(position, sender, has_endpoints, !service.key.addr.is_v4());
    ControlFlow::Continue(maps.summarize(service, hash, empty))
}

/// The second step of [`on_flow_miss`]: continues or ends the search among the flow's `owners`.
#[inline(always)]
pub fn search_owners(
    maps: &impl Maps,
    service: &ServiceEntry,
    packet: &Packet,
    bindings: Bindings,
    mut owners: OwnerSummary,
    now: Ticks,
) -> MissAction {
    let Packet { kind, route, sender, .. } = *packet;
    let may_be_new = kind == PacketKind::Syn || kind == PacketKind::Datagram;
    // A response belongs to the pod that opened the flow, wherever its sender's affinity is.
    let may_be_response = kind == PacketKind::Datagram && service.flags & SERVICE_EGRESS != 0;
    let has_firm_affinity = bindings.affinity == Affinity::Firm && !may_be_response;
    // A flow that began before the client's affinity may be on another primary. Only the newest primary can afford to
    // search for it, because the search ends there.
    if has_firm_affinity && may_be_new && !(owners.is_newest_primary && owners.next_primary.node != NO_NODE) {
        return MissAction::Accept { is_provisional: false };
    }
    let was_disturbed = since_disturbed(maps, now) < DISPLACED_REPORT_TIME;
    let is_unsettled = is_unsettled(maps, service, kind, now);
    let is_displaced_to_suspect = was_disturbed || is_unsettled || service.displaced_flows & DISPLACED_ON_SUSPECT != 0;
    // For a packet that may be new, the mark requests the second sweep. From then on, it means that a node on the way
    // has skipped a Suspect owner that may have the binding.
    let may_be_on_suspect = may_be_new
        && (owners.has_suspect_primary
            || (owners.has_suspect && is_displaced_to_suspect)
            || route.has(Route::SECOND_SWEEP | Route::INCOMPLETE));
    let is_provisional = may_be_on_suspect || (may_be_new && route.has(Route::INCOMPLETE));
    let has_provisional_binding =
        may_be_new && !owners.is_newest_primary && (bindings.is_tentative || bindings.affinity != Affinity::None);
    if has_provisional_binding && (route.has(Route::SECOND_SWEEP) || owners.next_primary.node == NO_NODE) {
        return MissAction::Accept { is_provisional };
    }
    let must_accept = route.kind == PacketRoute::HandedOverNew;
    let mut is_incomplete = is_unsettled;
    if !must_accept && !is_plain_syn(service, kind) {
        let may_be_displaced = service.displaced_flows != 0 || was_disturbed || has_provisional_binding;
        is_incomplete |= route.has(Route::INCOMPLETE)
            || if may_be_new { owners.has_suspect_primary || may_be_displaced } else { owners.has_suspect };
        if may_be_new && route == Route::search(Route::INCOMPLETE) {
            // The sender may have a provisional binding, which only the second sweep finds.
            owners.lowest_owner.add(sender, maps.node(sender).rank);
        }
        if let Some((node, sweep)) = next_hop(&owners, packet, !may_be_new || is_incomplete) {
            let is_marked = if may_be_new && sweep != 0 { may_be_on_suspect } else { is_incomplete };
            return MissAction::Forward { node, route: Route::search(sweep).marked_if(is_marked) };
        }
    }

    if kind == PacketKind::IcmpError {
        return MissAction::Drop(Outcome::DropIcmp);
    }
    if kind == PacketKind::Segment && is_incomplete {
        return if must_accept { MissAction::Drop(Outcome::DropSearchIncomplete) } else { last_resort(&owners) };
    }
    let (acceptor, own_node) = (owners.newest, maps.runtime().own_node as u16);
    // A new flow can start on any endpoint, so it prefers a local one to a node that does not answer.
    let is_accepted_here = must_accept || acceptor.node == own_node || (may_be_new && !acceptor.state.answers());
    if bindings.is_tentative || (service.local_endpoints.rows != 0 && is_accepted_here) {
        MissAction::Accept { is_provisional }
    } else if must_accept {
        // The sender's tables list an endpoint here, so this node's view does not justify a rejection.
        MissAction::Drop(Outcome::DropNoBackend)
    } else if acceptor.state.answers() || (may_be_new && acceptor.node != NO_NODE) {
        MissAction::Forward { node: acceptor.node, route: Route::ACCEPT.marked_if(may_be_on_suspect) }
    } else if kind == PacketKind::Datagram && owners.has_suspect {
        last_resort(&owners)
    } else if service.flags & SERVICE_NO_ENDPOINTS != 0 {
        MissAction::Reject
    } else {
        MissAction::Drop(Outcome::DropNoBackend)
    }
}

/// Returns whether the packet opens a connection that no session affinity can bind to another node.
#[inline(always)]
fn is_plain_syn(service: &ServiceEntry, kind: PacketKind) -> bool {
    kind == PacketKind::Syn && service.affinity_timeout == 0
}

/// Handles a forwarded packet for a Service that this node does not know. Returns the route with which to send the
/// packet back to its sender, or `None` to drop the packet.
///
/// A node does not learn of new Services while its agent is not running. Returning the packet lets the search for its
/// flow continue on other nodes.
#[inline(always)]
#[must_use]
pub fn on_unknown_service(route: Route) -> Option<Route> {
    let is_searching = route.kind == PacketRoute::HandedOver && route != Route::LAST_RESORT;
    (is_searching && !route.has(Route::RETURNED)).then_some(Route::search(route.state | Route::RETURNED))
}

/// Returns the next node to search for the flow, and the state bit that selects the search's first or second pass.
/// Returns `None` if the search ends on this node.
#[inline(always)]
fn next_hop(owners: &OwnerSummary, packet: &Packet, needs_second_sweep: bool) -> Option<(u16, u8)> {
    let (node, sweep) = if packet.route.has(Route::SECOND_SWEEP) {
        (owners.next_owner.node, Route::SECOND_SWEEP)
    } else if owners.next_primary.node != NO_NODE {
        (owners.next_primary.node, 0)
    } else if packet.kind == PacketKind::Segment && packet.route.kind == PacketRoute::Forwarded {
        // A connection that is not on a primary is most likely on the first fallback.
        (owners.first_listed, 0)
    } else if needs_second_sweep {
        (owners.lowest_owner.node, Route::SECOND_SWEEP)
    } else {
        (NO_NODE, 0)
    };
    (node != NO_NODE).then_some((node, sweep))
}

#[inline(always)]
fn last_resort(owners: &OwnerSummary) -> MissAction {
    match owners.suspect {
        NO_NODE => MissAction::Drop(Outcome::DropSearchIncomplete),
        node => MissAction::Forward { node, route: Route::LAST_RESORT },
    }
}

/// Returns whether this node's flow table, Maglev tables or node states may be outdated. If so, an unsuccessful search
/// does not prove that the flow does not exist.
#[inline(always)]
fn is_unsettled(maps: &impl Maps, service: &ServiceEntry, kind: PacketKind, now: Ticks) -> bool {
    agent_silence(maps.runtime(), now) > MAX_AGENT_SILENCE
        || maps.runtime().policy & POLICY_COPYING != 0
        || service.displaced_flows & DISPLACED_ON_UNSYNCED != 0
        || since_disturbed(maps, now) < CATCH_UP_TIME
        || (kind == PacketKind::Segment && elapsed(now, service.table_added) < ticks_of_ms(TABLES_SETTLE_MS))
}

/// Returns whether this node's tables may list pods that no longer exist, so that a search must not end here.
#[inline(always)]
fn is_outdated(runtime: &Runtime, now: Ticks) -> bool {
    runtime.policy & POLICY_OUTDATED != 0 || agent_silence(runtime, now) > AGENT_TIMEOUT
}

/// Returns the time since this node last lost contact with its peers, as detected by either its agent or a peer.
#[inline(always)]
fn since_disturbed(maps: &impl Maps, now: Ticks) -> Ticks {
    elapsed(now, maps.runtime().disturbed_at).min(elapsed(now, maps.not_up_at()))
}
