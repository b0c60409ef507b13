//! The table that sends packets of this node, and those that pass through it, from a VIP to a pod. Pure.
//!
//! ```text
//! table inet announcer-services {
//!     map open4 { type ipv4_addr . inet_proto . inet_service . mark : ipv4_addr . inet_service; }   # VIP, row : pod
//!     map limited4 { … }                                   # the same, of Services with loadBalancerSourceRanges
//!     set clients4 { type ipv4_addr . inet_proto . inet_service . ipv4_addr; flags interval; }      # VIP, client
//!     set vips4 { type ipv4_addr; }
//!     chain services {
//!         meta nfproto ipv4 meta mark set meta mark | 0x1000 dnat ip to
//!             ip daddr . meta l4proto . th dport . jhash ip saddr mod 8 map @open4
//!         … the same by @limited4, if the client is in @clients4
//!         meta nfproto ipv4 meta l4proto icmp ip daddr @vips4 redirect
//!         … and all for IPv6
//!     }
//!     chain passing { type nat hook prerouting priority dstnat + 1; iif SERVED return; jump services; }
//!     chain own { type nat hook output priority dstnat + 1; jump services; }
//!     chain leaving {
//!         type nat hook postrouting priority srcnat - 2;
//!         meta mark & 0x1000 == 0x1000 ct status dnat masquerade fully-random
//!     }
//! }
//! ```
//!
//! kube-proxy's chains come before: what they have translated never meets these. A client keeps its pod, since its address
//! alone selects the row. Pods see this node's address, as with kube-proxy, so replies come back through it. ICMP is answered
//! by the node itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use announcer_core::forwarding::{
    Frontend,
    node_services::{MAX_ENDPOINTS, NodeService},
};
use ipnet::IpNet;
use netlink_packet_netfilter::{
    NetfilterMessage, NetfilterProtoFamily,
    nftables::{
        ChainAttribute, ChainMessage, DataAttribute, Expressions, Hook, InetHookNumber, ListAttribute, MetaKey,
        NfTablesMessage, Register, RuleAttribute, RuleMessage, SetAttribute, SetDescription, SetElementAttribute,
        SetElementList, SetElementMessage, SetFlags, SetMessage, Verdict,
    },
};
use rtnetlink::packet_core::{DefaultNla, Emitable, NLM_F_APPEND, NLM_F_CREATE, NLM_F_REQUEST};

use super::{
    expression::{Header, bits, equals, load, load_meta, look_up, other, set_meta, verdict},
    netlink::Request,
    rules::{batch, inet, new_table},
};

/// Name of the table, of family inet.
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
const NFTA_CT_DREG: u16 = 1;
const NFTA_CT_KEY: u16 = 2;
const NFT_CT_STATUS: u32 = 2;
const IPS_DST_NAT: u32 = 1 << 5;
const NFTA_MASQ_FLAGS: u16 = 1;
const NF_NAT_RANGE_PROTO_RANDOM_FULLY: u32 = 1 << 4;
const NFTA_SET_FIELD_LEN: u16 = 1;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_LIST_ELEM: u16 = 1 | (1 << 15);
// nft's own numbers of data types, by which it prints a set. One of several fields has 6 bits for each.
const IPV4_ADDR: u32 = 7;
const IPV6_ADDR: u32 = 8;
const INET_PROTO: u32 = 12;
const INET_SERVICE: u32 = 13;
const MARK: u32 = 19;

/// Rows of a frontend: each client has one, and each row a pod.
const ROWS: u32 = MAX_ENDPOINTS as u32;
/// Any number, so that a client keeps its pod when the table is made anew.
const SEED: u32 = 1;
/// Elements that one transaction changes. Their attribute has 64 KiB at most.
const BATCH: usize = 300;

/// What differs between the families.
struct Family {
    number: NetfilterProtoFamily,
    /// At the end of the sets' names.
    suffix: char,
    address_type: u32,
    /// Offsets of the addresses in the IP header, and their length.
    source: u32,
    destination: u32,
    length: u32,
    icmp: u8,
}

const FAMILIES: [Family; 2] = [
    Family {
        number: NetfilterProtoFamily::IPv4,
        suffix: '4',
        address_type: IPV4_ADDR,
        source: 12,
        destination: 16,
        length: 4,
        icmp: 1,
    },
    Family {
        number: NetfilterProtoFamily::IPv6,
        suffix: '6',
        address_type: IPV6_ADDR,
        source: 8,
        destination: 24,
        length: 16,
        icmp: 58,
    },
];

