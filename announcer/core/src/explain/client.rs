//! Checks whether a Service accepts traffic from the client given with `--from`.

use std::net::IpAddr;

use super::{Chain, Failed, Step, join};
use crate::state::{Family, ObjectName, Service};

impl Chain<'_> {
    pub(super) fn admits(&mut self, name: &ObjectName, service: &Service, addresses: &[IpAddr]) -> Result<(), Failed> {
        if let Some(error) = service.source_range_errors().iter().find(|error| error.denies_all()) {
            return self.broken(Step::Client, cause!(InvalidSourceRanges, "{name} denies all clients: {error}."));
        }
        let Some(client) = self.query.client else { return Ok(()) };
        if let Some(who) = self.inside(client) {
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

    /// Describes the node or pod that has the IP address `client`. Returns `None` if the address is outside the
    /// cluster.
    fn inside(&self, client: IpAddr) -> Option<String> {
        let node = self.state.nodes.iter().find(|(_, node)| node.addresses.contains(&client));
        let is_pod = || {
            let ranges = self.state.nodes.values().flat_map(|node| &node.pod_cidrs);
            ranges.into_iter().any(|range| range.contains(&client))
                || self.state.endpoints.values().flatten().any(|endpoint| endpoint.ip == client)
        };
        node.map(|(name, _)| format!("node {name}")).or_else(|| is_pod().then(|| "a pod".to_owned()))
    }
}
