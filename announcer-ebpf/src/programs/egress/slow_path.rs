//! The egress slow path, which can translate every reply of a pod.

use announcer_ebpf::{
    abi::{BOTH_WAYS, FlowEntry, FragmentEntry, FragmentKey, NO_NODE, Outcome, Ticks},
    conntrack::{self, ReplyMatch, Segment, Table},
    packet::{ethernet, ip, transport},
};

use super::{
    headers::{Headers, fragment_key, headers, hide_later_fragments, l4_header, parse_transport, reply_key},
    reply_by_leader,
    reply_by_link::reply_by_link,
};
use crate::{
    kernel::{SharedMap, Skb, global_function},
    maps::FRAGMENTS,
    programs::{
        backend::{
            flow_table::{find, find_reply, reply_table_key, request_key_of},
            known_flow::note_udp_reply,
        },
        capture,
        counters::{count_dropped, count_replied, now},
        hook::Hook,
        lookup::tables,
        tc_rewrite::{self, Change, HeaderRewrite, Side},
    },
    results::Translation,
};

global_function!(
    /// Translates the source of a pod's reply back to the VIP. Called for packets whose source may be a local
    /// endpoint.
    pub(super) fn translate_reply(skb: Skb) -> Translation {
        let Some(Headers { ip: header, v6 }) = headers(skb) else { return Outcome::ReplyNotOurs.into() };
        let fragment_key = fragment_key(&header, v6);
        if header.fragment == ip::LATER_FRAGMENT {
            return later_fragment(skb, &fragment_key, v6);
        }
        let tcp = header.protocol == ip::TCP;
        if !tcp && header.protocol != ip::UDP {
            return Outcome::ReplyNotOurs.into();
        }
        // The header may be truncated after the ports. That matters only if the flow is ours.
        let whole = l4_header(skb, header.header_len, transport::min_len(header.protocol));
        let Some(l4) = whole.or_else(|| l4_header(skb, header.header_len, transport::UDP_LEN)) else {
            return Outcome::ReplyNotOurs.into();
        };
        let key = reply_key(&header, l4);
        let segment = parse_transport(&header, l4).map(|(_, segment)| segment);
        let Some(tables) = tables() else { return Outcome::ReplyNotOurs.into() };
        let Some(mut found) = find_reply(tables, &key) else { return Outcome::ReplyNotOurs.into() };
        let entry = *found.entry;
        // A reply of a node-local proxy stays untranslated, so it matches again on the parent of a VLAN interface.
        if header.source == entry.vip && skb.vlan_present() != 0 {
            return Outcome::ReplyNotOurs.into();
        }
        let drop_malformed = || {
            count_dropped(entry.vip_index.into());
            Outcome::DropReplyMalformed.into()
        };
        let Some(segment) = segment else { return drop_malformed() };
        match conntrack::match_reply(&entry, segment) {
            ReplyMatch::SameFlow => {}
            ReplyMatch::Superseded => {
                let key = reply_table_key(&key, found.direction);
                found.remove(&key);
                return Outcome::ReplyNotOurs.into();
            }
            ReplyMatch::OtherConnection => {
                let of_requests = if found.direction == BOTH_WAYS {
                    Some(found)
                } else {
                    find(&request_key_of(&reply_table_key(&key, found.direction), &found.entry))
                };
                if let Some(mut found) = of_requests {
                    conntrack::note_port_taken(&mut found.entry);
                }
                return Outcome::ReplyNotOurs.into();
            }
        }
        let Some(now) = now() else { return Outcome::Expired.into() };
        if capture::is_on() {
            capture::note_reply(&key, &entry);
        }
        if !tcp && found.table == Table::HalfOpen && found.direction == BOTH_WAYS {
            note_udp_reply(key.client.high, key.client.low, key.client_port, now);
        } else if conntrack::reply_needs_update(&entry, segment, now) {
            let (flags, numbers) =
                (u32::from(segment.flags), u64::from(segment.sequence) << 32 | u64::from(segment.ack));
            update_entry(&mut found.entry, flags, now, numbers);
            if found.direction != BOTH_WAYS
                && let Some(mut other) = find(&request_key_of(&reply_table_key(&key, found.direction), &found.entry))
            {
                update_entry(&mut other.entry, flags, now, numbers);
            }
        }
        let mut leader = reply_by_leader::leader_of(tables, &entry, v6);
        if leader != NO_NODE && !skb.is_gro_packet() {
            let max_len = reply_by_leader::max_len(tables, leader);
            if header.total_len > max_len {
                if tcp || !reply_by_leader::may_bypass(tables, &entry) {
                    count_dropped(entry.vip_index.into());
                    hide_later_fragments(&header, &fragment_key, entry.vip, now);
                    return Translation::TooBig { mtu: max_len };
                }
                leader = NO_NODE;
            }
        }
        if header.fragment == ip::FIRST_FRAGMENT {
            // Later fragments take the same path.
            let link = if entry.leader == NO_NODE { entry.link } else { 0 };
            let first = FragmentEntry::of_reply(entry.vip, now, link, leader);
            let _ = FRAGMENTS.insert(&fragment_key, &first, 0);
        }
        let change = HeaderRewrite {
            l4_offset: ethernet::LEN as u32 + header.header_len,
            v6,
            protocol: header.protocol,
            side: Side::Source,
            addr: Change { old: header.source, new: entry.vip },
            ports: Change {
                old: transport::ports(key.pod_port, key.client_port),
                new: transport::ports(entry.port, entry.client_port),
            },
        };
        if !tc_rewrite::with_helpers(skb, &change) {
            return drop_malformed();
        }
        count_replied(entry.vip_index.into(), skb);
        if leader != NO_NODE {
            Translation::ByLeader { leader: leader.into() }
        } else if entry.leader == NO_NODE && header.source != entry.vip {
            // An untranslated reply is never redirected: on a lower device of the other interface, it would loop.
            reply_by_link(skb, entry.link, v6)
        } else {
            Outcome::ReplyTranslated.into()
        }
    }
);

