//! Decides which traffic must work. A fault on one node may harm only the traffic to that node's own pods.

use std::time::Duration;

use announcer_schedule::{Fault, NodeId, WARM_UP, Watch};

use crate::{clients::path::Path, world::World};

/// Maximum time for a node to apply the endpoints that it has received.
const ENDPOINTS_DELAY: Duration = Duration::from_millis(250);
/// Maximum time for a new pod to get traffic. Nodes wait for a second, to add several pods in one Maglev table.
pub(super) const NEW_POD_DELAY: Duration = Duration::from_millis(1_500);
/// Minimum percentage of lost frames from which traffic must avoid a node.
pub(super) const MIN_AVOIDED_LOSS: usize = 20;
/// With a higher percentage, a node may act as the sole survivor, and answer the ARP requests of clients on the LAN.
const MAX_DIAGNOSED_LOSS: usize = 60;
/// Maximum time for traffic to recover after a running agent has missed a change of endpoints.
const OUTDATED_RECOVERY: Duration = Duration::from_secs(8);
/// Maximum time, from the exit of its agent, for traffic to avoid a node that has missed a change of endpoints.
pub(super) const AGENTLESS_RECOVERY: Duration = Duration::from_secs(33);
/// Maximum time for an agent to retry all failed map writes, including those that attach the datapath.
const MAPS_RECOVERY: Duration = Duration::from_secs(6);
/// Additional time for the failover of a VIP in passthrough mode.
const PASSTHROUGH_DELAY: Duration = Duration::from_secs(4);

impl World {
    /// Whether a packet to the Service, which took `path`, had to be able to reach a pod on `node`.
    pub(super) fn must_reach(&self, service: usize, node: NodeId, path: &Path) -> bool {
        let spec = &self.kubernetes.services[service].spec;
        self.is_reachable(node)
            // With `Local`, kube-proxy needs the VIP on the pod's own node.
            && (!(spec.is_local && spec.is_passthrough) || self.has_reachable_agent(node))
            && !self.is_lossy(node)
            && self.now - self.observations.nodes[node].maps_failed_at > MAPS_RECOVERY
            && self.has_endpoints(node, service)
            && self.has_recovered(service)
            && !self.is_excused_by_loss(service, path)
            && !self.is_excused_by_outdated_node(service, path)
            && !self.is_excused_by_router_timers(service, path)
            && !self.is_excused_by_lost_gateway(path)
    }

    /// Whether the router sent a packet for a passthrough VIP to a failed node. Such routes have no MED, so they stay
    /// until BFD fails or a timer expires.
    fn is_excused_by_router_timers(&self, service: usize, path: &Path) -> bool {
        let Some(next_hop) = path.nodes.first().copied() else { return false };
        self.schedule.bgp
            && self.kubernetes.has_passthrough_vip(service)
            && !(self.schedule.bfd && self.router.bgp.is_established(next_hop))
            && self.now - self.observations.nodes[next_hop].unhealthy_at < super::SLOW_FAILOVER
    }

    /// Whether the packet was sent to a node that cannot reach the router, and that cannot report this.
    fn is_excused_by_lost_gateway(&self, path: &Path) -> bool {
        path.nodes.iter().any(|node| {
            let history = &self.observations.nodes[*node];
            let can_report = self.now - history.agentless_at > super::GATEWAY_LOSS_RECOVERY;
            self.faults.has(Fault::CutRouter(*node)) && !(can_report && self.is_only_faulty_node(*node))
        })
    }

    /// Whether the time allowed for recovery from every fault and change has passed, and no fault of the whole cluster
    /// prevents forwarding.
    pub(super) fn has_recovered(&self, service: usize) -> bool {
        let mut recovered_at = self.observations.recovered_at;
        if self.kubernetes.has_passthrough_vip(service) {
            if self.lacks_witness() {
                return false;
            }
            recovered_at = recovered_at.max(self.kubernetes.services[service].changed.0) + PASSTHROUGH_DELAY;
        }
        let pending_at = self.observations.pending_at.get(&service).unwrap_or(&self.now);
        let lacks_probes = self.schedule.keyless && self.is_beyond_leases();
        self.now >= recovered_at.max(*pending_at + super::SLOW_FAILOVER)
            && !lacks_probes
            && !self.are_probes_blocked()
            && !self.are_clients_cut_off()
            && (0..self.nodes.len()).any(|node| self.has_reachable_agent(node))
    }

