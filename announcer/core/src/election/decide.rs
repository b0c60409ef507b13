//! Turns leader assignments into this node's actions for each VIP.

use std::{collections::BTreeSet, net::IpAddr};

use super::{
    ElectionSettings, Reason, Refusal, VipDecision,
    assign::Assignment,
    candidates::CandidateIndex,
    delays::{RateLimit, Role},
    eligibility::{Ineligible, may_lead},
    placement::Placement,
    vip_inputs::VipInputs,
};
use crate::state::{ClusterState, Leadership, Moment, NodeState, VipLease};

pub(super) struct Decisions<'d, 'a> {
    state: &'a ClusterState,
    now: Moment,
    index: &'d CandidateIndex<'a>,
    rate_limit: &'d mut RateLimit,
    is_isolated: bool,
    /// Whether this node's watches may have missed changes.
    may_be_outdated: bool,
    /// Whether this node may start a failback. Only one VIP fails back at a time, so this is true only if the VIP
    /// Leases already record all of this node's earlier failovers.
    may_fail_back: bool,
}

impl<'d, 'a> Decisions<'d, 'a> {
    pub(super) fn new(
        state: &'a ClusterState,
        now: Moment,
        settings: &ElectionSettings,
        index: &'d CandidateIndex<'a>,
        rate_limit: &'d mut RateLimit,
    ) -> Self {
        let mut own_claims = state.claims.unrecorded().iter().filter(|(_, claim)| claim.node == state.node_name);
        let leases = &state.objects.vip_leases;
        Self {
            state,
            now,
            index,
            rate_limit,
            is_isolated: state.membership.is_isolated(now),
            may_be_outdated: settings.may_be_outdated || !state.membership.is_view_current_at(now),
            may_fail_back: own_claims.all(|(vip, claim)| leases.get(vip).is_none_or(|lease| lease.term >= claim.term)),
        }
    }

    /// Returns the decision for a VIP that is assigned to `assignment.leader`.
    pub(super) fn with_candidates(
        &mut self,
        vip: &VipInputs<'_>,
        assignment: Assignment<'_>,
        lease: &VipLease,
    ) -> VipDecision {
        debug_assert!(vip.candidates.nodes.contains_key(assignment.leader));
        let Leadership { node: current_leader, mut term } = self.state.leader(vip.vip);
        let own_name = self.state.node_name.as_str();
        let reason = self.reason(vip, assignment, current_leader);
        // A live leader keeps answering until its successor takes over, so that there is no gap. It also still records
        // its claim, because the successor may be waiting for that.
        let live_leader = current_leader.filter(|_| reason != Reason::LeaderDead);
        let mut leader = live_leader.unwrap_or(assignment.leader);
        let take_over = self.take_over(vip, assignment.leader, live_leader, reason);
        if take_over.is_ok() {
            leader = own_name;
            term = term.saturating_add(1);
        }
        let announces = take_over.is_ok() || live_leader == Some(own_name);
        let leader_links = if !announces {
            BTreeSet::new()
        } else if assignment.leader == own_name {
            let links = vip.candidates.nodes.get(own_name).into_iter().flat_map(|candidate| &candidate.links);
            links.map(|link| (*link).to_owned()).collect()
        } else {
            self.index.own_links(vip.vip, lease)
        };
        VipDecision {
            leader: Some(leader.to_owned()),
            term,
            leader_links,
            take_over,
            record: announces && !is_recorded(lease, own_name, term),
            release: false,
            reason,
        }
    }

    /// Returns why the VIP stays on `current_leader`, or moves to the assigned node.
    fn reason(&self, vip: &VipInputs<'_>, assignment: Assignment<'_>, current_leader: Option<&str>) -> Reason {
        match current_leader {
            None => Reason::Vacant,
            Some(node) if node == assignment.leader => Reason::LeaderStays,
            Some(_) if vip.current_leader.is_some() => assignment.preemption.unwrap_or(Reason::LeaderOverloaded),
            Some(node) if vip.partitioned.contains(node) => Reason::LeaderPartitioned,
            Some(node) if self.state.membership.may_be_alive(node, self.now) => Reason::LeaderIneligible,
            Some(_) => Reason::LeaderDead,
        }
    }

    /// Decides whether this node takes over a VIP that is assigned to `assigned`. If it does, that counts against the
    /// limits on failbacks and failovers.
    fn take_over(
        &mut self,
        vip: &VipInputs<'_>,
        assigned: &str,
        live_leader: Option<&str>,
        reason: Reason,
    ) -> Result<(), Refusal> {
        if reason == Reason::LeaderStays {
            return Err(Refusal::LeaderStays);
        }
        if assigned != self.state.node_name {
            return Err(self.why_not_assigned(vip));
        }
        if self.is_isolated {
            return Err(Refusal::Isolated);
        }
        if let Some(refusal) = vip.wait {
            return Err(refusal);
        }
        // The agents report a partition directly to each other, so a stalled watch cannot be its cause.
        if let Some(leader) = live_leader
            && reason != Reason::LeaderPartitioned
        {
            self.check_preemption(leader, vip.vip)?;
        }
        if reason == Reason::FailBack {
            if !self.may_fail_back {
                return Err(Refusal::FailBackInProgress);
            }
            self.may_fail_back = false;
        }
        self.rate_limit.try_claim(self.state, Role::Leader(vip.vip), self.now)
    }

