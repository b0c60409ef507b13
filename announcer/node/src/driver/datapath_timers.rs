//! The two timestamps that the agent renews in the datapath: its heartbeat, and the end of the datapath timeout.

use std::time::Duration;

use announcer_core::state::{
    Moment,
    timers::{LONG_ABSENCE, STALLED_AFTER},
};

use super::{Agent, Platform};

/// Minimum interval between updates of the agent's liveness timestamp in the datapath.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum interval between restarts of the timer that limits how long the datapath keeps forwarding without its agent.
const MAX_TIMEOUT_RESTART_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct DatapathTimers {
    /// When the agent last wrote its heartbeat timestamp to the datapath.
    heartbeat_at: Option<Moment>,
    pub(super) next_timeout_restart: Moment,
}

impl DatapathTimers {
    pub(super) fn is_heartbeat_due(&self, now: Moment) -> bool {
        self.heartbeat_at.is_none_or(|at| now.since(at) >= MIN_HEARTBEAT_INTERVAL)
    }

    /// Whether this agent's last heartbeat is so old that it may have missed changes.
    pub(super) fn was_stalled(&self, now: Moment) -> bool {
        self.heartbeat_at.is_some_and(|at| now.since(at) >= STALLED_AFTER)
    }

    /// Writes the heartbeat timestamp. `is_disturbed` is true if this node's Maglev tables may be outdated for another
    /// reason than a late heartbeat.
    ///
    /// An agent that cannot program the maps writes none, so that it appears not to be running.
    pub(super) fn write_heartbeat(&mut self, agent: &mut Agent<impl Platform>, is_disturbed: bool, now: Moment) {
        if !agent.maps.is_programmed() {
            return;
        }
        let uptime = agent.platform.uptime();
        // A new agent has just listed all objects, so a short restart does not count. A reboot does: the Maglev tables
        // that only the peers remember arrive after the Kubernetes objects.
        let was_absent = self.heartbeat_at.is_none() && agent.maps.sync.agent_silence(uptime) >= LONG_ABSENCE;
        agent.maps.write_heartbeat(is_disturbed || was_absent || self.was_stalled(now), uptime);
        self.heartbeat_at = Some(now);
    }

    /// Restarts the timer that limits how long the datapath keeps forwarding without its agent.
    ///
    /// If the timer expired before this agent started, the BPF maps are stale. In that case, the timer is not restarted
    /// until the maps have been programmed.
    pub(super) fn restart_datapath_timeout(&mut self, agent: &mut Agent<impl Platform>, now: Moment) {
        let (datapath_timeout, uptime) = (agent.settings.datapath_timeout, agent.platform.uptime());
        self.next_timeout_restart = now + MAX_TIMEOUT_RESTART_INTERVAL.min(datapath_timeout / 10);
        if agent.maps.is_programmed() || !agent.maps.has_expired(uptime) {
            agent.maps.restart_datapath_timeout(datapath_timeout, uptime);
        }
    }
}
