//! The check of the allocator's invariant, for the simulator.

use announcer_core::{election::ElectionSettings, ipam::IpamPlan, state::Moment};

use super::{Agent, Allocation, Platform};

impl Allocation {
    /// Checks that an IP allocation run would plan no write, unless a run is in progress or scheduled.
    ///
    /// A run that plans a write schedules another one, so the check applies only after all writes have been observed.
    pub(in crate::driver) fn verify(
        &self,
        agent: &Agent<impl Platform>,
        election_settings: ElectionSettings,
        now: Moment,
    ) -> Result<(), String> {
        if !agent.election().is_allocator || self.schedule.is_running || self.schedule.due(now, false).is_some() {
            return Ok(());
        }
        // Releases are withheld until these lists arrive, and each list starts a run.
        if !self.release_guard.requested.is_empty() {
            return Ok(());
        }
        let plan = self.new_run(agent, election_settings, now).compute().plan;
        if plan.is_done() {
            return Ok(());
        }
        // Some conditions follow the periodic health assessment, which starts a run if it finds a change.
        let mut health = self.schedule.health().clone();
        let is_scheduled = health.update(&agent.state, health.next_assessment().max(now));
        if is_scheduled {
            return Ok(());
        }
        let IpamPlan { releases, grants, statuses, .. } = plan;
        Err(format!(
            "no IP allocation run is scheduled, but one would write {:?}",
            [releases, grants, statuses].concat()
        ))
    }
}
