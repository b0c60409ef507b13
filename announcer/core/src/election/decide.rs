//! Elects the leader of one VIP, and decides what this node does about it.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    Reason, Refusal, VipDecision, VipProfile,
    assign::{Assignment, assign},
    candidates::CandidateIndex,
    delays::VipTimers,
    eligibility::Ineligible,
    policies::PolicyIndex,
    verdicts::Verdicts,
    vip_inputs::{VipInputs, VipInputsBuilder},
};
use crate::state::{ClusterState, Leadership, Moment, NodeState};

/// Holds the elections of one reconcile.
pub(crate) struct Elector<'a> {
    /// A copy of the state without Services and VIPs. See [`ClusterState::configuration`].
    configuration: &'a ClusterState,
    own_name: &'a str,
    verdicts: &'a Verdicts,
    now: Moment,
    index: CandidateIndex<'a>,
    inputs: VipInputsBuilder<'a>,
}

impl<'a> Elector<'a> {
    pub(crate) fn new(configuration: &'a ClusterState, verdicts: &'a Arc<Verdicts>, now: Moment) -> Self {
        Self {
            configuration,
            own_name: &configuration.node_name,
            verdicts,
            now,
            index: CandidateIndex::new(PolicyIndex::new(configuration), Arc::clone(verdicts)),
            inputs: VipInputsBuilder::new(configuration, verdicts, now),
        }
    }

    /// Elects the leader of a VIP, and advances its `timers`. Nodes with the same inputs get the same leader.
    ///
    /// VIPs fail back one at a time, so `may_fail_back` is true only if the Leases record all of this node's claims.
    pub(crate) fn elect(&self, profile: &VipProfile, timers: &mut VipTimers, may_fail_back: bool) -> VipDecision {
        timers.rate_limit.observe(profile.term, self.now);
        let is_sole_survivor = self.is_sole_survivor(profile);
        let mut decision = match self.index.candidates(profile) {
            Ok(candidates) => {
                let inputs = self.inputs.of(profile, candidates, is_sole_survivor, timers);
                match (inputs.grace_period, assign(&inputs)) {
                    (Some(refusal), _) => with_suspect_leader(profile, refusal),
                    (None, Some(assignment)) => self.with_assignment(&inputs, assignment, timers, may_fail_back),
                    (None, None) => self.without_successor(profile, Reason::NoCandidate),
                }
            }
            Err(reason) => {
                // The delays restart when the VIP has a candidate again.
                timers.cancel_delays();
                self.without_successor(profile, reason)
            }
        };
        if is_sole_survivor && decision.take_over.is_err() {
            decision.leader = Some(self.own_name.to_owned());
            decision.leader_links = self.own_links(profile, true);
            // The datapath yields only to a term above its own.
            decision.term = profile.term.saturating_sub(1);
            decision.reason = Reason::SoleSurvivor;
        }
        if self.leads_without_carrier(profile, &decision) {
            decision.unplugged_links = self.own_links(profile, false);
        }
        if profile.vip.is_ipv6() && self.selects_node(profile, self.own_name) {
            decision.solicitation_links = self.own_links(profile, true);
        }
        decision
    }

    /// Whether a new VIP may still turn out to belong to another host. If conflict detection is disabled, the wait ends
    /// with the election.
    pub(crate) fn awaits_probe(&self, profile: &VipProfile) -> bool {
        if profile.leader.is_some() {
            return false;
        }
        match self.index.candidates(profile) {
            _ if profile.has_conflict => true,
            Ok(_) => true,
            Err(reason) => reason == Reason::NoCandidate && self.verdicts.is_settling,
        }
    }

