//! tc egress on an interface without Ethernet headers, such as WireGuard.
//!
//! A node can have a route to a client through its VPN, although the client's requests arrive from the LAN. Such a
//! reply is redirected to the interface of the requests, whose egress program translates it.

use announcer_ebpf::{
    abi::hash_addr,
    conntrack::{self, ReplyMatch},
    packet::{Frame, ethernet, ip, ipv4},
};
use aya_ebpf::bindings::TC_ACT_UNSPEC;

use super::headers::{fragment_key, linear, parse_transport};
use crate::{
    kernel::{Context, PacketPointer, SharedMap, Skb, Tables},
    maps::FRAGMENTS,
    programs::{
        backend::flow_table::find_reply,
        counters::now,
        lookup::{link_of_flow, link_slot, maybe_endpoint, tables},
        next_hop,
        tc_hook::{finish_transmit, is_transmitted_by_ingress, is_v6},
    },
};

/// Handles an outgoing packet, and returns the tc action.
#[inline(always)]
pub(crate) fn reply(skb: Skb) -> i32 {
    if is_transmitted_by_ingress(skb) {
        return finish_transmit(skb);
    }
    let Some(tables) = tables() else { return TC_ACT_UNSPEC };
    let Some(packet) = linear(skb, ipv4::MIN_LEN) else { return TC_ACT_UNSPEC };
    let (v6, len) = (is_v6(skb), skb.len());
    let header = ip::header(packet, v6, len);
    let Some(header) = header else { return TC_ACT_UNSPEC };
    let link = link_of_requests(tables, packet, &header, v6).unwrap_or(0);
    if link == 0 {
        return TC_ACT_UNSPEC;
    }
    let link = link_of_flow(tables, link);
    // The redirect needs room for an Ethernet header, which the kernel then writes.
    if link.ifindex == 0 || !skb.change_head(ethernet::LEN as u32) {
        return TC_ACT_UNSPEC;
    }
    next_hop::to_client(skb, link, header.source, header.destination, 0)
}

/// Returns [`FlowEntry::link`](announcer_ebpf::abi::FlowEntry::link) if the packet is a reply that must be translated.
#[inline(always)]
fn link_of_requests(tables: Tables, packet: PacketPointer, header: &ip::Header, v6: bool) -> Option<u16> {
    if !maybe_endpoint(tables, hash_addr(header.source)) {
        return None;
    }
    let now = now()?;
    if header.fragment == ip::LATER_FRAGMENT {
        let first = FRAGMENTS.lookup(fragment_key(header, v6))?;
        // The entry of a reply that returns through the leader names no interface.
        let link = if first.reply_link() == 0 { link_slot() as u16 + 1 } else { first.reply_link() };
        return first.is_recent(now).then_some(link);
    }
    let l4 = packet.part_at(header.header_len as usize);
    let (key, segment) = parse_transport(header, l4)?;
    let entry = find_reply(tables, &key)?.entry;
    let is_reply = matches!(conntrack::match_reply(&entry, segment), ReplyMatch::SameFlow);
    (is_reply && header.source != entry.vip).then_some(entry.link)
}
