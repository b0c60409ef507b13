//! Builds the nftables table that DNATs locally generated and routed packets from a VIP to a pod. No I/O.
//!
//! ```text
//! table inet announcer-services {
//!     map open4 { type ipv4_addr . inet_proto . inet_service . mark : ipv4_addr . inet_service; }   # VIP, hash : pod
//!     map limited4 { … }                                   # the same, for Services with loadBalancerSourceRanges
//!     set clients4_24 { type ipv4_addr . inet_proto . inet_service . ipv4_addr; }     # VIP, allowed /24 network
//!     set vips4 { type ipv4_addr; }
//!     set translated { typeof ct id; flags dynamic, timeout; timeout 2s; }                          # conntrack IDs
//!     chain services {
//!         meta nfproto ipv4 update @translated { ct id } dnat ip to                      # only if the map has the key
//!             ip daddr . meta l4proto . th dport . jhash ip saddr mod 8 map @open4
//!         meta nfproto ipv4 meta l4proto icmp ip daddr @vips4 redirect
//!         … the first rule with @limited4, if the client's /24 is in @clients4_24; likewise for other prefix lengths
//!         … and the same rules for IPv6
//!     }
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
//! Source ranges have one hash set and one rule for each prefix length that has been used. A single interval set would
//! be simpler, but the kernel needs linear time to delete an element from a set of concatenated intervals
//! (nft_set_pipapo.c). Deleting 24,000 ranges then takes minutes, and blocks all nftables updates on the node.
//!
//! These rules neither read nor write the packet mark: a VPN's packets often carry a mark that its own rules compare as
//! a whole. The set `translated` distinguishes our flows from those that other software has translated, even from the
//! same VIP.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    net::IpAddr,
};

use announcer_core::{
    forwarding::{
        Frontend,
        node_services::{MAX_ENDPOINTS, NodeService},
    },
    state::Protocol,
};
use ipnet::IpNet;
use netlink_packet_netfilter::{
    NetfilterMessage,
    nftables::{
        ChainAttribute, ChainMessage, Expressions, Hook, InetHookNumber, MetaKey, NfTablesMessage, Register,
        RuleAttribute, RuleMessage, SetAttribute, SetDescription, SetFlags, SetMessage, Verdict,
    },
};
use rtnetlink::packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_REQUEST};

use super::{
    expression::{
        Header, IPS_DST_NAT, NFT_CT_STATUS, bits, equals, load, load_ct, load_meta, look_up, other, register, update,
        verdict,
    },
    netlink::Request,
    rules::{batch, inet, new_table},
    sets::{self, Elements, FAMILIES, Family, INET_PROTO, INET_SERVICE, INTEGER, MARK, fields, octets},
};

/// Name of the nftables table (family inet) that translates VIPs for packets that bypass the datapath.
pub(super) const TABLE: &str = "announcer-services";
const SERVICES: &str = "services";

// From <linux/netfilter/nf_tables.h> and <linux/netfilter/nf_conntrack_common.h>.
const NFT_NAT_DNAT: u32 = 1;
const NFTA_NAT_TYPE: u16 = 1;
const NFTA_NAT_FAMILY: u16 = 2;
const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
const NFTA_NAT_REG_PROTO_MIN: u16 = 5;
const NFTA_HASH_SREG: u16 = 1;
const NFTA_HASH_DREG: u16 = 2;
const NFTA_HASH_LEN: u16 = 3;
const NFTA_HASH_MODULUS: u16 = 4;
const NFTA_HASH_SEED: u16 = 5;
const NFT_CT_ID: u32 = 23;
const NFTA_MASQ_FLAGS: u16 = 1;
const NF_NAT_RANGE_PROTO_RANDOM_FULLY: u32 = 1 << 4;

/// Number of hash buckets per frontend. Each client IP hashes to a bucket, and each bucket maps to a pod.
const ROWS: u32 = MAX_ENDPOINTS as u32;
/// A fixed hash seed, so that a client still maps to the same pod after the table is re-created.
const SEED: u32 = 1;

/// Name of the nftables set that holds the conntrack IDs of flows recently translated by the DNAT rule ([`to_pod`]).
const TRANSLATED: &str = "translated";
/// Timeout in milliseconds of a conntrack ID in the [`TRANSLATED`] set. The ID is needed only until the flow's first
/// packet reaches the postrouting hook.
const TRANSLATED_TIMEOUT_MS: u64 = 2_000;
/// Maximum number of elements in the [`TRANSLATED`] set. While the set is full, new flows are not translated.
const MAX_TRANSLATED: u32 = 1 << 18;

/// Maximum number of frontends whose elements are in memory at the same time.
const MAX_CHUNK_FRONTENDS: usize = 256;

