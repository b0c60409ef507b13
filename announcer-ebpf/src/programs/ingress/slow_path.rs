//! The slow path, which can handle every packet to a VIP. It runs a sequence of steps, each of which makes one
//! decision, records it in the [`PacketContext`], and returns the [`Next`] step.

use announcer_ebpf::{
    abi::{NO_NODE, Outcome, OutcomeSet, SERVICE_LOCAL_PROXY, SERVICE_PASSTHROUGH, ServiceEntry},
    packet::{Frame, ethernet, ip},
    steering,
};

use super::{classify::classify, flow_miss, forward::forward, fragments, select_node, unserved, wildcard};
use crate::{
    kernel::{Shared, global_function},
    programs::{
        backend::{known_flow, local_proxy, rewrite, select_endpoint},
        counters::count_outcome,
        hook::Hook,
        lookup::{maybe_peer, tables},
        packet_context::{Origin, PACKET_CONTEXT, PacketContext},
        parse::parse,
        responders::{bfd, liveness, ndp, no_service::no_service, reject},
    },
    results::{Next, Reason},
};

global_function!(
    /// Handles every frame that the fast path does not, and returns the outcome.
    pub(crate) fn slow_path<H: Hook>(hook: H) -> Outcome {
        // No caller holds the context, so this cannot fail. The verifier needs the check.
        let Some(mut packet) = PACKET_CONTEXT.borrow() else { return Outcome::NotOurs };
        match classify(hook, &mut packet) {
            Next::Parse => vip_packet(hook, &mut packet),
            Next::Liveness => match liveness::answer_probe(hook) {
                Next::NodeState => liveness::receive_state(hook),
                last => outcome_of(last),
            },
            Next::Ndp => ndp::answer_ndp(hook),
            Next::Bfd => bfd::answer_bfd(hook),
            Next::CheckSource => unserved::check_source(hook, &mut packet),
            last => outcome_of(last),
        }
    }
);

/// Returns the outcome of the last step. Another step remains only if other CPUs have changed the packet's flow so
/// often that [`service_packet`] has stopped looking it up.
#[inline(always)]
const fn outcome_of(last: Next) -> Outcome {
    match last {
        Next::Done(outcome) => outcome,
        _ => Outcome::DropSearchIncomplete,
    }
}

/// Handles a packet whose destination matches the VIP Bloom filter.
#[inline(always)]
fn vip_packet<H: Hook>(hook: H, packet: &mut PacketContext) -> Outcome {
    let mut next = match parse(hook, packet) {
        Ok(()) if packet.fragment == ip::LATER_FRAGMENT => fragments::later_fragment(hook, packet),
        Ok(()) => match wildcard::find_service(packet) {
            Some(service) => service_packet(hook, packet, service),
            None if packet.origin == Origin::Client => no_service(hook, packet, Reason::UnknownPort),
            None => unknown_service(packet),
        },
        Err(Reason::PartialChecksum) => Outcome::LeftToTc.into(),
        // Other nodes send only flows. The packet is no longer as it arrived, so it must not be passed up either.
        Err(_) if packet.origin != Origin::Client => Outcome::DropMalformed.into(),
        Err(reason) => no_service(hook, packet, reason),
    };
    if next == Next::Forward {
        next = forward(hook, packet);
    } else if next == Next::Deliver {
        next = rewrite::deliver(hook, packet).into();
    } else if next == Next::Reject {
        // A packet that was handed over arrived with another EtherType.
        let can_reply = packet.sender == NO_NODE || hook.set_packet_type();
        next = if can_reply { reject::reject(hook, packet) } else { packet.outcome.into() };
    }
    let mut outcome = if next == Next::IcmpError { reject::icmp_error(hook, packet) } else { outcome_of(next) };
    if OutcomeSet::DELIVERIES.contains(outcome) {
        local_proxy::mark_delivered(hook, packet);
    }
    // A step may be the first to notice that the datapath is disabled, as it is until the agent has programmed the maps
    // after a boot. A restored packet would then reach the kernel or the service proxy, which would reset a connection
    // that another node may have.
    if outcome == Outcome::Expired && packet.origin.is_restored() {
        outcome = Outcome::DropUnknownService;
    }
    // A packet that was handed over is counted by the leader and by the node that delivers it. Neighbour solicitations
    // do not count as packets.
    if packet.vip_index != 0 && outcome != Outcome::NdpSuppressed {
        count_outcome(packet.vip_index.into(), outcome, packet.frame_len);
    }
    outcome
}

