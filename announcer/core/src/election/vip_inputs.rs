//! Combines a VIP's candidates with the placement of its endpoints and the state of its leader.

use std::{collections::BTreeSet, net::IpAddr, rc::Rc};

use super::{
    Refusal, VipProfile,
    candidates::Candidates,
    delays::{Affinity, Fault, VipTimers},
    placement::Placement,
    reachability::Partitions,
    verdicts::Verdicts,
};
use crate::state::{ClusterState, Moment, NodeState};

/// The inputs to the choice of one VIP's leader.
pub(super) struct VipInputs<'a> {
    pub(super) profile: &'a VipProfile,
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
    /// The reason that the current leader keeps the VIP although it is Suspect, if it does. No node is assigned then.
    pub(super) grace_period: Option<Refusal>,
    /// Number of candidates that had their turn to take over the VIP, but did not do so in time.
    pub(super) turns_passed: usize,
    /// The reason that this node lets its turn pass, if it does.
    pub(super) wait: Option<Refusal>,
}

/// Builds the inputs to the choice of each VIP's leader (a [`VipInputs`]) during one reconcile.
pub(super) struct VipInputsBuilder<'a> {
    configuration: &'a ClusterState,
    verdicts: &'a Verdicts,
    now: Moment,
    partitions: Partitions<'a>,
}

impl<'a> VipInputsBuilder<'a> {
    pub(super) fn new(configuration: &'a ClusterState, verdicts: &'a Verdicts, now: Moment) -> Self {
        Self { configuration, verdicts, now, partitions: Partitions::new(verdicts) }
    }

