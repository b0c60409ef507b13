//! Tracks recent successful and failed API writes, so that the IP allocator does not repeat them while its watch cache
//! is stale. This module performs no I/O.

use std::{
    collections::HashMap,
    net::IpAddr,
    time::{Duration, Instant},
};

use announcer_core::{
    ipam::{Write, WriteSequence},
    state::{BgpKind, ObjectName},
};

/// Maximum expected delay before a write appears in the agent's watch. An identical write is not repeated within this
/// time.
const VISIBLE_WITHIN: Duration = Duration::from_secs(5);
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Identifies the target of a write.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Object {
    VipLease(IpAddr),
    Service(ObjectName),
    ForeignMarks(ObjectName),
    Pool(String),
    Policy(String),
    Bgp(BgpKind, String),
}

impl Object {
    fn of(write: &Write) -> Self {
        match write {
            Write::CreateLease { address, .. }
            | Write::UpdateLease { address, .. }
            | Write::ReleaseLease { address, .. }
            | Write::DeleteLease { address, .. } => Self::VipLease(*address),
            Write::SetService { service, .. } | Write::ClearService { service, .. } => Self::Service(service.clone()),
            Write::Unmark { service, .. } => Self::ForeignMarks(service.clone()),
            Write::SetPool { name, .. } => Self::Pool(name.clone()),
            Write::SetPolicy { name, .. } => Self::Policy(name.clone()),
            Write::SetBgpStatus { kind, name, .. } => Self::Bgp(*kind, name.clone()),
        }
    }
}

/// The most recent successful or failed write to each object, used for deduplication and retry backoff.
#[derive(Debug, Default)]
pub struct RecentWrites {
    written: HashMap<Object, (Write, Instant)>,
    failed: HashMap<Object, Failure>,
}

#[derive(Debug, Clone)]
struct Failure {
    retry_at: Instant,
    delay: Duration,
    /// The write that failed, if the cause was a resource version conflict. In that case, the backoff delays only an
    /// identical write, and other writes to the object can proceed.
    stale: Option<Write>,
}

impl RecentWrites {
    /// Whether `step` should run now: it has outstanding writes, and none of its writes is in retry backoff.
    pub fn is_due(&self, step: &WriteSequence, planned_at: Instant, now: Instant) -> bool {
        step.writes.iter().all(|write| self.retry_at(write, now).is_none())
            && !step.writes.iter().all(|write| self.is_written(write, planned_at, now))
    }

    /// Whether `write` has already succeeded but may not be reflected in an IPAM plan computed at `planned_at`.
    pub fn is_written(&self, write: &Write, planned_at: Instant, now: Instant) -> bool {
        let last = self.written.get(&Object::of(write));
        last.is_some_and(|(last, at)| last == write && may_be_unseen(*at, planned_at, now))
    }

    /// Returns when the retry backoff for `write` ends, or `None` if it may be attempted now.
    fn retry_at(&self, write: &Write, now: Instant) -> Option<Instant> {
        let failure = self.failed.get(&Object::of(write))?;
        let must_wait = failure.stale.as_ref().is_none_or(|stale| stale == write);
        Some(failure.retry_at).filter(|retry_at| must_wait && *retry_at > now)
    }

    /// Whether the last write to this object failed, for a reason other than a version conflict.
    pub fn is_failing(&self, write: &Write) -> bool {
        self.failed.get(&Object::of(write)).is_some_and(|failure| failure.stale.is_none())
    }

    pub fn record_success(&mut self, write: &Write, now: Instant) {
        let object = Object::of(write);
        self.failed.remove(&object);
        self.written.insert(object, (write.clone(), now));
    }

    /// Records a failed write, and applies exponential backoff to its object. If `is_stale` is set (a version
    /// conflict), only an identical write is delayed. Returns whether this is the object's first recent failure.
    pub fn record_failure(&mut self, write: &Write, is_stale: bool, now: Instant) -> bool {
        let object = Object::of(write);
        self.written.remove(&object);
        let delay = self.failed.get(&object).map_or(FIRST_RETRY_DELAY, |old| (old.delay * 2).min(MAX_RETRY_DELAY));
        let stale = is_stale.then(|| write.clone());
        self.failed.insert(object, Failure { retry_at: now + delay, delay, stale }).is_none()
    }

    /// Removes the recorded writes that are no longer relevant to IPAM plans computed at or after `planned_at`.
    pub fn forget(&mut self, planned_at: Instant, now: Instant) {
        self.written.retain(|_, (_, at)| may_be_unseen(*at, planned_at, now));
        self.failed.retain(|_, failure| now < failure.retry_at + MAX_RETRY_DELAY);
    }

    /// Returns when to retry the current IPAM plan if no new plan arrives.
    pub fn next_check(&self, now: Instant) -> Instant {
        let failed = self.failed.values().map(|failure| failure.retry_at).filter(|retry_at| *retry_at > now);
        failed.fold(now + VISIBLE_WITHIN, Instant::min)
    }
}

/// Whether an IPAM plan may not reflect a write, because the watch may not have reported the write yet. `at` is the
/// time of the write, and `planned_at` is when the plan was computed.
fn may_be_unseen(at: Instant, planned_at: Instant, now: Instant) -> bool {
    at >= planned_at || now - at < VISIBLE_WITHIN
}

#[cfg(test)]
mod tests {
    use announcer_core::ipam::Users;

    use super::*;

    fn create(service: &str) -> Write {
        let services = [ObjectName { namespace: "shop".into(), name: service.into() }].into();
        let users = Users { services, ..Users::default() };
        Write::CreateLease { address: "10.0.0.1".parse().unwrap(), users }
    }

    #[test]
    fn identical_write_is_suppressed_until_watch_catches_up() {
        let (mut recent, now) = (RecentWrites::default(), Instant::now());
        recent.record_success(&create("web"), now);
        let (soon, late) = (now + Duration::from_secs(4), now + VISIBLE_WITHIN);
        assert!(recent.is_written(&create("web"), soon, soon));
        assert!(!recent.is_written(&create("other"), soon, soon));
        assert!(!recent.is_written(&create("web"), late, late));
        // The plan is no newer than the write, so it may not reflect the write.
        assert!(recent.is_written(&create("web"), now, late));
        recent.forget(now, late);
        assert!(!recent.written.is_empty());
        recent.forget(late, late);
        assert!(recent.written.is_empty());
    }

    #[test]
    fn retry_backoff_is_capped_and_resets_on_success() {
        let (mut recent, mut now) = (RecentWrites::default(), Instant::now());
        let mut delays = Vec::new();
        for attempt in 0..9 {
            assert_eq!(recent.record_failure(&create("web"), false, now), attempt == 0);
            assert!(recent.retry_at(&create("other"), now).is_some());
            let retry_at = recent.retry_at(&create("web"), now).unwrap();
            delays.push((retry_at - now).as_millis());
            assert!(recent.next_check(now) <= retry_at);
            now = retry_at;
            assert_eq!(recent.retry_at(&create("web"), now), None);
            assert!(recent.is_failing(&create("web")));
        }
        assert_eq!(delays, [500, 1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000, 30_000]);
        recent.record_success(&create("web"), now);
        assert_eq!(recent.retry_at(&create("web"), now), None);
        assert!(!recent.is_failing(&create("web")));
    }

    #[test]
    fn version_conflict_does_not_delay_different_write_to_same_object() {
        let (mut recent, now) = (RecentWrites::default(), Instant::now());
        recent.record_failure(&create("web"), true, now);
        assert!(recent.retry_at(&create("web"), now).is_some());
        assert_eq!(recent.retry_at(&create("other"), now), None);
    }
}
