//! Encodes the keys and elements of the sets in both of announcer's nftables tables. This module performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use netlink_packet_netfilter::{
    NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
    nftables::{DataAttribute, ListAttribute, NfTablesMessage, SetElementAttribute, SetElementList, SetElementMessage},
};
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_REQUEST};

use super::{netlink::Request, rules::inet};

// nft's own numbers of data types, by which it prints a set. A concatenation has 6 bits for each field.
pub(super) const INTEGER: u32 = 4;
const IPV4_ADDR: u32 = 7;
const IPV6_ADDR: u32 = 8;
pub(super) const INET_PROTO: u32 = 12;
pub(super) const INET_SERVICE: u32 = 13;
pub(super) const MARK: u32 = 19;
pub(super) const IFINDEX: u32 = 20;
/// The user data type for the byte order of a set's keys (`NFTNL_UDATA_SET_KEYBYTEORDER` in libnftnl).
pub(super) const SET_KEY_BYTE_ORDER: u8 = 0;

/// Maximum number of set elements to update in one group of netlink requests. The attribute that lists the elements is
/// limited to 64 KiB.
pub(super) const MAX_GROUP_ELEMENTS: usize = 300;

/// The nftables rule parameters that differ between IPv4 and IPv6.
pub(super) struct Family {
    pub(super) number: NetfilterProtoFamily,
    /// Suffix of the set names.
    suffix: char,
    pub(super) address_type: u32,
    /// Offset of the source address in the IP header, in bytes.
    pub(super) source: u32,
    pub(super) destination: u32,
    pub(super) length: u32,
    pub(super) icmp: u8,
}

pub(super) const FAMILIES: [Family; 2] = [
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
    pub(super) fn of(ip: IpAddr) -> &'static Self {
        &FAMILIES[usize::from(ip.is_ipv6())]
    }

    pub(super) fn set(&self, name: &str) -> String {
        format!("{name}{}", self.suffix)
    }
}

/// The elements of nftables sets and maps, indexed by set name and element key.
///
/// The value is the mapped data for a map, and `None` for a set. An element takes about 200 bytes here and more in a
/// request, so callers convert large sets in chunks.
pub(super) type Elements = BTreeMap<(String, Vec<u8>), Option<DataAttribute>>;

/// Concatenates fields into a set key or map value, padding each field to a multiple of 4 bytes.
pub(super) fn fields(fields: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for field in fields {
        bytes.extend_from_slice(field);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
    bytes
}

pub(super) fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// Decodes a key that starts with an IP address, a protocol number and a port, and has `rest` further bytes.
pub(super) fn decode(key: &[u8], rest: usize) -> Option<(IpAddr, u8, u16)> {
    let (ip, &[protocol, _, _, _, high, low, ..]) = key.get(..key.len().checked_sub(rest)?)?.split_last_chunk::<8>()?;
    let ip = <[u8; 4]>::try_from(ip).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(ip).map(IpAddr::from)).ok()?;
    Some((ip, protocol, u16::from_be_bytes([high, low])))
}

/// Builds the requests that update the sets in `table` from `before` to `after`. The requests are grouped, and each
/// group can be sent as a separate transaction.
pub(super) fn change(table: &str, before: &Elements, after: &Elements) -> Vec<Vec<Request<NetfilterMessage>>> {
    let keys: BTreeSet<_> = before.keys().chain(after.keys()).filter(|key| before.get(key) != after.get(key)).collect();
    let mut keys: Vec<_> = keys.into_iter().collect();
    // Removals, then changes, then additions: a client that is no longer allowed must not reach a new pod.
    keys.sort_by_key(|key| (after.contains_key(key), !before.contains_key(key)));
    let group = |keys: &[&(String, Vec<u8>)]| {
        let mut requests = Vec::new();
        for of_set in keys.chunk_by(|one, next| one.0 == next.0) {
            let list = |all: &Elements| -> Vec<_> {
                let present = of_set.iter().filter_map(|key| Some((&key.1, all.get(*key)?)));
                present.map(|(key, element)| ListAttribute::Element(attributes(key, element.as_ref()))).collect()
            };
            let message = |list| element_message(table, &of_set[0].0, Some(list));
            let (old, new) = (list(before), list(after));
            if !old.is_empty() {
                requests.push((NLM_F_REQUEST, inet(NfTablesMessage::DeleteSetElement(message(old)))));
            }
            if !new.is_empty() {
                let create = NLM_F_REQUEST | NLM_F_CREATE;
                requests.push((create, inet(NfTablesMessage::NewSetElement(message(new)))));
            }
        }
        requests
    };
    keys.chunks(MAX_GROUP_ELEMENTS).map(group).collect()
}

fn attributes(key: &[u8], data: Option<&DataAttribute>) -> Vec<SetElementAttribute> {
    let mut attributes = vec![SetElementAttribute::Key(DataAttribute::Value(key.to_vec()))];
    attributes.extend(data.cloned().map(SetElementAttribute::Data));
    attributes
}

/// Builds a message about some elements of a set, or about all of them if `elements` is `None`.
pub(super) fn element_message(
    table: &str,
    set: &str,
    elements: Option<Vec<ListAttribute<SetElementAttribute>>>,
) -> SetElementMessage {
    let mut attributes = vec![SetElementList::Table(table.to_owned()), SetElementList::Set(set.to_owned())];
    attributes.extend(elements.map(SetElementList::Elements));
    SetElementMessage { attributes }
}

/// Builds the request that lists a set's elements.
pub(super) fn get_elements(table: &str, set: &str) -> NfTablesMessage {
    NfTablesMessage::GetSetElement(element_message(table, set, None))
}

/// Extracts the element keys from one of the kernel's responses to [`get_elements`].
pub(super) fn keys(answer: &NetfilterMessage) -> Vec<&[u8]> {
    let mut keys = Vec::new();
    let NetfilterMessageInner::NfTables(NfTablesMessage::NewSetElement(message)) = &answer.inner else { return keys };
    for attribute in &message.attributes {
        let SetElementList::Elements(elements) = attribute else { continue };
        for element in elements {
            let ListAttribute::Element(attributes) = element else { continue };
            keys.extend(attributes.iter().find_map(|attribute| match attribute {
                SetElementAttribute::Key(DataAttribute::Value(key)) => Some(key.as_slice()),
                _ => None,
            }));
        }
    }
    keys
}
