//! Collects the per-VIP traffic counters from all nodes on demand.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::LazyLock,
    time::{Duration, Instant},
};

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{
    NoResponse, Observer, Query,
    metrics::VipReading,
    other_agents::{self, AgentRequest},
};

/// Timeout for responses from other agents.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of VIPs in a response, so that it fits into one peer message. The busiest VIPs are kept.
pub(super) const MAX_VIPS: usize = 1_000;

/// The reference instant from which [`NodeTraffic::at_millis`] is measured.
static BEGINNING: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Packet and byte counters of a VIP on one node, since its datapath was loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VipCounts {
    pub forwarded: [u64; 2],
    pub delivered: [u64; 2],
    pub replied: [u64; 2],
    /// Number of dropped packets.
    pub dropped: u64,
}

/// A snapshot of one node's traffic counters.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeTraffic {
    /// When the counters were read, in milliseconds since an arbitrary starting point. Values from different agents are
    /// not comparable.
    pub at_millis: u64,
    /// Counters per VIP. VIPs without traffic are omitted.
    pub vips: BTreeMap<IpAddr, VipCounts>,
}

fn keep_busiest(vips: &mut BTreeMap<IpAddr, VipCounts>, max: usize) {
    let bytes = |counts: &VipCounts| counts.forwarded[1] + counts.delivered[1] + counts.replied[1];
    if vips.len() > max {
        let mut sorted: Vec<(u64, IpAddr)> = vips.iter().map(|(vip, counts)| (bytes(counts), *vip)).collect();
        sorted.sort_unstable();
        sorted.iter().take(vips.len() - max).for_each(|(_, vip)| _ = vips.remove(vip));
    }
}

impl Observer {
    async fn own_traffic(&self) -> Result<NodeTraffic, NoResponse> {
        let readings = self.query(Query::Readings).await?;
        let counts = |vip: VipReading| {
            let [forwarded, delivered, replied] = vip.traffic.map(|(_, packets, bytes)| [packets, bytes]);
            (vip.address, VipCounts { forwarded, delivered, replied, dropped: vip.dropped })
        };
        let vips = readings.vips.into_iter().map(counts).filter(|(_, counts)| *counts != VipCounts::default());
        let at_millis = u64::try_from(BEGINNING.elapsed().as_millis()).unwrap_or(u64::MAX);
        Ok(NodeTraffic { at_millis, vips: vips.collect() })
    }

    /// Returns this node's traffic counters for a request from another agent, limited to the busiest VIPs.
    pub(super) async fn traffic_for_peer(&self) -> Result<NodeTraffic, String> {
        let mut own = self.own_traffic().await.map_err(|error| error.to_string())?;
        keep_busiest(&mut own.vips, MAX_VIPS);
        Ok(own)
    }

    /// The counters of this node and of `others`. Nodes that do not respond within 500 ms are omitted.
    pub(super) async fn traffic(
        &self,
        node: &str,
        others: BTreeSet<String>,
    ) -> Result<BTreeMap<String, NodeTraffic>, NoResponse> {
        let agents = self.query(Query::OtherAgents).await?;
        let answers = others.into_iter().map(|other| async {
            let answer = timeout(REQUEST_TIMEOUT, other_agents::send(&agents, &other, &AgentRequest::Traffic)).await;
            Some((other, answer.ok()?.ok()?))
        });
        let mut all: BTreeMap<String, NodeTraffic> = join_all(answers).await.into_iter().flatten().collect();
        all.insert(node.to_owned(), self.own_traffic().await?);
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_traffic_report_fits_in_peer_message() {
        let counts = |n: u64| VipCounts {
            forwarded: [u64::MAX / 4, n],
            delivered: [u64::MAX / 4; 2],
            replied: [u64::MAX / 4; 2],
            dropped: u64::MAX,
        };
        let vips = (0..5_000_u64).map(|n| (IpAddr::from([0xFD00, 0, 0, 0, 0, 0, 0, n as u16]), counts(n)));
        let mut traffic = NodeTraffic { at_millis: u64::MAX, vips: vips.collect() };
        keep_busiest(&mut traffic.vips, MAX_VIPS);
        assert_eq!(traffic.vips.len(), MAX_VIPS);
        assert_eq!(traffic.vips.values().map(|counts| counts.forwarded[1]).min(), Some(4_000));
        let len = postcard::to_allocvec(&Ok::<_, String>(traffic)).unwrap().len();
        assert!(len < 100 * 1_200, "{len} bytes");
    }
}
