//! The oracles (invariant checks) for the state of the whole cluster.

use std::{fmt::Write, time::Duration};

use announcer_core::{
    forwarding::table_history::MaglevTable,
    state::{Leadership, NodeState},
};
use announcer_schedule::{NodeId, WARM_UP, node_name};

use super::Oracle;
use crate::world::World;

/// Time after the last fault within which each VIP must have exactly one leader, and every node must consider all
/// others healthy.
const CONVERGED_AFTER: Duration = Duration::from_secs(15);
/// Time after the last fault within which the Leases must exist, even if a write had to be repeated.
const WRITTEN_AFTER: Duration = Duration::from_secs(25);
/// Time after the last fault within which all nodes must have the same Maglev tables, and leaders must stop changing.
const SETTLED_AFTER: Duration = Duration::from_secs(45);
/// Maximum time between a change of endpoints and the resulting Maglev table update.
const TABLE_DELAY: Duration = Duration::from_secs(3);

impl World {
    pub(crate) fn check_cluster(&mut self) {
        if let Some(ip) = self.api.duplicate_address() {
            self.violate(Oracle::DuplicateAddress, format!("{ip} is assigned to two Services"));
        }
        for (name, ip) in std::mem::take(&mut self.api.released) {
            if self.kubernetes.services.iter().any(|service| service.name == name) {
                self.violate(Oracle::AddressReleased, format!("{ip} was taken from {name}"));
            }
        }
        (0..self.nodes.len()).for_each(|node| self.check_newest_tables(node));
        let healed_for =
            if self.faults.0.is_empty() { self.now - self.observations.changed_at } else { Duration::ZERO };
        self.count_moves(healed_for);
        self.check_rates();
        self.check_routes(healed_for);
        self.check_agentless_leaders();
        self.check_health(healed_for);
        if let Some(details) = self.divergence(healed_for).or_else(|| self.undone_write(healed_for)) {
            self.violate(Oracle::NotConverged, details);
        }
    }

    fn check_newest_tables(&mut self, id: NodeId) {
        let (node, history) = (&self.nodes[id], &mut self.observations.nodes[id]);
        let Some(agent) = node.running_agent().filter(|agent| agent.driver.is_programmed()) else { return };
        let mut changed = None;
        let mut previous = std::mem::take(&mut history.newest_tables);
        for (frontend, tables, _) in agent.driver.maps().histories() {
            history.newest_tables.insert(frontend, tables.newest.clone());
            let before = previous.remove(&frontend);
            changed = changed.or(before.filter(|before| !has_same_weights(before, &tables.newest)).map(|_| frontend));
        }
        // A stalled agent applies the endpoints that it has already received when it resumes.
        let is_late = self.now - node.endpoints_received_at.max(history.agentless_at) > TABLE_DELAY;
        if let Some(frontend) = changed.filter(|_| self.now > WARM_UP / 2 && is_late) {
            self.violate(
                Oracle::TableChanged,
                format!("{} has a new Maglev table for {}", node_name(id), frontend.vip),
            );
        }
    }

    fn count_moves(&mut self, healed_for: Duration) {
        for service in 0..self.kubernetes.services.len() {
            let vip = self.vip_of(service);
            let pending_at = self.observations.pending_at.entry(service).or_insert(self.now);
            if vip.is_none() {
                *pending_at = self.now;
            }
            let Some(vip) = vip else { continue };
            let Some(holder) = self.api.vip_lease(vip).and_then(|lease| lease.holder.clone()) else { continue };
            let before = self.observations.holders.insert(vip, holder.clone());
            if before.is_some_and(|before| before != holder) && self.now >= WARM_UP {
                self.observations.moves += 1;
                if healed_for >= SETTLED_AFTER
                    || self.schedule.max_moves.is_some_and(|max| self.observations.moves > max)
                {
                    self.violate(
                        Oracle::Flapping,
                        format!("{vip} moved to {holder} (leader change number {})", self.observations.moves),
                    );
                }
            }
        }
    }

