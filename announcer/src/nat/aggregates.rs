//! Maintains the nftables table that drops transit packets for unused IPs of an aggregate route, and for unused
//! ports of a VIP in passthrough mode. See [`AggregateFilter`].
//!
//! ```text
//! table inet announcer-aggregates {
//!     chain forward { type filter hook forward priority filter; iif INBOUND ether daddr MAC jump received; }
//!     chain received { oif OUTBOUND jump returning; }
//!     chain returning {
//!         ip daddr PASSTHROUGH_VIP drop
//!         ct status dnat return
//!         ct status snat return
//!         ip daddr EXEMPT return
//!         ip daddr AGGREGATE drop
//!     }
//! }
//! ```
//!
//! A translated packet was not attracted by its present destination. For example, kube-proxy may forward a NodePort to
//! an endpoint inside the aggregate, or return a reply to a client there. The `ct` rules enable conntrack for the whole
//! node, so they exist only if there is an aggregate.

use std::io;

use announcer_core::bgp::AggregateFilter;
use ipnet::IpNet;
use netlink_packet_netfilter::{
    NetfilterMessage,
    nftables::{Expressions, InetHookNumber, MetaKey, NfTablesMessage, Verdict},
};

use super::{
    expression::{
        DROP, Header, IPS_DST_NAT, IPS_SRC_NAT, NFT_CT_STATUS, bits, equals, load, load_ct, load_meta, register,
        verdict,
    },
    netlink::Request,
    nftables,
    rules::{base_chain, batch, chain, new_table, rule_in},
    services::create,
    sets::{Family, octets},
    statement::is_family,
};

/// Name of the nftables table (family inet) that implements an [`AggregateFilter`].
pub(super) const TABLE: &str = "announcer-aggregates";
const FORWARD: &str = "forward";
const RECEIVED: &str = "received";
const RETURNING: &str = "returning";

/// The filter that the table in the kernel implements.
#[derive(Debug, Default)]
pub(super) struct AggregatesTable {
    /// `None` if unknown. A table from a previous agent process may exist.
    installed: Option<AggregateFilter>,
}

impl AggregatesTable {
    /// Installs, replaces or removes the table, and restores it if another process has deleted it. Does nothing if
    /// `wanted` is `None`.
    pub(super) fn reconcile(&mut self, wanted: Option<&AggregateFilter>) -> io::Result<()> {
        let Some(wanted) = wanted else { return Ok(()) };
        let is_needed = !wanted.is_empty();
        if self.installed.as_ref() == Some(wanted) && (!is_needed || nftables::exists(TABLE)?) {
            return Ok(());
        }
        if is_needed {
            nftables::transact(install(wanted))?;
        } else {
            nftables::remove(TABLE)?;
        }
        self.installed = Some(wanted.clone());
        Ok(())
    }
}

/// Builds a transaction that atomically replaces the table.
fn install(filter: &AggregateFilter) -> Vec<Request<NetfilterMessage>> {
    let first = register(0);
    let on_link = |key, index: &u32| vec![load_meta(key, first), equals(first, &index.to_ne_bytes())];
    let has_status = |flag: u32| {
        vec![load_ct(NFT_CT_STATUS, first), bits(first, &flag.to_ne_bytes()), equals(first, &flag.to_ne_bytes())]
    };
    let (jump, pass) = (|to: &str| verdict(Verdict::Jump, Some(to)), || verdict(Verdict::Return, None));
    let mut requests = new_table(TABLE);
    requests.push(create(base_chain(TABLE, FORWARD, "filter", InetHookNumber::Forward, 0)));
    requests.extend([RECEIVED, RETURNING].map(|name| create(chain(TABLE, name, Vec::new()))));
    for (index, mac) in &filter.inbound {
        // `meta pkttype` cannot identify routed packets, because br_netfilter sets it to `host` for bridged frames.
        let mut is_routed = on_link(MetaKey::Iif, index);
        is_routed.extend([load(Header::Link, 0, mac.0.len() as u32, first), equals(first, &mac.0)]);
        requests.push(rule(FORWARD, is_routed, jump(RECEIVED)));
    }
    requests.extend(filter.outbound.iter().map(|index| rule(RECEIVED, on_link(MetaKey::Oif, index), jump(RETURNING))));
    requests.extend(filter.passthrough_vips.iter().map(|net| rule(RETURNING, addressed_to(net), verdict(DROP, None))));
    if !filter.aggregates.is_empty() {
        requests.extend([IPS_DST_NAT, IPS_SRC_NAT].map(|flag| rule(RETURNING, has_status(flag), pass())));
    }
    requests.extend(filter.exempt.iter().map(|net| rule(RETURNING, addressed_to(net), pass())));
    requests.extend(filter.aggregates.iter().map(|net| rule(RETURNING, addressed_to(net), verdict(DROP, None))));
    batch(requests)
}

/// Builds the expressions that match packets whose destination is in `net`.
pub(super) fn addressed_to(net: &IpNet) -> Vec<Expressions> {
    let (family, first) = (Family::of(net.addr()), register(0));
    let mut expressions = is_family(family);
    expressions.extend([
        load(Header::Network, family.destination, family.length, first),
        bits(first, &octets(net.netmask())),
        equals(first, &octets(net.network())),
    ]);
    expressions
}

fn rule(chain: &str, conditions: Vec<Expressions>, action: Expressions) -> Request<NetfilterMessage> {
    create(NfTablesMessage::NewRule(rule_in(TABLE, chain, [conditions, vec![action]].concat())))
}
