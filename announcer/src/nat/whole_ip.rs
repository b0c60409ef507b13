//! Builds the rules that extend the masquerade exemption of [`super::rules`] to port ranges and egress. No I/O.
//!
//! ```text
//! chain outgoing {
//!     type nat hook postrouting priority -199;
//!     ct zone ZONE return
//!     jump subnets
//!     (udp | tcp syn) saddr @egress4 oif @uplinks4 (daddr, rt nexthop) != @cluster4 ct label set LABEL snat ip to ip saddr
//! }
//! chain subnets {
//!     daddr SUBNET saddr . daddr & NETMASK @subnets4 accept    # one rule for each connected subnet that lacks a VIP
//! }
//! chain replies {
//!     ct zone ZONE return
//!     …
//!     udp SOURCE in RANGES SOURCE . DESTINATION @flows4 snat ip to ip saddr
//!     tcp flags ! syn SOURCE in RANGES SOURCE @listeners4 snat ip to ip saddr
//! }
//! chain flows {
//!     udp ct direction original ct status ! snat,dnat daddr @egress4 TO_POD @outgoing4 ct label set REVERSED_LABEL
//!     udp INBOUND update @outgoing4 { TO_POD } return
//!     …
//!     udp ct direction original ct status ! snat,dnat DESTINATION in RANGES update @flows4 { DESTINATION . SOURCE }
//!     tcp flags ! rst ct direction reply ct status ! snat,dnat SOURCE in RANGES update @listeners4 { SOURCE }
//!     tcp ct direction original SOURCE @listeners4 update @listeners4 { SOURCE }
//!     ct direction original ct label LABEL saddr != @egress4 update @ended4 { FLOW }
//!     (udp | tcp) OUTBOUND saddr != @egress4 drop
//!     udp OUTBOUND update @outgoing4 { FROM_POD }
//! }
//! chain ended {
//!     type filter hook prerouting priority raw;
//!     FLOW @ended4 saddr != @egress4 update @ended4 { FLOW } ct original zone set ZONE
//! }
//! ```
//!
//! `in RANGES` looks up the IP in `ranged4`, and the port in the union of the node's ranges, such as `udp_ranges4`. One
//! set of IPs with their own ranges would hold the product of both. The kernel needs quadratic time to flush such a set
//! (nft_set_pipapo.c), and blocks all nftables updates on the node meanwhile.
//!
//! A range can include the source ports of the pod's own connections, so a TCP segment is exempt only if the pod has
//! accepted a connection on its port.
//!
//! The exemption for egress must end when the datapath stops translating, or the pod's IP would reach the LAN. The
//! elements of `egress4` therefore expire with the datapath timeout. conntrack keeps its decision for an open flow, and
//! no rule can delete the entry, so such a flow moves to another zone. There, it gets a new entry and is masqueraded. A
//! running agent also deletes the entries, because they would apply again if the pod regained egress. It waits until
//! the datapath has removed the pod. Until then, a response would re-create the entry, without the label and without
//! NAT.
//!
//! In the opposite case, a flow that began before its pod had egress stays masqueraded. A TCP connection depends on
//! that. A UDP flow from a fixed port would never get the VIP, so the agent deletes its entry once.
//!
//! conntrack can expire a UDP flow before the datapath does. If the remote host then sends first, the new entry is
//! *reversed*, and looks like a client's. The set `outgoing4` identifies it, and it gets a label of its own. `OUTBOUND`
//! and `INBOUND` stand for one rule for each label. The zone applies only to an entry's original direction, so a
//! reversed flow whose egress has ended is dropped until the agent deletes its entry.
//!
//! The rules are added when a node first has such a pod, and then stay for the flows that have ended.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use announcer_core::state::Protocol;
use announcer_ebpf::{
    conntrack::TCP_TIMEOUT_MS,
    packet::transport::{ACK, RST, SYN},
};
use announcer_node::driver::WholeIpNat;
use ipnet::IpNet;
use netlink_packet_netfilter::{
    NetfilterMessage,
    nftables::{
        DataAttribute, Expressions, InetHookNumber, ListAttribute, NfTablesMessage, RuleAttribute, RuleMessage,
        SetAttribute, SetElementAttribute, SetElementFlags, SetFlags, SetMessage, Verdict,
    },
};
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_REQUEST};

