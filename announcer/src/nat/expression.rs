//! Builders for nf_tables rule expressions. Registers ([`Register::Reg32_00`] and up) have 32 bits; longer values span
//! consecutive registers.

use netlink_packet_netfilter::nftables::{
    Bitwise, Cmp, DataAttribute, Expressions, Immediate, Lookup, Meta, MetaKey, Operator, Payload, Register, Verdict,
    VerdictAttribute,
};
use rtnetlink::packet_core::DefaultNla;

// From <linux/netfilter/nf_tables.h> and <linux/netfilter/nf_conntrack_common.h>. The status is in host byte order.
const NFTA_CT_DREG: u16 = 1;
const NFTA_CT_KEY: u16 = 2;
const NFTA_CT_SREG: u16 = 4;
pub(super) const NFT_CT_STATUS: u32 = 2;
pub(super) const IPS_SRC_NAT: u32 = 1 << 4;
pub(super) const IPS_DST_NAT: u32 = 1 << 5;

/// The verdict `NF_DROP`, from <linux/netfilter.h>.
pub(super) const DROP: Verdict = Verdict::Other(0);
/// The verdict `NF_ACCEPT`. It ends only the current base chain.
pub(super) const ACCEPT: Verdict = Verdict::Other(1);

/// The packet header from which an nftables payload expression reads. The values are the kernel's
/// `NFT_PAYLOAD_LL_HEADER`, `NFT_PAYLOAD_NETWORK_HEADER` and `NFT_PAYLOAD_TRANSPORT_HEADER`.
#[derive(Debug, Clone, Copy)]
pub(super) enum Header {
    Link = 0,
    Network = 1,
    Transport = 2,
}

fn value(bytes: &[u8]) -> DataAttribute {
    DataAttribute::Value(bytes.to_vec())
}

/// Returns the 32-bit nftables register with the given zero-based index.
pub(super) fn register(number: u32) -> Register {
    Register::from(u32::from(Register::Reg32_00) + number)
}

/// Builds a `meta` expression that loads packet metadata into register `to`.
pub(super) fn load_meta(key: MetaKey, to: Register) -> Expressions {
    Expressions::Meta(vec![Meta::DestinationRegister(to), Meta::Key(key)])
}

/// Builds an expression that loads `len` bytes at `offset` in a packet header into register `to`.
pub(super) fn load(header: Header, offset: u32, len: u32, to: Register) -> Expressions {
    Expressions::Payload(vec![
        Payload::DestinationRegister(to),
        Payload::Base(header as u32),
        Payload::Offset(offset),
        Payload::Len(len),
    ])
}

/// Builds an expression that matches if `register` contains `bytes`.
pub(super) fn equals(register: Register, bytes: &[u8]) -> Expressions {
    Expressions::Cmp(vec![Cmp::SourceRegister(register), Cmp::Op(Operator::Equal), Cmp::Data(value(bytes))])
}

/// Builds a bitwise AND of the first bytes of the register with `mask`.
pub(super) fn bits(register: Register, mask: &[u8]) -> Expressions {
    Expressions::Bitwise(vec![
        Bitwise::SourceRegister(register),
        Bitwise::DestinationRegister(register),
        Bitwise::Length(mask.len() as u32),
        Bitwise::Mask(value(mask)),
        Bitwise::Xor(value(&vec![0; mask.len()])),
    ])
}

/// Builds an expression that loads a field of the packet's conntrack entry into register `to`. The expression does not
/// match if the packet is not tracked.
pub(super) fn load_ct(key: u32, to: Register) -> Expressions {
    other("ct", &[(NFTA_CT_DREG, to.into()), (NFTA_CT_KEY, key)])
}

/// Builds the expressions that set a field of the packet's conntrack entry to `bytes`.
pub(super) fn set_ct(key: u32, bytes: &[u8]) -> [Expressions; 2] {
    let constant = vec![Immediate::DestinationRegister(register(0)), Immediate::Data(value(bytes))];
    [Expressions::Immediate(constant), other("ct", &[(NFTA_CT_SREG, register(0).into()), (NFTA_CT_KEY, key)])]
}

