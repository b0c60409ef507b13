//! Builds the nf_tables messages for the masquerade exemption, and detects other software's NAT chains. No I/O.
//!
//! ```text
//! table inet announcer {
//!     set endpoints4 { type ipv4_addr . inet_proto . inet_service; }                # this node's endpoints
//!     set flows4 { type ipv4_addr . inet_service . ipv4_addr . inet_service; timeout 2m; }    # endpoint, client
//!     chain replies {
//!         type nat hook postrouting priority srcnat - 1;
//!         meta l4proto udp SOURCE @endpoints4 SOURCE . DESTINATION @flows4 snat ip to ip saddr
//!         tcp flags ! syn SOURCE @endpoints4 snat ip to ip saddr
//!     }
//!     chain flows {
//!         type filter hook postrouting priority srcnat + 1;
//!         meta l4proto udp ct status ! snat,dnat DESTINATION @endpoints4 update @flows4 { DESTINATION . SOURCE }
//!         meta l4proto udp ct status ! snat,dnat SOURCE . DESTINATION @flows4 update @flows4 { SOURCE . DESTINATION }
//!     }
//!     … and the same sets and rules for IPv6
//! }
//! ```
//!
//! An `accept` would end only the chain `replies`, and later ones could still masquerade. A translation, even to the
//! same address, is final for the flow.
//!
//! The source alone does not identify a reply, because pods also open flows from their serving port. For TCP, such a
//! flow starts with a SYN. For UDP, it is missing from the set of flows, to which only a packet *to* an endpoint adds.
//! Packets that netfilter translates add nothing: they belong to a masqueraded flow, a node port or a host port. The
//! datapath translates before netfilter, so its packets count as untranslated. See
//! `docs/design/masquerade-exemption.md`.

use std::net::IpAddr;

use announcer_core::state::Protocol;
use announcer_ebpf::{abi::UDP_TIMEOUT_MS, packet::transport};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
    nftables::{
        ChainAttribute, ChainMessage, Expressions, Hook, InetHookNumber, NfTablesMessage, RuleAttribute, RuleMessage,
        SetAttribute, SetDescription, SetFlags, SetMessage, TableAttribute, TableMessage,
    },
    none::ControlMessage,
};
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REQUEST};

use super::{
    netlink::Request,
    services::{self, create, new_sets},
    sets::{self, Elements, FAMILIES, Family, fields, octets},
    statement::{
        End::{Destination, Source},
        Field::{self, Address, L4Protocol, Port},
        contains, has_tcp_flags, is_protocol, is_untranslated, keep_source, record,
    },
    whole_ip,
};

/// Name of the nftables table (family inet) that exempts replies from masquerading.
pub(super) const TABLE: &str = "announcer";
/// Name of the NAT chain that keeps the source of replies.
pub(super) const REPLIES: &str = "replies";
/// Base name of the local endpoint sets, without the IP family suffix.
const ENDPOINTS: &str = "endpoints";
/// Name of the chain that records UDP flows, and base name of the sets that hold them.
pub(super) const FLOWS: &str = "flows";
/// Maximum number of UDP flows in the set of each IP family. While a set is full, only conntrack protects new flows.
const MAX_FLOWS: u32 = 1 << 17;
/// Interval in milliseconds at which the kernel scans a set of flows to free expired elements. The default is 1 s.
const GC_INTERVAL_MS: u32 = 10_000;
/// Revision of the table's definition, which is recorded in each rule's comment. An agent adopts a table of the same
/// revision and replaces any other, so increment this with every change to a chain, set or rule that a release has.
const REVISION: u32 = 2;

/// The netfilter subsystem ID of nf_tables (`NFNL_SUBSYS_NFTABLES`), used in the header of a batch.
const NFTABLES: u16 = 10;
/// The standard `srcnat` priority, at which other software's chains masquerade.
const SRCNAT: i32 = 100;

/// The key of the set of UDP flows, for a packet from the pod and for one to it.
pub(super) const FROM_POD: [Field; 4] = [Address(Source), Port(Source), Address(Destination), Port(Destination)];
pub(super) const TO_POD: [Field; 4] = [Address(Destination), Port(Destination), Address(Source), Port(Source)];
/// The user data type of a rule comment (`NFTNL_UDATA_RULE_COMMENT` in libnftnl), which `nft list ruleset` displays.
const COMMENT: u8 = 0;

type Message = NetfilterMessage;

