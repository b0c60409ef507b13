//! Combines a VIP's candidates with the placement of its endpoints and the state of its leader.

use std::{collections::BTreeSet, net::IpAddr, rc::Rc};

use super::{
    ElectionTimers,
    candidates::Candidates,
    delays::{Affinity, Fault},
    placement::Placement,
    reachability::Partitions,
};
use crate::state::{ClusterState, Leadership, Liveness, Moment, NodeState};

/// The inputs to the choice of one VIP's leader.
pub(super) struct VipInputs<'a> {
    pub(super) vip: IpAddr,
    /// The nodes that are eligible to be the leader. Never empty.
    pub(super) candidates: Rc<Candidates<'a>>,
    /// The candidates that are excluded because of a network partition. Each of them cannot reach some of the VIP's
    /// endpoints, and another candidate reaches more endpoints.
    pub(super) partitioned: BTreeSet<&'a str>,
    /// The candidates that are preferred because they host the VIP's pods ([`Placement::preferred`]).
    ///
    /// A candidate is included only if it has the highest preference weight and is not excluded because of a network
    /// partition.
    pub(super) pod_nodes: BTreeSet<&'a str>,
    /// The current leader, if it is a candidate and not excluded.
    pub(super) current_leader: Option<&'a str>,
    pub(super) affinity: Affinity,
    /// See [`Placement::is_passthrough`].
    pub(super) is_passthrough: bool,
    /// Whether the current leader keeps the VIP although it is Suspect. Either it hosts all usable endpoints, so that
    /// no other node could serve the VIP, or the failover delay of a passthrough VIP is running.
    pub(super) in_grace_period: bool,
    /// Number of candidates that had their turn to take over the VIP, but did not do so in time.
    pub(super) turns_passed: usize,
    /// Whether this node must not take over the VIP yet, so that other candidates can do so first.
    pub(super) must_wait: bool,
}

/// Builds the inputs to the choice of each VIP's leader (a [`VipInputs`]) during one election.
pub(super) struct VipInputsBuilder<'a> {
    state: &'a ClusterState,
    now: Moment,
    partitions: Partitions<'a>,
    /// Whether this node is connected to its peers and the API server, and therefore learns of changes in pod
    /// placement.
    is_connected: bool,
}

impl<'a> VipInputsBuilder<'a> {
    pub(super) fn new(state: &'a ClusterState, now: Moment) -> Self {
        let is_connected = !state.membership.is_isolated(now) && state.membership.is_view_current_at(now);
        Self { state, now, partitions: Partitions::new(state), is_connected }
    }

    /// Whether the choice of a leader for `vip` depends on which nodes host its active endpoints
    /// ([`Placement::active`]).
    pub(super) fn depends_on_active_nodes(&self, vip: IpAddr) -> bool {
        !self.partitions.is_empty()
            || self.failed_leader(vip).is_some()
            || self.state.membership.may_be_sole_survivor(self.now)
    }

