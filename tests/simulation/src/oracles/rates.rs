//! Bounds the rates of leader changes, API writes, gratuitous ARPs and BGP UPDATEs, under every schedule.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use announcer_schedule::{NodeId, WARM_UP, node_name};

use super::Oracle;
use crate::world::World;

/// Interval after which the counts start again.
const WINDOW: Duration = Duration::from_secs(60);
/// Each node may take over one VIP this many times, and once more in each [`FAILOVER_INTERVAL`]. Each fault allows one
/// further leader change.
const FAILOVER_BURST: usize = 5;
const FAILOVER_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of API writes for each permitted leader change: the Lease and the Service's status.
const MAX_WRITES_PER_FAILOVER: usize = 2;
/// Maximum number of gratuitous ARPs for each permitted leader change, which is one burst.
const MAX_ANNOUNCEMENTS_PER_FAILOVER: usize = 6;
/// Maximum number of times that a node may change its routes for each permitted leader change.
const MAX_UPDATES_PER_FAILOVER: usize = 3;

/// The counts of the current window.
#[derive(Debug, Default)]
pub(crate) struct Rates {
    started_at: Duration,
    /// Number of faults that have begun or ended, and of edits by a scenario.
    faults: usize,
    announcements: BTreeMap<IpAddr, usize>,
    /// Number of times that each node has changed its BGP routes.
    updates: BTreeMap<NodeId, usize>,
    /// The last time at which any node changed its BGP routes in this window.
    pub(super) updated_at: Duration,
    /// Each VIP's highest election term at the start of the window.
    terms: BTreeMap<IpAddr, u64>,
    /// Number of API writes before the window.
    writes: usize,
}

impl Rates {
    pub(crate) fn count_fault(&mut self) {
        self.faults += 1;
    }

    pub(crate) fn count_update(&mut self, node: NodeId, now: Duration) {
        *self.updates.entry(node).or_default() += 1;
        self.updated_at = now;
    }

    pub(crate) fn count_announcement(&mut self, vip: IpAddr) {
        *self.announcements.entry(vip).or_default() += 1;
    }
}

impl World {
    /// Checks the counts of the current window, and starts the next one when it is due.
    pub(super) fn check_rates(&mut self) {
        if self.now > WARM_UP
            && let Some(details) = self.exceeded_rate()
        {
            self.violate(Oracle::RateExceeded, format!("{details} since {:?}", self.observations.rates.started_at));
        }
        if self.now == WARM_UP || self.now - self.observations.rates.started_at >= WINDOW {
            let vips = (0..self.kubernetes.services.len()).filter_map(|service| self.vip_of(service));
            let terms = vips.filter_map(|vip| Some((vip, self.highest_term(vip)?))).collect();
            self.observations.rates =
                Rates { started_at: self.now, terms, writes: self.api.writes, ..Rates::default() };
        }
    }

    fn exceeded_rate(&self) -> Option<String> {
        let rates = &self.observations.rates;
        let intervals = (self.now - rates.started_at).as_secs() / FAILOVER_INTERVAL.as_secs();
        let max_failovers = (FAILOVER_BURST + intervals as usize) * self.nodes.len() + rates.faults;
        for (vip, first) in &rates.terms {
            let changes = self.highest_term(*vip).unwrap_or(0).saturating_sub(*first);
            if changes > max_failovers as u64 {
                return Some(format!("{changes} leader changes of {vip}"));
            }
        }
        for (vip, count) in &rates.announcements {
            if *count > max_failovers * MAX_ANNOUNCEMENTS_PER_FAILOVER {
                return Some(format!("{count} gratuitous ARPs for {vip}"));
            }
        }
        for (node, count) in &rates.updates {
            if *count > max_failovers * MAX_UPDATES_PER_FAILOVER {
                return Some(format!("{count} route changes from {}", node_name(*node)));
            }
        }
        let writes = self.api.writes - rates.writes;
        // The allocator's Lease and the pool's status count as one more Service.
        let max_writes = max_failovers * MAX_WRITES_PER_FAILOVER * (self.api.services.len() + 1);
        (writes > max_writes).then(|| format!("{writes} API writes"))
    }

    fn highest_term(&self, vip: IpAddr) -> Option<u64> {
        let agents = self.nodes.iter().filter_map(|node| node.agent.as_ref());
        agents.map(|agent| agent.driver.state().leader(vip).term).max()
    }
}
