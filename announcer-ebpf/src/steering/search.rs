//! The search for a flow after a flow miss. The [parent module](super) has the terms and a worked example.
//!
//! A sweep starts at the lowest rank, and each node forwards the packet to the next higher rank, skipping itself, the
//! sender and nodes that do not answer. Ranks are the same on all nodes. The search therefore ends even if their tables
//! differ, and it visits every owner that they all list.
//!
//! A node marks the packet as incomplete if an owner is Suspect, or if its own tables or node states may be outdated.
//! If they are likely to be, it returns the packet to the sender, which continues the search with its own tables. So does
//! a node that cannot reach the acceptor of a new flow.
//!
//! | Packet | Function | Sweeps | At the end |
//! | --- | --- | --- | --- |
//! | SYN without session affinity | [`find_owners`] | none | Accepted here, if this node has an endpoint. |
//! | SYN without session affinity or a local endpoint | `for_binding` | none | Accepted by the acceptor. |
//! | UDP, SYN with session affinity | `for_binding` | first; second on request | Accepted by the acceptor. |
//! | TCP segment | `for_connection` | both | Accepted by the acceptor, whose pod resets the connection. |
//! | TCP segment, incomplete | `for_connection` | both | Sent to a Suspect owner as a last resort, or dropped. |
//! | ICMP error | [`search_owners`] | both | Dropped. |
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
    AGENT_TIMEOUT, AffinityEntry, DISPLACED_ON_SUSPECT, DISPLACED_ON_UNSYNCED, FlowEntry, MAX_AGENT_SILENCE, NO_NODE,
    Outcome, POLICY_COPYING, POLICY_OUTDATED, PacketRoute, Runtime, SERVICE_EGRESS, SERVICE_NO_ENDPOINTS, ServiceEntry,
    TABLES_SETTLE_MS, Ticks, elapsed, ticks_of_ms,
};
use crate::conntrack::{self, Segment, Table};
use crate::liveness::agent_silence;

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

impl Bindings {
    #[inline(always)]
    fn any(self) -> bool {
        self.is_tentative || self.affinity != Affinity::None
    }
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
///
/// The wide tag keeps the enum from fitting in one register. LLVM would otherwise assemble that register from all fields,
/// including the uninitialized ones of other variants, and the verifier rejects reading those.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u64)]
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
    // A table with one row lists one node. A second entry in `pod_nodes` means that pods on several nodes open flows.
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
        ControlFlow::Continue(owners) => search_owners(maps, service, packet, bindings, &owners, now),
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
    if route == Route::LAST_RESORT {
        return ControlFlow::Break(MissAction::Drop(Outcome::DropSearchIncomplete));
    }
    if is_plain_syn(service, kind) && has_endpoints(service) {
        return ControlFlow::Break(MissAction::Accept { is_provisional: false });
    }
    if kind == PacketKind::Syn && bindings.affinity == Affinity::Firm {
        return ControlFlow::Break(MissAction::Accept { is_provisional: false });
    }
    // An outdated node without a binding leaves the search to the sender, as if it did not know the Service.
    if is_outdated(maps.runtime(), now)
        && !bindings.any()
        && sender != NO_NODE
        && let Some(route) = return_route(route)
    {
        return ControlFlow::Break(MissAction::Forward { node: sender, route });
    }
    let own_node = maps.runtime().own_node as u16;
    let position = match route.kind {
        // The sweep continues after the node that has had its turn: the one that returned the packet, or this one.
        PacketRoute::HandedOver => maps.node(if route.is_returned() { sender } else { own_node }).rank,
        _ => 0,
    };
    let empty = OwnerSummary::new(position, sender, has_endpoints(service), !service.key.addr.is_v4());
    ControlFlow::Continue(maps.summarize(service, hash, empty))
}