    /// Returns the decision for a VIP that is assigned to `assignment.leader`.
    fn with_assignment(
        &self,
        inputs: &VipInputs<'_>,
        assignment: Assignment<'_>,
        timers: &mut VipTimers,
        may_fail_back: bool,
    ) -> VipDecision {
        let Leadership { node: current_leader, mut term } = inputs.profile.leadership();
        let reason = self.reason(inputs, assignment);
        // A live leader keeps answering until its successor takes over, so that there is no gap. It also still records
        // its claim, because the successor may be waiting for that.
        let live_leader = current_leader.filter(|_| reason != Reason::LeaderDead);
        let mut leader = live_leader.unwrap_or(assignment.leader);
        let take_over = self
            .check_take_over(inputs, assignment.leader, live_leader, reason)
            .and_then(|()| self.take_token(inputs.profile, timers, reason != Reason::FailBack || may_fail_back));
        if take_over.is_ok() {
            leader = self.own_name;
            term = term.saturating_add(1);
        }
        let announces = take_over.is_ok() || live_leader == Some(self.own_name);
        let leader_links = if !announces {
            BTreeSet::new()
        } else if assignment.leader == self.own_name {
            inputs.candidates.nodes[self.own_name].links.iter().map(|link| (*link).to_owned()).collect()
        } else {
            self.own_links(inputs.profile, true)
        };
        VipDecision {
            leader: Some(leader.to_owned()),
            term,
            leader_links,
            take_over,
            record: announces && inputs.profile.own_recorded_term < Some(term),
            reason,
            ..VipDecision::default()
        }
    }

    /// Returns why the VIP stays on its leader, or moves to the assigned node.
    fn reason(&self, inputs: &VipInputs<'_>, assignment: Assignment<'_>) -> Reason {
        if let Some(reason) = assignment.preemption {
            return reason;
        }
        match inputs.profile.leader.as_deref() {
            None => Reason::Vacant,
            Some(node) if node == assignment.leader => Reason::LeaderStays,
            Some(node) if inputs.partitioned.contains(node) => Reason::LeaderPartitioned,
            Some(node) if self.verdicts.node(node).may_be_alive => Reason::LeaderIneligible,
            Some(_) => Reason::LeaderDead,
        }
    }

    /// Checks whether this node has a reason to take over a VIP that is assigned to `assigned`, and none to wait.
    fn check_take_over(
        &self,
        inputs: &VipInputs<'_>,
        assigned: &str,
        live_leader: Option<&str>,
        reason: Reason,
    ) -> Result<(), Refusal> {
        if reason == Reason::LeaderStays {
            return Err(Refusal::LeaderStays);
        }
        if assigned != self.own_name {
            return Err(self.why_not_assigned(inputs));
        }
        if self.verdicts.is_isolated {
            return Err(Refusal::Isolated);
        }
        if let Some(refusal) = inputs.wait {
            return Err(refusal);
        }
        match live_leader {
            // The agents report a partition directly to each other, so a stalled watch cannot be its cause.
            Some(leader) if reason != Reason::LeaderPartitioned => self.check_preemption(leader, inputs.profile),
            _ => Ok(()),
        }
    }

    /// Counts a claim against the VIP's rate limit, unless it has to wait for a token or for another VIP's failback.
    fn take_token(&self, profile: &VipProfile, timers: &mut VipTimers, is_next: bool) -> Result<(), Refusal> {
        let suspected_since = profile.leader.as_ref().and_then(|leader| self.verdicts.node(leader).suspected_since);
        let rate_limit = timers.rate_limit.after_claim(profile.term, suspected_since, self.now)?;
        if !is_next {
            return Err(Refusal::FailBackInProgress);
        }
        timers.rate_limit = rate_limit;
        Ok(())
    }

    fn why_not_assigned(&self, inputs: &VipInputs<'_>) -> Refusal {
        if inputs.partitioned.contains(self.own_name) {
            return Refusal::ReachesTooFewEndpoints;
        }
        if inputs.candidates.nodes.contains_key(self.own_name) {
            return Refusal::NotItsTurn;
        }
        match self.verdicts.node(self.own_name).eligibility {
            Ok(()) => Refusal::NotCandidate,
            Err(reason) => Refusal::Ineligible(reason),
        }
    }

    /// Checks whether this node may take a VIP from `leader`, which is alive.
    ///
    /// The leader may hold the VIP because of a change that this node has not seen yet. It would then take the VIP
    /// back, and the VIP would flap until the nodes converge.
    fn check_preemption(&self, leader: &str, profile: &VipProfile) -> Result<(), Refusal> {
        // A leader that reports a fault of its own is waiting to be replaced.
        if !self.reports_it_can_lead(leader, profile) {
            return Ok(());
        }
        if self.verdicts.may_be_outdated {
            return Err(Refusal::MayBeOutdated);
        }
        if profile.has_recent_failover {
            return Err(Refusal::RecentFailover);
        }
        if !self.reports_it_can_lead(self.own_name, profile) {
            return Err(Refusal::OwnFault);
        }
        // After this node has rebooted, it reaches the leader before the leader's probes have noticed its return.
        let leader = self.verdicts.node(leader);
        if leader.agent.is_running() && leader.reachability.suspects.contains(self.own_name) {
            return Err(Refusal::SuspectedByLeader);
        }
        Ok(())
    }

