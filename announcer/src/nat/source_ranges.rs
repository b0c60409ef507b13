//! Builds the chains that check source ranges in the table of [`super::services`]. No I/O.
//!
//! ```text
//! set clients4_24 { type ipv4_addr . mark; }                                           # /24 network, filter ID
//! chain filter1 { ip saddr & 255.255.255.0 . 1 @clients4_24 goto admitted; }           # an allow list
//! chain filter2 { ip saddr & 255.255.255.0 . 2 @clients4_24 return; goto admitted; }   # a deny list
//! ```
//!
//! As in the datapath, each distinct list is stored once and never changes. It is complete for as long as a frontend
//! refers to it, so an update that takes several transactions admits no denied client.
//!
//! All lists share one hash set for each prefix length. A single interval set would be simpler, but the kernel needs
//! linear time to delete an element from a set of concatenated intervals (nft_set_pipapo.c). Deleting 24,000 ranges then
//! takes minutes, and blocks all nftables updates on the node. Sets for each list would not scale either, because the
//! kernel finds a set by a linear search.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    net::IpAddr,
};

use announcer_core::state::SourceFilter;
use ipnet::IpNet;
use netlink_packet_netfilter::{
    NetfilterMessage,
    nftables::{ChainAttribute, ChainMessage, MetaKey, NfTablesMessage, SetFlags, SetMessage, Verdict},
};
use rtnetlink::packet_core::NLM_F_REQUEST;

use super::{
    expression::{Header, bits, equals, hash, load, load_meta, look_up, register, verdict},
    netlink::Request,
    rules::{batch, chain, inet},
    services::{ADMITTED, TABLE, create, rule, set, with_id},
    sets::{self, Elements, Family, MARK, MAX_GROUP_ELEMENTS, fields, octets},
};

/// Maximum number of requests in a transaction. With full lists of IPv6 elements, it still fits into the default socket
/// send buffer.
const MAX_TRANSACTION_REQUESTS: usize = 16;

type Transaction = Vec<Request<NetfilterMessage>>;

/// The filters that the table has a chain for. Discard this value together with the table if a transaction fails.
#[derive(Debug, Default)]
pub(super) struct FilterChains {
    ids: BTreeMap<SourceFilter, u32>,
    last_id: u32,
    /// The netmasks that have a set. Unused sets are not removed.
    netmasks: BTreeSet<IpAddr>,
}

impl FilterChains {
    /// Returns the name of the chain that applies `filter`, or `None` if it has not been added.
    pub(super) fn name(&self, filter: &SourceFilter) -> Option<String> {
        self.ids.get(filter).copied().map(chain_name)
    }

    /// Builds the transactions that add those of the `wanted` filters that are missing.
    pub(super) fn add(&mut self, wanted: &BTreeSet<SourceFilter>) -> impl Iterator<Item = Transaction> {
        let missing: Vec<&SourceFilter> = wanted.iter().filter(|filter| !self.ids.contains_key(filter)).collect();
        transactions(missing.into_iter().flat_map(move |filter| {
            self.last_id += 1;
            let id = self.last_id;
            self.ids.insert(filter.clone(), id);
            let added = elements(filter.clone(), id).flat_map(|chunk| sets::change(TABLE, &Elements::new(), &chunk));
            self.new_chain(filter, id).into_iter().map(create).chain(added.flatten())
        }))
    }

    /// Builds the transactions that remove all but the `wanted` filters. No frontend may still refer to the others.
    pub(super) fn retain(&mut self, wanted: &BTreeSet<SourceFilter>) -> impl Iterator<Item = Transaction> {
        transactions(self.ids.extract_if(.., |filter, _| !wanted.contains(filter)).flat_map(|(filter, id)| {
            let attributes = vec![ChainAttribute::Table(TABLE.to_owned()), ChainAttribute::Name(chain_name(id))];
            let delete = (NLM_F_REQUEST, inet(NfTablesMessage::DeleteChain(ChainMessage { attributes })));
            let removed = elements(filter, id).flat_map(|chunk| sets::change(TABLE, &chunk, &Elements::new()));
            iter::once(delete).chain(removed.flatten())
        }))
    }

    /// Builds the chain of `filter`, its rules, and the sets that do not exist yet.
    fn new_chain(&mut self, filter: &SourceFilter, id: u32) -> Vec<NfTablesMessage> {
        let (name, admit) = (chain_name(id), || verdict(Verdict::Goto, Some(ADMITTED)));
        let mut messages = vec![chain(TABLE, &name, Vec::new())];
        for netmask in filter.prefixes.iter().map(IpNet::netmask).collect::<BTreeSet<_>>() {
            let family = Family::of(netmask);
            if self.netmasks.insert(netmask) {
                let key_type = family.address_type << 6 | MARK;
                let attributes = set(set_name(netmask), SetFlags::default(), key_type, family.length + 4);
                messages.push(NfTablesMessage::NewSet(with_id(SetMessage { attributes }, self.netmasks.len() as u32)));
            }
            let (network, filter_id) = (register(0), register(family.length / 4));
            let expressions = vec![
                load_meta(MetaKey::Nfproto, network),
                equals(network, &[family.number.into()]),
                load(Header::Network, family.source, family.length, network),
                bits(network, &octets(netmask)),
                // `nft` has no syntax for an integer constant in a lookup key, so use a hash with a single result.
                load(Header::Network, family.source, family.length, filter_id),
                hash(filter_id, family.length, id..id + 1),
                look_up(&set_name(netmask), network, None),
                if filter.is_deny_list { verdict(Verdict::Return, None) } else { admit() },
            ];
            messages.push(rule(&name, expressions));
        }
        messages.extend(filter.is_deny_list.then(|| rule(&name, vec![admit()])));
        messages
    }
}

fn chain_name(id: u32) -> String {
    format!("filter{id}")
}

/// Returns the name of the set that holds the source ranges with this netmask, such as `clients4_24`.
fn set_name(netmask: IpAddr) -> String {
    let length: u32 = octets(netmask).iter().map(|octet| octet.count_ones()).sum();
    format!("{}_{length}", Family::of(netmask).set("clients"))
}

/// Returns the set elements of a filter, in chunks.
fn elements(filter: SourceFilter, id: u32) -> impl Iterator<Item = Elements> {
    let key = move |net: &IpNet| (set_name(net.netmask()), fields(&[&octets(net.network()), &id.to_ne_bytes()]));
    let starts = (0..filter.prefixes.len()).step_by(MAX_GROUP_ELEMENTS);
    starts.map(move |start| {
        filter.prefixes[start..].iter().take(MAX_GROUP_ELEMENTS).map(|net| (key(net), None)).collect()
    })
}

fn transactions(mut requests: impl Iterator<Item = Request<NetfilterMessage>>) -> impl Iterator<Item = Transaction> {
    iter::from_fn(move || {
        let next: Transaction = requests.by_ref().take(MAX_TRANSACTION_REQUESTS).collect();
        (!next.is_empty()).then(|| batch(next))
    })
}
