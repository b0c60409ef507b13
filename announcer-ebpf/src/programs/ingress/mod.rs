//! The entry point for every incoming frame, and the slow path, which can handle every packet to a VIP.
//!
//! No frame is dropped or modified before its destination is known to be one of our VIPs, unless it has more priority
//! tags than [`unserved`] examines.

pub(super) mod fast_path;
pub(super) mod flow_miss;
pub(super) mod forward;
pub(super) mod fragments;
pub(super) mod handover_receive;
pub(super) mod select_node;
mod steering_maps;
mod transmit;
pub(super) mod tunnel;
pub(super) mod unserved;
mod wildcard;

use announcer_ebpf::{
    abi::{Addr, NO_NODE, Outcome, RUNTIME_EXPIRED, SERVICE_LOCAL_PROXY, SERVICE_PASSTHROUGH, ServiceEntry, hash_addr},
    handover::wire,
    packet::{Frame, ethernet, ip, ipv4, ipv6},
    steering,
};

use self::fast_path::SLOW_PATH;
use super::{
    backend::{known_flow, local_proxy, select_endpoint},
    capture::observed,
    counters::count_outcome,
    hook::{GlobalFunctions, Hook, Tc},
    lookup::{link, maybe_peer, maybe_vip, own_mac, tables_header},
    packet_context::{FROM_CLIENT, FROM_PEER, Next, PacketContext, Step, is_restored, reason},
    packet_pointer::PacketPointer,
    responders::{arp, bfd, liveness},
};
use crate::maps::PACKET_CONTEXT;

/// Handles a frame and returns the program's action.
#[inline(always)]
pub(crate) fn frame<H: Hook>(hook: H) -> i32 {
    let frame = hook.frame();
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return hook.finish(Outcome::NotOurs as u32);
    }
    // SAFETY: the frame length was checked to cover the header.
    let ether_type: u16 = unsafe { frame.load(ethernet::ETHER_TYPE) };
    let action = match ether_type {
        ethernet::IPV4 => fast_path::packet::<H, false>(hook, frame),
        ethernet::IPV6 => fast_path::packet::<H, true>(hook, frame),
        ethernet::ARP => return hook.finish(observed(hook, arp::arp)),
        // The kernel has moved the outermost tag to the metadata before tc runs, so this is a second one.
        ethernet::VLAN | ethernet::SERVICE_VLAN if H::TC => {
            return hook.finish(unserved::announcer_check_inner_tags(hook.context().cast()));
        }
        _ if is_between_nodes(ether_type) => {
            let outcome = observed(hook, GlobalFunctions::slow_path);
            hook.count(outcome);
            let frame = hook.frame();
            // SAFETY: the length is checked before the header is read.
            let restored = frame.has(ethernet::LEN) && unsafe { frame.load::<u16>(ethernet::ETHER_TYPE) } != ether_type;
            return slow_path_action(hook, outcome, restored);
        }
        _ => return hook.finish(Outcome::NotOurs as u32),
    };
    if action != SLOW_PATH {
        return action;
    }
    let outcome = observed(hook, GlobalFunctions::slow_path);
    hook.count(outcome);
    slow_path_action(hook, outcome, false)
}

/// Converts an outcome of the slow path to the program's action. For `restored`, see [`Hook::into_action`].
#[inline(always)]
fn slow_path_action<H: Hook>(hook: H, outcome: u32, restored: bool) -> i32 {
    if H::TC && transmit::OUTCOMES >> (outcome & 63) & 1 != 0 {
        return transmit::announcer_transmit(hook.context().cast(), outcome);
    }
    hook.into_action(outcome, restored)
}

