//! Polls for a condition with a deadline, so that tests need no fixed sleeps.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use anyhow::bail;

/// Minimum scheduling delay that counts as a stall of the machine.
const MIN_STALL: Duration = Duration::from_millis(150);

/// Calls `check` every 20 ms until it returns a value. `what` describes the condition, for example "the Service has an
/// address".
///
/// # Errors
/// Fails if `limit` elapses first. The message includes `what` and the last error from `check`.
pub fn wait_until<T>(
    what: &str,
    limit: Duration,
    mut check: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + limit;
    loop {
        let answer = check();
        if let Ok(Some(value)) = answer {
            return Ok(value);
        }
        if Instant::now() >= deadline {
            match answer {
                Err(error) => bail!("timed out after {limit:?} waiting until {what}: {error:#}"),
                Ok(_) => bail!("timed out after {limit:?} waiting until {what}"),
            }
        }
        thread::sleep(Duration::from_millis(20));
    }
}

/// Calls `check` every 20 ms until it returns `true`.
///
/// # Errors
/// Fails if `limit` elapses first. The message includes `what` and the last error from `check`.
pub fn wait_for(what: &str, limit: Duration, mut check: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    wait_until(what, limit, || Ok(check()?.then_some(())))
}

/// Runs a check that depends on timing, and repeats it up to twice if it fails while the machine stalls.
///
/// # Errors
/// Fails if `check` fails without a stall, or fails three times.
pub fn retry_if_stalled(mut check: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
    for _ in 0..2 {
        match with_longest_stall(&mut check) {
            (Err(error), stall) if stall >= MIN_STALL => eprintln!("retrying after a stall of {stall:.1?}: {error:#}"),
            (result, _) => return result,
        }
    }
    check()
}

/// Runs `work`. Returns its result, and the longest time for which a second thread was not scheduled meanwhile.
fn with_longest_stall<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let (running, finished) = mpsc::channel::<()>();
    let watchdog = thread::spawn(move || {
        let (mut longest, mut last) = (Duration::ZERO, Instant::now());
        loop {
            let is_running = finished.recv_timeout(Duration::from_millis(10)) == Err(RecvTimeoutError::Timeout);
            let now = Instant::now();
            (longest, last) = (longest.max(now - last), now);
            if !is_running {
                return longest;
            }
        }
    });
    let result = work();
    drop(running);
    (result, watchdog.join().unwrap_or_default())
}
