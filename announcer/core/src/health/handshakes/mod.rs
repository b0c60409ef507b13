//! Judges Services by the TCP handshakes of their real clients.
//!
//! Each scan of a node's flow tables yields a [`Sample`] for each port. The node's [`HandshakeMonitor`] decides which
//! ports keep failing, the node's report lists them, and [`describe`] turns each into a finding.

mod monitor;
mod sample;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, net::IpAddr};

pub use self::{
    monitor::HandshakeMonitor,
    sample::{Connection, Sample},
};
use crate::{
    names::TRAFFIC_CHECK_ANNOTATION,
    problem::{ObjectKind, Problem, ProblemKind},
    state::{ClusterState, FailingHandshakes, LinkReport, ObjectName, Progress},
};

/// Maximum number of failing clients, and of working clients, that are compared for one port.
const MAX_CLIENTS: usize = 16;

/// The remedy for a pod that replies through another interface. Passthrough mode does not help if the service proxy
/// masquerades to a node IP in that interface's subnet.
pub(crate) const POD_ROUTE_REMEDY: &str =
    "route packets from the pod's IP through eth0 (Multus: add the `sbr` plugin to the NetworkAttachmentDefinition)";

/// Describes what `node` has observed, and what to do about it.
#[must_use]
pub fn describe(state: &ClusterState, service: &ObjectName, node: &str, failing: &FailingHandshakes) -> Problem {
    let FailingHandshakes { to, client, progress, bypasses_router } = *failing;
    let passthrough = state.forwarding_settings().passthrough_remedy(Some(service));
    let (kind, observed) = match progress {
        Progress::Delivered => (
            ProblemKind::HandshakesUnanswered,
            format!(
                "requests to {to} reach {node}, but no reply leaves it; if the pod has a second interface, \
                 {POD_ROUTE_REMEDY}; with a VPN sidecar or firewalld, use externalTrafficPolicy Cluster and \
                 {passthrough}; if a policy denies the clients, annotate with {TRAFFIC_CHECK_ANNOTATION}=disabled"
            ),
        ),
        Progress::Refused => (
            ProblemKind::HandshakesRefused,
            format!("pods on {node} refuse connections to {to}; check that they listen on the Service's targetPort"),
        ),
        Progress::Answered | Progress::Completed => {
            let remedy = if bypasses_router {
                "the replies bypass the router that forwards the requests, so route them through it with an `ip rule` \
                 for the pod CIDR; if the node does that with a conntrack rule for the VIP"
            } else {
                "if a route or filter on the way back depends on the source IP"
            };
            let observed = format!("replies from {to} leave {node}, but clients keep retrying");
            (
                ProblemKind::HandshakesIncomplete,
                format!("{observed}; {remedy}, use externalTrafficPolicy Cluster and {passthrough}"),
            )
        }
    };
    let message =
        format!("{observed}; for details, run `kubectl announcer explain {service}:{} --from {client}`", to.port());
    Problem::new(kind, ObjectKind::Service.named(service), message)
}

/// Whether `client` reaches `vip` through a router, although `node` is in the client's subnet and replies directly.
/// The interfaces that announcer does not use are known only for the local node.
pub(crate) fn bypasses_router(state: &ClusterState, node: &str, vip: IpAddr, client: IpAddr) -> bool {
    let links = state.membership.heartbeats().get(node).into_iter().flat_map(|heartbeat| &heartbeat.report.links);
    let others = state.host.other_links.values().filter(|link| link.up && node == state.node_name);
    let mut subnets = links.flat_map(LinkReport::networks).chain(others.flat_map(|link| &link.addresses).copied());
    subnets.any(|subnet| subnet.contains(&client) && !subnet.contains(&vip))
}

/// Returns the IPs of the nodes' interfaces, which are the sources of the test connections of `explain`.
pub(crate) fn node_ips(state: &ClusterState) -> BTreeSet<IpAddr> {
    let links = state.membership.heartbeats().values().flat_map(|heartbeat| &heartbeat.report.links);
    links.flat_map(|link| &link.addresses).map(ipnet::IpNet::addr).collect()
}