use super::{
    aggregates::addressed_to,
    conntrack::UdpEntry,
    expression::{ACCEPT, DROP, bits, equals, load_ct, register, set_ct, verdict},
    netlink::Request,
    rules::{
        FLOWS, FROM_POD, REPLIES, TABLE, TO_POD, base_chain, batch, chain, dynamic_set, flow_set, inet, rule, rule_in,
        set,
    },
    services::{create, new_sets},
    sets::{FAMILIES, Family, MAX_GROUP_ELEMENTS, SET_KEY_BYTE_ORDER, element_message, octets},
    statement::{
        End::{self, Destination, OriginalDestination, Source},
        Field::{self, Address, L4Protocol, NextHop, OutputInterface, Port},
        contains, has_tcp_flags, is_family, is_original, is_protocol, is_reply, is_untranslated, keep_source, lacks,
        original, record,
    },
};

// The base names of the sets; see `WholeIpNat`.
const RANGED: &str = "ranged";
const TCP_RANGES: &str = "tcp_ranges";
const UDP_RANGES: &str = "udp_ranges";
/// The TCP ports in a range on which pods have accepted connections.
const LISTENERS: &str = "listeners";
const EGRESS: &str = "egress";
const UPLINKS: &str = "uplinks";
const CLUSTER: &str = "cluster";
/// Name of the chain and base name of the sets for [`WholeIpNat::other_subnets`]. The number of its rules varies.
const SUBNETS: &str = "subnets";
/// Name of the chain and base name of the sets for exempt flows whose pod no longer has egress.
const ENDED: &str = "ended";
/// Name of the NAT chain that keeps the source of outgoing flows, and base name of the sets of outgoing UDP flows.
const OUTGOING: &str = "outgoing";
/// The conntrack label of exempt outgoing flows. Unlike a mark, setting a label leaves the other bits unchanged.
pub(super) const LABEL: u128 = 1 << 101;
/// The conntrack label of outgoing UDP flows whose entry was re-created by a packet from the remote host.
pub(super) const REVERSED_LABEL: u128 = 1 << 102;
/// The conntrack zone of ended flows.
const ZONE: u16 = 0xA4A4;
/// The standard `raw` priority, which precedes conntrack.
const RAW: i32 = -300;
/// The earliest priority that a NAT chain can have. Another chain may masquerade before the standard `srcnat`.
const FIRST_NAT: i32 = -199;
/// How long before the datapath's deadline the exemption ends. This covers the duration of the transaction.
const MARGIN: Duration = Duration::from_millis(250);
/// The routable destinations that fail the datapath's `Addr::is_unicast`. They are treated like those in the cluster.
const NOT_UNICAST: [IpNet; 3] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 3),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xFF00, 0, 0, 0, 0, 0, 0, 0)), 8),
];
// From <linux/netfilter/nf_tables.h>.
const NFT_CT_LABELS: u32 = 13;
const NFT_CT_ZONE: u32 = 17;
/// `BYTEORDER_HOST_ENDIAN` in nft.
const HOST_ENDIAN: u32 = 1;

pub(super) type Requests = Vec<Request<NetfilterMessage>>;
type Element = Vec<SetElementAttribute>;

/// Returns the key of the sets of ended flows.
fn flow(to: End) -> [Field; 5] {
    [Address(Source), Address(to), L4Protocol, Port(Source), Port(to)]
}

/// Builds the transaction that adds the rules, with empty sets, to the table.
pub(super) fn install() -> Requests {
    // Without this, `nft` lists and restores the interface indexes with their bytes swapped.
    let host_order = || SetAttribute::UserData([&[SET_KEY_BYTE_ORDER, 4][..], &HOST_ENDIAN.to_ne_bytes()].concat());
    let sets = FAMILIES.iter().flat_map(|family| {
        [
            set(family, RANGED, &[Address(Source)], Vec::new()),
            interval_set(family, TCP_RANGES, Port(Source)),
            interval_set(family, UDP_RANGES, Port(Source)),
            dynamic_set(family, LISTENERS, &[Address(Source), Port(Source)], TCP_TIMEOUT_MS),
            set(family, EGRESS, &[Address(Source)], vec![SetAttribute::Flags(SetFlags::Timeout)]),
            set(family, UPLINKS, &[OutputInterface], vec![host_order()]),
            interval_set(family, CLUSTER, Address(Destination)),
            set(family, SUBNETS, &[Address(Source), Address(Destination)], Vec::new()),
            flow_set(family, OUTGOING, &FROM_POD),
            flow_set(family, ENDED, &flow(Destination)),
        ]
    });
    let chains = [
        base_chain(TABLE, ENDED, "filter", InetHookNumber::PreRouting, RAW),
        base_chain(TABLE, OUTGOING, "nat", InetHookNumber::PostRouting, FIRST_NAT),
        chain(TABLE, SUBNETS, Vec::new()),
    ];
    batch(new_sets(sets).into_iter().chain(chains).map(create).chain(rules()).collect())
}

