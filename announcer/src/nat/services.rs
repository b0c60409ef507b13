//! Builds the nftables table that DNATs locally generated and routed packets from a VIP to a pod. No I/O.
//!
//! ```text
//! table inet announcer-services {
//!     map open4 { type ipv4_addr . inet_proto . inet_service . mark : ipv4_addr . inet_service; }   # VIP, hash : pod
//!     map limited4 { … }                                   # the same, for Services with loadBalancerSourceRanges
//!     map filters4 { type ipv4_addr . inet_proto . inet_service : verdict; }        # VIP : goto its source ranges
//!     set vips4 { type ipv4_addr; }
//!     set translated { typeof ct id; flags dynamic, timeout; timeout 2s; }                          # conntrack IDs
//!     chain services {
//!         meta nfproto ipv4 update @translated { ct id } dnat ip to                      # only if the map has the key
//!             ip daddr . meta l4proto . th dport . jhash ip saddr mod 8 map @open4
//!         meta nfproto ipv4 meta l4proto icmp ip daddr @vips4 redirect
//!         meta nfproto ipv4 ip daddr . meta l4proto . th dport vmap @filters4
//!         … and the same rules for IPv6
//!     }
//!     chain admitted { … }                                            # the first rule, with @limited4 and @limited6
//!     chain passing { type nat hook prerouting priority dstnat + 1; iif SERVED return; jump services; }
//!     chain own { type nat hook output priority dstnat + 1; jump services; }
//!     chain leaving {
//!         type nat hook postrouting priority srcnat - 2;
//!         ct status dnat ct id @translated masquerade fully-random
//!     }
//! }
//! ```
//!
//! kube-proxy's chains run first, so flows that they translate skip these. A client always gets the same pod: its IP
//! alone selects the hash bucket. As with kube-proxy, pods see this node's IP, so replies return through this node. The
//! node itself answers ICMP.
//!
//! [`super::source_ranges`] has the chains that check source ranges, and that continue in the chain `admitted`.
//!
//! These rules neither read nor write the packet mark: a VPN's packets often carry a mark that its own rules compare as
//! a whole. The set `translated` distinguishes our flows from those that other software has translated, even from the
//! same VIP.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
};

use announcer_core::{
    forwarding::{
        Frontend,
        node_services::{MAX_ENDPOINTS, NodeService},
    },
    state::Protocol,
};
use netlink_packet_netfilter::{
    NetfilterMessage,
    nftables::{
        DataAttribute, Expressions, InetHookNumber, MetaKey, NfTablesMessage, Register, SetAttribute, SetDescription,
        SetFlags, SetMessage, Verdict,
    },
};
use rtnetlink::packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_REQUEST};

use super::{
    expression::{
        Header, IPS_DST_NAT, NFT_CT_STATUS, bits, equals, hash, load, load_ct, load_meta, look_up, other, register,
        update, verdict, verdict_data,
    },
    netlink::Request,
    rules::{base_chain, batch, chain, inet, new_table, rule_in},
    sets::{self, Elements, FAMILIES, Family, INET_PROTO, INET_SERVICE, INTEGER, MARK, fields, octets},
    source_ranges::FilterChains,
};

/// Name of the nftables table (family inet) that translates VIPs for packets that bypass the datapath.
pub(super) const TABLE: &str = "announcer-services";
const SERVICES: &str = "services";
/// Name of the chain that translates the packets of clients that a Service's source ranges admit.
pub(super) const ADMITTED: &str = "admitted";

// From <linux/netfilter/nf_tables.h> and <linux/netfilter/nf_conntrack_common.h>.
const NFT_NAT_DNAT: u32 = 1;
const NFTA_NAT_TYPE: u16 = 1;
const NFTA_NAT_FAMILY: u16 = 2;
const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
const NFTA_NAT_REG_PROTO_MIN: u16 = 5;
const NFT_DATA_VERDICT: u32 = 0xffff_ff00;
const NFT_CT_ID: u32 = 23;
const NFTA_MASQ_FLAGS: u16 = 1;
const NF_NAT_RANGE_PROTO_RANDOM_FULLY: u32 = 1 << 4;

/// Number of hash buckets per frontend. Each client IP hashes to a bucket, and each bucket maps to a pod.
const ROWS: u32 = MAX_ENDPOINTS as u32;

