//! Builds the matches and statements of the masquerade exemption. Each may overwrite all registers.

use announcer_core::state::Protocol;
use announcer_ebpf::packet::transport;
use netlink_packet_netfilter::nftables::{Expressions, Lookup, MetaKey, Register};
use rtnetlink::packet_core::DefaultNla;

use super::{
    expression::{
        Header, IPS_DST_NAT, IPS_SRC_NAT, NFT_CT_STATUS, bits, equals, load, load_ct, load_meta, look_up, other,
        register, update,
    },
    sets::{Family, IFINDEX, INET_PROTO, INET_SERVICE},
};

// From <linux/netfilter/nf_tables.h>. Arrays are indexed by IP family.
const NFT_NAT_SNAT: u32 = 0;
const NFTA_NAT_TYPE: u16 = 1;
const NFTA_NAT_FAMILY: u16 = 2;
const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
const NFT_LOOKUP_F_INV: u32 = 1;
const NFTA_RT_DREG: u16 = 1;
const NFTA_RT_KEY: u16 = 2;
const NFT_RT_NEXTHOP: [u32; 2] = [1, 2];
const NFT_CT_DIRECTION: u32 = 1;
const NFT_CT_PROTO_DST: u32 = 12;
const NFT_CT_DST_IP: [u32; 2] = [20, 22];
const NFTA_CT_DIRECTION: u16 = 3;
/// The direction of a conntrack entry's first packet.
const IP_CT_DIR_ORIGINAL: u8 = 0;
const IP_CT_DIR_REPLY: u8 = 1;

#[derive(Debug, Clone, Copy)]
pub(super) enum End {
    Source,
    Destination,
    /// The destination before DNAT.
    OriginalDestination,
}

/// One part of a set's key.
#[derive(Debug, Clone, Copy)]
pub(super) enum Field {
    Address(End),
    Port(End),
    L4Protocol,
    NextHop,
    OutputInterface,
}

impl Field {
    /// Returns the length in a key, in bytes.
    pub(super) fn len(self, family: &Family) -> u32 {
        if matches!(self, Self::Address(_) | Self::NextHop) { family.length } else { 4 }
    }

    pub(super) fn data_type(self, family: &Family) -> u32 {
        match self {
            Self::Address(_) | Self::NextHop => family.address_type,
            Self::Port(_) => INET_SERVICE,
            Self::L4Protocol => INET_PROTO,
            Self::OutputInterface => IFINDEX,
        }
    }

    fn load(self, family: &Family, to: Register) -> Expressions {
        let v6 = usize::from(family.length > 4);
        match self {
            Self::Address(End::Source) => load(Header::Network, family.source, family.length, to),
            Self::Address(End::Destination) => load(Header::Network, family.destination, family.length, to),
            Self::Address(End::OriginalDestination) => original(load_ct(NFT_CT_DST_IP[v6], to)),
            Self::Port(End::Source) => load(Header::Transport, 0, 2, to),
            Self::Port(End::Destination) => load(Header::Transport, 2, 2, to),
            Self::Port(End::OriginalDestination) => original(load_ct(NFT_CT_PROTO_DST, to)),
            Self::L4Protocol => load_meta(MetaKey::L4Proto, to),
            Self::NextHop => other("rt", &[(NFTA_RT_DREG, to.into()), (NFTA_RT_KEY, NFT_RT_NEXTHOP[v6])]),
            Self::OutputInterface => load_meta(MetaKey::Oif, to),
        }
    }
}

/// Restricts a `ct` expression to the original direction.
pub(super) fn original(mut ct: Expressions) -> Expressions {
    if let Expressions::Other { attributes, .. } = &mut ct {
        attributes.push(DefaultNla::new(NFTA_CT_DIRECTION, vec![IP_CT_DIR_ORIGINAL]));
    }
    ct
}

/// Loads `key` into the first registers, followed by the expression that uses it.
fn with_key(family: &Family, key: &[Field], user: Expressions) -> Vec<Expressions> {
    let (mut expressions, mut offset) = (Vec::new(), 0);
    for field in key {
        expressions.push(field.load(family, register(offset / 4)));
        offset += field.len(family);
    }
    expressions.push(user);
    expressions
}

/// Matches if the family's set with the base name `set` contains `key`.
pub(super) fn contains(family: &Family, set: &str, key: &[Field]) -> Vec<Expressions> {
    with_key(family, key, look_up(&family.set(set), register(0), None))
}

/// Matches unless the family's set with the base name `set` contains `key`.
pub(super) fn lacks(family: &Family, set: &str, key: &[Field]) -> Vec<Expressions> {
    let lookup =
        vec![Lookup::Set(family.set(set)), Lookup::SourceRegister(register(0)), Lookup::Flags(NFT_LOOKUP_F_INV)];
    with_key(family, key, Expressions::Lookup(lookup))
}

/// Adds `key` to the family's set with the base name `set`, or refreshes its timeout.
pub(super) fn record(family: &Family, set: &str, key: &[Field]) -> Vec<Expressions> {
    with_key(family, key, update(&family.set(set), register(0)))
}

pub(super) fn is_family(family: &Family) -> Vec<Expressions> {
    vec![load_meta(MetaKey::Nfproto, register(0)), equals(register(0), &[family.number.into()])]
}

pub(super) fn is_protocol(family: &Family, protocol: Protocol) -> Vec<Expressions> {
    [is_family(family), with_key(family, &[Field::L4Protocol], equals(register(0), &[protocol.number()]))].concat()
}

/// Matches a TCP segment that has exactly `flags` among those in `mask`.
pub(super) fn has_tcp_flags(mask: u8, flags: u8) -> Vec<Expressions> {
    let first = register(0);
    vec![
        load(Header::Transport, transport::TCP_FLAGS.offset as u32, 1, first),
        bits(first, &[mask]),
        equals(first, &[flags]),
    ]
}

/// Matches a packet in the direction of its conntrack entry's first packet.
pub(super) fn is_original() -> Vec<Expressions> {
    vec![load_ct(NFT_CT_DIRECTION, register(0)), equals(register(0), &[IP_CT_DIR_ORIGINAL])]
}

/// Matches a packet in the opposite direction of its conntrack entry's first packet.
pub(super) fn is_reply() -> Vec<Expressions> {
    vec![load_ct(NFT_CT_DIRECTION, register(0)), equals(register(0), &[IP_CT_DIR_REPLY])]
}

/// Matches a packet that netfilter does not translate.
pub(super) fn is_untranslated() -> Vec<Expressions> {
    let (first, translated) = (register(0), (IPS_SRC_NAT | IPS_DST_NAT).to_ne_bytes());
    vec![load_ct(NFT_CT_STATUS, first), bits(first, &translated), equals(first, &[0; 4])]
}

/// Translates the source to itself, so that no later chain masquerades the flow.
pub(super) fn keep_source(family: &Family) -> Vec<Expressions> {
    let nat = [
        (NFTA_NAT_TYPE, NFT_NAT_SNAT),
        (NFTA_NAT_FAMILY, u8::from(family.number).into()),
        (NFTA_NAT_REG_ADDR_MIN, register(0).into()),
    ];
    with_key(family, &[Field::Address(End::Source)], other("nat", &nat))
}
