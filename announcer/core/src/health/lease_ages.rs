//! Dates the heartbeats of a cluster state that was read from the API server only.

use std::time::Duration;

use crate::state::{ClusterState, Moment};

/// The time at which such a state is assessed. Older heartbeats are treated as having this age.
const NOW: Moment = Moment(Duration::from_secs(10 * 365 * 86_400));

/// Records the age of each heartbeat Lease, and returns the `now` to pass to [`assess`](super::assess).
///
/// An agent times heartbeats by their arrival. A single list cannot do that, so without this call every report would
/// look new. `age_of` maps a Lease's `spec.renewTime` to its distance from the API server's current time, or to `None`
/// if it is not a timestamp, which counts as very old. `announcer_kube::watch::list::set_lease_ages` supplies it.
///
/// Afterwards, `now.since(heartbeat.observed)` is the age of a node's report.
pub fn set_lease_ages(state: &mut ClusterState, age_of: impl Fn(&str) -> Option<Duration>) -> Moment {
    state.membership.date_heartbeats(|renew_time| NOW - age_of(renew_time).unwrap_or(NOW.0));
    NOW
}