/// Returns the map elements and source ranges of these frontends.
pub(super) fn elements<'s>(services: impl Iterator<Item = (&'s Frontend, &'s NodeService)>) -> Elements {
    let mut elements = Elements::new();
    for (Frontend { vip, protocol, port }, service) in services {
        let family = Family::of(*vip);
        let (address, protocol, port) = (octets(*vip), [protocol.number()], port.to_be_bytes());
        let key = |last: &[u8]| fields(&[&address, &protocol, &port, last]);
        let map = family.set(if service.ranges.is_some() { "limited" } else { "open" });
        for (row, endpoint) in (0..ROWS).zip(service.endpoints.iter().cycle()) {
            let pod = fields(&[&octets(endpoint.ip()), &endpoint.port().to_be_bytes()]);
            elements.insert((map.clone(), key(&row.to_ne_bytes())), Some(pod));
        }
        for range in service.ranges.iter().flatten() {
            elements.insert((clients_set(range.netmask()), key(&octets(range.network()))), None);
        }
    }
    elements
}

/// Returns the netmasks of these Services' source ranges. Each needs [a set and a rule](add_netmask).
pub(super) fn netmasks(services: &BTreeMap<Frontend, NodeService>) -> BTreeSet<IpAddr> {
    services.values().flat_map(|service| service.ranges.iter().flatten()).map(IpNet::netmask).collect()
}

/// Returns the name of the set that holds the source ranges with this netmask, such as `clients4_24`.
fn clients_set(netmask: IpAddr) -> String {
    let length: u32 = octets(netmask).iter().map(|octet| octet.count_ones()).sum();
    format!("{}_{length}", Family::of(netmask).set("clients"))
}

/// Builds the transaction that adds the set and the rule for the source ranges with this netmask.
pub(super) fn add_netmask(netmask: IpAddr) -> Vec<Request<NetfilterMessage>> {
    let family = Family::of(netmask);
    let (key_type, key_len) = (frontend_and(family, family.address_type), 2 * family.length + 8);
    let attributes = set(clients_set(netmask), SetFlags::default(), key_type, key_len);
    let set = NfTablesMessage::NewSet(with_id(SetMessage { attributes }, 1));
    batch([set, rule(SERVICES, to_pod(family, Some(netmask)))].map(create).into())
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

/// Builds the transactions that update the sets from `before` to `after`.
pub(super) fn change<'s>(
    before: &'s BTreeMap<Frontend, NodeService>,
    after: &'s BTreeMap<Frontend, NodeService>,
) -> impl Iterator<Item = Vec<Request<NetfilterMessage>>> + 's {
    let vips = |services: &BTreeMap<Frontend, NodeService>| -> Elements {
        services.keys().map(|Frontend { vip, .. }| ((Family::of(*vip).set("vips"), octets(*vip)), None)).collect()
    };
    let all = after.keys().chain(before.keys().filter(|frontend| !after.contains_key(frontend)));
    let mut changed = all.filter(|frontend| before.get(frontend) != after.get(frontend));
    let chunks = iter::from_fn(move || {
        let chunk: Vec<_> = changed.by_ref().take(MAX_CHUNK_FRONTENDS).collect();
        let of = |services: &'s BTreeMap<_, _>| elements(chunk.iter().filter_map(|one| services.get_key_value(*one)));
        (!chunk.is_empty()).then(|| sets::change(TABLE, &of(before), &of(after)))
    });
    sets::change(TABLE, &vips(before), &vips(after)).into_iter().chain(chunks.flatten()).map(batch)
}

