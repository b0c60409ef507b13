//! The oracles that judge single client packets.

use std::time::Duration;

use super::Oracle;
use crate::{
    clients::{
        Twin,
        path::{End, Path},
    },
    schedule::{Fault, NodeId, node_name},
    world::World,
};

/// Time within which all nodes that have the API server apply a change of endpoints.
const ENDPOINTS_DELAY: Duration = Duration::from_secs(5);
/// Time for which a node must be unreachable before it may be Down.
const DOWN_AFTER: Duration = Duration::from_secs(60);
/// Time after a power loss from which every segment of a replicated Service must be reset.
const RESET_AFTER_POWER_LOSS: Duration = Duration::from_secs(70);
/// Time without any change after which a segment that no pod knows must be reset.
const RESET_AFTER_CHANGE: Duration = Duration::from_secs(15);
/// Time for which a node must be healthy before its UDP flows and sticky clients are back. A node that has been flapping
/// needs more probes to be Up.
const BINDING_RETURNS_AFTER: Duration = Duration::from_millis(2_500);

impl World {
    /// Judges a segment of an established connection.
    pub(crate) fn check_segment(&mut self, service: usize, twin: Twin, path: &Path) {
        let node = self.kubernetes.pods[twin.pod].node;
        let describe = || format!("service {service}, pod {} on {}: {path}", twin.pod, node_name(node));
        let is_reset = matches!(path.end, End::Rejected | End::Pod(_));
        if !twin.survives(self) {
            if !is_reset && self.must_reset(service) {
                self.violate(Oracle::ResetMissing, describe());
            }
        } else if path.end == End::Pod(twin.pod) {
        } else if is_reset {
            if !(self.may_be_down(node) && self.has_ready_pod(service, |other| other != node)) {
                self.violate(Oracle::ConnectionReset, describe());
            }
        } else if twin.is_forwarded(self) && self.is_reachable(node) && self.must_forward(service) && !self.has_split()
        {
            self.violate(Oracle::ConnectionStalled, describe());
        }
    }

    /// Judges the SYN of a new connection.
    pub(crate) fn check_new_flow(&mut self, service: usize, path: &Path) {
        if matches!(path.end, End::Pod(_)) || !self.must_forward(service) {
            return;
        }
        if self.has_ready_pod(service, |node| self.is_reachable(node)) && self.has_relay() {
            self.violate(Oracle::NewFlowFailed, format!("service {service}: {path}"));
        }
    }

    /// Judges a packet of a UDP flow or a sticky client whose first packet went to `home`.
    pub(crate) fn check_binding(&mut self, service: usize, protocol: u8, home: Twin, path: &Path) {
        let node = self.kubernetes.pods[home.pod].node;
        let is_up = self.now - self.observations.nodes[node].unhealthy_at > BINDING_RETURNS_AFTER;
        if path.end != End::Pod(home.pod) && is_up && self.must_forward(service) && !self.has_split() {
            let details =
                format!("service {service}, protocol {protocol}, pod {} on {}: {path}", home.pod, node_name(node));
            self.violate(Oracle::BindingLost, details);
        }
    }

    /// Whether a UDP flow or an affinity that begins now is promised to stay on its pod. One that begins while two nodes
    /// are unreachable may move once.
    pub(crate) fn promises_binding(&self) -> bool {
        let nodes = self.observations.nodes.iter();
        nodes.filter(|node| self.now - node.unhealthy_at <= BINDING_RETURNS_AFTER).count() < 2
    }

    /// Whether the recovery times of all faults have passed, and nothing prevents the nodes from forwarding a Service.
    fn must_forward(&self, service: usize) -> bool {
        let has_agent = |node: NodeId| self.is_reachable(node) && self.observations.nodes[node].has_agent;
        self.now >= self.observations.recovered_at
            && !self.faults.any(|fault| matches!(fault, Fault::Loss(..) | Fault::FilterEtherType))
            && (0..self.nodes.len()).any(has_agent)
            && self.are_endpoints_known(service)
    }

    /// Whether every reachable node has had time to apply the Service's current endpoints. A node without an agent or
    /// without a working watch forwards by the endpoints that it last saw.
    fn are_endpoints_known(&self, service: usize) -> bool {
        let (changed_at, version) = self.kubernetes.services[service].changed;
        let knows = |node: NodeId| {
            self.nodes[node].endpoints_version >= version
                && self.now - self.observations.nodes[node].endpoints.1 > ENDPOINTS_DELAY
        };
        self.now - changed_at > ENDPOINTS_DELAY
            && (0..self.nodes.len()).all(|node| !self.is_reachable(node) || knows(node))
    }

    /// Whether any split leaves a way to serve new flows: there is only one, the nodes on both sides have an agent, and so
    /// does a third node.
    fn has_relay(&self) -> bool {
        let splits = self.faults.0.iter().filter(|fault| matches!(fault, Fault::Split(..) | Fault::OneWay(..)));
        let has_agent = |node: NodeId| self.observations.nodes[node].has_agent;
        match splits.collect::<Vec<_>>()[..] {
            [] => true,
            [split] => {
                split.nodes().into_iter().all(has_agent)
                    && (0..self.nodes.len()).any(|node| self.is_healthy(node) && has_agent(node))
            }
            _ => false,
        }
    }

    /// Whether a segment that no pod knows must be reset by now: the only faults are power losses long enough ago.
    fn must_reset(&self, service: usize) -> bool {
        let is_old = |node: NodeId| self.now - self.observations.nodes[node].healthy_at >= RESET_AFTER_POWER_LOSS;
        let is_blocking = |fault| match fault {
            Fault::PowerLoss(node) | Fault::StopAgent(node) => {
                !is_old(node) || !self.faults.has(Fault::PowerLoss(node))
            }
            _ => true,
        };
        let changed_at = self.observations.changed_at.max(self.kubernetes.services[service].changed.0);
        !self.faults.any(is_blocking)
            && self.now - changed_at >= RESET_AFTER_CHANGE
            && self.must_forward(service)
            && self.has_ready_pod(service, |node| self.is_reachable(node))
    }

    /// Whether another node may consider `node` Down: it was unreachable for 60 s, and its Node was NotReady.
    fn may_be_down(&self, node: NodeId) -> bool {
        self.kubernetes.not_ready_at[node].is_some_and(|at| self.now - at < ENDPOINTS_DELAY)
            && self.now - self.observations.nodes[node].healthy_at >= DOWN_AFTER
    }

    fn has_ready_pod(&self, service: usize, is_on: impl Fn(NodeId) -> bool) -> bool {
        self.kubernetes.pods.iter().any(|pod| pod.service == service && pod.is_ready && is_on(pod.node))
    }
}