    /// Returns the inputs for a VIP, and advances its timers. `is_sole_survivor` is whether this node announces the VIP
    /// without a claim.
    pub(super) fn of<'p>(
        &self,
        profile: &'p VipProfile,
        candidates: Rc<Candidates<'p>>,
        is_sole_survivor: bool,
        timers: &mut VipTimers,
    ) -> VipInputs<'p> {
        let (leader, placement) = (profile.leader.as_deref(), &profile.placement);
        let partitioned = self.partitioned(&candidates, placement);
        let pod_nodes = pod_nodes(&candidates, &partitioned, placement);
        let current_leader = leader.filter(|node| candidates.nodes.contains_key(node) && !partitioned.contains(node));
        let should_move = current_leader.is_some_and(|leader| self.should_move(leader, &pod_nodes, placement));
        let affinity = timers.relocation.observe(&pod_nodes, should_move.then_some(profile.term), self.now);
        let mut inputs = VipInputs {
            profile,
            candidates,
            partitioned,
            pod_nodes,
            current_leader,
            affinity,
            grace_period: None,
            turns_passed: 0,
            wait: None,
        };
        match leader {
            Some(leader) => self.add_waits(leader, &mut inputs, timers),
            None => timers.delay.observe(profile.term, None, self.now),
        }
        let has_successor = inputs.candidates.successors().any(|node| !inputs.partitioned.contains(node));
        let is_delayed = inputs.grace_period.is_some() || inputs.wait == Some(Refusal::PassthroughDelay);
        // No node takes over a VIP with an address conflict. The first candidate withholds it and keeps probing.
        let takes_turns =
            current_leader.is_none() && has_successor && !is_delayed && !is_sole_survivor && !profile.has_conflict;
        inputs.turns_passed = timers.backoff.observe(takes_turns, self.now);
        inputs
    }

    /// Looks for a reason not to replace `leader` yet.
    fn add_waits(&self, leader: &str, inputs: &mut VipInputs<'_>, timers: &mut VipTimers) {
        let placement = &inputs.profile.placement;
        let has_failed = !self.verdicts.node(leader).may_be_alive;
        let fault = if placement.is_passthrough { self.fault_of(leader, has_failed, inputs) } else { None };
        timers.delay.observe(inputs.profile.term, fault, self.now);
        if has_failed {
            // While this node was cut off, the leader may have recovered, or another node may have taken over.
            timers.delay.postpone(self.verdicts.rejoined_at);
        }
        let is_delayed = timers.delay.end().is_some_and(|end| self.now < end || has_failed && self.verdicts.is_cut_off);
        if has_failed && self.has_all_endpoints(leader, placement) {
            inputs.grace_period = Some(Refusal::LeaderHasAllEndpoints);
        } else if has_failed && is_delayed {
            inputs.grace_period = Some(Refusal::PassthroughDelay);
        } else if is_delayed {
            inputs.wait = Some(Refusal::PassthroughDelay);
        } else if self.reaches_too_few_endpoints(leader, has_failed, inputs, placement) {
            inputs.wait = Some(Refusal::ReachesTooFewEndpoints);
        }
    }

    /// Whether the VIP should move from `leader`, a candidate, to one of the `pod_nodes`.
    fn should_move(&self, leader: &str, pod_nodes: &BTreeSet<&str>, placement: &Placement) -> bool {
        if pod_nodes.is_empty() || pod_nodes.contains(leader) || placement.is_passthrough {
            return false;
        }
        // Otherwise, this node may not learn of changes in the pods' placement.
        let is_connected = !self.verdicts.is_isolated && self.verdicts.is_view_current;
        is_connected && self.verdicts.node(leader).is_alive
    }

    /// Returns this node's loss of all peers as the fault of a `leader` that is Suspect without a verdict.
    ///
    /// The leader's Lease may have expired only because its agent is down, while its datapath answered until this node
    /// was cut off. If that never happened, or long ago, the delay has already ended.
    fn own_silence(&self, leader: &str) -> Option<Fault> {
        if self.verdicts.node(leader).state != Some(NodeState::Suspect) {
            return None;
        }
        Some(Fault::Silent(self.verdicts.lost_all_peers_at.unwrap_or(self.verdicts.rejoined_at)))
    }

    /// Returns the fault of `leader` that may end by itself, if it has one.
    fn fault_of(&self, leader: &str, has_failed: bool, inputs: &VipInputs<'_>) -> Option<Fault> {
        if has_failed {
            let silence =
                self.verdicts.node(leader).silent_since.map(Fault::Silent).or_else(|| self.own_silence(leader))?;
            // A node that has just claimed the VIP was alive then, even if this node has suspected it for longer.
            return Some(if inputs.profile.has_recent_failover { Fault::Silent(self.now) } else { silence });
        }
        if inputs.partitioned.contains(leader) {
            return Some(Fault::Partitioned);
        }
        // A leader that is still a candidate has another interface. Its unplugged one must not use up the delay.
        if inputs.current_leader.is_none() && self.has_lost_carrier(leader, inputs.profile.vip) {
            return Some(Fault::NoCarrier);
        }
        None
    }

    /// Whether no other node than the failed `leader` could serve the VIP, and the leader may still return.
    fn has_all_endpoints(&self, leader: &str, placement: &Placement) -> bool {
        placement.only_node.as_deref() == Some(leader) && self.verdicts.node(leader).state == Some(NodeState::Suspect)
    }

    /// Whether this node would be a poor replacement for a `leader` that has failed or is partitioned.
    fn reaches_too_few_endpoints(
        &self,
        leader: &str,
        has_failed: bool,
        inputs: &VipInputs<'_>,
        placement: &Placement,
    ) -> bool {
        if has_failed {
            return self.reaches_no_endpoint_unlike_others(&inputs.candidates, placement);
        }
        if !inputs.partitioned.contains(leader) {
            return false;
        }
        // Reports lag behind the probes, so this node's own probes must confirm that it would do better.
        let reached =
            placement.active.iter().filter(|node| self.is_own(node) || self.verdicts.node(node).answers_probes);
        reached.count() <= self.partitions.count_reached(leader, &placement.active)
    }

    fn is_own(&self, node: &str) -> bool {
        node == self.configuration.node_name
    }

    /// Whether `node` reports that all of its interfaces, or one in the subnet of `vip`, are down or isolated.
    ///
    /// Such a report can still reach this node, either through another interface or after a brief loss of carrier has
    /// ended.
    fn has_lost_carrier(&self, node: &str, vip: IpAddr) -> bool {
        let Some(report) = self.configuration.membership.report_of(node) else { return true };
        report.links.iter().all(|link| !report.is_working(link))
            || report.links.iter().any(|link| !report.is_working(link) && link.is_on_link(vip))
    }

    /// Whether this node reaches none of the VIP's endpoints, while another candidate may reach one.
    fn reaches_no_endpoint_unlike_others(&self, candidates: &Candidates<'_>, placement: &Placement) -> bool {
        if placement.active.iter().any(|node| self.is_own(node) || self.verdicts.node(node).is_alive) {
            return false;
        }
        candidates
            .successors()
            .any(|node| !self.is_own(node) && self.partitions.count_reached(node, &placement.active) > 0)
    }

    fn partitioned<'p>(&self, candidates: &Candidates<'p>, placement: &Placement) -> BTreeSet<&'p str> {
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
    placement: &Placement,
) -> BTreeSet<&'a str> {
    if placement.preferred.is_empty() {
        return BTreeSet::new();
    }
    let remaining = candidates.nodes.iter().filter(|(node, _)| !partitioned.contains(*node));
    let highest = remaining.clone().map(|(_, candidate)| candidate.preference).max();
    let most_preferred = remaining.filter(|(_, candidate)| Some(candidate.preference) == highest);
    most_preferred.map(|(node, _)| *node).filter(|node| placement.preferred.contains(*node)).collect()
}
