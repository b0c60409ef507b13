//! tc egress: sends replies back through the tunnel to the leader, for networks in which a firewall or router must see
//! both directions of a flow.

use announcer_ebpf::{
    abi::{
        FlowEntry, NO_NODE, NODE_BY_DETOUR, NODE_BY_UDP, Outcome, POLICY_BY_UDP, POLICY_REPLY_BY_LEADER,
        POLICY_TUNNEL_ALL_REPLIES, Reachability, Tables,
    },
    packet::{Frame, ethernet, icmp::Error, ip},
};
use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_INGRESS, TC_ACT_SHOT},
    helpers::bpf_redirect,
};

use super::{Flag, Headers, MALFORMED, headers};
use crate::{
    maps::PACKET_CONTEXT,
    programs::{
        counters::count,
        hook::{GlobalFunctions, Hook, Tc},
        ingress::forward,
        lookup::{endpoint, is_by_udp, link_to, node, reply_leader, tables},
        packet_context::PacketContext,
        packet_pointer::PacketPointer,
    },
};

/// Returns the leader that a flow's replies are tunnelled through, or [`NO_NODE`] if they go directly to the client
/// (DSR).
#[inline(always)]
pub(crate) fn leader_of(tables: *const Tables, entry: &FlowEntry, v6: bool) -> u16 {
    // SAFETY: the pointer refers to a valid map value.
    let policy = unsafe { (*tables).header.runtime.policy };
    let leader = if policy & POLICY_BY_UDP != 0 { leader_now(tables, entry, v6) } else { entry.leader };
    if leader == NO_NODE {
        return NO_NODE;
    }
    // SAFETY: the pointer refers to a valid map value.
    let flags = unsafe { (*node(tables, leader)).flags };
    let is_wanted = policy & POLICY_REPLY_BY_LEADER != 0 || is_by_udp(flags, v6);
    if is_wanted && Reachability::of(flags).answers() { leader } else { NO_NODE }
}

/// Returns the leader that a flow's replies must be tunnelled to. This is normally the leader that forwarded the flow's
/// last request.
///
/// If that node does not respond (it is Suspect or Down), the function returns the VIP's current leader instead, but
/// only if the current leader is reached over a UDP tunnel for this address family.
#[inline(always)]
fn leader_now(tables: *const Tables, entry: &FlowEntry, v6: bool) -> u16 {
    // SAFETY: the pointers refer to valid map values.
    unsafe {
        if entry.leader != NO_NODE && Reachability::of((*node(tables, entry.leader)).flags).answers() {
            return entry.leader;
        }
        let leader = reply_leader(tables, entry.vip_index);
        if leader != NO_NODE && is_by_udp((*node(tables, leader)).flags, v6) { leader } else { entry.leader }
    }
}

/// Returns whether a UDP datagram that exceeds the MTU of the tunnel to the leader may leave without that tunnel.
///
/// Firewalls allow an outgoing datagram even if they have not seen the request. But the leader's firewall admits the
/// responses to an outgoing flow only if it has seen the pod's datagrams.
#[inline(always)]
pub(crate) fn may_bypass(tables: *const Tables, entry: &FlowEntry) -> bool {
    // SAFETY: the pointers refer to valid map values.
    let (policy, endpoint) = unsafe { ((*tables).header.runtime.policy, &*endpoint(tables, entry.endpoint)) };
    policy & POLICY_TUNNEL_ALL_REPLIES == 0 && !endpoint.is_egress()
}

/// Returns the MTU of the tunnel to a node, in bytes.
#[inline(always)]
pub(crate) fn max_len(tables: *const Tables, leader: u16) -> u32 {
    let node = node(tables, leader);
    forward::tunnel_mtu(link_to(tables.cast(), node), node)
}

/// Sends a translated reply through the leader's tunnel. Returns the outcome, with [`Flag::Redirected`] if it leaves
/// through another interface. This is a BPF global function; see [`crate::programs::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn announcer_reply_by_leader(skb: *mut __sk_buff, leader: u16) -> u32 {
    let Some(tables) = tables() else { return Outcome::ReplyTranslated as u32 };
    let node = node(tables, leader);
    let link = link_to(tables.cast(), node);
    // SAFETY: the kernel passes a valid context.
    let v6 = unsafe { (*skb).protocol } == u32::from(ethernet::IPV6);
    let (len, protocol) = (Tc(skb).len() - ethernet::LEN as u32, if v6 { ip::IPV6_IN_IP } else { ip::IPV4_IN_IP });
    if !forward::encapsulate(Tc(skb), len, link, node, protocol) {
        return MALFORMED;
    }
    // SAFETY: map values; the kernel passes a valid context.
    let (flags, index, own_index) = unsafe { ((*node).flags, (*link).ifindex, (*skb).ifindex) };
    if flags & (NODE_BY_UDP | NODE_BY_DETOUR) != 0 && index != own_index {
        // The route to the client uses another interface, but the leader is on this interface's segment.
        // SAFETY: the helper only records the redirect target.
        unsafe { bpf_redirect(index, 0) };
        return Flag::Redirected.with(Outcome::ReplyToLeader as u32).0;
    }
    Outcome::ReplyToLeader as u32
}

/// Sends an ICMP "packet too big" error to a pod, to report the path MTU to the client (RFC 1191, RFC 8201). Returns
/// the tc action.
#[inline(always)]
pub(crate) fn send_too_big_to_pod(skb: *mut __sk_buff, max_len: u32) -> i32 {
    let outcome = announcer_reply_too_big(skb, max_len);
    count(outcome);
    if outcome != Outcome::RejectedTooBig as u32 {
        return TC_ACT_SHOT;
    }
    // Inject the error at ingress, so that everything between here and the pod treats it as coming from a router.
    // SAFETY: the helper only records the redirect target, and the kernel passes a valid context.
    unsafe { bpf_redirect((*skb).ifindex, u64::from(BPF_F_INGRESS)) as i32 }
}

/// Rewrites a pod's packet into an ICMP "packet too big" error. The error has the next hop's MAC address and the
/// client's IP address as its source.
///
/// This is a BPF global function; see [`crate::programs::hook`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announcer_reply_too_big(skb: *mut __sk_buff, max_len: u32) -> u32 {
    let (Some(Headers { ip: header, v6 }), Some(packet)) = (headers(skb), PACKET_CONTEXT.get_ptr_mut(0)) else {
        return MALFORMED;
    };
    let frame = PacketPointer::of_skb(skb);
    if !frame.has(ethernet::LEN) {
        return MALFORMED;
    }
    // SAFETY: this CPU's map value; the header is there.
    let next_hop = unsafe {
        let packet = &mut *packet;
        *packet = PacketContext::new();
        (packet.flow.client, packet.flow.vip) = (header.source, header.destination);
        (packet.v6, packet.frame_len) = (u8::from(v6), ethernet::LEN as u32 + header.total_len);
        packet.set_icmp_error(Error::too_big(v6, max_len), Outcome::RejectedTooBig);
        ethernet::destination(frame)
    };
    let outcome = Tc(skb).icmp_error(packet);
    let frame = Tc(skb).frame();
    if !frame.has(ethernet::LEN) {
        return MALFORMED;
    }
    // SAFETY: the length was checked above.
    unsafe { ethernet::set_addresses(frame, ethernet::destination(frame), next_hop) };
    outcome
}
