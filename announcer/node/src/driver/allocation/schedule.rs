//! Schedules IP allocation.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use announcer_core::{
    election::Reason,
    health::conditions::HealthConditions,
    ipam::IpamPlan,
    plan::Plan,
    state::{AllocationCause, ClusterState, Moment},
};

use super::AllocationResult;

/// The cooldown after an IP allocation run, as a multiple of that run's duration.
///
/// A cooldown is needed because each API write triggers a watch event and thus another run, which is costly with 10,000
/// Services.
const COOLDOWN_FACTOR: u32 = 64;
/// Maximum cooldown after an IP allocation run.
const MAX_COOLDOWN: Duration = Duration::from_secs(8);
/// Maximum time to postpone the next IP allocation run while the last run's results are still being written to the API
/// server. A change made by a user is handled without this delay.
const MAX_AGE_WHILE_WRITING: Duration = Duration::from_secs(60);
/// Interval for polling whether the last IP allocation run's results have been written to the API server.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Delay between a change of a VIP's leader and the status update that shows it.
///
/// The delay lets the VIP Leases be written first, and keeps the IP allocation run, which updates the status, from
/// slowing down the failover.
const LEADERS_DELAY: Duration = Duration::from_secs(2);

/// Tracks when the next IP allocation run is due.
#[derive(Debug, Default, Clone)]
pub(in crate::driver) struct AllocationSchedule {
    /// End of the cooldown after the last allocation run.
    not_before: Moment,
    planned_at: Moment,
    /// Whether a user has changed an object since the last allocation run.
    has_new_request: bool,
    /// Whether the last IP allocation run required no API writes and its inputs are unchanged.
    is_up_to_date: bool,
    /// Whether a run has started whose result has not arrived yet.
    pub(super) is_running: bool,
    /// When to check again whether an allocation run is due.
    next_check: Option<Moment>,
    /// When IP allocation must run again even if its inputs are unchanged.
    recheck_at: Option<Moment>,
    /// The leaders, which appear in the status of Services.
    leaders: BTreeMap<IpAddr, Leader>,
    /// See [`Plan::context_version`]. Statuses depend on the context, which also changes without an event.
    context_version: u64,
    /// When the statuses must be updated to show the current leaders and context. `None` if they are up to date.
    leaders_due: Option<Moment>,
    health: HealthConditions,
}

/// A VIP's leader. Between being elected and claiming the VIP, a node runs duplicate address detection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Leader {
    is_elected: bool,
    claimed_by: Option<String>,
    /// Whether the Lease records an address conflict and no holder. The VIP then counts as not announced.
    is_withheld: bool,
    /// Whether no node is a candidate. The last leader may keep the VIP, but the VIP counts as not announced.
    lacks_candidate: bool,
}

impl AllocationSchedule {
    /// Records that an input of IP allocation has changed. The next reconcile starts the run.
    pub(in crate::driver) fn changed(&mut self, cause: AllocationCause) {
        self.has_new_request |= cause == AllocationCause::Request;
        self.is_up_to_date = false;
    }

    /// Records the plan's context, and the leaders of `vips`, which have just been planned.
    ///
    /// A VIP that gains or loses its leader needs a run now, because that changes its Services' conditions.
    pub(in crate::driver) fn observe_leaders(
        &mut self,
        state: &ClusterState,
        plan: &Plan,
        vips: &BTreeSet<IpAddr>,
        now: Moment,
    ) {
        for vip in vips {
            let old = self.leaders.remove(vip).unwrap_or_default();
            let Some(decision) = plan.election().vips.get(vip) else { continue };
            let lease = state.objects.served_vip_lease(*vip);
            let new = Leader {
                is_elected: decision.leader.is_some(),
                claimed_by: state.leader(*vip).node.map(str::to_owned),
                is_withheld: lease.is_some_and(|lease| lease.conflict.is_some() && lease.holder.is_none()),
                lacks_candidate: decision.reason == Reason::NoCandidate,
            };
            self.is_up_to_date &=
                old.is_elected == new.is_elected && old.claimed_by.is_some() == new.claimed_by.is_some();
            if old != new {
                self.leaders_changed(now);
            }
            self.leaders.insert(*vip, new);
        }
        if plan.context_version() != self.context_version {
            self.context_version = plan.context_version();
            self.leaders_changed(now);
        }
    }

