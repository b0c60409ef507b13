//! Lets the next candidate take over a VIP when the expected node does not.
//!
//! Nodes can disagree about the cluster state, briefly or during a partition, and each may then expect another to take
//! over. Each candidate therefore gets a time slot (a turn). The first slot lasts one second, and each subsequent slot
//! is twice as long. After the last candidate, the order wraps around.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use super::{Reason, VipDecision, failover_delay::FailoverDelays};
use crate::state::{ClusterState, Moment, timers::FIRST_TURN};

/// The VIPs that are waiting for a failover, each with the time at which the wait began.
#[derive(Debug, Clone, Default)]
pub(super) struct FailoverBackoff(BTreeMap<IpAddr, Moment>);

impl FailoverBackoff {
    /// Returns the number of candidates that had their turn to take over `vip`, but did not do so in time.
    pub(super) fn turns_passed(&self, vip: IpAddr, now: Moment) -> usize {
        self.0.get(&vip).map_or(0, |since| turns_within(now.since(*since)) as usize)
    }

    pub(super) fn update(
        &mut self,
        vips: &BTreeMap<IpAddr, VipDecision>,
        delays: &FailoverDelays,
        state: &ClusterState,
        now: Moment,
    ) {
        // No node takes over a VIP with an address conflict. The first candidate withholds it and keeps probing.
        let has_conflict =
            |vip: &IpAddr| state.objects.vip_leases.get(vip).is_some_and(|lease| lease.conflict.is_some());
        let vips = vips.iter().filter(|(vip, decision)| needs_failover(decision) && !has_conflict(vip));
        let vips = vips.filter(|(vip, _)| !delays.is_running(**vip, now));
        self.0 = vips.map(|(vip, _)| (*vip, self.0.get(vip).copied().unwrap_or(now))).collect();
    }

    /// Returns the next time at which a candidate's turn to take over a VIP ends, and the next candidate's turn begins.
    /// Returns `None` if no VIP is waiting for a failover.
    pub(super) fn next_end(&self, now: Moment) -> Option<Moment> {
        let end = |since: &Moment| *since + FIRST_TURN * ((2 << turns_within(now.since(*since))) - 1);
        self.0.values().map(end).min()
    }
}

/// Returns the number of candidates whose turn to take over a VIP has ended after the time `waited`. The turns end
/// after 1, 3, 7, 15, … seconds.
fn turns_within(waited: Duration) -> u32 {
    (waited.as_secs() / FIRST_TURN.as_secs() + 1).ilog2().min(30)
}

fn needs_failover(decision: &VipDecision) -> bool {
    matches!(
        decision.reason,
        Reason::Vacant | Reason::LeaderDead | Reason::LeaderIneligible | Reason::LeaderPartitioned
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vip_failover_delay_doubles_for_each_successive_candidate() {
        let vip = IpAddr::from([192, 0, 2, 1]);
        let at = |seconds| Moment(Duration::from_secs(seconds));
        let backoff = FailoverBackoff([(vip, at(10))].into());
        let seen =
            |seconds| (backoff.turns_passed(vip, at(seconds)), backoff.next_end(at(seconds)).unwrap().0.as_secs());
        assert_eq!(
            [10, 11, 12, 13, 16, 17, 25].map(seen),
            [(0, 11), (1, 13), (1, 13), (2, 17), (2, 17), (3, 25), (4, 41)]
        );
    }
}
