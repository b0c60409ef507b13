//! Starts IP allocation runs while this node is the allocator, and passes their results to the platform.

mod release_guard;
mod run;
mod schedule;
#[cfg(debug_assertions)]
#[path = "../tests/verify_allocation.rs"]
mod verify;

use std::time::Duration;

use announcer_core::{election::ElectionSettings, ipam::IpamSettings, state::Moment};

pub use self::run::{AllocationResult, AllocationRun};
use self::{release_guard::ReleaseGuard, schedule::AllocationSchedule};
use super::{Action, Agent, Platform, Settings};

/// The state of this node's term as the allocator.
#[derive(Debug, Default)]
pub(super) struct Allocation {
    pub(super) schedule: AllocationSchedule,
    pub(super) release_guard: ReleaseGuard,
}

impl Allocation {
    /// Starts an allocation run if one is due, or stops allocating if another node holds the allocator's Lease.
    pub(super) fn poll(&mut self, agent: &mut Agent<impl Platform>, election_settings: ElectionSettings) {
        if !agent.election().is_allocator {
            *self = Self::default();
            return agent.perform(Action::StopAllocating);
        }
        let now = agent.platform.now();
        if !self.schedule.take_due(&agent.state, agent.platform.is_writing_allocation(), now) {
            return;
        }
        agent.perform(Action::Allocate(Box::new(self.new_run(agent, election_settings, now))));
    }

    fn new_run(&self, agent: &Agent<impl Platform>, election_settings: ElectionSettings, now: Moment) -> AllocationRun {
        let Settings { classless, ref classes, conflict_detection, .. } = agent.settings;
        let settings =
            IpamSettings { classless, classes: classes.clone(), conflict_detection, unix_time: agent.unix_seconds() };
        let (state, health) = (agent.state.clone(), self.schedule.health().clone());
        AllocationRun { state, settings, election_settings, health, now }
    }

    /// Starts the writes of the allocation run that began at `planned_at`, and the lists that its releases need.
    pub(super) fn on_allocated(
        &mut self,
        agent: &mut Agent<impl Platform>,
        mut result: AllocationResult,
        planned_at: Moment,
        took: Duration,
        now: Moment,
    ) {
        let reads_cilium_objects = agent.settings.reads_cilium_objects;
        for kind in
            self.release_guard.withhold(&mut result.plan, planned_at, &agent.state.objects, reads_cilium_objects)
        {
            agent.perform(Action::RestartWatch(kind));
        }
        let plan = Box::new(self.schedule.on_allocated(result, took, now));
        agent.perform(Action::WriteAllocation { plan, planned_at });
    }
}