impl Family {
    fn of(ip: IpAddr) -> &'static Self {
        &FAMILIES[usize::from(ip.is_ipv6())]
    }

    fn set(&self, name: &str) -> String {
        format!("{name}{}", self.suffix)
    }
}

/// Register `number` from the first.
fn register(number: u32) -> Register {
    Register::from(u32::from(Register::Reg32_00) + number)
}

/// What the sets have: by set and key, the end of an interval or a map's data.
pub(super) type Elements = BTreeMap<(String, Vec<u8>), Option<Element>>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Element {
    /// The pod of a row.
    Data(Vec<u8>),
    /// The key of the last client in a range.
    End(Vec<u8>),
}

/// A key or a map's data: fields, each a multiple of 4 bytes.
fn fields(fields: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for field in fields {
        bytes.extend_from_slice(field);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
    bytes
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// All elements for these Services.
pub(super) fn elements(services: &BTreeMap<Frontend, NodeService>) -> Elements {
    let mut elements = Elements::new();
    for (Frontend { vip, protocol, port }, service) in services {
        let family = Family::of(*vip);
        let (address, protocol, port) = (octets(*vip), [protocol.number()], port.to_be_bytes());
        let key = |last: &[u8]| fields(&[&address, &protocol, &port, last]);
        elements.insert((family.set("vips"), address.clone()), None);
        let map = family.set(if service.ranges.is_some() { "limited" } else { "open" });
        for (row, endpoint) in (0..ROWS).zip(service.endpoints.iter().cycle()) {
            let pod = fields(&[&octets(endpoint.ip()), &endpoint.port().to_be_bytes()]);
            elements.insert((map.clone(), key(&row.to_ne_bytes())), Some(Element::Data(pod)));
        }
        // The kernel refuses ranges that overlap.
        for range in IpNet::aggregate(&service.ranges.iter().flatten().copied().collect()) {
            let end = Element::End(key(&octets(range.broadcast())));
            elements.insert((family.set("clients"), key(&octets(range.network()))), Some(end));
        }
    }
    elements
}

/// Transactions that change the sets from `before` to `after`.
pub(super) fn change(before: &Elements, after: &Elements) -> Vec<Vec<Request<NetfilterMessage>>> {
    let keys: BTreeSet<_> = before.keys().chain(after.keys()).filter(|key| before.get(key) != after.get(key)).collect();
    let mut keys: Vec<_> = keys.into_iter().collect();
    // Removals, then changes, then additions: the kernel rejects an interval that overlaps one that is still there.
    keys.sort_by_key(|key| (after.contains_key(key), !before.contains_key(key)));
    let transaction = |keys: &[&(String, Vec<u8>)]| {
        let mut requests = Vec::new();
        for of_set in keys.chunk_by(|one, next| one.0 == next.0) {
            let list = |all: &Elements| -> Vec<_> {
                let present = of_set.iter().filter_map(|key| Some((&key.1, all.get(*key)?)));
                present.map(|(key, element)| ListAttribute::Element(attributes(key, element.as_ref()))).collect()
            };
            let message = |list| {
                let names = [SetElementList::Table(TABLE.to_owned()), SetElementList::Set(of_set[0].0.clone())];
                let attributes = names.into_iter().chain([SetElementList::Elements(list)]).collect();
                SetElementMessage { attributes }
            };
            let (old, new) = (list(before), list(after));
            if !old.is_empty() {
                requests.push((NLM_F_REQUEST, inet(NfTablesMessage::DeleteSetElement(message(old)))));
            }
            if !new.is_empty() {
                let create = NLM_F_REQUEST | NLM_F_CREATE;
                requests.push((create, inet(NfTablesMessage::NewSetElement(message(new)))));
            }
        }
        batch(requests)
    };
    keys.chunks(BATCH).map(transaction).collect()
}

fn attributes(key: &[u8], element: Option<&Element>) -> Vec<SetElementAttribute> {
    let value = |bytes: &[u8]| DataAttribute::Value(bytes.to_vec());
    let mut attributes = vec![SetElementAttribute::Key(value(key))];
    attributes.extend(element.map(|element| match element {
        Element::Data(pod) => SetElementAttribute::Data(value(pod)),
        Element::End(last) => SetElementAttribute::KeyEnd(vec![DefaultNla::new(NFTA_DATA_VALUE, last.clone())]),
    }));
    attributes
}

/// Requests that make the table anew, with empty sets. `mark`: the bit of the packet mark that announcer uses; `uplinks`:
/// indexes of the served links.
pub(super) fn install(mark: u32, uplinks: &BTreeSet<u32>) -> Vec<Request<NetfilterMessage>> {
    let mut messages = Vec::new();
    let sets = FAMILIES.iter().flat_map(sets).zip(1..);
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
        messages.extend([
            rule(SERVICES, to_pod(family, mark, false)),
            rule(SERVICES, to_pod(family, mark, true)),
            rule(SERVICES, to_self(family)),
        ]);
    }
    for uplink in uplinks {
        let is_from_it =
            [load_meta(MetaKey::Iif, Register::Reg32_00), equals(Register::Reg32_00, &uplink.to_ne_bytes())];
        messages.push(rule("passing", is_from_it.into_iter().chain([verdict(Verdict::Return, None)]).collect()));
    }
    let jump = || vec![verdict(Verdict::Jump, Some(SERVICES))];
    messages.extend([rule("passing", jump()), rule("own", jump()), rule("leaving", masquerade(mark))]);
    let create = NLM_F_REQUEST | NLM_F_CREATE;
    let mut requests = new_table(TABLE);
    requests.extend(messages.into_iter().map(|message| {
        let append = if matches!(message, NfTablesMessage::NewRule(_)) { NLM_F_APPEND } else { 0 };
        (create | append, inet(message))
    }));
    batch(requests)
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

/// The sets of a family.
fn sets(family: &Family) -> [SetMessage; 4] {
    let key_type = |last: u32| ((family.address_type << 6 | INET_PROTO) << 6 | INET_SERVICE) << 6 | last;
    let set = |name: &str, flags: SetFlags, key_type: u32, key_len: u32| {
        vec![
            SetAttribute::Table(TABLE.to_owned()),
            SetAttribute::Name(family.set(name)),
            SetAttribute::Flags(flags),
            SetAttribute::KeyType(key_type),
            SetAttribute::KeyLen(key_len),
        ]
    };
    let map = |name: &str| {
        let mut map = set(name, SetFlags::Map, key_type(MARK), family.length + 12);
        map.push(SetAttribute::DataType(family.address_type << 6 | INET_SERVICE));
        map.push(SetAttribute::DataLen(family.length + 4));
        map
    };
    let lengths = [family.length, 4, 4, family.length];
    let mut clients =
        set("clients", SetFlags::Interval | SetFlags::Concat, key_type(family.address_type), lengths.iter().sum());
    clients.push(SetAttribute::Description(vec![SetDescription::Concat(lengths.map(field).into())]));
    let vips = set("vips", SetFlags::default(), family.address_type, family.length);
    [map("open"), map("limited"), clients, vips].map(|attributes| SetMessage { attributes })
}

/// The length of one field of a key, as the kernel wants it for intervals.
fn field(length: u32) -> DefaultNla {
    let length = DefaultNla::new(NFTA_SET_FIELD_LEN, length.to_be_bytes().to_vec());
    let mut bytes = vec![0; length.buffer_len()];
    length.emit(&mut bytes);
    DefaultNla::new(NFTA_LIST_ELEM, bytes)
}

fn with_id(mut set: SetMessage, id: u32) -> SetMessage {
    set.attributes.push(SetAttribute::Id(id));
    set
}

/// Translates a VIP to the pod of the client's row. `limited`: for Services with source ranges.
fn to_pod(family: &Family, mark: u32, limited: bool) -> Vec<Expressions> {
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
        load(Header::Network, family.source, family.length, client),
    ];
    if limited {
        rule.push(look_up(&family.set("clients"), vip, None));
    }
    rule.extend([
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
        look_up(&family.set(if limited { "limited" } else { "open" }), vip, Some(pod)),
        load_meta(MetaKey::Mark, vip),
        bits(vip, !mark, mark),
        set_meta(MetaKey::Mark, vip),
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

/// Has the node itself answer an echo request to a VIP.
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

/// Gives this node's address to what [`to_pod`] has translated.
fn masquerade(mark: u32) -> Vec<Expressions> {
    let register = register(0);
    vec![
        load_meta(MetaKey::Mark, register),
        bits(register, mark, 0),
        equals(register, &mark.to_ne_bytes()),
        other("ct", &[(NFTA_CT_DREG, register.into()), (NFTA_CT_KEY, NFT_CT_STATUS)]),
        bits(register, IPS_DST_NAT, 0),
        equals(register, &IPS_DST_NAT.to_ne_bytes()),
        other("masq", &[(NFTA_MASQ_FLAGS, NF_NAT_RANGE_PROTO_RANDOM_FULLY)]),
    ]
}
