//! Compares the connections that the plugin opens from the operator's machine with what the nodes saw of them.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use serde::{Deserialize, Serialize};

use super::{
    Check, CheckResult, Hypothesis, Path, Place, Step,
    client::inside,
    client_traffic::{bypasses_route, failure, lost_requests, serving_nodes},
    connections::{ConnectResult, ObservationsByNode},
    forwarding_mode::untracked_client,
    join,
};
use crate::state::{ClusterState, Protocol};

/// The TCP connections from the operator's machine to one port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    pub to: SocketAddr,
    /// The machine's IP, before any NAT. `None` if it has no route.
    pub source: Option<IpAddr>,
    /// The result for each source port.
    pub results: BTreeMap<u16, ConnectResult>,
    /// Whether a node's own IP responded. It is tried only if no connection was accepted.
    pub reaches_node: bool,
}

impl Attempt {
    /// Returns the attempt for the port of `path`.
    #[must_use]
    pub fn find<'a>(all: &'a [Self], path: &Path) -> Option<&'a Self> {
        all.iter().find(|attempt| attempt.to == path.address() && path.port.protocol == Protocol::Tcp)
    }
}

/// Evaluates an attempt. `observed` has the nodes' records of its connections, if there are any.
#[must_use]
pub fn judge(state: &ClusterState, path: &Path, attempt: &Attempt, observed: &ObservationsByNode) -> Check {
    let Attempt { to, source, ref results, reaches_node } = *attempt;
    let check = |verdict, text| Check::new(Step::Machine, verdict, text);
    let skipped = |why: &str| {
        check(CheckResult::Skipped, cause!(MachineNotClient, "This machine cannot test {to}, because {why}."))
    };
    let Some(source) = source.filter(|_| !results.is_empty()) else { return skipped("it has no route") };
    if let Some(who) = inside(state, source) {
        return skipped(&format!("it is {who}"));
    }
    let failed = results.values().filter(|result| **result != ConnectResult::Accepted).count();
    // The nodes' records come first: connect() also succeeds if the last ACK of the handshake is lost.
    let (text, is_certain) = match failure(state, path, source, observed) {
        Some(text) => (text, true),
        None if failed == 0 => {
            let nodes = join(serving_nodes(observed));
            return if !nodes.is_empty() {
                check(CheckResult::Passed, cause!(MachineConnected, "{source} connects to {to}, served by {nodes}."))
            } else if untracked_client(state, path, source).is_some() {
                check(CheckResult::Passed, cause!(MachineConnected, "{source} connects to {to}."))
            } else {
                let text = cause!(
                    MachineUnconfirmed,
                    "{source} connects to {to}, but no node confirms it. Unless a router translates the source IP, a \
                     proxy or another host has answered."
                );
                check(CheckResult::Unknown, text)
            };
        }
        None if state.objects.services.get(&path.service).is_some_and(|service| !service.admits(source)) => {
            return skipped(&format!("the source ranges exclude {source}"));
        }
        None if failed == results.len() && !reaches_node => return skipped("it reaches neither that IP nor the nodes"),
        None if let Some(text) = bypasses_route(state, path, source) => (text, failed == results.len()),
        None => {
            let text = symptom!(
                MachineCannotConnect,
                Place { path, node: &path.leader, client: Some(source), pod: None },
                lost_requests(state, path, source).into_iter().chain([Hypothesis::NetworkPolicy]),
                "{source} reaches the nodes, but {failed} of its {} connections to {to} failed. No node has a record \
                 of them.",
                results.len()
            );
            (text, failed == results.len())
        }
    };
    let verdict = if is_certain { text.result(path) } else { CheckResult::Unknown };
    check(verdict, text)
}
