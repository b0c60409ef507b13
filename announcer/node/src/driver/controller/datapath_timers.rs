//! The two timestamps that the agent renews in the datapath: its heartbeat, and the end of the hold time.

use std::time::Duration;

use announcer_core::state::{
    Moment,
    timers::{LONG_ABSENCE, STALLED_AFTER},
};

use super::{Effect, Effects};
use crate::{driver::maps::MapsAt, map_sync::Store};

/// Minimum interval between updates of the agent's liveness timestamp in the datapath.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum interval between restarts of the timer that limits how long the datapath keeps forwarding without its agent.
const MAX_HOLD_TIMER_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct DatapathTimers {
    hold_time: Duration,
    /// When the agent last wrote its heartbeat timestamp to the datapath.
    heartbeat_at: Option<Moment>,
    next_hold_timer_restart: Moment,
}

impl DatapathTimers {
    pub(super) fn new(hold_time: Duration, now: Moment) -> Self {
        Self { hold_time, heartbeat_at: None, next_hold_timer_restart: now }
    }

    pub(super) fn is_heartbeat_due(&self, now: Moment) -> bool {
        self.heartbeat_at.is_none_or(|at| now.since(at) >= MIN_HEARTBEAT_INTERVAL)
    }

    /// Whether the last heartbeat is so old that this node may have missed changes.
    pub(super) fn was_stalled(&self, maps: &MapsAt<'_, impl Store>, now: Moment) -> bool {
        match self.heartbeat_at {
            Some(at) => now.since(at) >= STALLED_AFTER,
            // A new agent has just listed all objects, so a short restart does not count. A reboot does: the Maglev
            // tables that only the peers remember arrive after the Kubernetes objects.
            None => maps.sync.agent_silence(maps.uptime) >= LONG_ABSENCE,
        }
    }

    pub(super) fn write_heartbeat(&mut self, is_disturbed: bool, effects: &mut Effects, now: Moment) {
        self.heartbeat_at = Some(now);
        effects.push(Effect::WriteHeartbeat { is_disturbed });
    }

    pub(super) fn next_hold_timer_restart(&self) -> Moment {
        self.next_hold_timer_restart
    }

    /// Restarts the timer that limits how long the datapath keeps forwarding without its agent.
    ///
    /// If the timer expired before this agent started, the BPF maps are stale. In that case, the timer is not restarted
    /// until the maps have been programmed.
    pub(super) fn restart_hold_timer(
        &mut self,
        is_programmed: bool,
        maps: &MapsAt<'_, impl Store>,
        effects: &mut Effects,
        now: Moment,
    ) {
        self.next_hold_timer_restart = now + MAX_HOLD_TIMER_INTERVAL.min(self.hold_time / 10);
        if is_programmed || !maps.has_expired() {
            effects.push(Effect::RestartHoldTimer);
        }
    }
}
