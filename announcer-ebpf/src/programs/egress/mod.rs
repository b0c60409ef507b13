//! tc egress: changes the source of a pod's reply back to the VIP. The reply then goes straight to the client (DSR).
//!
//! Only helpers write to the packet here. They handle checksums that are completed later, by hardware or segmentation.
//! A direct write would also make the kernel copy every cloned packet that leaves, ours or not.

mod headers;
mod icmp;
pub(super) mod known_reply;
pub(super) mod layer3;
mod outgoing;
mod reply_by_leader;
mod reply_by_link;
mod slow_path;

use announcer_ebpf::{
    abi::{Outcome, OutcomeSet, TAIL_CALL_KNOWN_REPLY, hash_addr},
    handover::wire::is_between_nodes,
    packet::{Frame, ethernet, ip},
};
use aya_ebpf::bindings::{TC_ACT_REDIRECT, TC_ACT_SHOT, TC_ACT_UNSPEC};

use self::headers::linear;
use super::{
    capture,
    counters::count,
    lookup::{has_egress_pods, maybe_endpoint, tables},
    tc_hook::{end_chain, finish_transmit, is_transmitted_by_ingress, is_v6},
};
use crate::{
    kernel::{Context, Skb},
    maps::TAIL_CALLS,
    results::Translation,
};

/// Handles an outgoing packet. Unless it is dropped, it continues to the next tc program. Only the packets that the
/// ingress program transmits, and frames with our own EtherTypes, skip those programs.
#[inline(always)]
pub(crate) fn reply(skb: Skb) -> i32 {
    if is_transmitted_by_ingress(skb) {
        return finish_transmit(skb);
    }
    let mut translated = if skb.protocol() == u32::from(ethernet::IPV4) {
        translate::<false>(skb)
    } else if is_v6(skb) {
        translate::<true>(skb)
    } else {
        Outcome::ReplyNotOurs.into()
    };
    if let Translation::ByLeader { leader } = translated {
        translated = reply_by_leader::reply_by_leader(skb, leader as u16);
    }
    let (outcome, is_redirected) = match translated {
        Translation::Done(outcome) => (outcome, false),
        Translation::Redirected(outcome) => (outcome, true),
        Translation::TooBig { mtu } => return reply_by_leader::send_too_big_to_pod(skb, mtu),
        // `reply_by_leader` never returns this variant.
        Translation::ByLeader { .. } => return TC_ACT_SHOT,
    };
    count(outcome);
    if outcome != Outcome::ReplyNotOurs && capture::is_on() {
        capture::submit_reply(skb, outcome);
    }
    if OutcomeSet::DROPS.contains(outcome) {
        return TC_ACT_SHOT;
    }
    if is_redirected {
        return TC_ACT_REDIRECT;
    }
    let frame = skb.frame();
    // Ends the chain of programs for the agent's liveness probes: Cilium's host firewall drops unknown EtherTypes.
    if frame.has(ethernet::LEN) && is_between_nodes(frame.load(ethernet::ETHER_TYPE)) {
        end_chain(skb)
    } else {
        TC_ACT_UNSPEC
    }
}

/// Translates a pod's reply or an ICMP error. An ICMP error about a pod's flow can come from the pod or from the node
/// itself. Does not return for a packet on the fast path.
#[inline(always)]
fn translate<const V6: bool>(skb: Skb) -> Translation {
    let Some(frame) = linear(skb, ethernet::LEN + ip::min_len(V6)) else { return Outcome::ReplyNotOurs.into() };
    let ip = frame.part(ethernet::LEN);
    let source = ip::source(ip, V6);
    if ip::protocol(ip, V6) == ip::icmp(V6) {
        return icmp::translate_icmp_error(skb);
    }
    let Some(tables) = tables() else { return Outcome::ReplyNotOurs.into() };
    if !maybe_endpoint(tables, hash_addr(source)) {
        return Outcome::ReplyNotOurs.into();
    }
    if known_reply::find::<V6>(skb, tables) {
        // The call returns only if the agent has not loaded the target program yet.
        skb.tail_call(&TAIL_CALLS, TAIL_CALL_KNOWN_REPLY);
    } else if has_egress_pods(tables)
        && let Some(dropped) = outgoing::open_flow(skb)
    {
        return dropped.into();
    }
    slow_path::translate_reply(skb)
}