/// The second step of [`on_flow_miss`]: continues or ends the search among the flow's `owners`.
#[inline(always)]
pub fn search_owners(
    maps: &impl Maps,
    service: &ServiceEntry,
    packet: &Packet,
    bindings: Bindings,
    owners: &OwnerSummary,
    now: Ticks,
) -> MissAction {
    let Packet { kind, route, sender, .. } = *packet;
    let search = Search { maps, service, kind, route, sender, bindings, owners, now };
    match kind {
        PacketKind::Syn | PacketKind::Datagram => search.for_binding(),
        PacketKind::Segment => search.for_connection(),
        // An ICMP error never creates a flow.
        PacketKind::IcmpError => match search.next_hop_to_flow() {
            Hop { node, route } if node != NO_NODE && !search.route.must_accept() => {
                MissAction::Forward { node, route }
            }
            _ => MissAction::Drop(Outcome::DropIcmp),
        },
    }
}

/// What this node knows about a packet and its flow when it takes its turn in the search.
struct Search<'a, M> {
    maps: &'a M,
    service: &'a ServiceEntry,
    kind: PacketKind,
    /// The route by which the packet arrived.
    route: Route,
    sender: u16,
    bindings: Bindings,
    owners: &'a OwnerSummary,
    now: Ticks,
}

/// The next node to search, and the route by which the packet is sent there.
///
/// `node` is [`NO_NODE`] if the search ends on this node. An `Option` would have an uninitialized payload, which LLVM
/// may shift, and the verifier rejects that.
struct Hop {
    node: u16,
    route: Route,
}