fn interval_set(family: &Family, name: &str, key: Field) -> SetMessage {
    set(family, name, &[key], vec![SetAttribute::Flags(SetFlags::Interval)])
}

fn key(bytes: Vec<u8>) -> Element {
    vec![SetElementAttribute::Key(DataAttribute::Value(bytes))]
}

/// Builds the elements of the interval from `first` to `last`, which are big-endian keys.
fn interval(first: Vec<u8>, mut last: Vec<u8>) -> Vec<Element> {
    // The end is marked at the next key. An interval that includes the highest key has no end.
    let Some(position) = last.iter().rposition(|byte| *byte != u8::MAX) else { return vec![key(first)] };
    last[position] += 1;
    last[position + 1..].fill(0);
    vec![key(first), [key(last), vec![SetElementAttribute::Flags(SetElementFlags::IntervalEnd)]].concat()]
}

/// Builds one request for each rule.
pub(super) fn rules() -> Requests {
    let in_zone = vec![load_ct(NFT_CT_ZONE, register(0)), equals(register(0), &ZONE.to_ne_bytes())];
    let first = [OUTGOING, REPLIES].map(|chain| rule(chain, [in_zone.clone(), vec![verdict(Verdict::Return, None)]]));
    // Each of these is inserted at the start of its chain.
    let first = first.into_iter().chain(FAMILIES.iter().flat_map(inbound_rules).rev());
    let jump = rule(OUTGOING, [vec![verdict(Verdict::Jump, Some(SUBNETS))]]);
    let appended =
        std::iter::once(jump).chain(FAMILIES.iter().flat_map(rules_of)).map(NfTablesMessage::NewRule).map(create);
    appended.chain(first.map(|rule| (NLM_F_REQUEST | NLM_F_CREATE, inet(NfTablesMessage::NewRule(rule))))).collect()
}

/// Builds the rules for datagrams from the remote host of an outgoing flow. Later rules would record that host as a
/// client, and the pod's datagrams to it would stay exempt after egress has ended.
fn inbound_rules(family: &Family) -> [RuleMessage; 3] {
    let udp = || is_protocol(family, Protocol::Udp);
    let is_outgoing = [contains(family, EGRESS, &[Address(Destination)]), contains(family, OUTGOING, &TO_POD)];
    let refresh = [record(family, OUTGOING, &TO_POD), vec![verdict(Verdict::Return, None)]];
    [
        rule(FLOWS, [udp(), is_original(), is_untranslated(), is_outgoing.concat(), set_label(REVERSED_LABEL)]),
        rule(FLOWS, [udp(), has_label(LABEL), is_reply(), refresh.concat()]),
        rule(FLOWS, [udp(), has_label(REVERSED_LABEL), is_original(), refresh.concat()]),
    ]
}

fn has_label(label: u128) -> Vec<Expressions> {
    let (first, label) = (register(0), label.to_ne_bytes());
    vec![load_ct(NFT_CT_LABELS, first), bits(first, &label), equals(first, &label)]
}

fn set_label(label: u128) -> Vec<Expressions> {
    set_ct(NFT_CT_LABELS, &label.to_ne_bytes()).into()
}

