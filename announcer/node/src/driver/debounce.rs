//! Schedules reconciles. The loss of an endpoint or a node triggers one immediately; other changes are batched for a
//! short time.

use std::time::Duration;

use announcer_core::state::{Moment, Urgency};

/// Debounce delay that batches related changes, such as a Service and its EndpointSlice.
const DELAY: Duration = Duration::from_millis(15);
/// Debounce delay for new endpoints. Each additional endpoint restarts the delay.
const ENDPOINTS_DELAY: Duration = Duration::from_millis(100);
/// Maximum total debounce delay for new endpoints.
///
/// New endpoints are batched because each change in the number of endpoints per node creates a new Maglev table, and
/// the previous table must be kept for existing flows.
const MAX_ENDPOINTS_DELAY: Duration = Duration::from_secs(1);
/// The cooldown after a reconcile, as a multiple of that reconcile's duration.
///
/// Under a constant stream of changes, such as allocating IPs to 10,000 Services, the cooldown leaves CPU time for the
/// API server and the pods on this node.
const COOLDOWN_FACTOR: u32 = 8;
/// Maximum cooldown after a reconcile.
const MAX_COOLDOWN: Duration = Duration::from_secs(4);
/// Delay before retrying a failed map update.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Tracks when the next reconcile is due, based on the changes since the last reconcile.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Debounce {
    /// When the first change since the last reconcile arrived.
    first_change: Option<Moment>,
    due: Option<Moment>,
    /// Deadline of a non-urgent reconcile, which is deferred until the cooldown ends.
    due_after_cooldown: Option<Moment>,
    /// End of the cooldown. Until then, only urgent changes and endpoint changes trigger a reconcile.
    cooldown_until: Moment,
}

impl Debounce {
    /// Schedules a reconcile for a change that arrived at `now`.
    pub(super) fn changed(&mut self, urgency: Urgency, now: Moment) {
        let first_change = *self.first_change.get_or_insert(now);
        match urgency {
            Urgency::Immediate => self.no_later_than(now),
            Urgency::Soon => self.soon(now),
            Urgency::Batched => {
                let due = (now + ENDPOINTS_DELAY).min(first_change + MAX_ENDPOINTS_DELAY);
                // Further endpoints postpone the reconcile, unless another change needs it sooner.
                self.due = Some(self.due.map_or(due, |old| if old.since(now) > DELAY { due } else { old }));
            }
        }
    }

    /// Schedules a reconcile for a change that is not urgent.
    pub(super) fn soon(&mut self, now: Moment) {
        self.no_later_than((now + DELAY).max(self.cooldown_until));
    }

    /// Whether a change is waiting for its reconcile. Timers do not count.
    pub(super) fn has_change(&self) -> bool {
        self.due.is_some()
    }

    /// Whether a timer ends by `at`, even if the cooldown delays its reconcile.
    #[cfg(debug_assertions)]
    pub(super) fn has_timer_by(&self, at: Moment) -> bool {
        self.due_after_cooldown.is_some_and(|due| due <= at)
    }

    /// Whether a reconcile is due at `now`.
    pub(super) fn is_due(&self, now: Moment) -> bool {
        self.due().is_some_and(|due| due <= now)
    }

    /// Starts the cooldown after a reconcile that finished at `now` and lasted `took`.
    pub(super) fn reconciled(&mut self, now: Moment, took: Duration) {
        self.cooldown_until = now + (took * COOLDOWN_FACTOR).min(MAX_COOLDOWN);
    }

    /// Schedules a reconcile no later than `at`.
    pub(super) fn no_later_than(&mut self, at: Moment) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    /// Schedules a reconcile for `at`, or for the end of the cooldown if that is later.
    pub(super) fn after_cooldown(&mut self, at: Moment) {
        self.due_after_cooldown = Some(self.due_after_cooldown.map_or(at, |due| due.min(at)));
    }

    /// Schedules a retry after a map update failed at `now`.
    pub(super) fn failed(&mut self, now: Moment) {
        self.no_later_than(now + RETRY_DELAY);
    }

    /// Returns when the next reconcile is due, or `None` if none is scheduled.
    #[must_use]
    pub(super) fn due(&self) -> Option<Moment> {
        self.due.into_iter().chain(self.due_after_cooldown.map(|at| at.max(self.cooldown_until))).min()
    }

    /// Returns whether a reconcile is due at `now`. If so, clears the schedule, and the caller must reconcile.
    pub(super) fn take_due(&mut self, now: Moment) -> bool {
        let is_due = self.is_due(now);
        if is_due {
            *self = Self { cooldown_until: self.cooldown_until, ..Self::default() };
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(ms: u64) -> Moment {
        Moment(Duration::from_millis(ms))
    }

    #[test]
    fn endpoint_loss_triggers_immediate_reconcile() {
        let mut debounce = Debounce::default();
        debounce.changed(Urgency::Batched, at(0));
        assert!(!debounce.take_due(at(0)));
        debounce.changed(Urgency::Immediate, at(10));
        assert!(debounce.take_due(at(10)));
        assert_eq!(debounce.due(), None);
    }

    #[test]
    fn service_change_is_batched_with_its_endpoints() {
        let mut debounce = Debounce::default();
        debounce.changed(Urgency::Soon, at(0));
        debounce.changed(Urgency::Batched, at(5));
        assert!(!debounce.take_due(at(14)));
        assert!(debounce.take_due(at(15)));
    }

    #[test]
    fn reconcile_rate_limit_delays_service_changes_but_not_endpoint_removal() {
        let mut debounce = Debounce::default();
        debounce.reconciled(at(1_000), Duration::from_millis(40));
        debounce.changed(Urgency::Soon, at(1_001));
        assert_eq!(debounce.due(), Some(at(1_320)));
        debounce.changed(Urgency::Immediate, at(1_002));
        assert!(debounce.take_due(at(1_002)));
        debounce.changed(Urgency::Soon, at(2_000));
        assert!(!debounce.take_due(at(2_014)) && debounce.take_due(at(2_015)));
        debounce.reconciled(at(3_000), Duration::from_secs(9));
        debounce.changed(Urgency::Soon, at(3_000));
        assert_eq!(debounce.due(), Some(at(7_000)));
    }

    #[test]
    fn urgent_reconcile_runs_before_deferred_reconcile() {
        let mut debounce = Debounce::default();
        debounce.after_cooldown(at(1_010));
        debounce.reconciled(at(1_000), Duration::from_millis(100));
        assert_eq!(debounce.due(), Some(at(1_800)));
        debounce.no_later_than(at(1_100));
        assert!(!debounce.take_due(at(1_099)) && debounce.take_due(at(1_100)));
        assert_eq!(debounce.due(), None);
    }

    #[test]
    fn failed_reconcile_is_retried_after_delay() {
        let mut debounce = Debounce::default();
        debounce.failed(at(0));
        assert!(!debounce.take_due(at(999)));
        assert!(debounce.take_due(at(1_000)));
    }

    proptest! {
        #[test]
        fn endpoint_churn_delays_reconcile_by_at_most_one_second(gaps in prop::collection::vec(0u64..99, 1..200)) {
            let mut debounce = Debounce::default();
            let (mut now, mut first) = (0, 0);
            for gap in gaps {
                now += gap;
                if debounce.take_due(at(now)) {
                    prop_assert!(now - first <= 1_099);
                    first = now;
                }
                if debounce.due().is_none() {
                    first = now;
                }
                debounce.changed(Urgency::Batched, at(now));
                let due = debounce.due().unwrap();
                prop_assert!(due <= at(first + 1_000) && due <= at(now + 100));
            }
        }
    }
}