/// Handles every frame that the fast path does not, and returns the outcome. Each step of the slow path returns the
/// next step ([`Next`]), which this function then executes.
#[inline(always)]
pub(crate) fn slow_path<H: Hook>(hook: H) -> u32 {
    let Some(packet) = PACKET_CONTEXT.get_ptr_mut(0) else { return Outcome::NotOurs as u32 };
    let next = hook.classify(packet);
    if next == Step::Liveness {
        let next = hook.answer_probe();
        return if next == Step::NodeState { hook.receive_state() } else { next };
    }
    if next == Step::Ndp {
        return hook.ndp();
    }
    if next == Step::Bfd {
        return hook.answer_bfd();
    }
    if next == Step::CheckSource {
        return hook.check_source(packet);
    }
    if next != Step::Parse {
        return next;
    }
    let reason = hook.parse(packet);
    // SAFETY: this CPU's map value; no other program uses it meanwhile.
    let PacketContext { fragment, origin, .. } = unsafe { *packet };
    let mut next = match reason {
        0 if fragment == ip::LATER_FRAGMENT => hook.later_fragment(packet),
        // SAFETY: this CPU's map value, which no other program uses concurrently.
        0 => match wildcard::find_service(unsafe { &mut *packet }) {
            Some(service) => service_packet(hook, packet, service),
            None if origin == FROM_CLIENT => hook.no_service(packet, reason::UNKNOWN_PORT),
            // SAFETY: this CPU's map value, which no other program uses concurrently.
            None => unknown_service(unsafe { &mut *packet }),
        },
        reason::PARTIAL_CHECKSUM => Outcome::LeftToTc as u32,
        // Other nodes send only flows. The packet is no longer as it arrived, so it must not be passed up either.
        _ if origin != FROM_CLIENT => Outcome::DropMalformed as u32,
        _ => hook.no_service(packet, reason),
    };
    if next == Step::Forward {
        next = hook.forward(packet);
    } else if next == Step::Deliver {
        next = hook.deliver(packet);
    } else if next == Step::Reject {
        // SAFETY: this CPU's map value, which no other program uses concurrently.
        let PacketContext { sender, outcome, .. } = unsafe { *packet };
        // A packet that was handed over arrived with another EtherType.
        next = if sender == NO_NODE || hook.set_packet_type() { hook.reject(packet) } else { u32::from(outcome) };
    }
    if next == Step::IcmpError {
        next = hook.icmp_error(packet);
    }
    if local_proxy::is_delivery(next) {
        hook.mark_delivered(packet);
    }
    // SAFETY: this CPU's map value, which no other program uses concurrently.
    let PacketContext { vip_index, frame_len, origin, .. } = unsafe { *packet };
    // A step may be the first to notice that the datapath is disabled, as it is until the agent has programmed the maps
    // after a boot. A restored packet would then reach the kernel or the service proxy, which would reset a connection
    // that another node may have.
    if next == Outcome::Expired as u32 && is_restored(origin) {
        next = Outcome::DropUnknownService as u32;
    }
    // A packet that was handed over is counted by the leader and by the node that delivers it. Neighbour solicitations
    // do not count as packets.
    if vip_index != 0 && next != Outcome::NdpSuppressed as u32 {
        count_outcome(u32::from(vip_index), next, frame_len);
    }
    next
}

/// Decides the next step for a packet from another node, if this node has no entry for the packet's Service.
#[inline(always)]
fn unknown_service(packet: &mut PacketContext) -> Next {
    match steering::return_route(packet.steered().route) {
        Some(route) => packet.set_forward(packet.sender, route),
        None => Outcome::DropUnknownService as u32,
    }
}