/// Builds an expression that matches if `set` contains the key that starts at register `key`. For a map, the value is
/// loaded into register `data`.
pub(super) fn look_up(set: &str, key: Register, data: Option<Register>) -> Expressions {
    let mut attributes = vec![Lookup::Set(set.to_owned()), Lookup::SourceRegister(key)];
    attributes.extend(data.map(Lookup::DestinationRegister));
    Expressions::Lookup(attributes)
}

/// Builds an expression that adds the key starting at register `key` to a dynamic set, or refreshes its timeout. The
/// expression does not match if the set is full.
pub(super) fn update(set: &str, key: Register) -> Expressions {
    // From <linux/netfilter/nf_tables.h>.
    const NFTA_DYNSET_SET_NAME: u16 = 1;
    const NFTA_DYNSET_OP: u16 = 3;
    const NFTA_DYNSET_SREG_KEY: u16 = 4;
    const NFT_DYNSET_OP_UPDATE: u32 = 1;
    let attributes = vec![
        DefaultNla::new(NFTA_DYNSET_SET_NAME, format!("{set}\0").into_bytes()),
        DefaultNla::new(NFTA_DYNSET_OP, NFT_DYNSET_OP_UPDATE.to_be_bytes().to_vec()),
        DefaultNla::new(NFTA_DYNSET_SREG_KEY, u32::from(key).to_be_bytes().to_vec()),
    ];
    Expressions::Other { expression_type: "dynset".to_owned(), attributes }
}

/// Builds an nftables verdict expression. `chain` is the target if the verdict is a jump.
pub(super) fn verdict(code: Verdict, chain: Option<&str>) -> Expressions {
    Expressions::Immediate(vec![
        Immediate::DestinationRegister(Register::Verdict),
        Immediate::Data(verdict_data(code, chain)),
    ])
}

/// Builds the value of a verdict map's element. `chain` is the target if the verdict is a jump.
pub(super) fn verdict_data(code: Verdict, chain: Option<&str>) -> DataAttribute {
    let mut attributes = vec![VerdictAttribute::Code(code)];
    attributes.extend(chain.map(|chain| VerdictAttribute::Chain(chain.to_owned())));
    DataAttribute::Verdict(attributes)
}

/// Builds an expression that hashes `len` bytes at register `at`, and stores a number within `range` there, in host byte
/// order.
pub(super) fn hash(at: Register, len: u32, range: std::ops::Range<u32>) -> Expressions {
    // From <linux/netfilter/nf_tables.h>.
    const NFTA_HASH_SREG: u16 = 1;
    const NFTA_HASH_DREG: u16 = 2;
    const NFTA_HASH_LEN: u16 = 3;
    const NFTA_HASH_MODULUS: u16 = 4;
    const NFTA_HASH_SEED: u16 = 5;
    const NFTA_HASH_OFFSET: u16 = 6;
    // The seed is fixed, so that a client still maps to the same pod after the table is re-created.
    const SEED: u32 = 1;
    other(
        "hash",
        &[
            (NFTA_HASH_SREG, at.into()),
            (NFTA_HASH_DREG, at.into()),
            (NFTA_HASH_LEN, len),
            (NFTA_HASH_MODULUS, range.end - range.start),
            (NFTA_HASH_SEED, SEED),
            (NFTA_HASH_OFFSET, range.start),
        ],
    )
}

/// Builds an expression for which the netlink crate has no type. `attributes` are type and value pairs from
/// <linux/netfilter/nf_tables.h>.
pub(super) fn other(kind: &str, attributes: &[(u16, u32)]) -> Expressions {
    let attributes = attributes.iter().map(|(kind, number)| DefaultNla::new(*kind, number.to_be_bytes().to_vec()));
    Expressions::Other { expression_type: kind.to_owned(), attributes: attributes.collect() }
}