/// Name of the nftables set that holds the conntrack IDs of flows recently translated by the DNAT rule ([`to_pod`]).
const TRANSLATED: &str = "translated";
/// Timeout in milliseconds of a conntrack ID in the [`TRANSLATED`] set. The ID is needed only until the flow's first
/// packet reaches the postrouting hook.
const TRANSLATED_TIMEOUT_MS: u64 = 2_000;
/// Maximum number of elements in the [`TRANSLATED`] set. While the set is full, new flows are not translated.
const MAX_TRANSLATED: u32 = 1 << 18;

/// Maximum number of frontends whose elements are in memory at the same time.
const MAX_CHUNK_FRONTENDS: usize = 256;

/// Returns the map elements of these frontends.
pub(super) fn elements<'s>(
    services: impl Iterator<Item = (&'s Frontend, &'s NodeService)>,
    chains: &FilterChains,
) -> Elements {
    let mut elements = Elements::new();
    for (Frontend { vip, protocol, port }, service) in services {
        let family = Family::of(*vip);
        let (address, protocol, port) = (octets(*vip), [protocol.number()], port.to_be_bytes());
        let key = |last: &[u8]| fields(&[&address, &protocol, &port, last]);
        let map = family.set(if service.ranges.is_some() { "limited" } else { "open" });
        for (row, endpoint) in (0..ROWS).zip(service.endpoints.iter().cycle()) {
            let pod = fields(&[&octets(endpoint.ip()), &endpoint.port().to_be_bytes()]);
            elements.insert((map.clone(), key(&row.to_ne_bytes())), Some(DataAttribute::Value(pod)));
        }
        if let Some(chain) = service.ranges.as_ref().and_then(|filter| chains.name(filter)) {
            elements.insert((family.set("filters"), key(&[])), Some(verdict_data(Verdict::Goto, Some(&chain))));
        }
    }
    elements
}

/// Returns the names of the nftables maps that map frontends to pods.
pub(super) fn map_names() -> impl Iterator<Item = String> {
    FAMILIES.iter().flat_map(|family| [family.set("open"), family.set("limited")])
}

/// Decodes the frontend from a key of one of the maps in [`map_names`]. Returns `None` unless its protocol is UDP.
pub(super) fn udp_frontend(key: &[u8]) -> Option<Frontend> {
    // The key ends with the hash bucket.
    let (vip, protocol, port) = sets::decode(key, size_of::<u32>())?;
    (protocol == Protocol::Udp.number()).then_some(Frontend { vip, protocol: Protocol::Udp, port })
}

/// Builds the transactions that update the sets from `before` to `after`. `chains` must have the filters of both.
pub(super) fn change<'s>(
    before: &'s BTreeMap<Frontend, NodeService>,
    after: &'s BTreeMap<Frontend, NodeService>,
    chains: &'s FilterChains,
) -> impl Iterator<Item = Vec<Request<NetfilterMessage>>> + 's {
    let vips = |services: &BTreeMap<Frontend, NodeService>| -> Elements {
        services.keys().map(|Frontend { vip, .. }| ((Family::of(*vip).set("vips"), octets(*vip)), None)).collect()
    };
    let all = after.keys().chain(before.keys().filter(|frontend| !after.contains_key(frontend)));
    let mut changed = all.filter(|frontend| before.get(frontend) != after.get(frontend));
    let chunks = iter::from_fn(move || {
        let chunk: Vec<_> = changed.by_ref().take(MAX_CHUNK_FRONTENDS).collect();
        let of = |services: &'s BTreeMap<_, _>| {
            elements(chunk.iter().filter_map(|one| services.get_key_value(*one)), chains)
        };
        (!chunk.is_empty()).then(|| sets::change(TABLE, &of(before), &of(after)))
    });
    sets::change(TABLE, &vips(before), &vips(after)).into_iter().chain(chunks.flatten()).map(batch)
}

