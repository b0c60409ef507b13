//! Measures a VIP's availability from the clients' side during a fault.

use std::time::Duration;

use anyhow::ensure;

use crate::support::{
    lab::{
        sampler::{Answers, ArpSampler},
        traffic::{Prober, ProberReport},
    },
    shared_cluster::Served,
};

const SEND_INTERVAL: Duration = Duration::from_millis(20);
/// Request timeout. It is shorter than the first SYN retransmission, so that a lost packet fails the request.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(900);

/// Background client traffic. One client keeps opening connections, while a second client periodically sends ARP
/// requests for the VIP. Requires a lab with two clients.
pub(crate) struct BackgroundLoad {
    requests: Prober,
    arp: ArpSampler,
}

/// The results of the background load.
pub(crate) struct LoadReport {
    pub(crate) requests: ProberReport,
    pub(crate) arp: Answers,
}

impl BackgroundLoad {
    pub(crate) fn start(served: &Served) -> anyhow::Result<Self> {
        let lab = &served.cluster.lab;
        let arp = ArpSampler::start(&lab.clients[1], served.vip, SEND_INTERVAL / 2)?;
        let all = Self { requests: Prober::start(lab.client(), served.http(), SEND_INTERVAL, REQUEST_TIMEOUT), arp };
        all.wait_more(50)?;
        Ok(all)
    }

    /// Waits until `count` more requests have succeeded or failed.
    pub(crate) fn wait_more(&self, count: usize) -> anyhow::Result<()> {
        self.requests.wait_more(count)
    }

    pub(crate) fn finish(self) -> anyhow::Result<LoadReport> {
        self.wait_more(50)?;
        Ok(LoadReport { requests: self.requests.finish()?, arp: self.arp.finish()? })
    }
}

impl LoadReport {
    /// Summarizes how long new connections failed and which nodes answered ARP.
    pub(crate) fn summary(&self) -> String {
        let disruption = self.requests.longest_disruption(Duration::from_secs(1)).as_secs_f64();
        format!("new connections failed for {disruption:.2} s; {}", self.arp.summary())
    }

    /// Checks that no request was lost and that the VIP did not fail over.
    pub(crate) fn ensure_nothing(&self) -> anyhow::Result<()> {
        ensure!(self.requests.lost().is_empty(), "requests were lost: {}", self.requests.summary());
        ensure!(self.arp.in_turn().len() == 1, "the VIP moved: {}", self.arp.summary());
        Ok(())
    }
}
