//! Polls for a condition with a deadline, so that tests need no fixed sleeps.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::bail;

/// The range of the pause between two checks of a condition.
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(300);

/// Calls `check` repeatedly until it returns a value. `what` describes the condition, for example "the Service has an
/// address".
///
/// Many checks start a process, which takes longer than a short pause. The pause therefore grows with the time that has
/// passed, so that a long wait leaves the CPUs to the other cases.
///
/// # Errors
/// Fails if `limit` elapses first. The message includes `what` and the last error from `check`.
pub fn wait_until<T>(
    what: &str,
    limit: Duration,
    mut check: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        let answer = check();
        if let Ok(Some(value)) = answer {
            return Ok(value);
        }
        if started.elapsed() >= limit {
            match answer {
                Err(error) => bail!("timed out after {limit:?} waiting until {what}: {error:#}"),
                Ok(_) => bail!("timed out after {limit:?} waiting until {what}"),
            }
        }
        thread::sleep((started.elapsed() / 8).clamp(MIN_PAUSE, MAX_PAUSE));
    }
}

/// Calls `check` repeatedly until it returns `true`; see [`wait_until`].
///
/// # Errors
/// Fails if `limit` elapses first. The message includes `what` and the last error from `check`.
pub fn wait_for(what: &str, limit: Duration, mut check: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    wait_until(what, limit, || Ok(check()?.then_some(())))
}