/// Builds the requests that re-create the table with empty sets. `uplinks` are the indexes of the interfaces to which
/// the datapath is attached.
pub(super) fn install(uplinks: &BTreeSet<u32>) -> Vec<Request<NetfilterMessage>> {
    let mut messages = new_sets(FAMILIES.iter().flat_map(sets).chain([translated()]));
    messages.extend([
        chain(TABLE, SERVICES, Vec::new()),
        chain(TABLE, ADMITTED, Vec::new()),
        base_chain(TABLE, "passing", "nat", InetHookNumber::PreRouting, -99),
        base_chain(TABLE, "own", "nat", InetHookNumber::LocalOut, -99),
        base_chain(TABLE, "leaving", "nat", InetHookNumber::PostRouting, 98),
    ]);
    for family in &FAMILIES {
        messages.extend([
            rule(SERVICES, to_pod(family, "open")),
            rule(SERVICES, to_self(family)),
            rule(SERVICES, to_filter(family)),
            rule(ADMITTED, to_pod(family, "limited")),
        ]);
    }
    for uplink in uplinks {
        let is_from_it =
            [load_meta(MetaKey::Iif, Register::Reg32_00), equals(Register::Reg32_00, &uplink.to_ne_bytes())];
        messages.push(rule("passing", is_from_it.into_iter().chain([verdict(Verdict::Return, None)]).collect()));
    }
    let jump = || vec![verdict(Verdict::Jump, Some(SERVICES))];
    messages.extend([rule("passing", jump()), rule("own", jump()), rule("leaving", masquerade())]);
    let mut requests = new_table(TABLE);
    requests.extend(messages.into_iter().map(create));
    batch(requests)
}

pub(super) fn create(message: NfTablesMessage) -> Request<NetfilterMessage> {
    let append = if matches!(message, NfTablesMessage::NewRule(_)) { NLM_F_APPEND } else { 0 };
    (NLM_F_REQUEST | NLM_F_CREATE | append, inet(message))
}

pub(super) fn rule(chain: &str, expressions: Vec<Expressions>) -> NfTablesMessage {
    NfTablesMessage::NewRule(rule_in(TABLE, chain, expressions))
}

/// Builds the set and map definitions for one IP family.
fn sets(family: &Family) -> [SetMessage; 4] {
    let frontend = (family.address_type << 6 | INET_PROTO) << 6 | INET_SERVICE;
    let map = |name: &str| {
        let mut map = set(family.set(name), SetFlags::Map, frontend << 6 | MARK, family.length + 12);
        map.push(SetAttribute::DataType(family.address_type << 6 | INET_SERVICE));
        map.push(SetAttribute::DataLen(family.length + 4));
        map
    };
    let vips = set(family.set("vips"), SetFlags::default(), family.address_type, family.length);
    let mut filters = set(family.set("filters"), SetFlags::Map, frontend, family.length + 8);
    filters.push(SetAttribute::DataType(NFT_DATA_VERDICT));
    [map("open"), map("limited"), filters, vips].map(|attributes| SetMessage { attributes })
}

pub(super) fn set(name: String, flags: SetFlags, key_type: u32, key_len: u32) -> Vec<SetAttribute> {
    vec![
        SetAttribute::Table(TABLE.to_owned()),
        SetAttribute::Name(name),
        SetAttribute::Flags(flags),
        SetAttribute::KeyType(key_type),
        SetAttribute::KeyLen(key_len),
    ]
}

/// Builds the definition of the [`TRANSLATED`] set.
fn translated() -> SetMessage {
    let mut attributes = set(TRANSLATED.to_owned(), SetFlags::Timeout | SetFlags::Eval, INTEGER, 4);
    attributes.extend([
        SetAttribute::UserData(typeof_ct_id()),
        SetAttribute::Timeout(TRANSLATED_TIMEOUT_MS),
        SetAttribute::Description(vec![SetDescription::Size(MAX_TRANSLATED)]),
    ]);
    SetMessage { attributes }
}

