//! Evaluates the connections of real clients, as the backend nodes' flow tables record them.
//!
//! Test connections come from a node, so they miss every fault that depends on the source IP.

use std::{net::IpAddr, time::Duration};

use super::{
    Check, CheckResult, Hypothesis, Message, Path, Place, Step,
    connections::{Observation, ObservationsByNode},
    forwarding_mode, join,
    stalled::stalled,
    vantage::{is_on_link, link_of},
};
use crate::{
    health::{
        handshakes::{Connection, Sample},
        mtu::ETHERNET_MTU,
    },
    state::{ClusterState, Progress},
};

/// Maximum measurement error of a connection's idle time ([`Connection::idle`]).
const AGE_MARGIN: Duration = Duration::from_secs(8);

/// Maximum idle time of a connection that counts. An older one may predate the fault, or its repair.
const MAX_AGE: Duration = Duration::from_secs(15);

/// Returns the state in which the client's most recent failed connection stalled. Returns `None` if no connection
/// failed recently, or a later one succeeded.
fn failed(observed: &Observation) -> Option<Progress> {
    let is_confirmed = |connection: &&Connection| connection.progress == Progress::Completed;
    let worked = observed.connections.values().filter(is_confirmed).map(|connection| connection.idle).min();
    let others = observed.connections.values().filter(|connection| !is_confirmed(connection));
    let newest = others.min_by_key(|connection| connection.idle).filter(|connection| connection.idle <= MAX_AGE)?;
    worked.is_none_or(|worked| newest.idle <= worked + AGE_MARGIN).then_some(newest.progress)
}

/// Returns the nodes on which a client has recently completed a connection, and has not failed since.
pub fn serving_nodes(all: &ObservationsByNode) -> impl Iterator<Item = &String> {
    let is_recent = |connection: &Connection| connection.idle <= MAX_AGE;
    let serving = all.iter().filter(move |(_, one)| failed(one).is_none() && one.connections.values().any(is_recent));
    serving.map(|(node, _)| node)
}

/// Diagnoses the client's connections on the first node on which they fail.
pub(super) fn failure(state: &ClusterState, path: &Path, client: IpAddr, all: &ObservationsByNode) -> Option<Message> {
    let (node, observed, progress) = all.iter().find_map(|(node, one)| Some((node, one, failed(one)?)))?;
    let place = Place { path, node, client: Some(client), pod: None };
    Some(stalled(state, place, observed, progress, serving_nodes(all).next().is_some()))
}

/// Reports a client that cannot use a VIP's BGP route, because it is in the VIP's subnet.
pub(super) fn bypasses_route(state: &ClusterState, path: &Path, client: IpAddr) -> Option<Message> {
    let vip = path.vip;
    let link = link_of(state, &path.leader, vip).filter(|_| path.is_routed)?;
    let subnet = link.networks().find(|subnet| subnet.contains(&vip) && subnet.contains(&client))?;
    Some(cause!(
        Problem(NotAnnounced),
        "{client} and {vip} are both in {subnet}, so the client uses ARP or NDP instead of the BGP route, but no node \
         announces the IP on the LAN. Select the Service in an L2AnnouncementPolicy. If one selects it, check that \
         policy's nodeSelector and interfaces."
    ))
}

/// Returns the reasons why the packets of `client` reach no node, the most likely first.
pub(super) fn lost_requests(state: &ClusterState, path: &Path, client: IpAddr) -> [Hypothesis; 2] {
    if path.is_routed || Hypothesis::RouterRoute.is_reported(Place::on(path, &path.leader)) {
        [Hypothesis::RouterRoute, Hypothesis::ClientPath]
    } else if is_on_link(state, path, client) {
        [Hypothesis::ClientNeighbourEntry, Hypothesis::ClientPath]
    } else {
        [Hypothesis::ClientPath, Hypothesis::ClientNeighbourEntry]
    }
}

/// Evaluates the connections of the `--from` client to one port.
#[must_use]
pub fn of_client(state: &ClusterState, path: &Path, client: IpAddr, all: &ObservationsByNode) -> Check {
    if let Some(finding) = forwarding_mode::untracked_client(state, path, client) {
        return finding;
    }
    if let Some(text) = failure(state, path, client, all) {
        return Check::broken(Step::Client, text);
    }
    let (Path { vip, leader, service, .. }, to) = (path, path.address());
    let newest = all.values().flat_map(|observed| observed.connections.values()).map(|one| one.idle).min();
    let (age, nodes) = (newest.unwrap_or(Sample::WINDOW).as_secs(), join(serving_nodes(all)));
    if !nodes.is_empty() {
        let text = cause!(
            ClientConnected,
            "{client} has connections through {to} to pods of {service} on {nodes}, last active {age} s ago. If it has \
             failed since, its packets do not reach the nodes: check the routers and firewalls on its path."
        );
        return Check::passed(Step::Client, text);
    }
    if let Some(text) = bypasses_route(state, path, client) {
        return Check::broken(Step::Client, text);
    }
    let link = link_of(state, leader, *vip).filter(|_| !path.is_routed);
    let [first, second] = lost_requests(state, path, client);
    let ranked = if path.has_unexposed_udp {
        [Hypothesis::OtherFlow, first, second]
    } else {
        [first, second, Hypothesis::OtherFlow]
    };
    let text = symptom!(
        NoClientTraffic,
        Place { path, node: leader, client: Some(client), pod: None },
        ranked,
        "No node has seen a TCP connection from {client} to {to} in the last {} s. If the client has not tried, \
         connect from it and repeat this command.{}",
        Sample::WINDOW.as_secs(),
        join(link.map(|link| format!(" {leader} announces the IP with MAC address {}.", link.mac)))
    );
    Check::new(Step::Client, CheckResult::Unknown, text)
}

/// Reports a client that receives small frames, but not full-size ones. Its handshakes complete.
///
/// `answers(interface, size)` returns whether the client answers the leader's probes of `size` bytes, or `None` if
/// they cannot be sent. `interface` is `None` for a client behind a router.
pub fn frame_size(
    state: &ClusterState,
    path: &Path,
    client: IpAddr,
    answers: impl Fn(Option<&str>, u32) -> Option<bool>,
) -> Option<Check> {
    let link = link_of(state, &path.leader, path.vip)?;
    let interface = is_on_link(state, path, client).then_some(link.name.as_str());
    let size = link.mtu.min(ETHERNET_MTU);
    let text = cause!(
        ClientLargeFramesLost,
        "{client} answers small probes, but not those of {size} bytes. Unless the client's own MTU is \
         smaller, its path has an MTU black hole, which drops large responses."
    );
    (!answers(interface, size)? && answers(interface, 0)?).then(|| Check::new(Step::Mtu, CheckResult::Unknown, text))
}