    fn why_not_assigned(&self, vip: &VipInputs<'_>) -> Refusal {
        let own_name = self.state.node_name.as_str();
        if vip.candidates.nodes.contains_key(own_name) {
            return if vip.partitioned.contains(own_name) {
                Refusal::ReachesTooFewEndpoints
            } else {
                Refusal::NotItsTurn
            };
        }
        match may_lead(self.state, own_name, self.now) {
            Ok(_) => Refusal::NotCandidate,
            Err(reason) => Refusal::Ineligible(reason),
        }
    }

    /// Checks whether this node may take `vip` from `leader`, which is alive.
    ///
    /// The leader may hold the VIP because of a change that this node has not seen yet. It would then take the VIP
    /// back, and the VIP would flap until the nodes converge.
    fn check_preemption(&self, leader: &str, vip: IpAddr) -> Result<(), Refusal> {
        let membership = &self.state.membership;
        let own_name = &self.state.node_name;
        // A leader that reports a fault of its own is waiting to be replaced.
        if !self.index.reports_it_can_lead(leader, vip) {
            return Ok(());
        }
        if self.may_be_outdated {
            return Err(Refusal::MayBeOutdated);
        }
        if self.state.claims.has_recent_failover(vip) {
            return Err(Refusal::RecentFailover);
        }
        if !self.index.reports_it_can_lead(own_name, vip) {
            return Err(Refusal::OwnFault);
        }
        // After this node has rebooted, it reaches the leader before the leader's probes have noticed its return.
        if membership.agent_state(leader).is_running()
            && membership.report_of(leader).is_some_and(|report| report.reachability.suspects.contains(own_name))
        {
            return Err(Refusal::SuspectedByLeader);
        }
        Ok(())
    }

    /// Returns the decision for a VIP whose leader is Suspect but is not replaced yet.
    pub(super) fn with_suspect_leader(&self, vip: IpAddr, refusal: Refusal) -> VipDecision {
        let Leadership { node: current_leader, term } = self.state.leader(vip);
        VipDecision {
            leader: current_leader.map(str::to_owned),
            term,
            leader_links: BTreeSet::new(),
            take_over: Err(refusal),
            record: false,
            release: false,
            reason: Reason::LeaderSuspect,
        }
    }

    /// Makes this node announce `vip` if it has an endpoint of it, and the leader does not respond.
    ///
    /// The leader may never have failed, so this node claims no term, and stops as soon as any peer answers. That is
    /// harmless only in `dsr` mode.
    pub(super) fn announce_as_sole_survivor(&self, vip: IpAddr, decision: &mut VipDecision) {
        let state = self.state;
        let own_name = state.node_name.as_str();
        let Leadership { node: Some(leader), term } = state.leader(vip) else { return };
        let Some(lease) = state.objects.served_vip_lease(vip) else { return };
        if decision.take_over.is_ok() || state.node_state(leader, self.now).is_none_or(NodeState::is_responding) {
            return;
        }
        let placement = Placement::of(state, vip, lease);
        if !placement.is_passthrough && placement.active.contains(own_name) && self.may_stay(own_name, vip, lease) {
            decision.leader = Some(own_name.to_owned());
            decision.leader_links = self.index.own_links(vip, lease);
            // The datapath yields only to a term above its own.
            decision.term = term.saturating_sub(1);
            decision.reason = Reason::SoleSurvivor;
        }
    }

    /// Whether `node` keeps `vip` although it is no candidate. A leader that is shutting down, or whose datapath is not
    /// ready, is better than no leader.
    fn may_stay(&self, node: &str, vip: IpAddr, lease: &VipLease) -> bool {
        self.state.membership.may_be_alive(node, self.now)
            && self.index.selects_node(vip, lease, node)
            && !may_lead(self.state, node, self.now).is_err_and(Ineligible::must_stop)
    }

    /// Returns the decision for a VIP that no node can take over.
    pub(super) fn without_successor(&self, vip: IpAddr, lease: &VipLease, reason: Reason) -> VipDecision {
        let Leadership { node: current_leader, term } = self.state.leader(vip);
        let leader = current_leader.filter(|node| reason == Reason::NoCandidate && self.may_stay(node, vip, lease));
        let own_name = self.state.node_name.as_str();
        let leads = leader == Some(own_name);
        VipDecision {
            leader: leader.map(str::to_owned),
            term,
            leader_links: if leads { self.index.own_links(vip, lease) } else { BTreeSet::new() },
            take_over: Err(Refusal::NoSuccessor),
            record: leads && !is_recorded(lease, own_name, term),
            release: current_leader == Some(own_name) && !leads,
            reason,
        }
    }
}

/// Whether the Lease records `node` as the leader, with an election term of at least `term`.
fn is_recorded(lease: &VipLease, node: &str, term: u64) -> bool {
    lease.holder.as_deref() == Some(node) && lease.term >= term
}
