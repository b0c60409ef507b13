//! tc egress: sends replies back through the tunnel to the leader, for networks in which a firewall or router must see
//! both directions of a flow.

use announcer_ebpf::{
    abi::{
        FlowEntry, NO_NODE, NODE_BY_DETOUR, NODE_BY_UDP, Outcome, POLICY_BY_UDP, POLICY_REPLY_BY_LEADER,
        POLICY_TUNNEL_ALL_REPLIES, Reachability,
    },
    packet::{Frame, ethernet, icmp::Error, ip},
};
use aya_ebpf::bindings::{BPF_F_INGRESS, TC_ACT_SHOT};

use super::headers::{Headers, headers};
use crate::{
    kernel::{self, Context, Skb, Tables, global_function},
    programs::{
        capture,
        counters::count,
        encapsulation::{encapsulate, tunnel_mtu},
        lookup::{is_by_udp, link_to, node, reply_leader, tables},
        packet_context::{PACKET_CONTEXT, PacketContext},
        responders::reject::icmp_error,
        tc_hook::is_v6,
    },
    results::Translation,
};

/// Returns the leader that a flow's replies are tunnelled through, or [`NO_NODE`] if they go directly to the client
/// (DSR).
#[inline(always)]
pub(crate) fn leader_of(tables: Tables, entry: &FlowEntry, v6: bool) -> u16 {
    let policy = tables.runtime().policy;
    let leader = if policy & POLICY_BY_UDP != 0 { leader_now(tables, entry, v6) } else { entry.leader };
    if leader == NO_NODE {
        return NO_NODE;
    }
    let flags = node(tables, leader).flags;
    let is_wanted = policy & POLICY_REPLY_BY_LEADER != 0 || is_by_udp(flags, v6);
    if is_wanted && Reachability::of(flags).answers() { leader } else { NO_NODE }
}

/// Returns the leader that a flow's replies must be tunnelled to. This is normally the leader that forwarded the flow's
/// last request.
///
/// If that node does not respond (it is Suspect or Down), the function returns the VIP's current leader instead, but
/// only if the current leader is reached over a UDP tunnel for this address family.
#[inline(always)]
fn leader_now(tables: Tables, entry: &FlowEntry, v6: bool) -> u16 {
    if entry.leader != NO_NODE && Reachability::of(node(tables, entry.leader).flags).answers() {
        return entry.leader;
    }
    let leader = reply_leader(tables, entry.vip_index);
    if leader != NO_NODE && is_by_udp(node(tables, leader).flags, v6) { leader } else { entry.leader }
}

/// Returns whether a UDP datagram that exceeds the MTU of the tunnel to the leader may leave without that tunnel.
///
/// Firewalls allow an outgoing datagram even if they have not seen the request. But the leader's firewall admits the
/// responses to an outgoing flow only if it has seen the pod's datagrams.
#[inline(always)]
pub(crate) fn may_bypass(tables: Tables, entry: &FlowEntry) -> bool {
    let (policy, endpoint) = (tables.runtime().policy, tables.endpoint(entry.endpoint));
    policy & POLICY_TUNNEL_ALL_REPLIES == 0 && !endpoint.is_egress()
}

/// Returns the MTU of the tunnel to a node, in bytes.
#[inline(always)]
pub(crate) fn max_len(tables: Tables, leader: u16) -> u32 {
    let node = node(tables, leader);
    tunnel_mtu(link_to(tables, node), node)
}

global_function!(
    /// Sends a translated reply through the leader's tunnel.
    pub(crate) fn reply_by_leader(skb: Skb, leader: u16) -> Translation {
        let Some(tables) = tables() else { return Outcome::ReplyTranslated.into() };
        let node = node(tables, leader);
        let link = link_to(tables, node);
        let v6 = is_v6(skb);
        let (len, protocol) = (skb.len() - ethernet::LEN as u32, if v6 { ip::IPV6_IN_IP } else { ip::IPV4_IN_IP });
        if !encapsulate(skb, len, link, node, protocol) {
            return Outcome::DropReplyMalformed.into();
        }
        let (flags, index, own_index) = (node.flags, link.ifindex, skb.ifindex());
        if flags & (NODE_BY_UDP | NODE_BY_DETOUR) != 0 && index != own_index {
            // The route to the client uses another interface, but the leader is on this interface's segment.
            kernel::redirect(index, 0);
            return Translation::Redirected(Outcome::ReplyToLeader);
        }
        Outcome::ReplyToLeader.into()
    }
);

/// Sends an ICMP "packet too big" error to a pod, to report the path MTU to the client (RFC 1191, RFC 8201). Returns
/// the tc action.
#[inline(always)]
pub(crate) fn send_too_big_to_pod(skb: Skb, max_len: u32) -> i32 {
    if capture::is_on() {
        capture::submit_reply(skb, Outcome::RejectedTooBig);
    }
    let outcome = reply_too_big(skb, max_len);
    count(outcome);
    if outcome != Outcome::RejectedTooBig {
        return TC_ACT_SHOT;
    }
    // Inject the error at ingress, so that everything between here and the pod treats it as coming from a router.
    kernel::redirect(skb.ifindex(), BPF_F_INGRESS)
}

global_function!(
    /// Rewrites a pod's packet into an ICMP "packet too big" error. The error has the next hop's MAC address and the
    /// client's IP address as its source.
    fn reply_too_big(skb: Skb, max_len: u32) -> Outcome {
        let Some(Headers { ip: header, v6 }) = headers(skb) else { return Outcome::DropReplyMalformed };
        let Some(mut packet) = PACKET_CONTEXT.borrow() else { return Outcome::DropReplyMalformed };
        let frame = skb.frame();
        if !frame.has(ethernet::LEN) {
            return Outcome::DropReplyMalformed;
        }
        let next_hop = ethernet::destination(frame);
        *packet = PacketContext::new();
        (packet.flow.client, packet.flow.vip) = (header.source, header.destination);
        (packet.is_v6, packet.frame_len) = (v6, ethernet::LEN as u32 + header.total_len);
        packet.set_icmp_error(Error::too_big(v6, max_len), Outcome::RejectedTooBig);
        let outcome = icmp_error(skb, &packet);
        let frame = skb.frame();
        if !frame.has(ethernet::LEN) {
            return Outcome::DropReplyMalformed;
        }
        ethernet::set_addresses(frame, ethernet::destination(frame), next_hop);
        outcome
    }
);