fn rules_of(family: &Family) -> [RuleMessage; 15] {
    let (tcp, udp) = (|| is_protocol(family, Protocol::Tcp), || is_protocol(family, Protocol::Udp));
    let is_in =
        |ranges, end| [contains(family, RANGED, &[Address(end)]), contains(family, ranges, &[Port(end)])].concat();
    let is_listener = || contains(family, LISTENERS, &[Address(Source), Port(Source)]);
    let note_listener = || record(family, LISTENERS, &[Address(Source), Port(Source)]);
    // These conditions are those of `open_flow` in the datapath.
    let exempt = [
        contains(family, EGRESS, &[Address(Source)]),
        contains(family, UPLINKS, &[OutputInterface]),
        lacks(family, CLUSTER, &[Address(Destination)]),
        lacks(family, CLUSTER, &[NextHop]),
        set_label(LABEL),
        keep_source(family),
    ];
    let lacks_egress = || lacks(family, EGRESS, &[Address(Source)]);
    let has_ended = [has_label(LABEL), is_original(), lacks_egress()];
    let note_ended = || record(family, ENDED, &flow(OriginalDestination));
    let [zone, set_zone] = set_ct(NFT_CT_ZONE, &ZONE.to_ne_bytes());
    let change_zone = [record(family, ENDED, &flow(Destination)), vec![zone, original(set_zone)]];
    [
        rule(REPLIES, [udp(), is_in(UDP_RANGES, Source), contains(family, FLOWS, &FROM_POD), keep_source(family)]),
        rule(REPLIES, [tcp(), has_tcp_flags(SYN, 0), is_in(TCP_RANGES, Source), is_listener(), keep_source(family)]),
        // A late reply to a client must not get the label, because it stays exempt when egress ends.
        rule(OUTGOING, [udp(), lacks(family, FLOWS, &FROM_POD), exempt.concat()]),
        rule(OUTGOING, [tcp(), has_tcp_flags(SYN | ACK, SYN), exempt.concat()]),
        rule(
            FLOWS,
            [udp(), is_original(), is_untranslated(), is_in(UDP_RANGES, Destination), record(family, FLOWS, &TO_POD)],
        ),
        rule(
            FLOWS,
            [tcp(), has_tcp_flags(RST, 0), is_reply(), is_untranslated(), is_in(TCP_RANGES, Source), note_listener()],
        ),
        // If conntrack has lost a client's connection, the pod's next segment starts the new entry.
        rule(FLOWS, [tcp(), is_original(), is_listener(), note_listener()]),
        // `nft` can restore a rule that reads a port from conntrack only if the rule names its protocol.
        rule(FLOWS, [udp(), has_ended.concat(), note_ended()]),
        rule(FLOWS, [tcp(), has_ended.concat(), note_ended()]),
        // These are separate rules, because the previous ones stop if the set is full. They must not match the node's
        // ICMP errors, which have the flow's label and direction, but not the pod's IP.
        rule(FLOWS, [udp(), has_ended.concat(), vec![verdict(DROP, None)]]),
        rule(FLOWS, [tcp(), has_ended.concat(), vec![verdict(DROP, None)]]),
        rule(FLOWS, [udp(), has_label(REVERSED_LABEL), is_reply(), lacks_egress(), vec![verdict(DROP, None)]]),
        rule(FLOWS, [udp(), has_label(LABEL), is_original(), record(family, OUTGOING, &FROM_POD)]),
        rule(FLOWS, [udp(), has_label(REVERSED_LABEL), is_reply(), record(family, OUTGOING, &FROM_POD)]),
        rule(
            ENDED,
            [is_family(family), contains(family, ENDED, &flow(Destination)), lacks_egress(), change_zone.concat()],
        ),
    ]
}

/// Builds the transaction that fills the sets for `plan`. `before` is their current contents, if known. `now` is
/// CLOCK_MONOTONIC.
pub(super) fn update(before: Option<&WholeIpNat>, plan: &WholeIpNat, now: Duration) -> Requests {
    let timeout = plan.deadline.saturating_sub(now + MARGIN);
    let expiring = |pod| [key(octets(pod)), vec![SetElementAttribute::Timeout(timeout.as_millis() as u64)]].concat();
    let mut requests = Vec::new();
    for family in &FAMILIES {
        let is_own = |ip: &IpAddr| Family::of(*ip).number == family.number;
        if before.is_none_or(|before| before.ranged != plan.ranged || before.ranges != plan.ranges) {
            requests.extend(replace(family, RANGED, plan.ranged.iter().copied().filter(is_own).map(octets).map(key)));
            for (set, protocol) in [(TCP_RANGES, Protocol::Tcp), (UDP_RANGES, Protocol::Udp)] {
                let intervals = plan
                    .ranges
                    .of(protocol)
                    .flat_map(|range| interval(range.start().to_be_bytes().into(), range.end().to_be_bytes().into()));
                requests.extend(replace(family, set, intervals));
            }
        }
        // The kernel rounds a timeout down to jiffies, and 0 means that the element never expires.
        let pods = plan.egress.iter().copied().filter(|pod| is_own(pod) && timeout >= MARGIN);
        requests.extend(replace(family, EGRESS, pods.map(expiring)));
        requests.extend(replace(family, UPLINKS, plan.interfaces.iter().map(|index| key(index.to_ne_bytes().into()))));
        if before.is_none_or(|before| before.cluster != plan.cluster) {
            let excluded = [&plan.cluster[..], &NOT_UNICAST].concat();
            let nets = IpNet::aggregate(&excluded).into_iter().filter(|net| is_own(&net.addr()));
            let intervals = nets.flat_map(|net| interval(octets(net.network()), octets(net.broadcast())));
            requests.extend(replace(family, CLUSTER, intervals));
        }
    }
    if before.is_none_or(|before| before.other_subnets != plan.other_subnets) {
        requests.extend(replace_subnets(plan));
    }
    batch(requests)
}