/// Decides the next step for a packet addressed to a Service. Returns [`Step::Forward`], [`Step::Deliver`],
/// [`Step::Reject`] or a final outcome.
#[inline(always)]
fn service_packet<H: Hook>(hook: H, packet: *mut PacketContext, service: *const ServiceEntry) -> Next {
    // SAFETY: map values; the context is this CPU's, as in `slow_path`.
    let from_other_node = unsafe {
        if (*service).flags & SERVICE_PASSTHROUGH != 0 {
            return select_node::announcer_pass_through(packet, service);
        }
        (*packet).vip_index = (*service).vip as u16;
        if (*packet).origin == FROM_CLIENT && hook.maybe_from_peer() != 0 {
            (*packet).origin = FROM_PEER;
        }
        (*packet).origin != FROM_CLIENT
    };
    // The result is not kept between the two uses, because the stack frame has no room for it.
    // SAFETY: the pointer refers to a valid map value.
    let has_socket = move || unsafe { (*service).flags } & SERVICE_LOCAL_PROXY != 0 && hook.has_socket(packet) != 0;
    let mut next = if from_other_node || has_socket() { Step::FindFlow as u32 } else { Step::SelectNode as u32 };
    // A packet from a peer's MAC can turn out to be sent by that peer itself. Then a node must be selected, which may
    // be this one. And a flow with a tentative entry is looked up again once it is accepted.
    for _ in 0..3 {
        if next == Step::SelectNode {
            // SAFETY: this CPU's map value, which no other program uses concurrently.
            unsafe { (*packet).origin = FROM_CLIENT };
            next = select_node::announcer_select_node(packet, service);
        }
        if next == Step::FindFlow {
            next = known_flow::announcer_find_flow(packet, service);
        }
        if next == Step::FlowMiss {
            if has_socket() {
                return select_node::announcer_pass_through(packet, service);
            }
            next = hook.flow_miss(packet, service);
        }
        if next == Step::Search {
            next = flow_miss::announcer_search(packet, service);
        }
        if next != Step::SelectNode && next != Step::FindFlow {
            break;
        }
    }
    // SAFETY: this CPU's map value, which no other program uses concurrently.
    unsafe {
        if (next == Step::SelectEndpoint || next == Step::Reject) && (*packet).existing_only != 0 {
            return wildcard::without_flow(&mut *packet);
        }
    }
    if next == Step::SelectEndpoint {
        next = select_endpoint::announcer_admit_client(packet, service);
    }
    if next == Step::SelectEndpoint {
        next = select_endpoint::announcer_select_endpoint(packet, service);
    }
    for _ in 0..select_endpoint::MAX_PORT_TRIES {
        if next == Step::FindPort {
            next = select_endpoint::announcer_find_port(packet);
        }
    }
    if next == Step::FindPort {
        return Outcome::DropPortsTaken as u32;
    }
    if next == Step::StoreFlow { select_endpoint::announcer_store_flow(packet, service) } else { next }
}

/// Returns 1 if the frame's source MAC matches the peer Bloom filter, and otherwise 0.
///
/// [`slow_path`] calls this as a global function, to keep its own stack frame within 32 bytes. Linux 6.1 rounds each
/// frame up to a multiple of 32, and the deepest call chain then uses all 512 bytes.
#[inline(always)]
pub(crate) fn maybe_from_peer<H: Hook>(hook: H) -> u32 {
    let frame = hook.frame();
    // SAFETY: the length is checked before the header is read.
    let is_peer = |header| maybe_peer(header, unsafe { ethernet::source(frame) });
    u32::from(frame.has(ethernet::LEN) && tables_header().is_some_and(is_peer))
}

/// Determines whether a frame came from a client or from another node, and restores the client's original packet if it
/// was encapsulated. Returns the next step, usually [`Step::Parse`], or the final outcome.
#[inline(always)]
pub(crate) fn classify<H: Hook>(hook: H, packet: *mut PacketContext) -> Next {
    let frame = hook.frame();
    let Some(tables_header) = tables_header() else { return Outcome::NotOurs as u32 };
    if packet.is_null() || !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return Outcome::NotOurs as u32;
    }
    // SAFETY: callers pass a map value; the headers are there.
    let (packet, ether_type, destination) =
        unsafe { (&mut *packet, frame.load::<u16>(ethernet::ETHER_TYPE), ethernet::destination(frame)) };
    *packet = PacketContext::new();
    if destination != own_mac(link(tables_header)) {
        // The only such frames that the datapath answers are neighbour solicitations for a VIP.
        return if destination.is_group() && is_icmpv6(hook) { Step::Ndp as u32 } else { Step::CheckSource as u32 };
    }
    let next = if is_between_nodes(ether_type) {
        handover_receive::receive(hook, packet, ether_type)
    } else if !is_to_vip(hook, packet) {
        // A frame to a single MAC can have a multicast IPv6 destination (RFC 6085), so this can be a solicitation.
        if is_icmpv6(hook) {
            return Step::Ndp as u32;
        }
        if bfd::is_control_packet(hook, tables_header) {
            return Step::Bfd as u32;
        }
        if liveness::recognize(hook, packet) {
            return Step::Liveness as u32;
        }
        tunnel::decapsulate(hook, packet)
    } else if liveness::take_out_of_segment(hook) {
        Step::Liveness as u32
    } else {
        Step::Parse as u32
    };
    // SAFETY: the pointer refers to a valid map value.
    let is_expired = unsafe { (*tables_header).runtime.flags } & RUNTIME_EXPIRED != 0;
    if next == Step::Parse && is_expired && !is_restored(packet.origin) { Outcome::Expired as u32 } else { next }
}