    /// Whether the faults need probes, because heartbeat Leases cannot resolve them.
    fn is_beyond_leases(&self) -> bool {
        let hides_leases = |fault| matches!(fault, Fault::ApiDown | Fault::RouterDown | Fault::CutApi(_));
        let has_outage = self.recently_unhealthy(self.now.saturating_sub(WARM_UP)) > 0;
        // Without probes, a node without an agent is Suspect, and a segment is sent to only one Suspect node.
        let without_agent = (0..self.nodes.len()).filter(|node| !self.has_reachable_agent(*node));
        let are_leases_hidden = self.faults.any(hides_leases) || self.faults.has_late_watch(Watch::Leases);
        without_agent.count() > 1 || has_outage && are_leases_hidden
    }

    /// Whether the packet was sent to a node with packet loss that traffic does not have to avoid.
    fn is_excused_by_loss(&self, service: usize, path: &Path) -> bool {
        self.lossy_nodes().any(|node| {
            let must_be_avoided = self.faults.loss_percent(node) >= MIN_AVOIDED_LOSS
                && !self.kubernetes.has_passthrough_vip(service)
                && self.has_reachable_agent(node)
                && !(self.schedule.lan_clients && self.faults.loss_percent(node) > MAX_DIAGNOSED_LOSS)
                && self.is_only_faulty_node(node);
            !must_be_avoided && (path.nodes.is_empty() || path.nodes.contains(&node))
        })
    }

    /// Whether the packet depended on a node that lacks the Service's endpoints, and that traffic does not have to avoid
    /// yet.
    fn is_excused_by_outdated_node(&self, service: usize, path: &Path) -> bool {
        let mut outdated =
            (0..self.nodes.len()).filter(|node| self.is_reachable(*node) && !self.has_endpoints(*node, service));
        outdated.any(|node| {
            let history = &self.observations.nodes[node];
            let changed_at =
                self.observations.fault_changed_at.max(*history.outdated_since.get(&service).unwrap_or(&self.now));
            // The router keeps the routes of an absent agent for the graceful restart time.
            let is_stale_next_hop = self.schedule.bgp && path.nodes.first() == Some(&node);
            let must_be_avoided = self.now - changed_at >= OUTDATED_RECOVERY + self.reconcile_delay()
                && (history.has_agent
                    || self.now - history.agent_at.max(history.unhealthy_at) >= AGENTLESS_RECOVERY
                        && !is_stale_next_hop)
                && !self.kubernetes.has_passthrough_vip(service)
                // Agents do not compare their Leases, so they notice this stall only after 20 s.
                && !self.faults.has(Fault::StallWatch(node, Watch::Leases))
                && self.is_only_faulty_node(node);
            !must_be_avoided && (path.nodes.is_empty() || path.nodes.contains(&node))
        })
    }

    /// Whether the agents have a peer key, other nodes exist, and no fault affects any of them.
    fn is_only_faulty_node(&self, faulty: NodeId) -> bool {
        !self.schedule.keyless
            && self.nodes.len() > 1
            && self.faults.0.iter().all(|fault| fault.nodes() == [faulty])
            && self.lossy_nodes().all(|node| node == faulty)
    }

    /// Whether a node has received the Service's current endpoints, and has had time to apply them.
    pub(super) fn has_endpoints(&self, node: NodeId, service: usize) -> bool {
        let (changed_at, version) = self.kubernetes.services[service].changed;
        let received_at =
            self.observations.nodes[node].outdated_at.get(&service).map_or(changed_at, |at| changed_at.max(*at));
        // A node that catches up may learn of several pods at once, and an agent may stop before it applies them.
        let history = &self.observations.nodes[node];
        let delay = if received_at - changed_at > ENDPOINTS_DELAY || !history.has_agent {
            NEW_POD_DELAY
        } else {
            ENDPOINTS_DELAY
        };
        self.nodes[node].endpoints_version >= version
            && history.agent_at.saturating_sub(received_at) > delay + self.reconcile_delay()
    }

    /// Records which Services' endpoints or IPs a node lacks.
    pub(super) fn observe_endpoints(&mut self, id: NodeId) {
        let node = &self.nodes[id];
        for (index, service) in self.kubernetes.services.iter().enumerate() {
            let is_behind = node.endpoints_version < service.changed.1
                || node.vips_version < self.api.ingress_version(&service.name);
            if is_behind || node.lacks_nodes || node.lacks_vips || node.misses_vip {
                self.observations.nodes[id].outdated_at.insert(index, self.now);
                self.observations.nodes[id].outdated_since.entry(index).or_insert(self.now);
            } else {
                self.observations.nodes[id].outdated_since.remove(&index);
            }
        }
    }

    pub(super) fn has_reachable_agent(&self, node: NodeId) -> bool {
        self.is_reachable(node) && self.observations.nodes[node].has_agent
    }
}
