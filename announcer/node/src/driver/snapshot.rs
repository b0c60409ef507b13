//! Decides when to save a snapshot of the cluster state.
//!
//! An agent that restarts without the API server programs the maps from the snapshot. An outdated snapshot would remove
//! new endpoints and end their connections, so changes are saved as promptly as the snapshot's size allows.

use std::time::Duration;

use announcer_core::state::{ClusterState, Moment};

/// Minimum interval between snapshots of the cluster state. The interval grows with the number of objects, because a
/// snapshot of thousands of Services takes several megabytes.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
const MAX_INTERVAL: Duration = Duration::from_secs(15);
/// The amount that each Service, endpoint and node adds to the interval between snapshots of the cluster state.
const INTERVAL_PER_OBJECT: Duration = Duration::from_millis(1);

/// Tracks whether the last snapshot is outdated, and the earliest time for the next snapshot.
#[derive(Debug, Default)]
pub(super) struct SnapshotSchedule {
    is_outdated: bool,
    not_before: Moment,
}

impl SnapshotSchedule {
    /// Records a change to the part of the cluster state that a snapshot contains.
    pub(super) fn changed(&mut self) {
        self.is_outdated = true;
    }

    /// Returns when the next snapshot is due, or `None` if the last one is current or the state is incomplete.
    pub(super) fn due(&self, state: &ClusterState) -> Option<Moment> {
        (self.is_outdated && state.is_complete()).then_some(self.not_before)
    }

    /// Returns whether a snapshot is due at `now`. If so, the caller must save one.
    pub(super) fn take_due(&mut self, state: &ClusterState, now: Moment) -> bool {
        if self.due(state).is_none_or(|at| at > now) {
            return false;
        }
        let endpoints: usize = state.objects.endpoints.values().map(|endpoints| endpoints.len()).sum();
        let objects =
            u32::try_from(endpoints + state.objects.services.len() + state.objects.nodes.len()).unwrap_or(u32::MAX);
        let interval = (INTERVAL_PER_OBJECT * objects).clamp(MIN_INTERVAL, MAX_INTERVAL);
        *self = Self { is_outdated: false, not_before: now + interval };
        true
    }
}