    pub(super) fn of(
        &self,
        vip: IpAddr,
        candidates: Rc<Candidates<'a>>,
        placement: &Placement<'a>,
        timers: &mut ElectionTimers,
    ) -> VipInputs<'a> {
        let Leadership { node: leader, term } = self.state.leader(vip);
        let partitioned = self.partitioned(&candidates, placement);
        let pod_nodes = pod_nodes(&candidates, &partitioned, placement);
        let current_leader = leader.filter(|node| candidates.nodes.contains_key(node) && !partitioned.contains(node));
        let should_move = current_leader.is_some_and(|current_leader| {
            !pod_nodes.contains(current_leader) && self.state.membership.is_alive(current_leader, self.now)
        }) && !pod_nodes.is_empty()
            && !placement.is_passthrough
            && self.is_connected;
        let affinity = timers.relocations.observe(vip, &pod_nodes, should_move.then_some(term), self.now);
        let turns_passed = timers.backoff.turns_passed(vip, self.now);
        let mut inputs = VipInputs {
            vip,
            candidates,
            partitioned,
            pod_nodes,
            current_leader,
            affinity,
            is_passthrough: placement.is_passthrough,
            in_grace_period: false,
            turns_passed,
            must_wait: false,
        };
        let mut fault = None;
        let failed = self.failed_leader(vip);
        if let Some(failed) = failed {
            fault = Fault::silence_of(self.state, failed, self.now);
            if self.state.claims.has_recent_failover(vip) {
                // The suspicion may be older than the leader's claim.
                fault = fault.map(|_| Fault::Silent(self.now));
            }
            inputs.in_grace_period = placement.only_node == Some(failed)
                && self.state.node_state(failed, self.now) == Some(NodeState::Suspect);
            inputs.must_wait = self.reaches_no_endpoint_unlike_others(&inputs.candidates, placement);
        } else if let Some(leader) = leader.filter(|leader| inputs.partitioned.contains(leader)) {
            fault = Some(Fault::Partitioned);
            // Reports lag behind the probes, so this node's own probes must confirm that it would do better.
            let answers =
                |node: &&&str| self.is_own(node) || self.state.membership.datapath_of(node).liveness == Liveness::Alive;
            let reached = placement.active.iter().filter(answers).count();
            inputs.must_wait = reached <= self.partitions.count_reached(leader, &placement.active);
        } else if placement.is_passthrough
            && current_leader.is_none()
            && leader.is_some_and(|leader| self.has_lost_carrier(leader, vip))
        {
            // A leader that is still a candidate has another interface. Its unplugged one must not use up the delay.
            fault = Some(Fault::NoCarrier);
        }
        let delaying_fault = if placement.is_passthrough { fault } else { None };
        timers.delays.observe(vip, term, delaying_fault, self.now);
        if failed.is_some() {
            // While this node was isolated, the leader may have recovered, or another node may have taken over.
            timers.delays.postpone(vip, self.state.membership.rejoined_at());
        }
        if timers.delays.is_running(vip, self.now) {
            inputs.must_wait = true;
            inputs.in_grace_period |= failed.is_some();
        }
        inputs
    }

    fn is_own(&self, node: &str) -> bool {
        node == self.state.node_name
    }

    /// Returns the VIP's leader if there is no sign that it is alive.
    fn failed_leader(&self, vip: IpAddr) -> Option<&'a str> {
        self.state.leader(vip).node.filter(|leader| !self.state.membership.may_be_alive(leader, self.now))
    }

    /// Whether `node` reports that all of its interfaces are down, or that an interface in the subnet of `vip` is down
    /// or isolated.
    ///
    /// Such a report can still reach this node, either through another interface or after a brief loss of carrier has
    /// ended.
    fn has_lost_carrier(&self, node: &str, vip: IpAddr) -> bool {
        let Some(report) = self.state.membership.report_of(node) else { return true };
        report.links.iter().all(|link| !link.up)
            || report
                .links
                .iter()
                .any(|link| !report.is_working(link) && link.networks().any(|network| network.contains(&vip)))
    }

    /// Whether this node reaches none of the VIP's endpoints, while another candidate may reach one.
    fn reaches_no_endpoint_unlike_others(&self, candidates: &Candidates<'_>, placement: &Placement<'_>) -> bool {
        let may_reach_one =
            |node: &str| !self.is_own(node) && self.partitions.count_reached(node, &placement.active) > 0;
        !placement.active.iter().any(|node| self.is_own(node) || self.state.membership.is_alive(node, self.now))
            && candidates.successors().any(may_reach_one)
    }

    fn partitioned(&self, candidates: &Candidates<'a>, placement: &Placement<'_>) -> BTreeSet<&'a str> {
        if self.partitions.is_empty() {
            return BTreeSet::new();
        }
        let reached = |node: &str| self.partitions.count_reached(node, &placement.active);
        let best = candidates.successors().map(reached).max().unwrap_or(0);
        // In passthrough mode, a failover would also reset the connections to the endpoints that the leader does reach.
        let required = if placement.is_passthrough { best.min(1) } else { best };
        let nodes = candidates.nodes.keys().copied();
        nodes.filter(|node| self.partitions.separate(node, &placement.active) && reached(node) < required).collect()
    }
}

fn pod_nodes<'a>(
    candidates: &Candidates<'a>,
    partitioned: &BTreeSet<&str>,
    placement: &Placement<'a>,
) -> BTreeSet<&'a str> {
    if placement.preferred.is_empty() {
        return BTreeSet::new();
    }
    let remaining = candidates.nodes.iter().filter(|(node, _)| !partitioned.contains(*node));
    let highest = remaining.clone().map(|(_, candidate)| candidate.preference).max();
    let most_preferred = remaining.filter(|(_, candidate)| Some(candidate.preference) == highest);
    most_preferred.map(|(node, _)| *node).filter(|node| placement.preferred.contains(node)).collect()
}
