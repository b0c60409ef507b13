use std::time::Duration;

use anyhow::ensure;

use super::kubernetes::Kubernetes;
use crate::support::{
    lab::traffic::{Held, Prober},
    wait::wait_for,
};

/// Request timeout. It is shorter than the initial SYN retransmission timeout, so a single lost packet fails the
/// request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_millis(900);
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
/// Failed requests count as a single outage if the time between them is shorter than this duration.
const OUTAGE_GAP: Duration = Duration::from_secs(2);

/// Continuous client traffic that runs while a test disrupts the cluster.
pub(super) struct Load {
    requests: Prober,
    held: Held,
}

impl Load {
    /// Opens `count` long-lived connections, and sends a request on a new connection every 20 ms.
    pub(super) fn start(kubernetes: &Kubernetes, count: usize) -> anyhow::Result<Self> {
        let (client, to) = (kubernetes.cluster.lab.client(), kubernetes.http()?);
        let held = Held::open(client, to, count, Duration::from_millis(200))?;
        let load = Self { requests: Prober::start(client, to, REQUEST_INTERVAL, REQUEST_TIMEOUT), held };
        load.wait_more(50)?;
        Ok(load)
    }

    /// Waits until `count` more requests have completed or timed out.
    pub(super) fn wait_more(&self, count: usize) -> anyhow::Result<()> {
        let begun = self.requests.made();
        wait_for("more requests complete", Duration::from_secs(30), || Ok(self.requests.made() >= begun + count))
    }

    /// Stops the traffic and returns a summary. Fails if a request was lost or a connection broke, except for
    /// connections to the pods in `gone`.
    pub(super) fn finish(self, gone: &[&str]) -> anyhow::Result<String> {
        self.held.give_up(&gone.iter().map(|pod| (*pod).to_owned()).collect::<Vec<_>>());
        let (requests, held) = (self.requests.finish()?, self.held.finish()?);
        let (lost, when) = (requests.lost(), requests.lost_when());
        ensure!(lost.is_empty(), "requests were lost: {}; sent at {when}", requests.summary());
        let broken = held.broken_but_for(gone);
        ensure!(broken.is_empty(), "long-lived connections broke: {broken:?}");
        let whole: usize = held.whole.values().sum();
        Ok(format!("{}, {whole} connections kept, {} to removed pods", requests.summary().trim(), held.broken.len()))
    }

    /// Stops the traffic and returns the longest outage. Fails if a connection broke, except for connections to the
    /// pods in `gone`.
    pub(super) fn finish_after_outage(self, gone: &[String]) -> anyhow::Result<Duration> {
        self.held.give_up(gone);
        let (requests, held) = (self.requests.finish()?, self.held.finish()?);
        eprintln!("{}", requests.summary());
        let broken = held.broken_but_for(&gone.iter().map(String::as_str).collect::<Vec<_>>());
        ensure!(broken.is_empty(), "long-lived connections broke: {broken:?}");
        Ok(requests.longest_disruption(OUTAGE_GAP))
    }
}
