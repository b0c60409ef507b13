//! Finds the destination IPs that other software's firewall rules match.
//!
//! The scan reads nf_tables, which includes the rules of iptables-nft. It finds rules that compare the destination with
//! one IP, and then drop or reject the packet, jump to another chain, or run an iptables target. It does not follow sets
//! or prefixes.

use std::{
    io,
    net::IpAddr,
    time::{Duration, Instant},
};

use announcer_core::health::bypassed_rules::FilteredDestinations;
use netlink_packet_netfilter::{
    NetfilterMessageInner, NetfilterProtoFamily,
    nftables::{
        Cmp, DataAttribute, ExpressionAttribute, Expressions, Immediate, ListAttribute, NfTablesMessage, Operator,
        Payload, RuleAttribute, RuleMessage, TableAttribute, TableMessage, Verdict, VerdictAttribute,
    },
};
use rtnetlink::packet_core::NLM_F_DUMP;

use super::{
    TABLES,
    expression::{DROP, Header},
    nftables,
    sets::FAMILIES,
};

/// Minimum interval between scans. A service proxy changes the ruleset with every endpoint change.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// Tables that are not read: kube-proxy's own, and the iptables table that holds most of its rules and cannot filter.
const SKIPPED_TABLES: [&str; 2] = ["kube-proxy", "nat"];
/// Name prefix of kube-proxy's chains in other iptables tables. The datapath implements their rules itself.
const PROXY_CHAIN_PREFIX: &str = "KUBE-";

/// Scans the ruleset after it has changed.
#[derive(Debug, Default)]
pub(super) struct RuleScanner {
    last_check: Option<Instant>,
    /// The ruleset generation ID at the last successful scan.
    generation: Option<u32>,
}

impl RuleScanner {
    /// Returns the result of a new scan, or `None` if none is due or the kernel has no nf_tables.
    pub(super) fn poll(&mut self) -> Option<FilteredDestinations> {
        if self.last_check.is_some_and(|last| last.elapsed() < SCAN_INTERVAL) {
            return None;
        }
        self.last_check = Some(Instant::now());
        let generation = nftables::generation().ok().filter(|new| self.generation != Some(*new))?;
        let found = scan().inspect_err(|error| tracing::debug!("cannot read the nftables ruleset: {error}")).ok()?;
        self.generation = Some(generation);
        Some(found)
    }
}

fn scan() -> io::Result<FilteredDestinations> {
    let mut found = FilteredDestinations::new();
    let all_tables = NfTablesMessage::GetTable(TableMessage { attributes: Vec::new() });
    for answer in nftables::request(NLM_F_DUMP, NetfilterProtoFamily::Unspec, all_tables)? {
        let NetfilterMessageInner::NfTables(NfTablesMessage::NewTable(table)) = &answer.inner else { continue };
        let family = match answer.header.family {
            NetfilterProtoFamily::IPv4 => "ip",
            NetfilterProtoFamily::IPv6 => "ip6",
            NetfilterProtoFamily::Inet => "inet",
            _ => continue,
        };
        for attribute in &table.attributes {
            let TableAttribute::Name(name) = attribute else { continue };
            if TABLES.contains(&name.as_str()) || SKIPPED_TABLES.contains(&name.as_str()) {
                continue;
            }
            let rules = NfTablesMessage::GetRule(RuleMessage { attributes: vec![RuleAttribute::Table(name.clone())] });
            for rule in nftables::request(NLM_F_DUMP, answer.header.family, rules)? {
                if let NetfilterMessageInner::NfTables(NfTablesMessage::NewRule(rule)) = &rule.inner
                    && let Some((ip, chain)) = filtered_destination(rule)
                {
                    found.entry(ip).or_insert_with(|| format!("{family} {name} {chain}"));
                }
            }
        }
    }
    Ok(found)
}