    /// Returns when [`Self::take_due`] must run next, even if the cluster state does not change.
    pub(in crate::driver) fn next_check(&self) -> Option<Moment> {
        self.next_check
    }

    /// Returns whether an IP allocation run is due. If so, the caller must start it.
    ///
    /// `is_writing` is true while the results of the previous run are being written to the API server.
    pub(super) fn take_due(&mut self, state: &ClusterState, is_writing: bool, now: Moment) -> bool {
        self.is_up_to_date &= !self.health.update(state, now);
        let (due, next_assessment) = (self.due(now, is_writing), self.health.next_assessment());
        self.next_check = Some(due.map_or(next_assessment, |due| due.min(next_assessment)));
        if due.is_none_or(|due| due > now) {
            return false;
        }
        self.started(now);
        self.next_check = Some(next_assessment);
        true
    }

    pub(super) fn health(&self) -> &HealthConditions {
        &self.health
    }

    /// Handles the result of an allocation run that finished at `now` and lasted `took`, and starts the cooldown.
    /// Returns the new plan, which replaces the previous plan's pending API writes.
    pub(super) fn on_allocated(&mut self, result: AllocationResult, took: Duration, now: Moment) -> IpamPlan {
        self.finished(now, result.plan.is_done());
        self.cool_down(now, took);
        self.recheck_at = result.recheck_at;
        result.plan
    }

    /// Starts the cooldown after an IP allocation run that finished at `now` and lasted `took`.
    fn cool_down(&mut self, now: Moment, took: Duration) {
        self.not_before = now + (took * COOLDOWN_FACTOR).min(MAX_COOLDOWN);
    }

    /// Records the start of an IP allocation run at `now`. The run covers all changes so far.
    fn started(&mut self, now: Moment) {
        *self = Self {
            not_before: now,
            planned_at: now,
            is_up_to_date: true,
            is_running: true,
            leaders: std::mem::take(&mut self.leaders),
            context_version: self.context_version,
            health: std::mem::take(&mut self.health),
            ..Self::default()
        };
    }

    /// Records the end of an IP allocation run at `now`. `is_done` is true if the run requires no API writes.
    fn finished(&mut self, now: Moment, is_done: bool) {
        if !self.is_up_to_date || self.leaders_due.is_some() {
            // The run did not see these changes, and there may be no further reconcile.
            self.next_check = Some(now);
        }
        self.is_up_to_date &= is_done;
        self.is_running = false;
    }

    /// Returns when the next IP allocation run is due, which may be in the past, or `None` if the last run's results
    /// are still valid or not known yet.
    ///
    /// `is_writing` is true while those results are being written to the API server.
    pub(super) fn due(&self, now: Moment, is_writing: bool) -> Option<Moment> {
        if self.is_running {
            return None;
        }
        let waits = is_writing && !self.has_new_request && now.since(self.planned_at) < MAX_AGE_WHILE_WRITING;
        let at = if waits { self.not_before.max(now + CHECK_INTERVAL) } else { self.not_before };
        let changed = if self.is_up_to_date { self.leaders_due.map(|due| due.max(at)) } else { Some(at) };
        changed.into_iter().chain(self.recheck_at).min()
    }