/// Decides the next step for a packet from another node, if this node has no entry for the packet's Service.
#[inline(always)]
fn unknown_service(packet: &mut PacketContext) -> Next {
    match steering::return_route(packet.steered().route) {
        Some(route) => packet.set_forward(packet.sender, route),
        None => Outcome::DropUnknownService.into(),
    }
}

/// Decides the next step for a packet addressed to a Service. Returns [`Next::Forward`], [`Next::Deliver`],
/// [`Next::Reject`] or a final outcome.
#[inline(always)]
fn service_packet<H: Hook>(hook: H, packet: &mut PacketContext, service: Shared<ServiceEntry>) -> Next {
    if service.flags & SERVICE_PASSTHROUGH != 0 {
        return select_node::pass_through(packet, service).into();
    }
    packet.vip_index = service.vip as u16;
    if packet.origin == Origin::Client && maybe_from_peer(hook) {
        packet.origin = Origin::Peer;
    }
    // The result is not kept between the two uses, because the stack frame has no room for it.
    let has_socket =
        |packet: &PacketContext| service.flags & SERVICE_LOCAL_PROXY != 0 && local_proxy::has_socket(hook, packet);
    let mut next =
        if packet.origin != Origin::Client || has_socket(packet) { Next::FindFlow } else { Next::SelectNode };
    // A packet from a peer's MAC can turn out to be sent by that peer itself. Then a node must be selected, which may
    // be this one. And a flow with a tentative entry is looked up again once it is accepted.
    for _ in 0..3 {
        if next == Next::SelectNode {
            packet.origin = Origin::Client;
            next = select_node::select_node(packet, service);
        }
        if next == Next::FindFlow {
            next = known_flow::find_flow(packet, service);
        }
        if next == Next::FlowMiss {
            if has_socket(packet) {
                return select_node::pass_through(packet, service).into();
            }
            next = flow_miss::flow_miss(hook, packet, service);
        }
        if next == Next::Search {
            next = flow_miss::search(packet, service);
        }
        if next != Next::SelectNode && next != Next::FindFlow {
            break;
        }
    }
    if (next == Next::SelectEndpoint || next == Next::Reject) && packet.is_existing_only {
        return wildcard::without_flow(packet);
    }
    if next == Next::SelectEndpoint {
        next = select_endpoint::admit_client(packet, service);
    }
    if next == Next::SelectEndpoint {
        next = select_endpoint::select_endpoint(packet, service);
    }
    for _ in 0..select_endpoint::MAX_PORT_TRIES {
        if next == Next::FindPort {
            next = select_endpoint::find_port(packet);
        }
    }
    if next == Next::FindPort {
        return Outcome::DropPortsTaken.into();
    }
    if next == Next::StoreFlow { select_endpoint::store_flow(packet, service) } else { next }
}

global_function!(
    /// Returns whether the frame's source MAC matches the peer Bloom filter.
    ///
    /// This is a separate function to keep the stack frame of [`slow_path()`] within 32 bytes. Linux 6.1 rounds each
    /// frame up to a multiple of 32.
    fn maybe_from_peer<H: Hook>(hook: H) -> bool {
        let frame = hook.frame();
        frame.has(ethernet::LEN) && tables().is_some_and(|tables| maybe_peer(tables, ethernet::source(frame)))
    }
);