/// Returns the destination IP that `rule` filters, and the name of its chain.
fn filtered_destination(rule: &RuleMessage) -> Option<(IpAddr, &str)> {
    let (mut chain, mut expressions) = (None, Vec::new());
    for attribute in &rule.attributes {
        match attribute {
            RuleAttribute::Chain(name) => chain = Some(name.as_str()),
            RuleAttribute::Expressions(list) => expressions.extend(list.iter().filter_map(expression)),
            _ => {}
        }
    }
    let chain = chain.filter(|name| !name.starts_with(PROXY_CHAIN_PREFIX))?;
    let ip = expressions.windows(2).find_map(|pair| compared_destination(pair[0], pair[1]))?;
    expressions.into_iter().any(is_filter_action).then_some((ip, chain))
}

fn expression(element: &ListAttribute<ExpressionAttribute>) -> Option<&Expressions> {
    let ListAttribute::Element(attributes) = element else { return None };
    attributes.iter().find_map(|one| if let ExpressionAttribute::Data(data) = one { Some(data) } else { None })
}

/// Returns the IP if the two expressions test the packet's destination for equality with it.
fn compared_destination(load: &Expressions, compare: &Expressions) -> Option<IpAddr> {
    let (Expressions::Payload(load), Expressions::Cmp(compare)) = (load, compare) else { return None };
    if !load.contains(&Payload::Base(Header::Network as u32)) || !compare.contains(&Cmp::Op(Operator::Equal)) {
        return None;
    }
    let offset = load.iter().find_map(|one| if let Payload::Offset(offset) = one { Some(*offset) } else { None })?;
    let value = compare.iter().find_map(|one| match one {
        Cmp::Data(DataAttribute::Value(value)) => Some(value),
        _ => None,
    })?;
    // nft merges the comparisons of adjacent fields, so the value may begin with the source IP.
    let end = offset + u32::try_from(value.len()).ok()?;
    let family = FAMILIES.iter().find(|family| end == family.destination + family.length)?;
    let octets = value.get(family.destination.checked_sub(offset)? as usize..)?;
    <[u8; 4]>::try_from(octets).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from)).ok()
}

fn is_filter_action(expression: &Expressions) -> bool {
    match expression {
        Expressions::Immediate(attributes) => attributes.iter().any(|attribute| {
            let Immediate::Data(DataAttribute::Verdict(verdict)) = attribute else { return false };
            [DROP, Verdict::Jump, Verdict::Goto].into_iter().any(|code| verdict.contains(&VerdictAttribute::Code(code)))
        }),
        Expressions::Other { expression_type, .. } => matches!(expression_type.as_str(), "reject" | "target"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nat::{
        expression::{equals, load, other, register, verdict},
        sets::octets,
    };

    /// Returns the IP that is found in a rule that compares the IP header at `offset` with `value`.
    fn found(chain: &str, offset: u32, value: &[u8], action: Expressions) -> Option<IpAddr> {
        let first = register(0);
        let expressions = [load(Header::Network, offset, value.len() as u32, first), equals(first, value), action];
        let expressions = RuleAttribute::Expressions(expressions.into_iter().map(Into::into).collect());
        let rule = RuleMessage { attributes: vec![RuleAttribute::Chain(chain.to_owned()), expressions] };
        filtered_destination(&rule).map(|(ip, _)| ip)
    }

    #[test]
    fn only_firewall_rules_for_single_destination_are_found() {
        let (v4, v6) = (IpAddr::from([192, 0, 2, 1]), "2001:db8::1".parse::<IpAddr>().unwrap());
        let deny = || verdict(DROP, None);
        assert_eq!(found("early", 16, &octets(v4), deny()), Some(v4));
        assert_eq!(found("early", 12, &[10, 0, 0, 1, 192, 0, 2, 1], deny()), Some(v4));
        assert_eq!(found("early", 24, &octets(v6), other("reject", &[])), Some(v6));
        // A source IP, a prefix, an `accept`, and a rule of kube-proxy.
        assert_eq!(found("early", 12, &octets(v4), deny()), None);
        assert_eq!(found("early", 16, &[192, 0, 2], deny()), None);
        assert_eq!(found("early", 16, &octets(v4), verdict(Verdict::Other(1), None)), None);
        assert_eq!(found("KUBE-PROXY-FIREWALL", 16, &octets(v4), deny()), None);
    }
}
