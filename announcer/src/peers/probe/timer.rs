//! The probe thread's timer.
//!
//! Tokio's timer wheel wakes up a second time for each deadline that lies beyond its current 64 ms slot. At 20 probe
//! rounds per second, these wakeups were a third of all those of an idle agent. A timerfd wakes up only once.

use std::{
    io,
    os::fd::{AsFd, AsRawFd, RawFd},
    time::Duration,
};

use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::io::{Interest, unix::AsyncFd};

#[derive(Debug)]
pub(super) struct Timer(AsyncFd<Descriptor>);

#[derive(Debug)]
struct Descriptor(TimerFd);

impl AsRawFd for Descriptor {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

impl Timer {
    /// Creates a timer on the current Tokio runtime.
    ///
    /// # Errors
    /// Fails if the process has no file descriptors left.
    pub(super) fn new() -> io::Result<Self> {
        let timer = TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC)?;
        // SAFETY: the TimerFd owns its descriptor, and is closed only when the AsyncFd is dropped.
        Ok(Self(unsafe { AsyncFd::register_with_interest(Descriptor(timer), Interest::READABLE) }?))
    }

    /// Waits for `duration`. If the previous call was cancelled just as it expired, this call may return early.
    pub(super) async fn sleep(&mut self, duration: Duration) {
        // A duration of zero would disarm the timer. Arming it resets its count of expirations, so it is never read.
        let expiration = Expiration::OneShot(duration.max(Duration::from_nanos(1)).into());
        if self.0.get_ref().0.set(expiration, TimerSetTimeFlags::empty()).is_ok()
            && let Ok(mut readiness) = self.0.readable().await
        {
            return readiness.clear_ready();
        }
        tokio::time::sleep(duration).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[tokio::test]
    async fn timer_expires_repeatedly_and_not_early() {
        let mut timer = Timer::new().unwrap();
        for duration in [0, 5, 0, 5, 5].map(Duration::from_millis) {
            let started = Instant::now();
            tokio::time::timeout(Duration::from_secs(10), timer.sleep(duration)).await.unwrap();
            assert!(started.elapsed() >= duration);
        }
    }
}
