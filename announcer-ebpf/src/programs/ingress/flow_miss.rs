//! Flow miss handling: the backend node has no flow entry for a packet, as for the first packet of a connection. This
//! module gathers the inputs of [`steering::on_flow_miss`] and carries out its decision.

use core::ops::ControlFlow;

use announcer_ebpf::{
    abi::{Outcome, ServiceEntry, SourceKind},
    packet::{Frame, ethernet, transport},
    steering::{self, Affinity, Bindings, MissAction, PacketKind},
};

use super::{handover_receive, steering_maps::SteeringMaps};
use crate::programs::{
    backend::{known_flow::forget_stale, select_endpoint},
    hook::Hook,
    lookup::{self, tables},
    packet_context::{FROM_PEER, Next, PacketContext, Step, row_hash},
};

/// Gathers the inputs of [`announcer_search`] for a packet whose flow is not in this node's flow table.
#[inline(always)]
pub(crate) fn packet<H: Hook>(hook: H, packet: *mut PacketContext, service: *const ServiceEntry) -> Next {
    let Some(tables) = tables() else { return Outcome::Expired as u32 };
    if packet.is_null() || service.is_null() {
        return Outcome::DropMalformed as u32;
    }
    // SAFETY: callers pass a valid map value, and null was ruled out above.
    let packet = unsafe { &mut *packet };
    if packet.tcp_flags & transport::SYN != 0 {
        // A SYN starts a client's connection, and a SYN-ACK one that a pod has opened. If another node has or takes the
        // connection, its next packets must not find the entry of a closed one here.
        forget_stale(packet);
    }
    // This is checked only now, because a known flow is delivered no matter who sends its packets.
    if packet.origin == FROM_PEER && !is_forwarded_by_peer(hook, packet) {
        packet.tentative = 0;
        return Step::SelectNode as u32;
    }
    packet.hash = row_hash(tables.cast(), service, &packet.flow);
    packet.bindings = Bindings {
        is_tentative: packet.tentative != 0,
        // A SYN that is retrying with another port has already been accepted here.
        affinity: match packet.taken_port {
            0 => Affinity::of(select_endpoint::affinity(tables, packet, service)),
            _ => Affinity::Firm,
        },
    };
    packet.missed = packet.steered();
    Step::Search as u32
}

/// Accepts, forwards, rejects or drops a packet after a flow miss.
///
/// This is a BPF global function that reads its inputs from the context. If it computed them, the verifier would check
/// the decision again for each combination of their values.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn announcer_search(packet: *mut PacketContext, service: *const ServiceEntry) -> Next {
    let Some(tables) = tables() else { return Outcome::Expired as u32 };
    if packet.is_null() || service.is_null() {
        return Outcome::DropMalformed as u32;
    }
    // SAFETY: callers pass valid map values, and null was ruled out above.
    let (packet, service) = unsafe { (&mut *packet, &*service) };
    let PacketContext { missed, bindings, now, .. } = *packet;
    match steering::find_owners(&SteeringMaps::new(tables, packet), service, &missed, bindings, now) {
        ControlFlow::Break(action) => apply(packet, action),
        ControlFlow::Continue(_) => announcer_search_owners(packet, service),
    }
}

/// The second step of [`announcer_search`], whose first step has left the summary of the owners in the context. It is a
/// separate BPF global function, so that the verifier does not check it for each path through the first step.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_search_owners(packet: *mut PacketContext, service: *const ServiceEntry) -> Next {
    let Some(tables) = tables() else { return Outcome::Expired as u32 };
    // SAFETY: the caller passes valid map values.
    let (Some(packet), Some(service)) = (unsafe { (packet.as_mut(), service.as_ref()) }) else {
        return Outcome::DropMalformed as u32;
    };
    let PacketContext { missed, bindings, now, .. } = *packet;
    let maps = SteeringMaps::new(tables, packet);
    let action = steering::search_owners(&maps, service, &missed, bindings, &packet.owners, now);
    apply(packet, action)
}

/// Records `action` in the context, and returns the next step or the outcome.
#[inline(always)]
fn apply(packet: &mut PacketContext, action: MissAction) -> Next {
    match action {
        MissAction::Accept { is_provisional } => {
            packet.provisional = is_provisional.into();
            if packet.bindings.is_tentative {
                return Step::FindFlow as u32;
            }
            // If the flow of a segment was only evicted from the table, the pod knows the connection and it continues.
            // Otherwise, the pod resets it.
            let is_unknown = packet.missed.kind == PacketKind::Segment;
            packet.outcome = if is_unknown { Outcome::DeliveredUnknown } else { Outcome::DeliveredNew } as u16;
            Step::SelectEndpoint as u32
        }
        MissAction::Forward { node, route } => packet.set_forward(node, route),
        MissAction::Reject => packet.set_reject(Outcome::DropNoBackend),
        MissAction::Drop(outcome) => outcome as u32,
    }
}

/// Returns whether a peer has forwarded the packet, and has therefore selected this node. The Bloom filter may be wrong
/// about the source MAC, or the peer may itself be the client.
#[inline(always)]
fn is_forwarded_by_peer<H: Hook>(hook: H, packet: &PacketContext) -> bool {
    let frame = hook.frame();
    // SAFETY: the length is checked before the header is read.
    if !frame.has(ethernet::LEN) || handover_receive::find_peer(unsafe { ethernet::source(frame) }).is_none() {
        return false;
    }
    lookup::find_source(packet.flow.client).is_none_or(|source| source.kind == SourceKind::Router as u16)
}
