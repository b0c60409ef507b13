//! Plays a schedule's times on the real clock.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

/// The position in a schedule. A late change delays the remaining ones, so that short faults keep their length.
#[derive(Debug)]
pub(crate) struct Clock {
    position: Duration,
    reached_at: Instant,
}

impl Clock {
    /// Creates a clock that reaches the schedule's time `position` at `reached_at`.
    pub(crate) fn new(position: Duration, reached_at: Instant) -> Self {
        Self { position, reached_at }
    }

    pub(crate) fn time_until(&self, at: Duration) -> Duration {
        (self.reached_at + at.saturating_sub(self.position)).saturating_duration_since(Instant::now())
    }

    pub(crate) fn sleep_until(&mut self, at: Duration) {
        sleep(self.time_until(at));
        *self = Self::new(at, Instant::now());
    }
}
