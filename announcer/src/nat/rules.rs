//! Builds the nf_tables messages for the masquerade exemption, and detects other software's NAT chains. No I/O.
//!
//! ```text
//! table inet announcer {
//!     set endpoints4 { type ipv4_addr . inet_proto . inet_service; }    # this node's endpoints; endpoints6 for IPv6
//!     chain replies {
//!         type nat hook postrouting priority srcnat - 1; policy accept;
//!         meta mark & 0xf07f == 0x1000 ip saddr . meta l4proto . th sport @endpoints4 snat ip to ip saddr
//!         meta mark & 0xf07f == 0x1000 ip6 saddr . meta l4proto . th sport @endpoints6 snat ip6 to ip6 saddr
//!     }
//! }
//! ```
//!
//! An `accept` would end only this chain, and later ones could still masquerade. A translation, even to the same
//! address, is final for the flow.
//!
//! Each condition is needed. Without the mark, the rule would match flows that a pod opens from its serving port.
//! Without the set, it would match any packet to which other software gives the same mark. Without the wide mask
//! ([`SHARED_MARK_BITS`]), it would match a pod's flows whose mark merely contains our bit, such as NetBird's 0x1bd21.

use std::{collections::BTreeSet, net::SocketAddr};

use announcer_core::state::Protocol;
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
    nftables::{
        ChainAttribute, ChainMessage, Hook, InetHookNumber, MetaKey, NfTablesMessage, RuleAttribute, RuleMessage,
        SetAttribute, SetMessage, TableAttribute, TableMessage,
    },
    none::ControlMessage,
};
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_REQUEST};

use super::{
    expression::{Header, bits, equals, load, load_meta, look_up, other, register},
    netlink::Request,
    services,
    sets::{self, Elements, FAMILIES, Family, INET_PROTO, INET_SERVICE, fields, octets},
};

/// Name of the nftables table (family inet) that exempts replies from masquerading.
pub(super) const TABLE: &str = "announcer";
const CHAIN: &str = "replies";
/// Base name of the local endpoint sets, without the IP family suffix.
const ENDPOINTS: &str = "endpoints";

/// Packet mark bits that announcer's rules ignore, because a CNI plugin may set them on a packet that also has
/// announcer's mark bit.
///
/// Calico uses 0xFFFF0000, Cilium 0xFFFF0F00 and AWS VPC CNI 0x80 (<https://github.com/fwmark/registry>). If a packet
/// has announcer's bit and any other bit outside this mask, its mark is treated as belonging to other software.
const SHARED_MARK_BITS: u32 = 0xFFFF_0F80;

/// The netfilter subsystem ID of nf_tables (`NFNL_SUBSYS_NFTABLES`), used in the header of a batch.
const NFTABLES: u16 = 10;
/// Priority of the chain that exempts replies from masquerading. The chain runs just before other software's chains at
/// the standard `srcnat` priority (100).
const PRIORITY: u32 = 99;

// From <linux/netfilter/nf_tables.h>.
const NFT_NAT_SNAT: u32 = 0;
const NFTA_NAT_TYPE: u16 = 1;
const NFTA_NAT_FAMILY: u16 = 2;
const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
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
pub(super) fn install(mark: u32, elements: &Elements) -> Vec<Request<Message>> {
    let create = NLM_F_REQUEST | NLM_F_CREATE;
    let mut requests = new_table(TABLE);
    requests.push((create, inet(NfTablesMessage::NewChain(chain()))));
    for (family, id) in FAMILIES.iter().zip(1..) {
        requests.push((create, inet(NfTablesMessage::NewSet(set(family, id)))));
        requests.push((create | NLM_F_APPEND, inet(NfTablesMessage::NewRule(rule(mark, family)))));
    }
    requests.extend(sets::change(TABLE, &Elements::new(), elements).into_iter().flatten());
    batch(requests)
}

/// Returns the names of the nftables sets of local endpoints, one per IP family.
pub(super) fn set_names() -> impl Iterator<Item = String> {
    FAMILIES.iter().map(|family| family.set(ENDPOINTS))
}

/// Returns the nftables set elements for these local endpoints.
pub(super) fn elements(endpoints: &BTreeSet<(SocketAddr, Protocol)>) -> Elements {
    let element = |(address, protocol): &(SocketAddr, Protocol)| {
        let key = fields(&[&octets(address.ip()), &[protocol.number()], &address.port().to_be_bytes()]);
        ((Family::of(address.ip()).set(ENDPOINTS), key), None)
    };
    endpoints.iter().map(element).collect()
}