pub(super) fn inet(message: NfTablesMessage) -> Message {
    Message::new(NetfilterHeader::new(NetfilterProtoFamily::Inet, 0, 0), message)
}

fn table(name: &str) -> TableMessage {
    TableMessage { attributes: vec![TableAttribute::Name(name.to_owned())] }
}

/// Builds the request that looks up a table.
pub(super) fn get_table(name: &str) -> NfTablesMessage {
    NfTablesMessage::GetTable(table(name))
}

/// Builds the requests that create an empty table, replacing any existing one.
pub(super) fn new_table(name: &str) -> Vec<Request<Message>> {
    let create = NLM_F_REQUEST | NLM_F_CREATE;
    vec![
        // Creating the table first ensures that there is one to delete.
        (create, inet(NfTablesMessage::NewTable(table(name)))),
        (NLM_F_REQUEST, inet(NfTablesMessage::DeleteTable(table(name)))),
        (create, inet(NfTablesMessage::NewTable(table(name)))),
    ]
}

/// Builds a transaction that atomically replaces the table and populates its sets. Only the last request is
/// acknowledged.
pub(super) fn install(elements: &Elements) -> Vec<Request<Message>> {
    let chains = [
        base_chain(TABLE, REPLIES, "nat", InetHookNumber::PostRouting, SRCNAT - 1),
        base_chain(TABLE, FLOWS, "filter", InetHookNumber::PostRouting, SRCNAT + 1),
    ];
    let sets = FAMILIES.iter().flat_map(|family| [endpoint_set(family), flow_set(family, FLOWS, &FROM_POD)]);
    let mut requests = new_table(TABLE);
    requests.extend(chains.map(create));
    requests.extend(new_sets(sets).into_iter().map(create));
    requests.extend(FAMILIES.iter().flat_map(rules).map(NfTablesMessage::NewRule).map(create));
    requests.extend(sets::change(TABLE, &Elements::new(), elements).into_iter().flatten());
    batch(requests)
}

/// Returns the names of the nftables sets of local endpoints, one per IP family.
pub(super) fn set_names() -> impl Iterator<Item = String> {
    FAMILIES.iter().map(|family| family.set(ENDPOINTS))
}

/// An element of the endpoint sets: IP address, IP protocol number and port.
pub(super) type EndpointKey = (IpAddr, u8, u16);

/// Returns the nftables set elements for these local endpoints.
pub(super) fn elements(endpoints: impl IntoIterator<Item = EndpointKey>) -> Elements {
    let element = |(ip, protocol, port): EndpointKey| {
        ((Family::of(ip).set(ENDPOINTS), fields(&[&octets(ip), &[protocol], &port.to_be_bytes()])), None)
    };
    endpoints.into_iter().map(element).collect()
}

/// Builds one transaction that updates the endpoint sets from `before` to `after`.
pub(super) fn change(before: &Elements, after: &Elements) -> Vec<Request<Message>> {
    batch(sets::change(TABLE, before, after).into_iter().flatten().collect())
}

/// Builds a transaction that removes a table. It succeeds even if the table does not exist.
pub(super) fn remove(name: &str) -> Vec<Request<Message>> {
    let mut requests = new_table(name);
    requests.truncate(2);
    batch(requests)
}

/// Wraps `requests` in a batch, which the kernel applies atomically. Only the last request is acknowledged.
pub(super) fn batch(mut requests: Vec<Request<Message>>) -> Vec<Request<Message>> {
    if let Some((flags, _)) = requests.last_mut() {
        *flags |= NLM_F_ACK;
    }
    let header = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, NFTABLES);
    let control = |message| (NLM_F_REQUEST, Message::new(header.clone(), message));
    requests.insert(0, control(ControlMessage::BatchBegin));
    requests.push(control(ControlMessage::BatchEnd));
    requests
}

/// Builds the message that creates a chain. A regular chain needs no further `attributes`.
pub(super) fn chain(table: &str, name: &str, attributes: Vec<ChainAttribute>) -> NfTablesMessage {
    let names = [ChainAttribute::Table(table.to_owned()), ChainAttribute::Name(name.to_owned())];
    NfTablesMessage::NewChain(ChainMessage { attributes: names.into_iter().chain(attributes).collect() })
}

/// Builds the message that creates a chain which is attached to `hook`.
pub(super) fn base_chain(table: &str, name: &str, kind: &str, hook: InetHookNumber, priority: i32) -> NfTablesMessage {
    let hook = ChainAttribute::Hook(vec![Hook::Number(hook.into()), Hook::Priority(priority.cast_unsigned())]);
    chain(table, name, vec![hook, ChainAttribute::Type(kind.to_owned())])
}

