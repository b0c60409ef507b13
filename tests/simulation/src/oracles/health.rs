//! The oracles that compare the agents' health verdicts with what the clients experience.

use std::time::Duration;

use announcer_core::{
    health::{Health, Verdict, assess},
    names,
    problem::ProblemKind,
};
use announcer_schedule::{Fault, NodeId, Watch, node_name};

use super::{Oracle, SLOW_FAILOVER};
use crate::{
    clients::path::{End, Path},
    world::World,
};

/// Time without any successful connection after which a Service must be reported as unhealthy. The oracle fails
/// at 30 s.
const REPORTED_AFTER: Duration = Duration::from_secs(30).saturating_sub(SLOW_FAILOVER);
/// Time after the last fault from which no agent may have a finding.
const CLEARED_AFTER: Duration = Duration::from_secs(40);

impl World {
    /// Records whether a new connection to a Service has reached a pod.
    pub(crate) fn record_connection(&mut self, service: usize, path: &Path) {
        // Only the peers' digests show that an agent lacks a Service or its endpoints. A real agent also notices that
        // handshakes with a deleted pod fail, which the model lacks.
        let lacks_digests = self.schedule.keyless || self.faults.any(|fault| matches!(fault, Fault::BlockPeerPort(..)));
        let is_late = self.faults.has_late_watch(Watch::Services) || self.faults.has_late_watch(Watch::EndpointSlices);
        let is_unobservable = self.schedule.keyless && self.has_split() || lacks_digests && is_late;
        // With filtered EtherTypes, real nodes would use tunnels, which the model lacks.
        if matches!(path.end, End::Pod(_)) || is_unobservable || self.faults.has(Fault::FilterEtherType) {
            self.observations.failing_since.remove(&service);
        } else {
            self.observations.failing_since.entry(service).or_insert(self.now);
        }
    }

    /// Checks both oracles. `healed_for` is the time since the last fault ended.
    pub(super) fn check_health(&mut self, healed_for: Duration) {
        match self.unreported_outage() {
            None => self.observations.outages_reported_at = self.now,
            // When a fault ends, the verdicts recover before the router has resolved the VIP or reconnected.
            Some(_) if self.now - self.observations.outages_reported_at <= SLOW_FAILOVER => {}
            Some(details) => self.violate(Oracle::OutageNotReported, details),
        }
        if healed_for >= CLEARED_AFTER
            && let Some(details) = self.false_finding()
        {
            self.violate(Oracle::FalseFinding, details);
        }
    }

    fn health_on(&self, id: NodeId) -> Option<Health> {
        let node = &self.nodes[id];
        let agent = node.running_agent().filter(|agent| agent.driver.is_programmed())?;
        Some(assess(agent.driver.state(), agent.moment(node.uptime(self.now))))
    }

    fn unreported_outage(&self) -> Option<String> {
        let nodes = 0..self.nodes.len();
        // An agent can know of an outage if it has been running on the clients' network, with a working watch.
        let can_know = |node: NodeId| {
            self.now - self.observations.nodes[node].agentless_at >= REPORTED_AFTER
                && self.now - self.observations.nodes[node].uninformed_at >= REPORTED_AFTER
        };
        let outages = self.observations.failing_since.iter().filter(|(_, since)| self.now - **since >= REPORTED_AFTER);
        let mut outages = outages.filter(|_| nodes.clone().any(can_know));
        outages.find_map(|(service, _)| {
            let name = &self.kubernetes.services[*service].name;
            let verdicts = nodes.clone().filter_map(|node| Some(self.health_on(node)?.services.get(name)?.verdict));
            let verdicts: Vec<Verdict> = verdicts.collect();
            let is_reported = verdicts.iter().any(|verdict| match verdict {
                Verdict::Unreachable | Verdict::Degraded => true,
                // The outage begins only with the first pod.
                Verdict::Idle => {
                    !self.has_ready_pod(*service, |_| true)
                        || self.now - self.kubernetes.services[*service].changed.0 < REPORTED_AFTER
                }
                Verdict::Healthy | Verdict::Unknown => false,
            });
            (!is_reported).then(|| format!("{name} is unreachable, but the agents' verdicts are {verdicts:?}"))
        })
    }

    /// Whether the node's agent currently lacks the clients' network or the API server.
    pub(super) fn is_uninformed(&self, node: NodeId) -> bool {
        let has_stalled_watch = self.faults.any(|fault| matches!(fault, Fault::StallWatch(id, _) if id == node));
        !self.is_reachable(node) || !self.faults.reaches_api(node) || has_stalled_watch
    }

    fn false_finding(&self) -> Option<String> {
        let has_pod = |service: usize| self.has_ready_pod(service, |_| true);
        let services = self.kubernetes.services.iter().enumerate();
        let served: Vec<_> = services.filter(|(index, _)| has_pod(*index)).map(|(_, service)| &service.name).collect();
        for name in &served {
            let mut conditions = self.api.services.get(*name).into_iter().flat_map(|service| &service.conditions);
            if let Some(condition) = conditions.find(|condition| condition.kind == names::CONDITION_UNREACHABLE) {
                return Some(format!("{name} still has {condition:?}"));
            }
        }
        (0..self.nodes.len()).find_map(|node| {
            let finding = self.health_on(node)?.findings.into_iter().find(|finding| match finding.problem.kind {
                // The scenarios for IP allocation create Services without pods, and deliberately take their IPs away.
                ProblemKind::EndpointsLost | ProblemKind::NoReadyEndpoints | ProblemKind::AddressRefused => {
                    finding.services.iter().any(|name| served.contains(&name))
                }
                ProblemKind::PeeringFailed => !self.schedule.keyless,
                _ => true,
            })?;
            Some(format!("{} reports {finding:?}", node_name(node)))
        })
    }
}