/// Builds the requests that re-create the table with empty sets. `uplinks` are the indexes of the interfaces to which
/// the datapath is attached.
pub(super) fn install(uplinks: &BTreeSet<u32>) -> Vec<Request<NetfilterMessage>> {
    let mut messages = Vec::new();
    let sets = FAMILIES.iter().flat_map(sets).chain([translated()]).zip(1..);
    messages.extend(sets.map(|(set, id)| NfTablesMessage::NewSet(with_id(set, id))));
    let hook = |name: &str, hook: InetHookNumber, priority: i32| {
        let hook = ChainAttribute::Hook(vec![Hook::Number(hook.into()), Hook::Priority(priority.cast_unsigned())]);
        chain(name, vec![hook, ChainAttribute::Type("nat".to_owned())])
    };
    messages.extend([
        chain(SERVICES, Vec::new()),
        hook("passing", InetHookNumber::PreRouting, -99),
        hook("own", InetHookNumber::LocalOut, -99),
        hook("leaving", InetHookNumber::PostRouting, 98),
    ]);
    for family in &FAMILIES {
        messages.extend([rule(SERVICES, to_pod(family, None)), rule(SERVICES, to_self(family))]);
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

fn create(message: NfTablesMessage) -> Request<NetfilterMessage> {
    let append = if matches!(message, NfTablesMessage::NewRule(_)) { NLM_F_APPEND } else { 0 };
    (NLM_F_REQUEST | NLM_F_CREATE | append, inet(message))
}

fn chain(name: &str, attributes: Vec<ChainAttribute>) -> NfTablesMessage {
    let names = [ChainAttribute::Table(TABLE.to_owned()), ChainAttribute::Name(name.to_owned())];
    NfTablesMessage::NewChain(ChainMessage { attributes: names.into_iter().chain(attributes).collect() })
}

fn rule(chain: &str, expressions: Vec<Expressions>) -> NfTablesMessage {
    NfTablesMessage::NewRule(RuleMessage {
        attributes: vec![
            RuleAttribute::Table(TABLE.to_owned()),
            RuleAttribute::Chain(chain.to_owned()),
            RuleAttribute::Expressions(expressions.into_iter().map(Into::into).collect()),
        ],
    })
}

/// Builds the set and map definitions for one IP family.
fn sets(family: &Family) -> [SetMessage; 3] {
    let map = |name: &str| {
        let mut map = set(family.set(name), SetFlags::Map, frontend_and(family, MARK), family.length + 12);
        map.push(SetAttribute::DataType(family.address_type << 6 | INET_SERVICE));
        map.push(SetAttribute::DataLen(family.length + 4));
        map
    };
    let vips = set(family.set("vips"), SetFlags::default(), family.address_type, family.length);
    [map("open"), map("limited"), vips].map(|attributes| SetMessage { attributes })
}

fn set(name: String, flags: SetFlags, key_type: u32, key_len: u32) -> Vec<SetAttribute> {
    vec![
        SetAttribute::Table(TABLE.to_owned()),
        SetAttribute::Name(name),
        SetAttribute::Flags(flags),
        SetAttribute::KeyType(key_type),
        SetAttribute::KeyLen(key_len),
    ]
}

/// Returns the nftables type of a key that consists of a VIP, a protocol, a port and a field of type `last`.
fn frontend_and(family: &Family, last: u32) -> u32 {
    ((family.address_type << 6 | INET_PROTO) << 6 | INET_SERVICE) << 6 | last
}

/// Builds the definition of the [`TRANSLATED`] set.
fn translated() -> SetMessage {
    let attributes = vec![
        SetAttribute::Table(TABLE.to_owned()),
        SetAttribute::Name(TRANSLATED.to_owned()),
        SetAttribute::Flags(SetFlags::Timeout | SetFlags::Eval),
        SetAttribute::KeyType(INTEGER),
        SetAttribute::UserData(typeof_ct_id()),
        SetAttribute::KeyLen(4),
        SetAttribute::Timeout(TRANSLATED_TIMEOUT_MS),
        SetAttribute::Description(vec![SetDescription::Size(MAX_TRANSLATED)]),
    ];
    SetMessage { attributes }
}

/// Returns the user data for an nftables set that makes `nft` print the set's key type as `typeof ct id`.
///
/// Without this data, `nft` could not load the output of `nft list ruleset`. The constants are from libnftnl's udata.h
/// and from nftables' expression.h and ct.c.
fn typeof_ct_id() -> Vec<u8> {
    const SET_KEY_BYTE_ORDER: u8 = 0;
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
    [number(SET_KEY_BYTE_ORDER, BIG_ENDIAN), tlv(SET_KEY_TYPEOF, &expression)].concat()
}

fn with_id(mut set: SetMessage, id: u32) -> SetMessage {
    set.attributes.push(SetAttribute::Id(id));
    set
}

/// Builds the DNAT rule that translates a VIP to the pod in the client's hash bucket. With `netmask`, the rule is
/// for Services with source ranges, and matches the clients in the ranges that have this netmask.
fn to_pod(family: &Family, netmask: Option<IpAddr>) -> Vec<Expressions> {
    // After the VIP: protocol, port, and first the client, then its row.
    let words = family.length / 4;
    let (vip, protocol, port, client) = (register(0), register(words), register(words + 1), register(words + 2));
    let pod = register(8);
    let mut rule = vec![
        load_meta(MetaKey::Nfproto, vip),
        equals(vip, &[family.number.into()]),
        load(Header::Network, family.destination, family.length, vip),
        load_meta(MetaKey::L4Proto, protocol),
        load(Header::Transport, 2, 2, port),
    ];
    let load_client = || load(Header::Network, family.source, family.length, client);
    if let Some(netmask) = netmask {
        rule.extend([load_client(), bits(client, &octets(netmask)), look_up(&clients_set(netmask), vip, None)]);
    }
    rule.extend([
        load_client(),
        other(
            "hash",
            &[
                (NFTA_HASH_SREG, client.into()),
                (NFTA_HASH_DREG, client.into()),
                (NFTA_HASH_LEN, family.length),
                (NFTA_HASH_MODULUS, ROWS),
                (NFTA_HASH_SEED, SEED),
            ],
        ),
        look_up(&family.set(if netmask.is_some() { "limited" } else { "open" }), vip, Some(pod)),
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
