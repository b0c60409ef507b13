//! Turns leader assignments into this node's actions for each VIP.

use std::{collections::BTreeSet, net::IpAddr};

use super::{
    ElectionSettings, Reason, VipDecision,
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
    /// Whether this node is impaired, or its watches may have missed changes.
    is_in_doubt: bool,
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
        let is_recorded =
            |vip: &IpAddr, term: u64| state.objects.vip_leases.get(vip).is_none_or(|lease| lease.term >= term);
        let mut own = state.claims.unrecorded().iter().filter(|(_, leader)| leader.node == state.node_name);
        let may_fail_back = own.all(|(vip, leader)| is_recorded(vip, leader.term));
        let is_in_doubt = settings.may_be_outdated
            || !state.membership.is_view_current_at(now)
            || state.membership.is_impaired(&state.node_name);
        Self {
            state,
            now,
            index,
            rate_limit,
            is_in_doubt,
            is_isolated: state.membership.is_isolated(now),
            may_fail_back,
        }
    }

    /// Returns the decision for a VIP that is assigned to `assignment.leader`.
    pub(super) fn with_candidates(
        &mut self,
        vip: &VipInputs<'_>,
        assignment: Assignment<'_>,
        lease: &VipLease,
    ) -> VipDecision {
        let leader = assignment.leader;
        let Leadership { node: current_leader, term } = self.state.leader(vip.vip);
        let own_name = self.state.node_name.as_str();
        let reason = match current_leader {
            Some(current_leader) if current_leader == leader => Reason::LeaderStays,
            None => Reason::Vacant,
            Some(_) if vip.current_leader.is_some() => assignment.preemption.unwrap_or(Reason::LeaderOverloaded),
            Some(current_leader) if vip.partitioned.contains(current_leader) => Reason::LeaderPartitioned,
            Some(current_leader) if self.state.membership.may_be_alive(current_leader, self.now) => {
                Reason::LeaderIneligible
            }
            Some(_) => Reason::LeaderDead,
        };
        // A live leader keeps answering until the new leader takes over, so that there is no gap.
        let yielding = match reason {
            Reason::LeaderStays | Reason::Vacant | Reason::LeaderDead => None,
            _ => current_leader,
        };
        let take_over = leader == own_name
            && reason != Reason::LeaderStays
            && !self.is_isolated
            && !vip.must_wait
            && yielding.is_none_or(|current_leader| {
                reason == Reason::LeaderPartitioned || self.may_take_from(current_leader, vip.vip)
            })
            && (reason != Reason::FailBack || std::mem::take(&mut self.may_fail_back))
            && self.rate_limit.try_claim(self.state, Role::Leader(vip.vip), self.now);
        let leads = take_over || current_leader == Some(own_name) && reason == Reason::LeaderStays;
        let term = if take_over { term.saturating_add(1) } else { term };
        let announce = if leads {
            let links = vip.candidates.nodes.get(own_name).into_iter().flat_map(|candidate| &candidate.links);
            links.map(|link| (*link).to_owned()).collect()
        } else if yielding == Some(own_name) {
            self.index.own_links(vip.vip, lease)
        } else {
            BTreeSet::new()
        };
        let leader = if take_over { leader } else { yielding.unwrap_or(leader) };
        VipDecision {
            leader: Some(leader.to_owned()),
            term,
            leader_links: announce,
            take_over,
            // Update the Lease even during a pending failover: the next leader may be waiting for the Lease to name
            // this node.
            record: (leads || yielding == Some(own_name)) && !is_recorded(lease, own_name, term),
            release: false,
            reason,
        }
    }

    /// Whether this node may take over `vip` from `current_leader`, a leader that is still alive.
    ///
    /// This node does not preempt a leader that took over recently. That failover may be based on state that this node
    /// has not received yet, and reverting it would make the VIP flap until the nodes converge. This node also does not
    /// preempt any leader while it is impaired, its interface is isolated, or its watches may have missed changes. Nor
    /// does it preempt one that still reports it as unreachable, as after a reboot, because that leader would take the
    /// VIP back.
    ///
    /// No restriction applies if the leader reports that it is ineligible or partitioned, because the agents send
    /// those reports directly to each other.
    fn may_take_from(&self, current_leader: &str, vip: IpAddr) -> bool {
        let may_be_behind = self.is_in_doubt
            || self.state.claims.has_recent_failover(vip)
            || !self.index.reports_it_can_lead(&self.state.node_name, vip);
        let membership = &self.state.membership;
        let is_suspected = membership.agent_state(current_leader).is_running()
            && membership
                .report_of(current_leader)
                .is_some_and(|report| report.reachability.suspects.contains(&self.state.node_name));
        !(may_be_behind || is_suspected) || !self.index.reports_it_can_lead(current_leader, vip)
    }

    /// Returns the decision for a VIP whose leader is Suspect but is not replaced yet.
    pub(super) fn with_suspect_leader(&self, vip: IpAddr) -> VipDecision {
        let Leadership { node: current_leader, term } = self.state.leader(vip);
        VipDecision {
            leader: current_leader.map(str::to_owned),
            term,
            leader_links: BTreeSet::new(),
            take_over: false,
            record: false,
            release: false,
            reason: Reason::LeaderSuspect,
        }
    }

    /// Makes this node announce `vip` if it has an endpoint of it, and the leader does not respond.
    ///
    /// The leader may never have failed, so this node claims no term, and stops as soon as any peer answers. That is
    /// harmless only in `dsr` mode.
    pub(super) fn announce_as_sole_survivor(
        &self,
        vip: IpAddr,
        decision: &mut VipDecision,
        settings: &ElectionSettings,
    ) {
        let (state, own_name) = (self.state, self.state.node_name.as_str());
        let Leadership { node: Some(leader), term } = state.leader(vip) else { return };
        let Some(lease) = state.objects.served_vip_lease(vip) else { return };
        if decision.take_over || state.node_state(leader, self.now).is_none_or(NodeState::is_responding) {
            return;
        }
        let placement = Placement::of(state, vip, lease, settings.cilium_first);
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
            take_over: false,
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
