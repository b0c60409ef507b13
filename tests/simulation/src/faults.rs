//! Injects the faults of a fault schedule into the simulated cluster, and removes them when they end.

use std::time::Duration;

use announcer_core::state::Lease;
use announcer_schedule::{Fault, NodeId, ServiceSpec};

use crate::{
    node::{Node, agent::Agent},
    world::World,
};

/// Duration of a reconcile during [`Fault::SlowReconcile`].
const SLOW_RECONCILE: Duration = Duration::from_millis(200);

/// Whether the simulator can inject a fault. The others need the lab.
pub(crate) fn is_modelled(fault: Fault) -> bool {
    !matches!(fault, Fault::UpgradeAgent(_) | Fault::StopBgpDaemon | Fault::DeleteService | Fault::KillPods(_))
}

impl World {
    pub(crate) fn change_fault(&mut self, fault: Fault, begins: bool) {
        if self.change_objects(fault, begins) {
            return;
        }
        self.trace(|| format!("{} {fault}", if begins { "BEGIN" } else { "END" }));
        let nodes = 0..self.nodes.len();
        let before: Vec<_> =
            nodes.clone().map(|node| (self.faults.has_carrier(node), self.faults.is_paused(node))).collect();
        if let Fault::ReplaceAgent(node) = fault
            && begins
        {
            self.exit_agent(node);
        }
        if let Fault::Drain(node) = fault
            && begins
            && self.nodes.len() > 1
            && !self.faults.has(Fault::ApiDown)
        {
            self.kubernetes.replace_pods(node, (node + 1) % self.nodes.len(), self.now);
        }
        if begins {
            self.faults.0.push(fault);
        } else if let Some(index) = self.faults.0.iter().position(|active| *active == fault) {
            self.faults.0.remove(index);
        }
        if let Fault::PowerLoss(node) = fault {
            let boot = self.nodes[node].boot + 1;
            self.nodes[node] = Node { boot, clock_offset: self.now, ..Node::default() };
            self.queued[node].clear();
        }
        for (node, (had_carrier, was_paused)) in nodes.zip(before) {
            let has_carrier = self.faults.has_carrier(node);
            if let Some(agent) = self.nodes[node].agent.as_mut().filter(|_| has_carrier != had_carrier) {
                agent.set_carrier(has_carrier, &self.schedule);
            }
            match (was_paused, self.faults.is_paused(node)) {
                (false, true) => self.observations.paused_at[node] = self.now,
                (true, false) => self.resume(node, matches!(fault, Fault::Pause(_))),
                _ => {}
            }
            self.update_agent(node);
        }
        self.on_fault_changed(fault, begins);
    }

    /// Applies `fault` if it is a change to Kubernetes objects, such as adding a pod. Returns false, and does nothing,
    /// for any other kind of fault.
    fn change_objects(&mut self, fault: Fault, begins: bool) -> bool {
        let is_applied = begins && !self.faults.has(Fault::ApiDown);
        let services = self.kubernetes.services.len();
        match fault {
            Fault::DeleteVipLeases if is_applied => self.api.delete_leases(|lease| matches!(lease, Lease::Vip { .. })),
            Fault::DeleteHeartbeats if is_applied => {
                self.api.delete_leases(|lease| matches!(lease, Lease::Node { .. }))
            }
            Fault::AddService(node) if is_applied => {
                self.kubernetes.add_service(
                    &ServiceSpec { pods: vec![node], ..ServiceSpec::default() },
                    &mut self.api,
                    self.now,
                );
            }
            Fault::AddPod(service, node) if is_applied && service < services => self.kubernetes.add_pod(service, node),
            Fault::RemovePod(service) if is_applied => self.kubernetes.delete_oldest_pod(service, self.now),
            Fault::EvictPods(service, node) if is_applied => self.kubernetes.delete_pods(service, node, self.now),
            Fault::DeleteAllocatorLease if is_applied => {
                self.api.delete_leases(|lease| matches!(lease, Lease::Allocator { .. }))
            }
            Fault::AddPool if is_applied => self.api.add_second_pool(),
            Fault::EditConfiguration if is_applied => self.api.edit_configuration(),
            Fault::EmptyRunDirectory(node) if begins => self.nodes[node].run_directory = Default::default(),
            Fault::DeleteVipLeases
            | Fault::DeleteAllocatorLease
            | Fault::AddPool
            | Fault::EditConfiguration
            | Fault::EmptyRunDirectory(_)
            | Fault::EvictPods(..)
            | Fault::DeleteHeartbeats
            | Fault::AddService(_)
            | Fault::AddPod(..)
            | Fault::RemovePod(_) => return true,
            _ => return false,
        }
        self.trace(|| format!("APPLY {fault}"));
        self.observations.changed_at = self.now;
        true
    }

    /// Resumes a paused VM, which first receives the frames that were queued for it.
    fn resume(&mut self, node: NodeId, has_clock_stopped: bool) {
        if has_clock_stopped {
            let stopped_at = self.observations.paused_at[node].max(self.nodes[node].clock_offset);
            self.nodes[node].clock_offset += self.now - stopped_at;
        }
        std::mem::take(&mut self.queued[node])
            .into_iter()
            .for_each(|(from, message)| self.receive(from, node, message));
    }

    /// Terminates the agent of each drained node once its pods are gone, and restarts those that exit after the drain.
    pub(crate) fn continue_drains(&mut self) {
        for id in 0..self.nodes.len() {
            if self.nodes[id].agent.as_ref().is_some_and(|agent| !agent.is_terminating)
                && self.faults.has(Fault::Drain(id))
                && self.kubernetes.pods.iter().all(|pod| pod.node != id || pod.deleted_at.is_none() || pod.is_gone)
            {
                self.exit_agent(id);
                self.nodes[id].is_drained = true;
            } else if self.nodes[id].is_drained {
                self.update_agent(id);
            }
        }
    }

    /// Lets an agent handle SIGTERM before it is killed.
    fn exit_agent(&mut self, id: NodeId) {
        let node = &mut self.nodes[id];
        if !node.is_agent_stalled
            && let Some(agent) = &mut node.agent
        {
            agent.terminate();
            self.run_agent(id);
        }
    }

    /// Starts, stops or stalls a node's agent, according to the faults in effect.
    pub(crate) fn update_agent(&mut self, id: NodeId) {
        let stoppers = [Fault::PowerLoss(id), Fault::StopAgent(id), Fault::ReplaceAgent(id)];
        let node = &mut self.nodes[id];
        node.is_agent_stalled = self.faults.has(Fault::StallAgent(id)) || self.faults.is_paused(id);
        if stoppers.into_iter().any(|fault| self.faults.has(fault)) {
            if let Some(agent) = node.agent.take() {
                node.unsent_report = agent.api.into_unsent_report();
            }
        } else if node.agent.is_none() && !node.is_agent_stalled && !self.faults.has(Fault::Drain(id)) {
            node.is_drained = false;
            node.maps.0.borrow_mut().is_failing = false;
            let mut agent = Agent::start(id, node, !self.schedule.keyless, &mut self.random, node.uptime(self.now));
            agent.set_carrier(self.faults.has_carrier(id), &self.schedule);
            node.agent = Some(agent);
        }
        node.maps.0.borrow_mut().is_failing = self.faults.has(Fault::FailMapWrites(id));
        let Some(agent) = &mut node.agent else { return };
        agent.driver.platform_mut().reconcile_time =
            if self.faults.has(Fault::SlowReconcile(id)) { SLOW_RECONCILE } else { Duration::ZERO };
        if !self.faults.has(Fault::SlowStart(id)) {
            agent.finish_loading();
        }
    }
}