/// Builds the requests that replace the rules and elements for [`WholeIpNat::other_subnets`].
///
/// A rule for each subnet applies its netmask, so that the pods fit in a hash set.
fn replace_subnets(plan: &WholeIpNat) -> Requests {
    // A request that names no rule flushes the chain.
    let attributes = vec![RuleAttribute::Table(TABLE.to_owned()), RuleAttribute::Chain(SUBNETS.to_owned())];
    let mut requests = vec![(NLM_F_REQUEST, inet(NfTablesMessage::DeleteRule(RuleMessage { attributes })))];
    for family in &FAMILIES {
        let mut elements = Vec::new();
        for (net, pods) in plan.other_subnets.iter().filter(|(net, _)| Family::of(net.addr()).number == family.number) {
            let mut is_listed = contains(family, SUBNETS, &[Address(Source), Address(Destination)]);
            // The netmask is applied between the two loads and the lookup.
            is_listed.insert(2, bits(register(family.length / 4), &octets(net.netmask())));
            let uncounted =
                rule_in(TABLE, SUBNETS, [addressed_to(net), is_listed, vec![verdict(ACCEPT, None)]].concat());
            requests.push(create(NfTablesMessage::NewRule(uncounted)));
            elements.extend(pods.iter().map(|pod| key([octets(*pod), octets(net.network())].concat())));
        }
        requests.extend(replace(family, SUBNETS, elements.into_iter()));
    }
    requests
}

/// Returns the pods whose flows are exempt with `plan`, but may have been masqueraded with the plan `before`.
pub(super) fn newly_exempt(before: Option<&WholeIpNat>, plan: &WholeIpNat, now: Duration) -> BTreeSet<IpAddr> {
    match before {
        Some(before) if now + MARGIN < before.deadline && before.interfaces == plan.interfaces => {
            &plan.egress - &before.egress
        }
        _ => plan.egress.clone(),
    }
}

/// Returns whether a flow from a pod with egress is masqueraded, although a new flow to its destination would get the
/// VIP.
///
/// conntrack records neither the interface nor the next hop, but masquerading has used an address of the interface.
pub(super) fn should_have_vip(plan: &WholeIpNat, flow: UdpEntry) -> bool {
    let (pod, source, destination) = (flow.source.ip(), flow.translated_source.ip(), flow.translated_destination.ip());
    source != pod
        && plan.addresses.iter().any(|net| net.contains(&source))
        && !plan.cluster.iter().chain(&NOT_UNICAST).any(|net| net.contains(&destination))
        && !plan.other_subnets.iter().any(|(net, pods)| net.contains(&destination) && pods.contains(&pod))
}

/// Builds the transaction that returns the ended flows to the default zone. Those that still have an exempt conntrack
/// entry there move again.
pub(super) fn forget_ended() -> Requests {
    batch(FAMILIES.iter().flat_map(|family| replace(family, ENDED, std::iter::empty())).collect())
}

/// Builds the requests that flush a set and add `elements`.
fn replace(family: &Family, set: &str, elements: impl Iterator<Item = Element>) -> Requests {
    let message = |list| element_message(TABLE, &family.set(set), list);
    let mut requests = vec![(NLM_F_REQUEST, inet(NfTablesMessage::DeleteSetElement(message(None))))];
    for chunk in elements.map(ListAttribute::Element).collect::<Vec<_>>().chunks(MAX_GROUP_ELEMENTS) {
        requests.push(create(NfTablesMessage::NewSetElement(message(Some(chunk.to_vec())))));
    }
    requests
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_ends_at_next_key_unless_it_includes_highest_one() {
        let end = [key(vec![2, 0]), vec![SetElementAttribute::Flags(SetElementFlags::IntervalEnd)]].concat();
        assert_eq!(interval(vec![0, 7], vec![1, 255]), [key(vec![0, 7]), end]);
        assert_eq!(interval(vec![0, 7], vec![255, 255]), [key(vec![0, 7])]);
    }
}