    fn leaders_changed(&mut self, now: Moment) {
        self.leaders_due.get_or_insert(now + LEADERS_DELAY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use announcer_core::state::{ObjectName, Service};

    impl AllocationSchedule {
        fn planned(&mut self, now: Moment, is_done: bool) {
            self.started(now);
            self.finished(now, is_done);
        }
    }

    #[test]
    fn health_assessment_of_unmanaged_services_starts_no_ip_allocation_run() {
        // Their batches follow each other without a pause.
        let now = Moment(Duration::from_secs(100));
        let (mut schedule, mut state) = (AllocationSchedule::default(), ClusterState::new("n1"));
        let foreign = Service { load_balancer: true, class: Some("example.com/lb".to_owned()), ..Service::default() };
        state.objects.services.extend(
            (0..1_000).map(|n| (ObjectName { namespace: "shop".to_owned(), name: format!("s{n}") }, foreign.clone())),
        );
        let runs = (0..20).filter(|_| schedule.take_due(&state, false, now));
        assert_eq!(runs.count(), 1);
    }

    #[test]
    fn change_during_ip_allocation_run_triggers_next_run_after_its_end() {
        let mut schedule = AllocationSchedule::default();
        let at = |seconds| Moment(Duration::from_secs(seconds));
        schedule.started(at(100));
        schedule.changed(AllocationCause::Request);
        assert_eq!(schedule.due(at(101), false), None, "runs must not overlap");
        schedule.finished(at(102), true);
        assert_eq!(schedule.next_check(), Some(at(102)));
        assert!(schedule.due(at(102), false).is_some_and(|due| due <= at(102)));
        schedule.planned(at(103), false);
        assert_eq!(schedule.next_check(), None, "a plan whose writes fail must not be recomputed in a loop");
    }

    #[test]
    fn delay_between_ip_allocation_runs_grows_with_their_duration() {
        let mut schedule = AllocationSchedule::default();
        let now = Moment(Duration::from_secs(60));
        for (took, rest) in [(50, 3_200), (20_000, 1_280_000), (500_000, 8_000_000)] {
            schedule.cool_down(now, Duration::from_micros(took));
            assert_eq!(schedule.not_before.since(now), Duration::from_micros(rest));
        }
    }

    #[test]
    fn ip_allocation_waits_for_pending_api_writes_unless_a_spec_changes() {
        let mut schedule = AllocationSchedule::default();
        let at = |seconds| Moment(Duration::from_secs(seconds));
        schedule.planned(at(100), false);
        schedule.cool_down(at(100), Duration::from_millis(100));
        schedule.changed(AllocationCause::Input);
        assert!(schedule.due(at(110), true) > Some(at(110)), "the plan is still being written");
        assert!(schedule.due(at(110), false) <= Some(at(110)), "the plan is written");
        assert!(schedule.due(at(160), true) <= Some(at(160)), "the plan has reached its maximum age");
        schedule.changed(AllocationCause::Request);
        assert!(schedule.due(at(110), true) <= Some(at(110)), "a user has changed something");
        assert!(schedule.due(at(105), true) > Some(at(105)), "the cooldown still applies");
    }

    #[test]
    fn vip_leader_changes_are_batched_into_one_ip_allocator_run() {
        let mut schedule = AllocationSchedule::default();
        let at = |seconds| Moment(Duration::from_secs(seconds));
        schedule.planned(at(100), true);
        schedule.leaders_changed(at(110));
        schedule.leaders_changed(at(111));
        assert_eq!(schedule.due(at(111), false), Some(at(112)));
        schedule.planned(at(112), true);
        schedule.observe_leaders(&ClusterState::new("n1"), &Plan::default(), &BTreeSet::new(), at(113));
        assert_eq!(schedule.due(at(113), false), None);
    }

    #[test]
    fn new_context_schedules_one_delayed_run() {
        let mut schedule = AllocationSchedule::default();
        let at = |seconds| Moment(Duration::from_secs(seconds));
        let (mut state, mut plan) = (ClusterState::new("n1"), Plan::default());
        schedule.planned(at(100), true);
        state.objects.cilium.replaces_kube_proxy = true;
        plan.resolve(&mut state, at(110));
        schedule.observe_leaders(&state, &plan, &BTreeSet::new(), at(110));
        assert_eq!(schedule.due(at(110), false), Some(at(110) + LEADERS_DELAY));
        schedule.planned(at(112), true);
        schedule.observe_leaders(&state, &plan, &BTreeSet::new(), at(113));
        assert_eq!(schedule.due(at(113), false), None);
    }

    #[test]
    fn ip_allocation_is_due_after_changed_input_or_planned_write() {
        let mut schedule = AllocationSchedule::default();
        let now = Moment(Duration::from_secs(100));
        assert!(schedule.due(now, false).is_some(), "nothing is planned yet");
        schedule.planned(now, true);
        assert_eq!(schedule.due(now, false), None);
        for cause in [AllocationCause::Input, AllocationCause::Request] {
            schedule.planned(now, true);
            schedule.changed(cause);
            assert_eq!(schedule.due(now, false), Some(now));
        }
        schedule.planned(now, false);
        assert_eq!(schedule.due(now, false), Some(now), "its writes may have been for another version of a Lease");
    }
}
