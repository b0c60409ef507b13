//! The check of the reconcile's invariant, for the simulator and debug builds.

use std::time::Duration;

use announcer_core::{bgp::Standing, election::VipDecision, plan::PlanOptions, state::Moment};
use announcer_ebpf::abi::TICK_SHIFT;

use super::{Driver, Platform, maps::ticks};

/// The datapath's clock is coarser than the agent's, so a timer of a Maglev table can fire this much too late.
const TICK: Duration = Duration::from_nanos(1 << TICK_SHIFT);
/// Maximum number of VIPs at which a running agent checks itself. An unoptimized full pass would delay a larger one.
const MAX_VIPS: usize = 50;

impl<P: Platform> Driver<P> {
    /// Whether nothing is pending, and no timer of the plan is due.
    fn is_settled(&self, now: Moment) -> bool {
        let debounce = &self.agent.debounce;
        let is_waiting = debounce.has_change() || debounce.has_timer_by(now + TICK) || !self.state().pending.is_empty();
        self.is_programmed() && self.exit().is_none() && !is_waiting
    }

    /// Checks the plan of a small cluster before each flow table scan, so that every lab test covers the invariant.
    pub(super) fn verify_occasionally(&mut self, now: Moment) {
        if P::IS_SIMULATED || now < self.next_scan || self.election().vips.len() > MAX_VIPS {
            return;
        }
        self.schedule_remaining_work(now);
        if let Err(difference) = self.verify_plan(now) {
            panic!("nothing is pending, but {difference}");
        }
    }

    /// Checks that planning all VIPs again would change nothing. Returns whether the check applies.
    fn verify_plan(&self, now: Moment) -> Result<bool, String> {
        if !self.is_settled(now) {
            return Ok(false);
        }
        let options = PlanOptions {
            election: &self.election_settings(),
            datapath: self.datapath_options(now),
            standing: Standing::default(),
            unsynced: self.node_states.unsynced(),
            withholds: &|vip, decision: &VipDecision| self.conflicts.withholds(vip, decision, self.maps()),
        };
        self.agent.plan.verify(self.state(), options, now).map(|()| true)
    }

    /// Checks that planning all VIPs again would change nothing, that syncing them to the maps writes nothing, and that
    /// an IP allocation run plans no write. Returns false if the check does not apply, because work is pending or
    /// due.
    ///
    /// # Errors
    /// Describes the first difference.
    pub fn verify(&mut self, now: Moment) -> Result<bool, String> {
        if !self.verify_plan(now)? {
            return Ok(false);
        }
        self.allocation.verify(&self.agent, self.election_settings(), now)?;
        let agent = &mut self.agent;
        // The repair, which runs each second, restores entries that the agent has not written.
        if agent.maps.sync.was_modified_externally() {
            return Ok(true);
        }
        let tables = std::sync::Arc::clone(agent.maps.sync.published_tables());
        let applied = agent.maps.sync.apply(agent.plan.forwarding(), now, ticks(agent.platform.uptime()));
        match applied {
            Ok(applied) if applied.writes > 0 && applied.refused.is_empty() => Err(format!(
                "a full sync writes {} map entries\ntables before: {tables:?}\n tables after: {:?}",
                applied.writes,
                agent.maps.sync.published_tables()
            )),
            _ => Ok(true),
        }
    }
}