/// Builds one transaction that updates the endpoint sets from `before` to `after`. Returns `None` if they are equal.
pub(super) fn change(before: &Elements, after: &Elements) -> Option<Vec<Request<Message>>> {
    (before != after).then(|| batch(sets::change(TABLE, before, after).into_iter().flatten().collect()))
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

fn chain() -> ChainMessage {
    ChainMessage {
        attributes: vec![
            ChainAttribute::Table(TABLE.to_owned()),
            ChainAttribute::Name(CHAIN.to_owned()),
            ChainAttribute::Hook(vec![Hook::Number(InetHookNumber::PostRouting.into()), Hook::Priority(PRIORITY)]),
            ChainAttribute::Type("nat".to_owned()),
        ],
    }
}

fn set(family: &Family, id: u32) -> SetMessage {
    SetMessage {
        attributes: vec![
            SetAttribute::Table(TABLE.to_owned()),
            SetAttribute::Name(family.set(ENDPOINTS)),
            SetAttribute::KeyType((family.address_type << 6 | INET_PROTO) << 6 | INET_SERVICE),
            SetAttribute::KeyLen(family.length + 8),
            SetAttribute::Id(id),
        ],
    }
}

fn rule(mark: u32, family: &Family) -> RuleMessage {
    let words = family.length / 4;
    let (first, protocol, port) = (register(0), register(words), register(words + 1));
    let source = || load(Header::Network, family.source, family.length, first);
    let expressions = [
        load_meta(MetaKey::Mark, first),
        bits(first, !SHARED_MARK_BITS | mark),
        equals(first, &mark.to_ne_bytes()),
        load_meta(MetaKey::Nfproto, first),
        equals(first, &[family.number.into()]),
        source(),
        load_meta(MetaKey::L4Proto, protocol),
        load(Header::Transport, 0, 2, port),
        look_up(&family.set(ENDPOINTS), first, None),
        // The register still holds the address, but nft can only print the rule if it is loaded again.
        source(),
        other(
            "nat",
            &[
                (NFTA_NAT_TYPE, NFT_NAT_SNAT),
                (NFTA_NAT_FAMILY, u8::from(family.number).into()),
                (NFTA_NAT_REG_ADDR_MIN, first.into()),
            ],
        ),
    ];
    RuleMessage {
        attributes: vec![
            RuleAttribute::Table(TABLE.to_owned()),
            RuleAttribute::Chain(CHAIN.to_owned()),
            RuleAttribute::Expressions(expressions.map(Into::into).into()),
            RuleAttribute::UserData(comment(mark)),
        ],
    }
}

/// Encodes the rule comment that [`is_installed`] uses to identify announcer's rules.
fn comment(mark: u32) -> Vec<u8> {
    let text = format!("replies from a VIP keep their source (mark {mark:#x})\0");
    let mut bytes = vec![COMMENT, text.len() as u8];
    bytes.extend(text.into_bytes());
    bytes
}

/// Builds the request that lists the rules in announcer's chain.
pub(super) fn own_rules() -> NfTablesMessage {
    let attributes = vec![RuleAttribute::Table(TABLE.to_owned()), RuleAttribute::Chain(CHAIN.to_owned())];
    NfTablesMessage::GetRule(RuleMessage { attributes })
}

/// Whether the responses to [`own_rules`] contain the rules that [`install`] creates.
pub(super) fn is_installed(answers: &[Message], mark: u32) -> bool {
    let is_own = |message: &&Message| {
        let NetfilterMessageInner::NfTables(NfTablesMessage::NewRule(rule)) = &message.inner else { return false };
        let has = |wanted: &RuleAttribute| rule.attributes.contains(wanted);
        has(&RuleAttribute::Table(TABLE.to_owned())) && has(&RuleAttribute::UserData(comment(mark)))
    };
    answers.iter().filter(is_own).count() == FAMILIES.len()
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
        let rules = |mark: u32| -> Vec<Message> {
            let is_rule = |m: &Message| matches!(m.inner, NetfilterMessageInner::NfTables(NfTablesMessage::NewRule(_)));
            install(mark, &Elements::new()).into_iter().map(|(_, message)| message).filter(is_rule).collect()
        };
        assert!(is_installed(&rules(0x1000), 0x1000));
        assert!(!is_installed(&rules(0x1000), 0x2000));
        assert!(!is_installed(&rules(0x1000)[..1], 0x1000));
        assert!(!is_installed(&[], 0x1000));
    }
}
