//! Combines a VIP's candidates with the placement of its endpoints and the state of its leader.

use std::{collections::BTreeSet, net::IpAddr, rc::Rc};

use super::{
    ElectionTimers, Refusal,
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
    /// The reason that the current leader keeps the VIP although it is Suspect, if it does. No node is assigned then.
    pub(super) grace_period: Option<Refusal>,
    /// Number of candidates that had their turn to take over the VIP, but did not do so in time.
    pub(super) turns_passed: usize,
    /// The reason that this node lets its turn pass, if it does.
    pub(super) wait: Option<Refusal>,
}

/// Builds the inputs to the choice of each VIP's leader (a [`VipInputs`]) during one election.
pub(super) struct VipInputsBuilder<'a> {
    state: &'a ClusterState,
    now: Moment,
    partitions: Partitions<'a>,
    /// Whether this node is connected to its peers and the API server, and therefore learns of changes in pod
    /// placement.
    sees_pod_changes: bool,
}

impl<'a> VipInputsBuilder<'a> {
    pub(super) fn new(state: &'a ClusterState, now: Moment) -> Self {
        let sees_pod_changes = !state.membership.is_isolated(now) && state.membership.is_view_current_at(now);
        Self { state, now, partitions: Partitions::new(state), sees_pod_changes }
    }