/// Returns the user data for an nftables set that makes `nft` print the set's key type as `typeof ct id`.
///
/// Without this data, `nft` could not load the output of `nft list ruleset`. The constants are from libnftnl's udata.h
/// and from nftables' expression.h and ct.c.
fn typeof_ct_id() -> Vec<u8> {
    const BIG_ENDIAN: u32 = 2;
    const SET_KEY_TYPEOF: u8 = 3;
    const TYPEOF_EXPRESSION: u8 = 0;
    const EXPRESSION_CT: u32 = 12;
    const TYPEOF_DATA: u8 = 1;
    const CT_KEY: u8 = 0;
    const CT_DIRECTION: u8 = 1;
    const NO_DIRECTION: u32 = u32::MAX;
    let tlv = |kind: u8, value: &[u8]| [&[kind, value.len() as u8], value].concat();
    let number = |kind: u8, value: u32| tlv(kind, &value.to_ne_bytes());
    let ct = [number(CT_KEY, NFT_CT_ID), number(CT_DIRECTION, NO_DIRECTION)].concat();
    let expression = [number(TYPEOF_EXPRESSION, EXPRESSION_CT), tlv(TYPEOF_DATA, &ct)].concat();
    [number(sets::SET_KEY_BYTE_ORDER, BIG_ENDIAN), tlv(SET_KEY_TYPEOF, &expression)].concat()
}

/// Builds the messages that create `sets` in one transaction, in which each needs its own ID.
pub(super) fn new_sets(sets: impl Iterator<Item = SetMessage>) -> Vec<NfTablesMessage> {
    sets.zip(1..).map(|(set, id)| NfTablesMessage::NewSet(with_id(set, id))).collect()
}

pub(super) fn with_id(mut set: SetMessage, id: u32) -> SetMessage {
    set.attributes.push(SetAttribute::Id(id));
    set
}

/// Builds the expressions that match a packet of `family`, and load its VIP, protocol and port into the first registers.
fn load_frontend(family: &Family) -> Vec<Expressions> {
    let (vip, words) = (register(0), family.length / 4);
    vec![
        load_meta(MetaKey::Nfproto, vip),
        equals(vip, &[family.number.into()]),
        load(Header::Network, family.destination, family.length, vip),
        load_meta(MetaKey::L4Proto, register(words)),
        load(Header::Transport, 2, 2, register(words + 1)),
    ]
}

/// Builds the rule that continues in the chain of the frontend's source ranges, if it has any.
fn to_filter(family: &Family) -> Vec<Expressions> {
    let mut rule = load_frontend(family);
    rule.push(look_up(&family.set("filters"), register(0), Some(Register::Verdict)));
    rule
}

/// Builds the DNAT rule that translates a VIP to the pod that `map` has in the client's hash bucket.
fn to_pod(family: &Family, map: &str) -> Vec<Expressions> {
    // After the VIP: protocol, port, and first the client, then its row.
    let words = family.length / 4;
    let (vip, client, pod) = (register(0), register(words + 2), register(8));
    let mut rule = load_frontend(family);
    rule.extend([
        load(Header::Network, family.source, family.length, client),
        hash(client, family.length, 0..ROWS),
        look_up(&family.set(map), vip, Some(pod)),
        load_ct(NFT_CT_ID, vip),
        update(TRANSLATED, vip),
        other(
            "nat",
            &[
                (NFTA_NAT_TYPE, NFT_NAT_DNAT),
                (NFTA_NAT_FAMILY, u8::from(family.number).into()),
                (NFTA_NAT_REG_ADDR_MIN, pod.into()),
                (NFTA_NAT_REG_PROTO_MIN, register(8 + words).into()),
            ],
        ),
    ]);
    rule
}

/// Builds the rule that redirects ICMP packets for a VIP to the node itself, which answers echo requests.
fn to_self(family: &Family) -> Vec<Expressions> {
    let register = register(0);
    vec![
        load_meta(MetaKey::Nfproto, register),
        equals(register, &[family.number.into()]),
        load_meta(MetaKey::L4Proto, register),
        equals(register, &[family.icmp]),
        load(Header::Network, family.destination, family.length, register),
        look_up(&family.set("vips"), register, None),
        other("redir", &[]),
    ]
}

/// Builds the rule that masquerades the flows translated by the DNAT rule ([`to_pod`]).
fn masquerade() -> Vec<Expressions> {
    let register = register(0);
    vec![
        load_ct(NFT_CT_STATUS, register),
        bits(register, &IPS_DST_NAT.to_ne_bytes()),
        equals(register, &IPS_DST_NAT.to_ne_bytes()),
        load_ct(NFT_CT_ID, register),
        look_up(TRANSLATED, register, None),
        other("masq", &[(NFTA_MASQ_FLAGS, NF_NAT_RANGE_PROTO_RANDOM_FULLY)]),
    ]
}