    /// Returns a description of why the cluster has not converged, or `None` if it has. `healed_for` is the time since
    /// the last fault ended.
    fn divergence(&mut self, healed_for: Duration) -> Option<String> {
        if healed_for < CONVERGED_AFTER {
            return None;
        }
        for service in 0..self.kubernetes.services.len() {
            let Some(vip) = self.vip_of(service) else { return Some(format!("service {service} has no IP address")) };
            let spec = &self.kubernetes.services[service].spec;
            if spec.is_passthrough && spec.is_local && !self.has_ready_pod(service, |_| true) {
                continue;
            }
            let leaders = (0..self.nodes.len()).filter(|node| self.nodes[*node].answers_arp(vip, self.now));
            let leaders: Vec<String> = leaders.map(node_name).collect();
            // In a planned handover, the old leader answers until it learns of the new one.
            let is_handover = leaders.len() == 2 && self.observations.overlapping.insert(vip);
            if leaders.len() == 1 {
                self.observations.overlapping.remove(&vip);
            } else if !self.schedule.bgp && !is_handover {
                return Some(format!("the leaders of {vip} are {leaders:?}"));
            }
        }
        for (id, node) in self.nodes.iter().enumerate() {
            let agent = node.running_agent()?;
            let (state, now) = (agent.driver.state(), agent.moment(node.uptime(self.now)));
            if let Some(peer) =
                state.objects.nodes.keys().find(|peer| state.node_state(peer, now) != Some(NodeState::Up))
            {
                return Some(format!("{peer} is not Up for {}", node_name(id)));
            }
            let differing = agent.driver.peers_out_of_sync(now);
            if healed_for >= SETTLED_AFTER && !differing.is_empty() {
                return Some(format!("the tables of {} differ from those of {differing:?}", node_name(id)));
            }
        }
        None
    }

    /// Describes a Lease that the agents should have written by now, if there is one.
    fn undone_write(&self, healed_for: Duration) -> Option<String> {
        if healed_for < WRITTEN_AFTER {
            return None;
        }
        if self.api.allocator().is_none() {
            return Some("no node is the allocator".to_owned());
        }
        for vip in (0..self.kubernetes.services.len()).filter_map(|service| self.vip_of(service)) {
            let Some(lease) = self.api.vip_lease(vip) else { return Some(format!("{vip} has no Lease")) };
            let leader = (0..self.nodes.len()).find(|node| self.nodes[*node].answers_arp(vip, self.now)).map(node_name);
            // Until the cluster has settled, a VIP may be moving.
            if healed_for >= SETTLED_AFTER && leader.is_some() && lease.holder != leader {
                return Some(format!("the Lease of {vip} names {:?} instead of {leader:?}", lease.holder));
            }
        }
        None
    }

    /// Prints a node's view of its peers, VIPs and Maglev tables, if that view has changed.
    ///
    /// `n1 sees {n2: Suspect}` lists the nodes that are not Up for n1. Each VIP follows with its leader and term, as in
    /// `n3*@2`, and its Maglev tables, newest first. The `*` means that n1 answers ARP for the VIP.
    pub(super) fn trace_view(&mut self, id: NodeId) {
        let node = &self.nodes[id];
        let Some(agent) = &node.agent else { return };
        let (state, now) = (agent.driver.state(), agent.moment(node.uptime(self.now)));
        let mut states = state.node_states(now);
        states.retain(|_, state| *state != NodeState::Up);
        let mut view = format!("{} sees {states:?}", node_name(id)).replace('"', "");
        for (frontend, tables, _) in
            agent.driver.maps().histories().filter(|(frontend, ..)| frontend.protocol.number() == 6)
        {
            let Leadership { node: leader, term } = state.leader(frontend.vip);
            let answers = if node.answers_arp(frontend.vip, self.now) { "*" } else { "" };
            let _infallible = write!(view, " | {} {}{answers}@{term}", frontend.vip, leader.unwrap_or("-"));
            for table in tables.tables() {
                let MaglevTable::Computed { weights, .. } = table else { continue };
                view += &format!(" {weights:?}").replace(['"'], "");
            }
        }
        if self.observations.nodes[id].traced != view {
            self.trace(|| view.clone());
            self.observations.nodes[id].traced = view;
        }
    }
}

fn has_same_weights(a: &MaglevTable, b: &MaglevTable) -> bool {
    match (a, b) {
        (MaglevTable::Computed { weights: a, .. }, MaglevTable::Computed { weights: b, .. }) => a == b,
        _ => a == b,
    }
}