    /// Whether `node` reports that it can announce a VIP. If the node has no heartbeat Lease, and therefore no report,
    /// returns true: its claim to be the leader is accepted as evidence.
    fn reports_it_can_lead(&self, node: &str, profile: &VipProfile) -> bool {
        let Some(report) = self.configuration.membership.report_of(node) else { return true };
        let verdict = self.verdicts.node(node);
        if !report.ready || report.leaving || verdict.is_impaired || verdict.agent.is_absent() {
            return false;
        }
        let is_off_link = profile.selection.as_ref().is_ok_and(|selection| selection.is_off_link());
        report.links.iter().any(|link| report.is_working(link) && (is_off_link || link.is_on_link(profile.vip)))
    }

    /// Whether this node announces a VIP because it has an endpoint of it, and reaches neither the leader nor anything
    /// else.
    ///
    /// The leader may never have failed, so this node claims no term, and stops as soon as any peer answers. That is
    /// harmless only in `dsr` mode.
    fn is_sole_survivor(&self, profile: &VipProfile) -> bool {
        let Some(leader) = profile.leader.as_ref().filter(|_| self.verdicts.may_be_sole_survivor) else { return false };
        if self.verdicts.node(leader).state.is_none_or(NodeState::is_responding) {
            return false;
        }
        let placement = &profile.placement;
        !placement.is_passthrough && placement.active.contains(self.own_name) && self.may_stay(self.own_name, profile)
    }

    /// Whether a VIP needs [`VipDecision::unplugged_links`].
    fn leads_without_carrier(&self, profile: &VipProfile, decision: &VipDecision) -> bool {
        // A node that is only assigned the VIP has not claimed it.
        let own_name = Some(self.own_name);
        if decision.leader.as_deref() != own_name || profile.leader.as_deref() != own_name {
            return false;
        }
        decision.leader_links.is_empty() && !profile.has_conflict && !profile.placement.is_passthrough
    }

    /// Whether `node` keeps a VIP although it is no candidate. A leader that is shutting down, or whose datapath is not
    /// ready, is better than no leader.
    fn may_stay(&self, node: &str, profile: &VipProfile) -> bool {
        let verdict = self.verdicts.node(node);
        verdict.may_be_alive
            && self.selects_node(profile, node)
            && !verdict.eligibility.is_err_and(Ineligible::must_stop)
    }

    /// Returns the decision for a VIP that no node can take over.
    fn without_successor(&self, profile: &VipProfile, reason: Reason) -> VipDecision {
        let Leadership { node: current_leader, term } = profile.leadership();
        let leader = current_leader.filter(|node| reason == Reason::NoCandidate && self.may_stay(node, profile));
        let leads = leader == Some(self.own_name);
        VipDecision {
            leader: leader.map(str::to_owned),
            term,
            leader_links: if leads { self.own_links(profile, true) } else { BTreeSet::new() },
            record: leads && profile.own_recorded_term < Some(term),
            release: current_leader == Some(self.own_name) && !leads,
            reason,
            ..VipDecision::default()
        }
    }

    fn selects_node(&self, profile: &VipProfile, node: &str) -> bool {
        profile.selection.as_ref().is_ok_and(|selection| self.index.policies.of_node(selection, node).next().is_some())
    }

    fn own_links(&self, profile: &VipProfile, has_carrier: bool) -> BTreeSet<String> {
        let Ok(selection) = &profile.selection else { return BTreeSet::new() };
        self.index.policies.own_links(profile.vip, selection, has_carrier)
    }
}

/// Returns the decision for a VIP whose leader is Suspect but is not replaced yet.
fn with_suspect_leader(profile: &VipProfile, refusal: Refusal) -> VipDecision {
    VipDecision {
        leader: profile.leader.as_deref().map(str::to_owned),
        term: profile.term,
        take_over: Err(refusal),
        reason: Reason::LeaderSuspect,
        ..VipDecision::default()
    }
}
