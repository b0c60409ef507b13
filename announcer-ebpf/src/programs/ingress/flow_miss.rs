//! Flow miss handling: the backend node has no flow entry for a packet, as for the first packet of a connection. This
//! module gathers the inputs of [`steering::find_owners`] and [`steering::search_owners`], and carries out their
//! decision.

use core::ops::ControlFlow;

use announcer_ebpf::{
    abi::{Outcome, ServiceEntry, SourceKind},
    packet::{Frame, ethernet, transport},
    steering::{self, Affinity, Bindings, MissAction, PacketKind},
};

use super::steering_maps::SteeringMaps;
use crate::{
    kernel::{Shared, global_function},
    programs::{
        backend::{known_flow::forget_stale, select_endpoint},
        hook::Hook,
        lookup::{find_peer, find_source, row_hash, tables},
        packet_context::{Origin, PacketContext},
    },
    results::Next,
};

global_function!(
    /// Gathers the inputs of [`search`] for a packet whose flow is not in this node's flow table.
    pub(crate) fn flow_miss<H: Hook>(hook: H, packet: &mut PacketContext, service: Shared<ServiceEntry>) -> Next {
        let Some(tables) = tables() else { return Outcome::Expired.into() };
        if packet.tcp_flags & transport::SYN != 0 {
            // A SYN starts a client's connection, and a SYN-ACK one that a pod has opened. If another node has or takes
            // the connection, its next packets must not find the entry of a closed one here.
            forget_stale(packet);
        }
        // This is checked only now, because a known flow is delivered no matter who sends its packets.
        if packet.origin == Origin::Peer && !is_forwarded_by_peer(hook, packet) {
            packet.is_tentative = false;
            return Next::SelectNode;
        }
        packet.hash = row_hash(tables, service, &packet.flow);
        packet.bindings = Bindings {
            is_tentative: packet.is_tentative,
            // A SYN that is retrying with another port has already been accepted here.
            affinity: match packet.taken_port {
                0 => Affinity::of(select_endpoint::affinity(tables, packet, service)),
                _ => Affinity::Firm,
            },
        };
        packet.missed = packet.steered();
        Next::Search
    }
);

global_function!(
    /// Accepts, forwards, rejects or drops a packet after a flow miss.
    ///
    /// This is a BPF global function that reads its inputs from the context. If it computed them, the verifier would
    /// check the decision again for each combination of their values.
    pub(super) fn search(packet: &mut PacketContext, service: Shared<ServiceEntry>) -> Next {
        let Some(tables) = tables() else { return Outcome::Expired.into() };
        let PacketContext { missed, bindings, now, .. } = *packet;
        let found =
            steering::find_owners(&SteeringMaps::new(tables, &mut packet.owners), &service, &missed, bindings, now);
        match found {
            ControlFlow::Break(action) => apply(packet, action),
            ControlFlow::Continue(_) => search_owners(packet, service),
        }
    }
);

global_function!(
    /// The second step of [`search`], whose first step has left the summary of the owners in the context. It is a
    /// separate BPF global function, so that the verifier does not check it for each path through the first step.
    fn search_owners(packet: &mut PacketContext, service: Shared<ServiceEntry>) -> Next {
        let Some(tables) = tables() else { return Outcome::Expired.into() };
        let PacketContext { missed, bindings, now, .. } = *packet;
        let maps = SteeringMaps::new(tables, &mut packet.owners);
        let action = steering::search_owners(&maps, &service, &missed, bindings, &maps.owners(), now);
        apply(packet, action)
    }
);

/// Records `action` in the context, and returns the next step or the outcome.
#[inline(always)]
fn apply(packet: &mut PacketContext, action: MissAction) -> Next {
    match action {
        MissAction::Accept { is_provisional } => {
            packet.is_provisional = is_provisional;
            if packet.bindings.is_tentative {
                return Next::FindFlow;
            }
            // If the flow of a segment was only evicted from the table, the pod knows the connection and it continues.
            // Otherwise, the pod resets it.
            let is_unknown = packet.missed.kind == PacketKind::Segment;
            packet.outcome = if is_unknown { Outcome::DeliveredUnknown } else { Outcome::DeliveredNew };
            Next::SelectEndpoint
        }
        MissAction::Forward { node, route } => packet.set_forward(node, route),
        MissAction::Reject => packet.set_reject(Outcome::DropNoBackend),
        MissAction::Drop(outcome) => outcome.into(),
    }
}

/// Returns whether a peer has forwarded the packet, and has therefore selected this node. The Bloom filter may be wrong
/// about the source MAC, or the peer may itself be the client.
#[inline(always)]
fn is_forwarded_by_peer<H: Hook>(hook: H, packet: &PacketContext) -> bool {
    let frame = hook.frame();
    if !frame.has(ethernet::LEN) || find_peer(ethernet::source(frame)).is_none() {
        return false;
    }
    find_source(packet.flow.client).is_none_or(|source| source.kind == SourceKind::Router as u16)
}
