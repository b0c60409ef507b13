//! Judges Services by the TCP handshakes of their real clients.
//!
//! Each scan of a node's flow tables yields a [`Sample`] for each port. The node's [`HandshakeMonitor`] decides which
//! ports keep failing, the node's report lists them, and [`describe`] words the finding.

mod monitor;
mod sample;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, net::IpAddr};

pub use self::{
    monitor::HandshakeMonitor,
    sample::{Connection, Sample},
};
use super::findings::name_some;
use crate::{
    problem::{ObjectKind, Problem, ProblemKind},
    state::{ClusterState, FailingHandshakes, LinkReport, ObjectName, Progress},
};

/// Maximum number of failing clients, and of working clients, that are compared for one port.
const MAX_CLIENTS: usize = 16;

/// Describes what `nodes` have observed. `example` is the report of one of them.
///
/// The message suggests no cause, because only `explain` has the evidence to rank them.
#[must_use]
pub fn describe(state: &ClusterState, service: &ObjectName, nodes: &[&str], example: &FailingHandshakes) -> Problem {
    let (nodes, port, client) = (name_some(nodes.iter()), example.to.port(), example.client);
    let explain = format!("for the likely causes, run `kubectl announcer explain {service}:{port} --from {client}`");
    let passthrough = state.forwarding_settings().passthrough_remedy(None);
    let (kind, message) = match example.progress {
        Progress::Delivered => (
            ProblemKind::HandshakesUnanswered,
            format!(
                "TCP requests reach {nodes}, but no reply leaves; {explain}; as a workaround, use \
                 externalTrafficPolicy Cluster and {passthrough}"
            ),
        ),
        Progress::Refused => (ProblemKind::HandshakesRefused, format!("pods on {nodes} refuse connections; {explain}")),
        Progress::Answered | Progress::Completed => (
            ProblemKind::HandshakesIncomplete,
            format!(
                "replies leave {nodes}, but clients keep retrying; {explain}; as a workaround, try `--tunnel always`, \
                 or use externalTrafficPolicy Cluster and {passthrough}"
            ),
        ),
    };
    Problem::new(kind, ObjectKind::Service.named(service), message)
}

/// Whether `client` reaches `vip` through a router, although `node` is in the client's subnet and replies directly.
/// The interfaces that announcer does not use are known only for the local node.
pub(crate) fn bypasses_router(state: &ClusterState, node: &str, vip: IpAddr, client: IpAddr) -> bool {
    let links = state.membership.links_of(node).iter();
    let others = state.host.other_links.values().filter(|link| link.up && node == state.node_name);
    let mut subnets = links.flat_map(LinkReport::networks).chain(others.flat_map(|link| &link.addresses).copied());
    subnets.any(|subnet| subnet.contains(&client) && !subnet.contains(&vip))
}

/// Returns the IPs of the nodes' interfaces, which are the sources of the test connections of `explain`.
pub(crate) fn node_ips(state: &ClusterState) -> BTreeSet<IpAddr> {
    state.membership.all_links().flat_map(|link| &link.addresses).map(ipnet::IpNet::addr).collect()
}
