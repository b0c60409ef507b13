//! Measures the runner's own scheduling delay, which shows whether the machine stalled during a failed case.

use std::{
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

/// How long the measuring thread sleeps at a time. A stall can be underestimated by up to this much.
const SLEEP: Duration = Duration::from_millis(20);

/// Records how late a sleeping thread wakes up. The thread exits when this value is dropped.
pub(super) struct StallMonitor(Arc<Mutex<Wakeups>>);

impl StallMonitor {
    pub(super) fn start() -> Self {
        let shared = Arc::new(Mutex::new(Wakeups::new(Instant::now())));
        let weak = Arc::downgrade(&shared);
        thread::spawn(move || {
            while let Some(wakeups) = weak.upgrade() {
                wakeups.lock().unwrap_or_else(PoisonError::into_inner).record(Instant::now());
                thread::sleep(SLEEP);
            }
        });
        Self(shared)
    }

    /// Returns the longest delay since the previous call.
    pub(super) fn take_longest_delay(&self) -> Duration {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take_longest_delay(Instant::now())
    }
}

struct Wakeups {
    /// When the thread should wake up next.
    due: Instant,
    longest_delay: Duration,
}

impl Wakeups {
    fn new(now: Instant) -> Self {
        Self { due: now, longest_delay: Duration::ZERO }
    }

    fn record(&mut self, now: Instant) {
        self.longest_delay = self.longest_delay.max(now.saturating_duration_since(self.due));
        self.due = now + SLEEP;
    }

    /// After a stall, the caller can run before the thread does, so a wakeup that is still overdue counts too.
    fn take_longest_delay(&mut self, now: Instant) -> Duration {
        std::mem::take(&mut self.longest_delay).max(now.saturating_duration_since(self.due))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STALL: Duration = Duration::from_secs(3);

    #[test]
    fn longest_delay_is_reported_once() {
        let start = Instant::now();
        let mut wakeups = Wakeups::new(start);
        wakeups.record(start + STALL);
        wakeups.record(start + STALL + SLEEP);
        assert_eq!(wakeups.take_longest_delay(start + STALL + SLEEP), STALL);
        assert_eq!(wakeups.take_longest_delay(start + STALL + SLEEP), Duration::ZERO);
    }

    #[test]
    fn overdue_wakeup_counts_as_delay() {
        let start = Instant::now();
        assert_eq!(Wakeups::new(start).take_longest_delay(start + STALL), STALL);
    }
}
