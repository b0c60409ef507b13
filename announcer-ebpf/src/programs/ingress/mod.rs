//! The entry point for every incoming frame.
//!
//! No frame is dropped or modified before its destination is known to be one of our VIPs, unless it has more priority
//! tags than [`unserved`] examines.

mod classify;
pub(super) mod fast_path;
pub(super) mod flow_miss;
mod forward;
mod fragments;
mod handover_receive;
mod select_node;
mod slow_path;
mod steering_maps;
mod transmit;
mod tunnel;
mod unserved;
mod wildcard;

use announcer_ebpf::{
    abi::Outcome,
    handover::wire::is_between_nodes,
    packet::{Frame, ethernet, ip, ipv4},
};

pub(super) use self::slow_path::slow_path;
use self::{classify::matches_vip_filter, fast_path::SLOW_PATH};
use super::{capture::observed, hook::Hook, responders::arp};
use crate::kernel::{AnyContext, Context, Skb};

/// Handles a frame and returns the program's action.
#[inline(always)]
pub(crate) fn frame<H: Hook>(hook: H) -> i32 {
    let frame = hook.frame();
    if !frame.has(ethernet::LEN + ipv4::MIN_LEN) {
        return hook.finish(Outcome::NotOurs);
    }
    let ether_type = frame.load(ethernet::ETHER_TYPE);
    let action = match ether_type {
        ethernet::IPV4 => fast_path::packet::<H, false>(hook, frame),
        ethernet::IPV6 => fast_path::packet::<H, true>(hook, frame),
        ethernet::ARP => return hook.finish(observed(hook, arp::arp)),
        // The kernel has moved the outermost tag to the metadata before tc runs, so this is a second one.
        ethernet::VLAN | ethernet::SERVICE_VLAN if let AnyContext::Skb(skb) = hook.into_any() => {
            return hook.finish(unserved::check_inner_tags(skb));
        }
        _ if is_between_nodes(ether_type) => {
            let outcome = observed(hook, slow_path);
            hook.count(outcome);
            let frame = hook.frame();
            let restored = frame.has(ethernet::LEN) && frame.load(ethernet::ETHER_TYPE) != ether_type;
            return slow_path_action(hook, outcome, restored);
        }
        _ => return hook.finish(Outcome::NotOurs),
    };
    if action != SLOW_PATH {
        return action;
    }
    let outcome = observed(hook, slow_path);
    hook.count(outcome);
    slow_path_action(hook, outcome, false)
}

/// Converts an outcome of the slow path to the program's action. For `restored`, see [`Hook::into_action`].
#[inline(always)]
fn slow_path_action<H: Hook>(hook: H, outcome: Outcome, restored: bool) -> i32 {
    match hook.into_any() {
        AnyContext::Skb(skb) if transmit::OUTCOMES.contains(outcome) => transmit::transmit(skb, outcome),
        _ => hook.into_action(outcome, restored),
    }
}

/// Returns whether a frame must be hidden from subsequent tc programs. This applies to:
///
/// - a node-to-node frame, which Cilium's host firewall would drop because of its EtherType;
/// - a frame to a VIP that a switch has flooded to a node other than the leader. The kernel would drop it, but Cilium's
///   kube-proxy replacement would first deliver it to a pod, which would reset the connection.
#[inline(always)]
pub(crate) fn concerns_only_nodes(skb: Skb) -> bool {
    // From <linux/if_packet.h>: addressed to another host's MAC.
    const PACKET_OTHERHOST: u32 = 3;
    let frame = skb.frame();
    if !frame.has(ethernet::LEN) {
        return false;
    }
    is_between_nodes(frame.load(ethernet::ETHER_TYPE))
        || skb.pkt_type() == PACKET_OTHERHOST && ip::destination_in(frame).is_some_and(matches_vip_filter)
}
