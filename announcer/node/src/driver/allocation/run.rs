//! One IP allocation run. It owns a copy of its inputs, so that the platform can compute it on another thread: with
//! 10,000 Services, a run would delay failovers and endpoint changes by several hundred milliseconds.

use std::time::Duration;

use announcer_core::{
    election::{ElectionSettings, announceable::AnnounceableCheck},
    health::conditions::HealthConditions,
    ipam::{self, IpamPlan, IpamSettings},
    state::{ClusterState, Moment, Resolver},
};

/// Interval between IP allocation runs while it is unknown whether any node can announce some of the IP addresses.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The inputs of an IP allocation run.
#[derive(Debug)]
pub struct AllocationRun {
    pub(super) state: ClusterState,
    pub(super) settings: IpamSettings,
    pub(super) election_settings: ElectionSettings,
    pub(super) health: HealthConditions,
    pub(super) now: Moment,
}

/// The result of an IP allocation run, for [`Input::Allocated`](crate::driver::Input::Allocated).
#[derive(Debug)]
pub struct AllocationResult {
    pub(super) plan: IpamPlan,
    /// When IP allocation must run again even if its inputs are unchanged.
    pub(super) recheck_at: Option<Moment>,
}

impl AllocationRun {
    /// Assigns IP addresses to Services, and computes the API writes that apply the assignments.
    #[must_use]
    pub fn compute(self) -> AllocationResult {
        let Self { state, settings, election_settings, health, now } = self;
        let announceable = AnnounceableCheck::new(Resolver::on_node(&state), now, &election_settings);
        let plan = ipam::plan_and_check(&state, &settings, Some(&announceable), &health);
        let changes_in = plan.recheck_at.and_then(|at| u64::try_from(at - settings.unix_time).ok());
        let recheck_unknown = announceable.has_unknown().then_some(RECHECK_INTERVAL);
        let recheck_in = recheck_unknown.into_iter().chain(changes_in.map(Duration::from_secs)).min();
        AllocationResult { plan, recheck_at: recheck_in.map(|after| now + after) }
    }
}
