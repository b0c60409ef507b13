//! The egress fast path for pod replies: TCP and UDP packets without IP options or extension headers that do not change
//! the flow state. The slow path can also handle these packets, but takes longer.
//!
//! The fast path is split into two programs, because the kernel copies every cloned packet that enters a program with
//! direct packet writes. [`find`] only reads, and tail-calls [`rewrite`] for load-balanced replies only.

use core::cell::Cell;

use announcer_ebpf::{
    abi::{FlowTableKey, KnownReply, NO_NODE, Outcome, POLICY_BY_UDP},
    conntrack,
    packet::{
        Frame, ethernet, ip, ipv4, ipv6,
        transport::{self, FIN, RST, SYN},
    },
};
use aya_ebpf::bindings::{TC_ACT_SHOT, TC_ACT_UNSPEC};

use crate::{
    kernel::{Context, SharedMap, Skb, Tables},
    maps::{FLOWS, KNOWN_REPLY},
    programs::{
        counters::{count, count_replied, now_by},
        lookup::link_of_flow,
        tc_rewrite::{self, Change, Side},
    },
};

/// Looks up the flow of a pod's reply, and stores the VIP and ports to restore in [`KNOWN_REPLY`]. Returns false
/// if the packet must take the slow path.
#[inline(never)]
pub(super) fn find<const V6: bool>(skb: Skb, tables: Tables) -> bool {
    let ip = skb.frame().part(ethernet::LEN);
    let l4 = ip.part(ip::min_len(V6));
    if !l4.has(transport::TCP_LEN) {
        return false;
    }
    // A length of 0 marks a BIG TCP packet.
    let is_plain =
        if V6 { ip.load(ipv6::PAYLOAD_LEN) != 0 } else { ipv4::is_plain(ip) && ip.load(ipv4::TOTAL_LEN) != 0 };
    if !is_plain {
        return false;
    }
    let (pod, client, protocol) = (ip::source(ip, V6), ip::destination(ip, V6), ip::protocol(ip, V6));
    let ports = l4.load(transport::PORTS);
    let (pod_port, client_port) = (ports as u16, (ports >> 16) as u16);
    let acknowledged = u32::from_be(l4.load(transport::ACKNOWLEDGEMENT));
    let (tcp, runtime) = (protocol == ip::TCP, tables.runtime());
    if !tcp && protocol != ip::UDP
        || tcp && l4.load(transport::TCP_FLAGS) & (SYN | FIN | RST) != 0
        || runtime.flags != 0
        || runtime.policy & POLICY_BY_UDP != 0
    {
        return false;
    }
    let Some(mut entry) = FLOWS.lookup_mut(FlowTableKey::of_port(client, client_port, protocol)) else { return false };
    let Some(now) = now_by(tables) else { return false };
    let endpoint = tables.endpoint(entry.endpoint);
    let is_steady = conntrack::is_steady_for_reply(&entry, tcp, now);
    let is_of_pod =
        endpoint.addr == pod && endpoint.target_port(entry.port) == pod_port && endpoint.generation == entry.generation;
    if !is_steady || !is_of_pod || entry.leader != NO_NODE || leaves_by_other_link(skb, tables, entry.link) {
        return false;
    }
    conntrack::follow_ack(&mut entry, acknowledged);
    let new_ports = transport::ports(entry.port, entry.client_port);
    let Some(reply) = KNOWN_REPLY.get(0) else { return false };
    reply.set(KnownReply { vip: entry.vip, ports: new_ports, vip_index: entry.vip_index.into() });
    tc_rewrite::is_plain_change::<V6>(Change { old: pod, new: entry.vip }, Change { old: ports, new: new_ports })
}

/// Rewrites the source of a pod's reply to the VIP and its port, using the values that [`find`] has stored. Returns the
/// tc action.
#[inline(always)]
pub(crate) fn rewrite(skb: Skb) -> i32 {
    let is_rewritten = |reply: &&Cell<KnownReply>| {
        if reply.get().vip.is_v4() {
            rewrite_source::<false>(skb, reply.get())
        } else {
            rewrite_source::<true>(skb, reply.get())
        }
    };
    let Some(reply) = KNOWN_REPLY.get(0).filter(is_rewritten) else {
        count(Outcome::DropReplyMalformed);
        return TC_ACT_SHOT;
    };
    count_replied(reply.get().vip_index, skb);
    count(Outcome::ReplyTranslated);
    TC_ACT_UNSPEC
}

#[inline(always)]
fn rewrite_source<const V6: bool>(skb: Skb, reply: KnownReply) -> bool {
    let ip = skb.frame().part(ethernet::LEN);
    let l4 = ip.part(ip::min_len(V6));
    if !l4.has(transport::UDP_LEN) {
        return false;
    }
    let addr = Change { old: ip::source(ip, V6), new: reply.vip };
    let ports = Change { old: l4.load(transport::PORTS), new: reply.ports };
    tc_rewrite::plain::<V6>(skb, ip::protocol(ip, V6), Side::Source, addr, ports)
}

/// Returns whether the reply is leaving through a different interface than the one on which the flow's requests arrive.
/// The egress interface need not be one of the datapath's uplinks.
#[inline(always)]
fn leaves_by_other_link(skb: Skb, tables: Tables, link: u16) -> bool {
    let (index, own_index) = (link_of_flow(tables, link).ifindex, skb.ifindex());
    link != 0 && index != 0 && index != own_index
}
