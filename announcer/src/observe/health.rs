//! Liveness and readiness of the agent, for `/healthz` and `/readyz`.

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use jiff::{Timestamp, fmt::rfc2822::DateTimeParser};

/// Time without an iteration after which the event loop is considered stuck. It normally iterates at least once a
/// second.
const STUCK_AFTER: Duration = Duration::from_secs(15);

/// Maximum tolerated clock skew between the node and the API server, in seconds. It allows for the one-second
/// resolution of the `Date` header and for delayed responses.
const CLOCK_TOLERANCE: u64 = 10;

/// The agent's liveness and readiness state. The event loop writes it, and the HTTP servers read it.
#[derive(Debug)]
pub struct Health {
    started: Instant,
    /// Time at which the event loop last completed an iteration, in milliseconds after `started`.
    last_turn: AtomicU64,
    /// Why the datapath is not ready. `None` if it is ready.
    waiting: Mutex<Option<String>>,
    /// The error of the `--listen` server, if any.
    listen_error: Mutex<Option<String>>,
    /// The error of the `--metrics-port` server, if any.
    remote_metrics_error: Mutex<Option<String>>,
    /// Offset of this node's clock from the API server's in the last two API responses, in seconds.
    ///
    /// A positive value means that this node is ahead. Two samples are kept because one response may have been delayed.
    clock_ahead: Mutex<[i64; 2]>,
}

impl Default for Health {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            last_turn: AtomicU64::new(0),
            waiting: Mutex::new(Some("starting".to_owned())),
            listen_error: Mutex::default(),
            remote_metrics_error: Mutex::default(),
            clock_ahead: Mutex::default(),
        }
    }
}

impl Health {
    /// Records that the event loop completed an iteration.
    pub fn record_turn(&self) {
        let age = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_turn.store(age, Ordering::Relaxed);
    }

    /// Sets the reason why the agent is not ready. `None` means that it is ready: the initial sync has completed, the
    /// BPF maps are programmed, and the datapath is attached to an interface.
    pub fn set_ready(&self, waiting: Option<String>) {
        *self.waiting.lock().unwrap_or_else(PoisonError::into_inner) = waiting;
    }

    /// Current errors of the local and remote metrics servers.
    #[must_use]
    pub fn listen_errors(&self) -> Vec<String> {
        let errors = [&self.listen_error, &self.remote_metrics_error];
        errors.into_iter().filter_map(|error| error.lock().unwrap_or_else(PoisonError::into_inner).clone()).collect()
    }

    pub(super) fn set_listen_error(&self, error: Option<String>) {
        *self.listen_error.lock().unwrap_or_else(PoisonError::into_inner) = error;
    }

    pub(super) fn set_remote_metrics_error(&self, error: Option<String>) {
        *self.remote_metrics_error.lock().unwrap_or_else(PoisonError::into_inner) = error;
    }

    /// Compares this node's clock with the `Date` header (RFC 9110) of an API server response.
    pub fn compare_clock(&self, date: &str, now: Timestamp) {
        if let Ok(date) = DateTimeParser::new().parse_timestamp(date) {
            let mut ahead = self.clock_ahead.lock().unwrap_or_else(PoisonError::into_inner);
            *ahead = [ahead[1], now.as_second() - date.as_second()];
        }
    }

    /// Returns a warning if the clock skew between this node and the API server exceeds the tolerance.
    #[must_use]
    pub fn clock_problem(&self) -> Option<String> {
        let both = *self.clock_ahead.lock().unwrap_or_else(PoisonError::into_inner);
        let ahead = both.into_iter().min_by_key(|ahead| ahead.unsigned_abs())?;
        let side = if ahead > 0 { "ahead of" } else { "behind" };
        (ahead.unsigned_abs() > CLOCK_TOLERANCE).then(|| {
            format!(
                "the node's clock is {} s {side} the API server's, so tokens and advertised IPv6 prefixes expire \
                 at the wrong time; synchronize both clocks with NTP",
                ahead.unsigned_abs()
            )
        })
    }

    /// Checks that the event loop is running.
    ///
    /// # Errors
    /// Fails if the loop is stuck. The message says for how long.
    pub fn alive(&self) -> Result<(), String> {
        let last_turn = Duration::from_millis(self.last_turn.load(Ordering::Relaxed));
        let stuck = self.started.elapsed().saturating_sub(last_turn);
        if stuck <= STUCK_AFTER {
            return Ok(());
        }
        Err(format!("the agent's event loop has been stuck for {} s; restart the agent", stuck.as_secs()))
    }

    /// Checks that the agent is ready.
    ///
    /// # Errors
    /// Fails with the reason if the agent is stuck or not ready yet.
    pub fn ready(&self) -> Result<(), String> {
        self.alive()?;
        match &*self.waiting.lock().unwrap_or_else(PoisonError::into_inner) {
            None => Ok(()),
            Some(waiting) => Err(waiting.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readiness_check_reports_reason_until_ready() {
        let health = Health::default();
        assert_eq!(health.ready(), Err("starting".to_owned()));
        health.set_ready(Some("waiting for the first list of services".to_owned()));
        assert_eq!(health.ready(), Err("waiting for the first list of services".to_owned()));
        health.set_ready(None);
        assert_eq!(health.ready(), Ok(()));
    }

    #[test]
    fn clock_skew_against_api_server_is_reported() {
        let health = Health::default();
        let now: Timestamp = "2026-03-01T12:00:00Z".parse().unwrap();
        for (date, problem) in [
            ("Sun, 01 Mar 2026 11:59:55 GMT", None),
            ("Sun, 01 Mar 2026 11:59:00 GMT", Some("60 s ahead of")),
            ("Sun, 01 Mar 2026 13:00:00 GMT", Some("3600 s behind")),
            // An invalid date is ignored.
            ("soon", Some("3600 s behind")),
            ("Sun, 01 Mar 2026 12:00:01 GMT", None),
        ] {
            health.compare_clock(date, now);
            health.compare_clock(date, now);
            let found = health.clock_problem();
            assert_eq!(found.is_some(), problem.is_some(), "{date}: {found:?}");
            assert!(found.unwrap_or_default().contains(problem.unwrap_or_default()), "{date}");
        }
        // A single delayed response is not reported.
        health.compare_clock("Sun, 01 Mar 2026 11:59:00 GMT", now);
        assert_eq!(health.clock_problem(), None);
    }

    #[test]
    fn liveness_check_passes_if_event_loop_ran_recently() {
        let health = Health::default();
        health.record_turn();
        assert_eq!(health.alive(), Ok(()));
    }
}