impl<M: Maps> Search<'_, M> {
    /// Decides for a TCP segment other than a SYN. A pod that does not know the connection resets it, so the segment is
    /// accepted only after a complete search.
    #[inline(always)]
    fn for_connection(&self) -> MissAction {
        if self.route.must_accept() {
            if self.is_unsettled() {
                return MissAction::Drop(Outcome::DropSearchIncomplete);
            }
            return self.accept_handover(false);
        }
        let Hop { node, route } = self.next_hop_to_flow();
        if node != NO_NODE {
            return MissAction::Forward { node, route };
        }
        if route.is_incomplete() {
            return self.last_resort();
        }
        if self.bindings.is_tentative || self.is_acceptor() {
            return MissAction::Accept { is_provisional: false };
        }
        let acceptor = self.owners.newest;
        if acceptor.state.answers() {
            return MissAction::Forward { node: acceptor.node, route: Route::ACCEPT };
        }
        self.without_acceptor()
    }

    /// Returns the next hop of a packet that can only belong to an existing flow: a TCP segment or an ICMP error. Such
    /// a packet takes both sweeps, and stays incomplete once a node has marked it.
    #[inline(always)]
    fn next_hop_to_flow(&self) -> Hop {
        let Self { owners, route, .. } = *self;
        let is_incomplete = route.is_incomplete() || owners.has_suspect || self.is_unsettled();
        if route.is_second_sweep() {
            return Hop { node: owners.next_owner.node, route: Route::second_sweep(is_incomplete) };
        }
        if owners.next_primary.node != NO_NODE {
            return Hop { node: owners.next_primary.node, route: Route::first_sweep(is_incomplete) };
        }
        if self.kind == PacketKind::Segment && route.kind == PacketRoute::Forwarded {
            // The search begins here, with no primary to visit. The connection is most likely on the first fallback.
            return Hop { node: owners.first_listed, route: Route::first_sweep(is_incomplete) };
        }
        Hop { node: owners.lowest_owner.node, route: Route::second_sweep(is_incomplete) }
    }

    /// Decides for a SYN or a UDP datagram. The packet may begin a new flow, so it does not wait for a Suspect owner.
    /// It is accepted provisionally instead.
    #[inline(always)]
    fn for_binding(&self) -> MissAction {
        let Self { owners, route, .. } = *self;
        if self.firm_affinity_wins() {
            return MissAction::Accept { is_provisional: false };
        }
        let may_be_on_suspect = route.has_skipped_suspect() || self.skips_suspect();
        let is_provisional = may_be_on_suspect || route.is_incomplete();
        let is_past_primaries = route.is_second_sweep() || owners.next_primary.node == NO_NODE;
        if is_past_primaries && self.has_secondary_binding() {
            return MissAction::Accept { is_provisional };
        }
        if route.must_accept() {
            return self.accept_handover(is_provisional);
        }
        if !is_plain_syn(self.service, self.kind) {
            let Hop { node, route } = self.next_hop_to_binding(may_be_on_suspect);
            if node != NO_NODE {
                return MissAction::Forward { node, route };
            }
        }

        if self.bindings.is_tentative || self.is_acceptor() {
            return MissAction::Accept { is_provisional };
        }
        let acceptor = owners.newest;
        // A new flow can start on any endpoint, so it prefers a local one to a node that does not answer.
        if has_endpoints(self.service) && !acceptor.state.answers() {
            return MissAction::Accept { is_provisional };
        }
        if acceptor.node != NO_NODE {
            return self.hand_over_binding(may_be_on_suspect);
        }
        if self.kind == PacketKind::Datagram && owners.has_suspect {
            return self.last_resort();
        }
        self.without_acceptor()
    }

    /// Ends the search for a binding by sending the packet to the acceptor, which is another node.
    #[inline(always)]
    fn hand_over_binding(&self, may_be_on_suspect: bool) -> MissAction {
        let acceptor = self.owners.newest;
        // A split may separate only this node from the acceptor, so the sender ends the search instead.
        if !acceptor.state.answers()
            && self.sender != NO_NODE
            && let Some(route) = return_route(self.route)
        {
            return MissAction::Forward { node: self.sender, route };
        }
        MissAction::Forward { node: acceptor.node, route: Route::ACCEPT.marked_if(may_be_on_suspect) }
    }

    /// Returns the next hop of a SYN or a UDP datagram. Every new flow pays for this search, so it takes the second
    /// sweep only if a node on the way requests it.
    #[inline(always)]
    fn next_hop_to_binding(&self, may_be_on_suspect: bool) -> Hop {
        let Self { owners, route, sender, .. } = *self;
        if route.is_second_sweep() {
            return Hop { node: owners.next_owner.node, route: Route::second_sweep(may_be_on_suspect) };
        }
        let needs_second_sweep = route.requests_second_sweep() || self.needs_second_sweep();
        if owners.next_primary.node != NO_NODE {
            return Hop { node: owners.next_primary.node, route: Route::first_sweep(needs_second_sweep) };
        }
        if !needs_second_sweep {
            return Hop { node: NO_NODE, route };
        }
        let mut first = owners.lowest_owner;
        if route.requests_second_sweep() && !route.is_returned() {
            // The sender may have a provisional binding, which only the second sweep finds.
            first.add(sender, self.maps.node(sender).rank);
        }
        Hop { node: first.node, route: Route::second_sweep(may_be_on_suspect) }
    }

    /// Returns whether a firm session affinity on this node ends the search.
    #[inline(always)]
    fn firm_affinity_wins(&self) -> bool {
        // A response belongs to the pod that opened the flow, wherever its sender's affinity is.
        if self.kind == PacketKind::Datagram && self.service.flags & SERVICE_EGRESS != 0 {
            return false;
        }
        // A flow that began before the client's affinity may be on another primary. Only the newest primary can afford
        // to search for it, because the search ends there.
        if self.owners.is_newest_primary && self.owners.next_primary.node != NO_NODE {
            return false;
        }
        self.bindings.affinity == Affinity::Firm
    }

    /// Returns whether this node has a binding, and is not the newest primary. A search does not return to such a node
    /// at its end, so the binding must take the packet as soon as the primaries have had their turn.
    #[inline(always)]
    fn has_secondary_binding(&self) -> bool {
        self.bindings.any() && !self.owners.is_newest_primary
    }

    /// Returns whether this node has a reason to look for a binding beyond the firm ones on the primaries.
    #[inline(always)]
    fn needs_second_sweep(&self) -> bool {
        self.owners.has_suspect_primary
            || self.service.displaced_flows != 0
            || self.has_secondary_binding()
            || self.may_lack_reports()
    }

    /// Returns whether this node skips a Suspect owner that may have the client's binding.
    #[inline(always)]
    fn skips_suspect(&self) -> bool {
        if self.owners.has_suspect_primary {
            return true;
        }
        if !self.owners.has_suspect {
            return false;
        }
        // The Suspect owner is a fallback, so it can only have a displaced flow.
        self.service.displaced_flows & DISPLACED_ON_SUSPECT != 0 || self.may_lack_reports()
    }

    /// Returns whether there may be displaced flows that [`ServiceEntry::displaced_flows`] does not show.
    #[inline(always)]
    fn may_lack_reports(&self) -> bool {
        since_disturbed(self.maps, self.now) < DISPLACED_REPORT_TIME || self.is_unsettled()
    }

    /// Returns whether this node's flow table, Maglev tables or node states may be outdated. If so, an unsuccessful
    /// search does not prove that the flow does not exist.
    #[inline(always)]
    fn is_unsettled(&self) -> bool {
        let Self { maps, service, kind, now, .. } = *self;
        let is_table_new = elapsed(now, service.table_added) < ticks_of_ms(TABLES_SETTLE_MS);
        agent_silence(maps.runtime(), now) > MAX_AGENT_SILENCE
            || maps.runtime().policy & POLICY_COPYING != 0
            || service.displaced_flows & DISPLACED_ON_UNSYNCED != 0
            || since_disturbed(maps, now) < CATCH_UP_TIME
            || (kind == PacketKind::Segment && is_table_new)
    }

    #[inline(always)]
    fn is_acceptor(&self) -> bool {
        has_endpoints(self.service) && self.owners.newest.node == self.maps.runtime().own_node as u16
    }

    /// Decides for a packet whose sender has ended the search, and has selected this node as the acceptor.
    #[inline(always)]
    fn accept_handover(&self, is_provisional: bool) -> MissAction {
        if self.bindings.is_tentative || has_endpoints(self.service) {
            return MissAction::Accept { is_provisional };
        }
        // The sender's tables list an endpoint here, so this node's view does not justify a rejection.
        MissAction::Drop(Outcome::DropNoBackend)
    }

    /// Sends the packet to a Suspect owner, which may be alive and have the flow.
    #[inline(always)]
    fn last_resort(&self) -> MissAction {
        match self.owners.suspect {
            NO_NODE => MissAction::Drop(Outcome::DropSearchIncomplete),
            node => MissAction::Forward { node, route: Route::LAST_RESORT },
        }
    }

    /// Decides for a packet that no node can accept. It is rejected only if Kubernetes lists no usable endpoint.
    #[inline(always)]
    fn without_acceptor(&self) -> MissAction {
        if self.service.flags & SERVICE_NO_ENDPOINTS != 0 {
            return MissAction::Reject;
        }
        MissAction::Drop(Outcome::DropNoBackend)
    }
}

/// Returns whether this node has an endpoint that accepts new flows.
#[inline(always)]
fn has_endpoints(service: &ServiceEntry) -> bool {
    service.local_endpoints.rows != 0
}

/// Returns whether the packet opens a connection that no session affinity can bind to another node.
#[inline(always)]
fn is_plain_syn(service: &ServiceEntry, kind: PacketKind) -> bool {
    kind == PacketKind::Syn && service.affinity_timeout == 0
}

/// Returns the route with which to send a handed-over packet back to its sender, or `None` if the packet is not part of
/// a search or has already been returned.
///
/// A node cannot continue a search if it does not know the Service, may be outdated, or cannot reach the acceptor.
/// Returning the packet lets the search continue on other nodes.
#[inline(always)]
#[must_use]
pub fn return_route(route: Route) -> Option<Route> {
    let is_searching = route.kind == PacketRoute::HandedOver && route != Route::LAST_RESORT;
    (is_searching && !route.is_returned()).then_some(Route::search(route.state | Route::RETURNED))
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