/// Builds a rule without a comment.
pub(super) fn rule_in(table: &str, chain: &str, expressions: Vec<Expressions>) -> RuleMessage {
    RuleMessage {
        attributes: vec![
            RuleAttribute::Table(table.to_owned()),
            RuleAttribute::Chain(chain.to_owned()),
            RuleAttribute::Expressions(expressions.into_iter().map(Into::into).collect()),
        ],
    }
}

/// Builds the definition of a set whose key consists of `key`.
pub(super) fn set(family: &Family, name: &str, key: &[Field], options: Vec<SetAttribute>) -> SetMessage {
    let length = match key {
        // Only the fields of a concatenation are padded.
        [Port(_)] => 2,
        _ => key.iter().map(|field| field.len(family)).sum(),
    };
    let mut attributes = vec![
        SetAttribute::Table(TABLE.to_owned()),
        SetAttribute::Name(family.set(name)),
        SetAttribute::KeyType(key.iter().fold(0, |types, field| types << 6 | field.data_type(family))),
        SetAttribute::KeyLen(length),
    ];
    attributes.extend(options);
    SetMessage { attributes }
}

fn endpoint_set(family: &Family) -> SetMessage {
    set(family, ENDPOINTS, &[Address(Source), L4Protocol, Port(Source)], Vec::new())
}

/// Builds the definition of a set of flows, to which rules add.
///
/// The timeout is the datapath's for UDP. With a longer one, a packet that the datapath no longer translates would leave
/// with the pod IP as its source.
pub(super) fn flow_set(family: &Family, name: &str, key: &[Field]) -> SetMessage {
    dynamic_set(family, name, key, UDP_TIMEOUT_MS)
}

/// Builds the definition of a set to which rules add, and whose elements expire.
pub(super) fn dynamic_set(family: &Family, name: &str, key: &[Field], timeout_ms: u64) -> SetMessage {
    let options = vec![
        SetAttribute::Flags(SetFlags::Timeout | SetFlags::Eval),
        SetAttribute::Timeout(timeout_ms),
        SetAttribute::GarbageCollectionInterval(GC_INTERVAL_MS),
        SetAttribute::Description(vec![SetDescription::Size(MAX_FLOWS)]),
    ];
    set(family, name, key, options)
}

/// Builds the rules of one IP family, in the order of the listing in the module's documentation.
fn rules(family: &Family) -> [RuleMessage; 4] {
    let is_endpoint = |end| contains(family, ENDPOINTS, &[Address(end), L4Protocol, Port(end)]);
    let (tcp, udp) = (|| is_protocol(family, Protocol::Tcp), || is_protocol(family, Protocol::Udp));
    let is_udp_reply = || contains(family, FLOWS, &FROM_POD);
    [
        rule(REPLIES, [udp(), is_endpoint(Source), is_udp_reply(), keep_source(family)]),
        rule(REPLIES, [tcp(), has_tcp_flags(transport::SYN, 0), is_endpoint(Source), keep_source(family)]),
        rule(FLOWS, [udp(), is_untranslated(), is_endpoint(Destination), record(family, FLOWS, &TO_POD)]),
        rule(FLOWS, [udp(), is_untranslated(), is_udp_reply(), record(family, FLOWS, &FROM_POD)]),
    ]
}

/// Builds a rule that [`installed`] counts.
pub(super) fn rule(chain: &str, parts: impl IntoIterator<Item = Vec<Expressions>>) -> RuleMessage {
    let mut rule = rule_in(TABLE, chain, parts.into_iter().flatten().collect());
    rule.attributes.push(RuleAttribute::UserData(comment(REVISION)));
    rule
}

/// Encodes the rule comment that [`installed`] uses to identify announcer's rules.
fn comment(revision: u32) -> Vec<u8> {
    let text = format!("replies from a VIP keep their source (revision {revision})\0");
    let mut bytes = vec![COMMENT, text.len() as u8];
    bytes.extend(text.into_bytes());
    bytes
}

/// Builds the request that lists the rules in announcer's table.
pub(super) fn own_rules() -> NfTablesMessage {
    NfTablesMessage::GetRule(RuleMessage { attributes: vec![RuleAttribute::Table(TABLE.to_owned())] })
}

