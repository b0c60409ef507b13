//! Checks whether a Service accepts traffic from the client given with `--from`, or else from its whole LAN.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{Chain, Check, CheckResult, Failed, Step, join};
use crate::state::{ClusterState, Family, NamedService, segments::is_in_subnet};

/// Maximum number of source ranges that a message lists.
const MAX_LISTED: usize = 5;

/// Describes the Service's source ranges, if it has any. They pass only if they allow the whole subnet of each IP,
/// because the nodes, from which the test connections come, may be the only hosts that they allow.
fn restriction(
    state: &ClusterState,
    NamedService { name, service }: NamedService<'_>,
    ips: &[IpAddr],
) -> Option<Check> {
    let ranges = service.source_ranges.as_ref()?;
    let allows_lan = |vip: &IpAddr| {
        let Some(filter) = service.source_filter(Family::of(*vip)) else { return true };
        let lan = state.membership.all_links().flat_map(|link| link.networks()).find(|net| is_in_subnet(net, *vip));
        if filter.is_deny_list {
            return lan.is_some_and(|lan| filter.admits(&lan));
        }
        let admitted = IpNet::aggregate(&filter.prefixes.to_vec());
        admitted.iter().any(|range| lan.map_or(range.prefix_len() == 0, |lan| range.contains(&lan)))
    };
    let more = (ranges.len() > MAX_LISTED).then(|| format!("{} more ranges", ranges.len() - MAX_LISTED));
    let listed = join(ranges.iter().take(MAX_LISTED).map(ToString::to_string).chain(more));
    let (verb, dropped) = if service.has_deny_list() { ("denies", "these") } else { ("allows only", "all other") };
    let text = cause!(
        ClientsRestricted,
        "`spec.loadBalancerSourceRanges` of {name} {verb} {}, so packets from {dropped} clients are dropped. To check a \
         client, use `--from CLIENT`.",
        if listed.is_empty() { "invalid ranges" } else { &listed }
    );
    Some(Check::new(
        Step::Client,
        if ips.iter().all(allows_lan) { CheckResult::Passed } else { CheckResult::Unknown },
        text,
    ))
}

impl Chain<'_> {
    pub(super) fn admits(&mut self, named: NamedService<'_>, addresses: &[IpAddr]) -> Result<(), Failed> {
        let NamedService { name, service } = named;
        let Some(client) = self.query.client else {
            self.findings.extend(restriction(self.state, named, addresses));
            return Ok(());
        };
        if let Some(who) = inside(self.state, client) {
            let text = cause!(
                InClusterClient,
                "{client} is {who}. In-cluster traffic to {} is handled by kube-proxy or Cilium, not by \
                 announcer. Test from a client outside the cluster.",
                join(addresses)
            );
            return self.broken(Step::Client, text);
        }
        if !service.admits(client) {
            let how = if service.has_deny_list() { "is in the deny list in" } else { "is not in" };
            let text = cause!(
                ClientDenied,
                "{name} does not allow traffic from {client}, which {how} `spec.loadBalancerSourceRanges`."
            );
            return self.broken(Step::Client, text);
        }
        if addresses.iter().all(|address| address.is_ipv4() != client.is_ipv4()) {
            let (own, theirs) = (Family::of(client), Family::of(addresses[0]));
            let text =
                cause!(ClientFamilyMismatch, "{client} is an {own} client, but {name} has only {theirs} addresses.");
            return self.broken(Step::Client, text);
        }
        self.passed(Step::Client, format!("{name} allows traffic from {client}."));
        Ok(())
    }
}

/// Describes the node or pod that has the IP address `client`. Returns `None` if it is neither a node nor an endpoint.
///
/// A Node's `podCIDR` is no evidence. Many CNIs ignore it, so it can overlap the clients' network in a working cluster.
pub(super) fn inside(state: &ClusterState, client: IpAddr) -> Option<String> {
    let objects = &state.objects;
    if let Some((name, _)) = objects.nodes.iter().find(|(_, node)| node.addresses.contains(&client)) {
        return Some(format!("node {name}"));
    }
    let mut endpoints = objects.services_with_endpoints().flat_map(|name| objects.endpoint_addresses(name));
    endpoints.any(|(ip, node)| ip == client && node.is_some()).then(|| "a pod".to_owned())
}
