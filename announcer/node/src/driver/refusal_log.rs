//! Answers "why did this node not take over that VIP?" in the debug log.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use announcer_core::election::{AllocatorClaim, Election, Refusal};
use tracing::{Level, debug, enabled};

/// The last logged refusals.
#[derive(Debug, Default)]
pub(super) struct RefusalLog {
    vips: BTreeMap<IpAddr, Refusal>,
    allocator: AllocatorClaim,
}

impl RefusalLog {
    /// Logs the refusals of `vips` that differ from their previous ones.
    pub(super) fn update(&mut self, election: &Election, vips: &BTreeSet<IpAddr>) {
        if !enabled!(Level::DEBUG) {
            return;
        }
        for (vip, refusal) in self.changes(election, vips) {
            debug!(%vip, ?refusal, "not taking over VIP");
        }
        if let AllocatorClaim::Refused(refusal) = election.take_allocator
            && election.take_allocator != self.allocator
        {
            debug!(?refusal, "not taking over IP allocation");
        }
        self.allocator = election.take_allocator;
    }

    /// Stores the refusals of `vips`, and returns those that are new.
    fn changes(&mut self, election: &Election, vips: &BTreeSet<IpAddr>) -> BTreeMap<IpAddr, Refusal> {
        let mut changes = BTreeMap::new();
        for vip in vips {
            let before = self.vips.remove(vip);
            let Some(refusal) = election.vips.get(vip).and_then(|decision| decision.take_over.err()) else { continue };
            self.vips.insert(*vip, refusal);
            if before != Some(refusal) {
                changes.insert(*vip, refusal);
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use announcer_core::election::VipDecision;

    use super::*;

    #[test]
    fn refusal_is_logged_only_when_it_changes() {
        let mut log = RefusalLog::default();
        for (take_over, logged) in [
            (Err(Refusal::NotItsTurn), Some(Refusal::NotItsTurn)),
            (Err(Refusal::NotItsTurn), None),
            (Err(Refusal::RateLimited), Some(Refusal::RateLimited)),
            (Ok(()), None),
            (Err(Refusal::RateLimited), Some(Refusal::RateLimited)),
        ] {
            let vip = IpAddr::from([192, 0, 2, 1]);
            let decision = VipDecision { take_over, ..VipDecision::default() };
            let election = Election { vips: [(vip, decision)].into(), ..Election::default() };
            assert_eq!(log.changes(&election, &[vip].into()).get(&vip).copied(), logged);
        }
    }
}
