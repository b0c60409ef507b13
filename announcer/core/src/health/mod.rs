//! Decides whether clients can reach each Service, and why not.

mod lease_ages;
mod result;

pub use self::{
    lease_ages::set_lease_ages,
    result::{Finding, Health, ServiceHealth, Verdict},
};
use crate::{
    cluster_problems::cluster_problems,
    names,
    problem::{ObjectKind, Problem, ProblemKind},
    state::{ClusterState, Moment},
};

/// Assesses the cluster and each Service that announcer manages.
///
/// `state` is either an agent's, or was read from the API server only and has an empty `node_name`. In the second
/// case, `now` must come from [`set_lease_ages`].
#[must_use]
pub fn assess(state: &ClusterState, now: Moment) -> Health {
    let mut problems = cluster_problems(state, now);
    let is_stale = !state.heartbeats.keys().any(|node| state.is_alive(node, now));
    if is_stale {
        let message = "no agent has renewed its heartbeat Lease recently; check announcer's pods";
        problems.insert(0, Problem::new(ProblemKind::HeartbeatOverdue, ObjectKind::Cluster, message));
    }
    let findings = problems.into_iter().map(|problem| Finding { problem, services: Vec::new() }).collect();
    let mut health = Health { findings, ..Health::default() };
    for (name, service) in &state.services {
        if service.conditions.iter().all(|condition| condition.kind != names::CONDITION_IPAM) {
            continue;
        }
        let (object, mut findings) = (ObjectKind::Service.named(name), Vec::new());
        for (index, finding) in health.findings.iter_mut().enumerate() {
            if is_stale && index == 0 || finding.problem.object == object {
                finding.services.push(name.clone());
                findings.push(index);
            }
        }
        let known = if findings.is_empty() { Verdict::Healthy } else { Verdict::Unreachable };
        health
            .services
            .insert(name.clone(), ServiceHealth { verdict: if is_stale { Verdict::Unknown } else { known }, findings });
    }
    health
}