    /// Whether the choice of a leader for `vip` depends on which nodes host its active endpoints
    /// ([`Placement::active`]).
    pub(super) fn depends_on_active_nodes(&self, vip: IpAddr) -> bool {
        !self.partitions.is_empty()
            || self.state.leader(vip).node.is_some_and(|leader| !self.state.membership.may_be_alive(leader, self.now))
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
        let should_move = current_leader.is_some_and(|leader| self.should_move(leader, &pod_nodes, placement));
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
            grace_period: None,
            turns_passed,
            wait: None,
        };
        let Some(leader) = leader else {
            timers.delays.observe(vip, term, None, self.now);
            return inputs;
        };
        let has_failed = !self.state.membership.may_be_alive(leader, self.now);
        let fault = if placement.is_passthrough { self.fault_of(leader, has_failed, &inputs) } else { None };
        timers.delays.observe(vip, term, fault, self.now);
        if has_failed {
            // While this node was isolated, the leader may have recovered, or another node may have taken over.
            timers.delays.postpone(vip, self.last_cut_off_at());
        }
        let is_delayed = timers.delays.is_running(vip, self.now);
        if has_failed && self.has_all_endpoints(leader, placement) {
            inputs.grace_period = Some(Refusal::LeaderHasAllEndpoints);
        } else if has_failed && is_delayed {
            inputs.grace_period = Some(Refusal::PassthroughDelay);
        } else if is_delayed {
            inputs.wait = Some(Refusal::PassthroughDelay);
        } else if self.reaches_too_few_endpoints(leader, has_failed, &inputs, placement) {
            inputs.wait = Some(Refusal::ReachesTooFewEndpoints);
        }
        inputs
    }

    /// Returns the last time at which this node reached no other host.
    ///
    /// Only a reply ends a Dead verdict. A node that loses the network just after its peers have fallen silent therefore
    /// keeps its verdicts, and notices the loss only because its gateways stop answering too.
    fn last_cut_off_at(&self) -> Moment {
        if self.state.membership.may_be_isolated(self.now) && self.state.host.has_lost_gateway() {
            return self.now;
        }
        self.state.membership.rejoined_at()
    }

    /// Whether the VIP should move from `leader`, a candidate, to one of the `pod_nodes`.
    fn should_move(&self, leader: &str, pod_nodes: &BTreeSet<&str>, placement: &Placement<'_>) -> bool {
        if pod_nodes.is_empty() || pod_nodes.contains(leader) || placement.is_passthrough {
            return false;
        }
        self.sees_pod_changes && self.state.membership.is_alive(leader, self.now)
    }

    /// Returns this node's loss of all peers as the fault of a `leader` that is Suspect without a verdict.
    ///
    /// The leader's Lease may have expired only because its agent is down, while its datapath answered until this node
    /// was cut off. If that never happened, or long ago, the delay has already ended.
    fn own_silence(&self, leader: &str) -> Option<Fault> {
        if self.state.node_state(leader, self.now) != Some(NodeState::Suspect) {
            return None;
        }
        let membership = &self.state.membership;
        Some(Fault::Silent(membership.lost_all_peers_at().unwrap_or(membership.rejoined_at())))
    }

    /// Returns the fault of `leader` that may end by itself, if it has one.
    fn fault_of(&self, leader: &str, has_failed: bool, inputs: &VipInputs<'_>) -> Option<Fault> {
        if has_failed {
            let silence = Fault::silence_of(self.state, leader, self.now).or_else(|| self.own_silence(leader))?;
            // A node that has just claimed the VIP was alive then, even if this node has suspected it for longer.
            let has_just_claimed = self.state.claims.has_recent_failover(inputs.vip);
            return Some(if has_just_claimed { Fault::Silent(self.now) } else { silence });
        }
        if inputs.partitioned.contains(leader) {
            return Some(Fault::Partitioned);
        }
        // A leader that is still a candidate has another interface. Its unplugged one must not use up the delay.
        if inputs.current_leader.is_none() && self.has_lost_carrier(leader, inputs.vip) {
            return Some(Fault::NoCarrier);
        }
        None
    }

    /// Whether no other node than the failed `leader` could serve the VIP, and the leader may still return.
    fn has_all_endpoints(&self, leader: &str, placement: &Placement<'_>) -> bool {
        placement.only_node == Some(leader) && self.state.node_state(leader, self.now) == Some(NodeState::Suspect)
    }

    /// Whether this node would be a poor replacement for a `leader` that has failed or is partitioned.
    fn reaches_too_few_endpoints(
        &self,
        leader: &str,
        has_failed: bool,
        inputs: &VipInputs<'_>,
        placement: &Placement<'_>,
    ) -> bool {
        if has_failed {
            return self.reaches_no_endpoint_unlike_others(&inputs.candidates, placement);
        }
        if !inputs.partitioned.contains(leader) {
            return false;
        }
        // Reports lag behind the probes, so this node's own probes must confirm that it would do better.
        let membership = &self.state.membership;
        let nodes = placement.active.iter();
        let reached =
            nodes.filter(|node| self.is_own(node) || membership.datapath_of(node).liveness == Liveness::Alive);
        reached.count() <= self.partitions.count_reached(leader, &placement.active)
    }

    fn is_own(&self, node: &str) -> bool {
        node == self.state.node_name
    }

    /// Whether `node` reports that all of its interfaces, or one in the subnet of `vip`, are down or isolated.
    ///
    /// Such a report can still reach this node, either through another interface or after a brief loss of carrier has
    /// ended.
    fn has_lost_carrier(&self, node: &str, vip: IpAddr) -> bool {
        let Some(report) = self.state.membership.report_of(node) else { return true };
        report.links.iter().all(|link| !report.is_working(link))
            || report.links.iter().any(|link| !report.is_working(link) && link.is_on_link(vip))
    }

    /// Whether this node reaches none of the VIP's endpoints, while another candidate may reach one.
    fn reaches_no_endpoint_unlike_others(&self, candidates: &Candidates<'_>, placement: &Placement<'_>) -> bool {
        if placement.active.iter().any(|node| self.is_own(node) || self.state.membership.is_alive(node, self.now)) {
            return false;
        }
        candidates
            .successors()
            .any(|node| !self.is_own(node) && self.partitions.count_reached(node, &placement.active) > 0)
    }

    fn partitioned(&self, candidates: &Candidates<'a>, placement: &Placement<'_>) -> BTreeSet<&'a str> {
        if self.partitions.is_empty() {
            return BTreeSet::new();
        }
        let active = &placement.active;
        let best = candidates.successors().map(|node| self.partitions.count_reached(node, active)).max().unwrap_or(0);
        // In passthrough mode, a failover would also reset the connections to the endpoints that the leader does reach.
        let required = if placement.is_passthrough { best.min(1) } else { best };
        let separated = candidates.nodes.keys().copied().filter(|node| self.partitions.separate(node, active));
        separated.filter(|node| self.partitions.count_reached(node, active) < required).collect()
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
