//! The Services of a schedule. They share the lab's pods, so a schedule's pods on one node are a single endpoint.

use announcer_schedule::{Change, Fault, NodeId};

use super::active::Active;
use crate::support::{
    cluster::Cluster,
    kube::{
        Kind,
        objects::{self, NAMESPACE, State},
    },
};

/// A Service and its pods.
#[derive(Debug, Clone)]
pub(crate) struct Workload {
    pub(crate) name: String,
    /// The node of each pod that has not been deleted, oldest first.
    pub(crate) pods: Vec<NodeId>,
}

#[derive(Debug)]
pub(super) struct Workloads {
    services: Vec<Workload>,
    /// Number of Services that existed before the first fault.
    initial: usize,
}

impl Workloads {
    pub(super) fn new(services: Vec<Workload>) -> Self {
        Self { initial: services.len(), services }
    }

    /// Applies `change` if it concerns Services or pods. `active` already reflects the change.
    pub(super) fn apply(&mut self, cluster: &Cluster, active: &Active, change: Change) -> anyhow::Result<()> {
        match change.fault {
            Fault::AddService(node) if change.begins => {
                let name = format!("extra-{}", self.services.len());
                cluster.api().apply(&objects::service(&name))?;
                self.services.push(Workload { name, pods: vec![node] });
                self.write_slice(cluster, active, self.services.len() - 1)
            }
            Fault::DeleteService if change.begins && self.services.len() > self.initial => {
                let Workload { name, .. } = self.services.remove(self.services.len() - 1);
                cluster.api().delete(Kind::EndpointSlice, Some(NAMESPACE), &format!("{name}-lab"))?;
                cluster.api().delete(Kind::Service, Some(NAMESPACE), &name)
            }
            Fault::AddPod(service, _) | Fault::RemovePod(service) | Fault::EvictPods(service, _) => {
                // As in the simulator, a step for a Service that does not exist has no effect.
                let Some(Workload { pods, .. }) = self.services.get_mut(service) else { return Ok(()) };
                match change.fault {
                    Fault::AddPod(_, node) if change.begins => pods.push(node),
                    Fault::RemovePod(_) if change.begins && !pods.is_empty() => _ = pods.remove(0),
                    Fault::EvictPods(_, node) if change.begins => pods.retain(|pod| *pod != node),
                    _ => {}
                }
                self.write_slice(cluster, active, service)
            }
            Fault::KillPods(_) => {
                (0..self.services.len()).try_for_each(|index| self.write_slice(cluster, active, index))
            }
            _ => Ok(()),
        }
    }

    /// Returns the state of a Service's endpoint on a node, or `None` if it has none there.
    pub(super) fn endpoint(&self, active: &Active, service: usize, node: NodeId) -> Option<State> {
        if active.has(Fault::KillPods(node)) {
            None
        } else if self.services[service].pods.contains(&node) {
            Some(State::Ready)
        } else if active.has(Fault::EvictPods(service, node)) {
            Some(State::Draining)
        } else {
            None
        }
    }

    fn write_slice(&self, cluster: &Cluster, active: &Active, service: usize) -> anyhow::Result<()> {
        let mut endpoints = Vec::new();
        for (id, node) in cluster.lab.nodes.iter().enumerate() {
            let Some(state) = self.endpoint(active, service, id) else { continue };
            endpoints.extend(cluster.pods.iter().filter(|pod| pod.node == node.name).map(|pod| (pod, state)));
        }
        cluster.api().apply(&objects::slice(&self.services[service].name, &endpoints)).map(drop)
    }
}