/// Changes the source address of a non-initial fragment of a pod's reply to the VIP.
#[inline(always)]
fn later_fragment(skb: Skb, fragment_key: &FragmentKey, v6: bool) -> Translation {
    let Some(first) = FRAGMENTS.lookup(fragment_key) else { return Outcome::ReplyNotOurs.into() };
    let Some(now) = now() else { return Outcome::Expired.into() };
    let (vip, link, leader) = (first.addr, first.reply_link(), first.node);
    // Identifications are reused: this fragment may belong to a packet that has nothing to do with a VIP.
    if !first.is_recent(now) {
        return Outcome::ReplyNotOurs.into();
    }
    if !tc_rewrite::addr_with_helpers(skb, v6, Side::Source, Change { old: fragment_key.source, new: vip }) {
        Outcome::DropReplyMalformed.into()
    } else if leader != NO_NODE {
        Translation::ByLeader { leader: leader.into() }
    } else {
        reply_by_link(skb, link, v6)
    }
}

/// Updates a flow entry's flags and timestamp for a reply from the pod. `tcp_flags` is 0 for UDP. `numbers` holds the
/// TCP sequence number in its upper 32 bits and the acknowledgement number in its lower 32 bits.
#[inline(never)]
fn update_entry(entry: &mut FlowEntry, tcp_flags: u32, now: Ticks, numbers: u64) {
    let (sequence, ack) = ((numbers >> 32) as u32, numbers as u32);
    let segment = Segment { is_tcp: tcp_flags != 0, flags: tcp_flags as u8, sequence, ack };
    // If two CPUs update the state at once, a closed flow may only be kept longer.
    let _ = conntrack::on_reply(entry, false, segment, now);
}
