//! Whether a Service is for the client that somebody asks about.

use std::net::IpAddr;

use super::{Broken, Chain, Link, join};
use crate::state::{Family, ObjectName, Service};

impl Chain<'_> {
    pub(super) fn admits(&mut self, name: &ObjectName, service: &Service, addresses: &[IpAddr]) -> Result<(), Broken> {
        if let Some(error) = service.source_range_errors().iter().find(|error| error.denies_all()) {
            return self.broken(Link::Client, format!("{name} does not admit any client: {error}."));
        }
        let Some(client) = self.question.client else { return Ok(()) };
        if let Some(who) = self.inside(client) {
            let text = format!(
                "{client} is {who}: from inside the cluster kube-proxy or Cilium serves {}, not announcer. Whether it works there says \
                 nothing of the LAN, and the other way round.",
                join(addresses)
            );
            return self.broken(Link::Client, text);
        }
        if !service.admits(client) {
            let remedy = if service.has_deny_list() { "remove it from the deny list in" } else { "add it to" };
            let text = format!("{name} does not admit {client}: {remedy} `spec.loadBalancerSourceRanges`.");
            return self.broken(Link::Client, text);
        }
        if addresses.iter().all(|address| address.is_ipv4() != client.is_ipv4()) {
            let (own, theirs) = (Family::of(client), Family::of(addresses[0]));
            let text = format!(
                "{client} speaks {own}, and {name} has only {theirs} addresses: add {own} to `spec.ipFamilies`."
            );
            return self.broken(Link::Client, text);
        }
        self.works(Link::Client, format!("{name} admits {client}."));
        Ok(())
    }

    /// What an address of the cluster's own belongs to.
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
