//! Checks when a VIP in passthrough mode moves. Every move resets all of the VIP's connections.

use std::{net::IpAddr, time::Duration};

use announcer_schedule::{NodeId, WARM_UP, node_name};

use super::{Oracle, availability::AGENTLESS_RECOVERY};
use crate::{node::agent::DATAPATH_TIMEOUT, world::World};

/// Time for which a reason to move a VIP can still take effect after it has ended.
const REACTION_TIME: Duration = Duration::from_secs(8);
/// Time within which the announcements of two nodes can cross on the wire.
const FLIGHT_TIME: Duration = Duration::from_millis(1);

impl World {
    /// Checks a gratuitous ARP from `from`, before the router applies it.
    pub(crate) fn check_announcement(&mut self, vip: IpAddr, from: NodeId) {
        let Some(leader) = self.router.cached(vip).filter(|leader| *leader != from) else { return };
        let Some(service) = self.services_at(vip).next() else { return };
        let last_move = self.observations.taken_from.insert(vip, (leader, self.now));
        let has_crossed = last_move.is_some_and(|(former, at)| former == from && self.now - at < FLIGHT_TIME);
        if !has_crossed && self.has_l2_passthrough_vip(service) && self.must_stay(service, leader, from) {
            let (from, leader) = (node_name(from), node_name(leader));
            self.violate(Oracle::PassthroughMoved, format!("{from} announces {vip}, which works on {leader}"));
        }
    }

    /// Checks that no VIP stays for too long on a leader without an agent.
    pub(super) fn check_agentless_leaders(&mut self) {
        for service in 0..self.kubernetes.services.len() {
            let Some(vip) = self.vip_of(service) else { continue };
            let Some(leader) = self.router.cached(vip) else { continue };
            if self.has_l2_passthrough_vip(service) && self.must_move(service, leader) {
                self.violate(Oracle::PassthroughStuck, format!("{vip} is still on {}", node_name(leader)));
            }
        }
    }

    fn has_l2_passthrough_vip(&self, service: usize) -> bool {
        self.now > WARM_UP
            && !self.schedule.bgp
            && !self.schedule.keyless
            && self.kubernetes.has_passthrough_vip(service)
    }

    fn must_stay(&self, service: usize, leader: NodeId, successor: NodeId) -> bool {
        let history = &self.observations.nodes[leader];
        let reason_at = history
            .unresponsive_at
            .max(history.excluded_at)
            .max(history.maps_failed_at)
            .max(self.observations.probes_blocked_at);
        let is_failback = self.schedule.preferred == Some(successor) && !self.schedule.without_failback;
        self.now - reason_at > REACTION_TIME
            && !is_failback
            && self.can_serve(service, leader)
            && !self.may_move_without_agent(service, leader, successor)
    }

    fn may_move_without_agent(&self, service: usize, leader: NodeId, successor: NodeId) -> bool {
        let history = &self.observations.nodes[leader];
        // An agent that receives a change late cannot tell when it happened.
        let observer = &self.observations.nodes[successor];
        let learned_at =
            self.kubernetes.sharing_with(service).filter_map(|other| observer.outdated_at.get(&other).copied());
        let changed_at = learned_at.fold(self.vip_changed_at(service), Duration::max);
        !history.has_agent
            && (changed_at + super::SLOW_FAILOVER > history.agent_at
                || self.now - history.agent_at > DATAPATH_TIMEOUT / 2)
    }

    fn must_move(&self, service: usize, leader: NodeId) -> bool {
        let exited_at = self.observations.nodes[leader].agent_at;
        let is_changed = self.vip_changed_at(service) > exited_at + super::SLOW_FAILOVER;
        let is_expiring = self.now - exited_at > DATAPATH_TIMEOUT - REACTION_TIME;
        let is_successor = |node: NodeId| {
            // An agent that has started since does not know of the change.
            let has_seen_change =
                is_changed && self.observations.nodes[node].agentless_at < self.vip_changed_at(service);
            node != leader && self.can_serve(service, node) && (has_seen_change || is_expiring)
        };
        self.now - exited_at.max(self.observations.nodes[leader].unhealthy_at) > AGENTLESS_RECOVERY
            && self.now - self.vip_changed_at(service).max(self.observations.changed_at) > REACTION_TIME
            && self.faults.0.iter().all(|fault| fault.nodes() == [leader])
            && self.is_reachable(leader)
            && (0..self.nodes.len()).any(is_successor)
    }

    /// Whether the traffic policy lets `node` serve the VIP.
    fn can_serve(&self, service: usize, node: NodeId) -> bool {
        let workload = &self.kubernetes.services[service];
        !(workload.spec.is_local && workload.spec.is_passthrough) || self.has_ready_pod(service, |other| other == node)
    }

    /// Returns when the endpoints of any Service on the VIP last changed.
    fn vip_changed_at(&self, service: usize) -> Duration {
        self.kubernetes
            .sharing_with(service)
            .map(|other| self.kubernetes.services[other].changed.0)
            .max()
            .unwrap_or_default()
    }
}
