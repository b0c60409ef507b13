//! Polls for a condition with a deadline, so that tests need no fixed sleeps.

use std::time::{Duration, Instant};

use anyhow::bail;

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
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Calls `check` every 20 ms until it returns `true`.
///
/// # Errors
/// Fails if `limit` elapses first. The message includes `what` and the last error from `check`.
pub fn wait_for(what: &str, limit: Duration, mut check: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    wait_until(what, limit, || Ok(check()?.then_some(())))
}