/// Returns whether a frame must be hidden from subsequent tc programs. This applies to:
///
/// - a node-to-node frame, which Cilium's host firewall would drop because of its EtherType;
/// - a frame to a VIP that a switch has flooded to a node other than the leader. The kernel would drop it, but Cilium's
///   kube-proxy replacement would first deliver it to a pod, which would reset the connection.
#[inline(always)]
pub(crate) fn concerns_only_nodes(hook: Tc) -> bool {
    // From <linux/if_packet.h>: addressed to another host's MAC.
    const PACKET_OTHERHOST: u32 = 3;
    let frame = hook.frame();
    if !frame.has(ethernet::LEN) {
        return false;
    }
    // SAFETY: the header is there; the kernel passes a valid context.
    let (ether_type, kind) = unsafe { (frame.load::<u16>(ethernet::ETHER_TYPE), (*hook.0).pkt_type) };
    is_between_nodes(ether_type) || kind == PACKET_OTHERHOST && destination(frame).is_some_and(maybe_led_vip)
}

/// Returns whether announcer's nodes send frames with this EtherType to each other.
#[inline(always)]
pub(crate) const fn is_between_nodes(ether_type: u16) -> bool {
    ether_type == wire::ETHER_TYPE_HANDOVER || ether_type == wire::ETHER_TYPE_NEW_FLOW
}

#[inline(always)]
fn maybe_led_vip(addr: Addr) -> bool {
    tables_header().is_some_and(|header| maybe_vip(header, hash_addr(addr)))
}

/// Returns whether this is an ICMPv6 packet without extension headers.
#[inline(always)]
fn is_icmpv6<H: Hook>(hook: H) -> bool {
    let frame = hook.frame();
    // SAFETY: each header's length is checked before it is read.
    frame.has(ethernet::LEN + ipv6::LEN)
        && unsafe {
            frame.load::<u16>(ethernet::ETHER_TYPE) == ethernet::IPV6
                && frame.load::<u8>(ethernet::LEN + ipv6::NEXT_HEADER) == ip::ICMPV6
        }
}

/// Returns whether the destination matches the VIP Bloom filter. Also stores the destination in `packet`, because it is
/// needed even if parsing fails.
#[inline(always)]
fn is_to_vip<H: Hook>(hook: H, packet: &mut PacketContext) -> bool {
    let Some(addr) = destination(hook.frame()) else { return false };
    packet.flow.vip = addr;
    maybe_led_vip(addr)
}

/// Returns the packet's destination IP address, or `None` if the frame has another EtherType or is too short.
#[inline(always)]
pub(super) fn destination(frame: PacketPointer) -> Option<Addr> {
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return None;
    }
    // SAFETY: each header's length is checked before it is read.
    unsafe {
        let ip = frame.part(ethernet::LEN);
        match frame.load::<u16>(ethernet::ETHER_TYPE) {
            ethernet::IPV4 => Some(Addr::v4(ip.load(ipv4::DESTINATION))),
            ethernet::IPV6 if frame.has(ethernet::LEN + ipv6::LEN) => Some(ipv6::addr(ip, ipv6::DESTINATION)),
            _ => None,
        }
    }
}
