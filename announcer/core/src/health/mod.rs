//! Decides whether clients can reach each Service, and why not.
//!
//! This module makes every judgement that needs only the cluster state. Conditions, `status`, metrics and `explain`
//! render its result. No election and no forwarding plan reads it; the crate's import order enforces that.
//!
//! A Service's *verdict* is whether clients can reach it. A *finding* is one fault, with the Services that it
//! affects. It names the root cause: if a node is down and has a Service's only pod, the one finding is the node's.

pub(crate) mod addresses;
mod bgp_sessions;
pub mod bypassed_rules;
mod classless;
mod cluster;
pub mod conditions;
pub(crate) mod diagnosis;
pub mod drops;
pub mod egress;
mod endpoints;
mod findings;
mod gateways;
pub mod handshakes;
mod host_addresses;
mod idle;
mod lease_ages;
pub mod local;
pub(crate) mod mtu;
mod nodes;
mod only_node;
pub mod path_problems;
mod result;
mod services;
mod settings;
#[cfg(test)]
mod tests;
pub(crate) mod vips;
pub(crate) mod whole_ip;

use std::{collections::BTreeMap, net::IpAddr};

pub use self::{
    classless::IgnoredServices,
    cluster::{missing_allocator, missing_pool, watch_problems},
    idle::is_idle,
    lease_ages::set_lease_ages,
    nodes::{Presence, dead_nodes, node_presence},
    only_node::only_node,
    result::{Finding, Health, ServiceHealth, Verdict},
    services::managed_services,
};
use self::{
    findings::Findings,
    nodes::Nodes,
    services::{ServiceCheck, VipFindings},
    vips::VipCheck,
};
use crate::{
    election::{ElectionSettings, announceable::AnnounceableCheck},
    state::{ClusterState, Moment, ObjectName, Resolver},
};

/// Assesses the cluster and each Service that announcer manages.
///
/// `state` is either an agent's, or was read from the API server only and has an empty `node_name`. In the second
/// case, `now` must come from [`set_lease_ages`]. If the data is stale, no Service is healthy, and there is an error.
#[must_use]
pub fn assess(state: &ClusterState, now: Moment) -> Health {
    let mut health = collect_findings(state, &managed_services(state), None, VipFindings::Merged, now).into_health();
    for finding in &mut health.findings {
        only_node::name_only_pods(state, &mut finding.problem, &finding.services);
    }
    health
}

/// Like [`assess`], for an agent's state. Until all initial lists have arrived, no Service is judged, because its
/// endpoints or nodes would appear to be missing.
#[must_use]
pub fn assess_on_agent(state: &ClusterState, now: Moment) -> Health {
    if state.is_complete() {
        return assess(state, now);
    }
    let mut findings = Findings::default();
    let causes: Vec<_> =
        cluster::incomplete_sync(state).into_iter().map(|one| (findings.add(one), Verdict::Unknown)).collect();
    for name in managed_services(state).keys() {
        findings.conclude(name, false, causes.clone());
    }
    findings.into_health()
}

/// Assesses the cluster and some of the [`managed_services`]. A Service's verdict does not depend on the others.
/// If `port` is set, the other ports are ignored.
fn collect_findings(
    state: &ClusterState,
    services: &BTreeMap<&ObjectName, Vec<IpAddr>>,
    port: Option<u16>,
    vip_findings: VipFindings,
    now: Moment,
) -> Findings {
    let mut findings = Findings::default();
    let mut nodes = Nodes::new(state, now);
    let stale: Vec<_> = cluster::staleness(state, &nodes, now).into_iter().map(|one| findings.add(one)).collect();
    cluster::add_findings(state, now, &mut findings);
    if !nodes.has_evidence() {
        for name in services.keys() {
            findings.conclude(name, false, stale.iter().map(|id| (*id, Verdict::Unknown)).collect());
        }
        return findings;
    }
    nodes.add_findings(services, &mut findings);
    let announceable = AnnounceableCheck::new(Resolver::new(state), now, &ElectionSettings::default());
    let vips = VipCheck::new(state, &announceable);
    for problem in vips.sessions.problems() {
        findings.add(problem.clone());
    }
    let check = ServiceCheck { state, nodes: &nodes, vips: &vips, stale: &stale, port, vip_findings };
    for (name, addresses) in services {
        check.assess(name, addresses, &mut findings);
    }
    findings
}
