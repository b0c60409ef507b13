//! Short connections to one server from pods on two nodes, which choose their source ports independently.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::Context;

use super::{Masqueraded, egress::serve_with_egress};
use crate::support::{
    lab::traffic::{fetch, fetch_as},
    runner::Scope,
};

/// Allows for three retransmissions of the SYN.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The initial retransmission timeout (RFC 6298 section 2.1).
const STALL: Duration = Duration::from_secs(1);
const CONNECTIONS: usize = 4_000;

/// No connection may fail. The case also counts the stalls, and those that the reuse of a port does not explain.
pub(super) fn short_connections(scope: &mut Scope) -> anyhow::Result<()> {
    let Masqueraded { cluster, outside } = Masqueraded::of(scope)?;
    serve_with_egress(cluster, outside)?;
    let (pods, server) = (&cluster.pods[..2], outside.servers[0]);
    // The port determines the node on which the search starts, so about half of these meet the first pod's closed flow.
    for port in 20_000..20_016 {
        for pod in pods {
            fetch_as(&pod.namespace, SocketAddr::from((pod.address, port)), server, TIMEOUT)?;
        }
    }

    let mut used_ports = [BTreeSet::new(), BTreeSet::new()];
    let (mut reused, mut stalled, mut unexplained) = (0, 0, 0);
    for number in 0..CONNECTIONS {
        let (own, other) = (number % 2, 1 - number % 2);
        let start = Instant::now();
        let seen = fetch(&pods[own].namespace, server, TIMEOUT).with_context(|| format!("connection {number}"))?;
        let has_stalled = start.elapsed() >= STALL;
        let is_reused = used_ports[other].contains(&seen.client.port());
        used_ports[own].insert(seen.client.port());
        reused += usize::from(is_reused);
        stalled += usize::from(has_stalled);
        unexplained += usize::from(has_stalled && !is_reused);
    }
    outside.ensure_no_pod_ip_leaked()?;
    scope.note(format!(
        "of {CONNECTIONS} connections, {reused} reused a port of the other pod; {stalled} stalled, {unexplained} of them \
         without such a port"
    ));
    Ok(())
}
