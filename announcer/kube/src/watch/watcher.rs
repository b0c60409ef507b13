//! A generic list-and-watch loop for one resource kind, with object conversion and error reporting.

use std::{fmt::Debug, sync::Arc, time::Duration};

use announcer_core::state::event::{Kind, StateEvent, WatchUpdate};
use futures::StreamExt;
use kube::{
    Api,
    runtime::{
        WatchStreamExt,
        utils::Backoff,
        watcher::{Config, DefaultBackoff, Event, watcher},
    },
};
use serde::de::DeserializeOwned;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep_until, timeout},
};

use super::errors;

/// Number of objects per list page. A page is held in memory, and a tenant's objects can take 1.5 MiB each.
const PAGE_SIZE: u32 = 50;
/// Maximum delay before a failed watch is retried. kube's default of 30 s is too long, because a node is declared dead
/// if no heartbeat is seen for 25 s.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Timeout for receiving one page of a list. When it expires, the list is restarted, because the connection may have
/// been silently dropped.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a failed watch must run without errors to be considered recovered. A timer is needed because a healthy
/// watch is silent until an object changes. If the API server is still unreachable, the next attempt fails within
/// [`MAX_RETRY_DELAY`] and the 5 s for which the client tries to connect.
const RECOVERED_AFTER: Duration = Duration::from_secs(16);

/// A counter that all watches share. Incrementing it restarts the watches that have no idle timeout, because they
/// cannot detect a hanging API server themselves.
pub(super) type Restarts = Arc<watch::Sender<u64>>;

/// kube's default exponential backoff with jitter, capped at [`MAX_RETRY_DELAY`].
#[derive(Default)]
struct RetryDelays(DefaultBackoff);

impl Iterator for RetryDelays {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        self.0.next().map(|delay| delay.min(MAX_RETRY_DELAY))
    }
}

impl Backoff for RetryDelays {
    fn reset(&mut self) {
        self.0.reset();
    }
}

/// The resource kind to watch, and the functions that convert its objects to state events.
pub(super) struct WatchSpec<K, Id, V> {
    pub(super) kind: Kind,
    pub(super) api: Api<K>,
    pub(super) id: fn(&K) -> Id,
    /// Converts an object. Returns `None` for objects to ignore.
    pub(super) read: fn(&K) -> Option<V>,
    pub(super) event: fn(WatchUpdate<Id, V>) -> StateEvent,
    /// How long the watch may receive nothing before its connection is considered dead. `None` if objects of this kind
    /// may remain unchanged indefinitely.
    pub(super) max_silence: Option<Duration>,
}

/// Lists and watches one resource kind, and sends its changes until `sender` is closed.
pub(super) async fn run<K, Id, V>(spec: WatchSpec<K, Id, V>, restarts: Restarts, sender: mpsc::Sender<StateEvent>)
where
    K: kube::Resource + Clone + DeserializeOwned + Debug + Send + 'static,
    Id: Send,
    V: Send,
{
    let mut restart = restarts.subscribe();
    let mut events = EventSender { kind: spec.kind, reported_error: None, recovered_at: None, sender };
    loop {
        restart.mark_unchanged();
        let config = Config::default().page_size(PAGE_SIZE);
        let mut watch = watcher(spec.api.clone(), config).backoff(RetryDelays::default()).boxed();
        let mut listing = Vec::new();
        let (mut is_listed, mut has_changed) = (false, false);
        loop {
            let max_silence = if is_listed { spec.max_silence } else { Some(PAGE_TIMEOUT) };
            let next = timeout(max_silence.unwrap_or(Duration::MAX), watch.next());
            let event = tokio::select! {
                event = next => event,
                () = events.recovered() => {
                    if !events.clear_error().await { return; }
                    continue;
                }
                // The watch that requested the restart restarts by itself.
                changed = restart.changed(), if spec.max_silence.is_none() => {
                    if changed.is_err() { return; }
                    break;
                }
                () = events.sender.closed() => return,
            };
            let event = match event {
                Err(_) => {
                    tracing::debug!(kind = %spec.kind, "watch timed out; restarting it");
                    // Restart the other watches only if a change was seen; silence is normal while no node renews its
                    // Lease.
                    if has_changed {
                        restarts.send_modify(|count| *count += 1);
                    }
                    break;
                }
                Ok(None) => break,
                Ok(Some(Err(error))) => {
                    if !events.report_error(&error).await {
                        return;
                    }
                    continue;
                }
                Ok(Some(Ok(event))) => event,
            };
            let update = match event {
                Event::Init => {
                    is_listed = false;
                    listing.clear();
                    continue;
                }
                Event::InitApply(object) => {
                    listing.extend((spec.read)(&object).map(|value| ((spec.id)(&object), value)));
                    continue;
                }
                Event::InitDone => {
                    is_listed = true;
                    WatchUpdate::Replace(std::mem::take(&mut listing))
                }
                Event::Apply(object) => match (spec.read)(&object) {
                    Some(value) => WatchUpdate::Apply((spec.id)(&object), value),
                    None => WatchUpdate::Delete((spec.id)(&object)),
                },
                Event::Delete(object) => WatchUpdate::Delete((spec.id)(&object)),
            };
            has_changed |= !matches!(update, WatchUpdate::Replace(_));
            if !events.clear_error().await || events.sender.send((spec.event)(update)).await.is_err() {
                return;
            }
        }
    }
}

/// Sends a watch's state events to the agent, and reports each watch error once when it occurs and once when it clears.
/// Its methods return `false` if the channel is closed.
struct EventSender {
    kind: Kind,
    reported_error: Option<String>,
    /// The time at which the watch is considered recovered if no further error occurs.
    recovered_at: Option<Instant>,
    sender: mpsc::Sender<StateEvent>,
}

impl EventSender {
    async fn report_error(&mut self, error: &kube::runtime::watcher::Error) -> bool {
        let Some(text) = errors::describe_watch_error(self.kind, error) else {
            tracing::debug!(kind = %self.kind, "{error}");
            return true;
        };
        self.recovered_at = Some(Instant::now() + RECOVERED_AFTER);
        if self.reported_error.as_ref() == Some(&text) {
            return true;
        }
        tracing::warn!(kind = %self.kind, "{text}");
        self.reported_error = Some(text.clone());
        self.sender.send(StateEvent::WatchError(self.kind, Some(text))).await.is_ok()
    }

    async fn clear_error(&mut self) -> bool {
        self.recovered_at = None;
        if self.reported_error.take().is_none() {
            return true;
        }
        tracing::info!(kind = %self.kind, "watch recovered");
        self.sender.send(StateEvent::WatchError(self.kind, None)).await.is_ok()
    }

    async fn recovered(&self) {
        match self.recovered_at {
            Some(at) => sleep_until(at).await,
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::CONNECT_TIMEOUT;

    #[test]
    fn error_outlasts_next_attempt_by_at_most_one_second() {
        let next_error = RetryDelays::default().take(20).max().unwrap() + CONNECT_TIMEOUT;
        assert!(next_error < RECOVERED_AFTER && RECOVERED_AFTER <= next_error + Duration::from_secs(1));
    }
}