/// The rules that the table has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Installed {
    /// Those that [`install`] creates.
    Base,
    /// Those of [`whole_ip`] as well.
    WithWholeIp,
}

/// Evaluates the responses to [`own_rules`]. Returns `None` if the table must be replaced.
pub(super) fn installed(answers: &[Message]) -> Option<Installed> {
    let is_own = |message: &&Message| {
        let NetfilterMessageInner::NfTables(NfTablesMessage::NewRule(rule)) = &message.inner else { return false };
        let has = |wanted: &RuleAttribute| rule.attributes.contains(wanted);
        has(&RuleAttribute::Table(TABLE.to_owned())) && has(&RuleAttribute::UserData(comment(REVISION)))
    };
    match answers.iter().filter(is_own).count().checked_sub(FAMILIES.iter().flat_map(rules).count())? {
        0 => Some(Installed::Base),
        further => (further == whole_ip::rules().len()).then_some(Installed::WithWholeIp),
    }
}

/// Builds the request that lists the chains in all tables.
pub(super) fn all_chains() -> NfTablesMessage {
    NfTablesMessage::GetChain(ChainMessage { attributes: Vec::new() })
}

/// Whether another NAT chain may masquerade packets that leave this node. `answers` are the responses to
/// [`all_chains`].
pub(super) fn others_masquerade(answers: &[Message]) -> bool {
    answers.iter().any(|message| {
        let NetfilterMessageInner::NfTables(NfTablesMessage::NewChain(chain)) = &message.inner else { return false };
        let has = |wanted: ChainAttribute| chain.attributes.contains(&wanted);
        let is_own = message.header.family == NetfilterProtoFamily::Inet
            && [TABLE, services::TABLE].iter().any(|table| has(ChainAttribute::Table((*table).to_owned())));
        let hook = Hook::Number(InetHookNumber::PostRouting.into());
        !is_own
            && has(ChainAttribute::Type("nat".to_owned()))
            && chain.attributes.iter().any(|a| matches!(a, ChainAttribute::Hook(hooks) if hooks.contains(&hook)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn others(family: NetfilterProtoFamily, table: &str, kind: &str, hook: InetHookNumber) -> Message {
        let attributes = vec![
            ChainAttribute::Table(table.to_owned()),
            ChainAttribute::Name("a".to_owned()),
            ChainAttribute::Hook(vec![Hook::Number(hook.into()), Hook::Priority(100)]),
            ChainAttribute::Type(kind.to_owned()),
        ];
        let header = NetfilterHeader::new(family, 0, 0);
        Message::new(header, NfTablesMessage::NewChain(ChainMessage { attributes }))
    }

    #[test]
    fn only_postrouting_nat_chains_of_other_software_count_as_masquerading() {
        let after = InetHookNumber::PostRouting;
        let (ip, inet) = (NetfilterProtoFamily::IPv4, NetfilterProtoFamily::Inet);
        assert!(others_masquerade(&[others(ip, "nat", "nat", after)]));
        assert!(others_masquerade(&[others(ip, TABLE, "nat", after)]), "ours is of family inet");
        assert!(!others_masquerade(&[others(inet, TABLE, "nat", after)]));
        assert!(!others_masquerade(&[others(ip, "nat", "nat", InetHookNumber::PreRouting)]));
        assert!(!others_masquerade(&[others(ip, "mangle", "filter", after)]));
        assert!(!others_masquerade(&[]));
    }

    #[test]
    fn incomplete_or_outdated_nftables_chain_is_not_considered_installed() {
        let answers = |revision: u32| -> Vec<Message> {
            let answer = |mut rule: RuleMessage| {
                rule.attributes.retain(|attribute| !matches!(attribute, RuleAttribute::UserData(_)));
                rule.attributes.push(RuleAttribute::UserData(comment(revision)));
                inet(NfTablesMessage::NewRule(rule))
            };
            FAMILIES.iter().flat_map(rules).map(answer).collect()
        };
        assert_eq!(installed(&answers(REVISION)), Some(Installed::Base));
        assert_eq!(installed(&answers(REVISION + 1)), None);
        assert_eq!(installed(&answers(REVISION)[1..]), None);
        assert_eq!(installed(&[]), None);
        let further = whole_ip::rules().into_iter().map(|(_, rule)| rule);
        let extended: Vec<Message> = answers(REVISION).into_iter().chain(further).collect();
        assert_eq!(installed(&extended), Some(Installed::WithWholeIp));
        assert_eq!(installed(&extended[1..]), None);
    }
}
