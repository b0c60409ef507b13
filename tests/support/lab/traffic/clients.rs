//! The clients that measure a failover: long-lived connections, and a steady rate of new ones.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::ensure;

use super::{Held, Prober, ProberReport};
use crate::support::{lab::Namespace, wait::wait_for};

/// Interval between requests, each on a new connection.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
/// Request timeout. Shorter than the first SYN retransmission (1 s), which would hide a lost SYN.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(900);
/// Time without failed requests after which an outage is over.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// Maximum time to wait for an outage to end.
const MAX_OUTAGE: Duration = Duration::from_secs(40);
/// Interval between messages on each long-lived connection.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout of the long-lived connections. TCP's retransmission backoff can double the length of an outage.
const MESSAGE_TIMEOUT: Duration = MAX_OUTAGE.saturating_mul(3);

/// The running clients of one Service port.
#[derive(Debug)]
pub struct Clients {
    requests: Prober,
    held: Held,
}

/// What the [`Clients`] observed.
#[derive(Debug)]
pub struct Impact {
    pub requests: ProberReport,
    /// The errors of the long-lived connections that broke although their pod survived.
    pub broken: Vec<String>,
    /// Number of long-lived connections that broke because their pod stopped.
    pub lost_with_pod: usize,
}

impl Clients {
    /// Opens `connections` long-lived connections, starts the requests, and waits until the first ones have completed.
    pub fn start(from: &Namespace, to: SocketAddr, connections: usize) -> anyhow::Result<Self> {
        let held = Held::open_with_timeout(from, to, connections, MESSAGE_INTERVAL, MESSAGE_TIMEOUT)?;
        let requests = Prober::start(from, to, REQUEST_INTERVAL, REQUEST_TIMEOUT);
        requests.wait_more(25)?;
        Ok(Self { requests, held })
    }

    /// Waits until no request that started within a quiet period has failed.
    pub fn wait_recovered(&self) -> anyhow::Result<()> {
        let begun = Instant::now();
        wait_for("requests stop failing", MAX_OUTAGE, || {
            let quiet_since = self.requests.last_lost().map_or(begun, |lost| lost.max(begun));
            // The requests of the last REQUEST_TIMEOUT may still be pending.
            Ok(quiet_since.elapsed() > QUIET_PERIOD + REQUEST_TIMEOUT)
        })
    }

    /// Waits until all long-lived connections, except those that [were given up](Self::give_up), have exchanged more
    /// messages.
    pub fn wait_progress(&self) -> anyhow::Result<()> {
        self.held.wait_progress(MAX_OUTAGE / 2)
    }

    /// Stops waiting for responses from these pods, which the fault has stopped or made unreachable.
    pub fn give_up(&self, pods: &[String]) {
        self.held.give_up(pods);
    }

    /// Stops the clients. Connections to `stopped_pods` are expected to break.
    pub fn finish(self, stopped_pods: &[String]) -> anyhow::Result<Impact> {
        self.give_up(stopped_pods);
        let requests = self.requests.finish()?;
        let held = self.held.finish()?;
        ensure!(held.exchanged > 0, "no long-lived connection exchanged data");
        ensure!(!requests.pods().is_empty(), "no request was answered");
        let stopped_pods: Vec<&str> = stopped_pods.iter().map(String::as_str).collect();
        let broken: Vec<String> = held.broken_but_for(&stopped_pods).into_iter().map(str::to_owned).collect();
        broken.iter().take(5).for_each(|error| eprintln!("broken: {error}"));
        Ok(Impact { requests, lost_with_pod: held.broken.len() - broken.len(), broken })
    }
}

impl Impact {
    /// Returns the longest period in which some or all new connections failed.
    #[must_use]
    pub fn outage(&self) -> Duration {
        self.requests.longest_disruption(QUIET_PERIOD)
    }

    /// Checks that every connection to a surviving pod is intact.
    pub fn ensure_none_broken(&self) -> anyhow::Result<()> {
        ensure!(self.broken.is_empty(), "{} connections broke, such as {}", self.broken.len(), self.broken[0]);
        Ok(())
    }

    /// Checks that no request was lost either.
    pub fn ensure_nothing_lost(&self) -> anyhow::Result<()> {
        ensure!(self.requests.lost().is_empty(), "requests were lost: {}", self.requests.summary());
        self.ensure_none_broken()
    }
}
