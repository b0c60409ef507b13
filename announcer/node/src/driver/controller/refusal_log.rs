//! Answers "why did this node not take over that VIP?" in the debug log.

use std::{collections::BTreeMap, net::IpAddr};

use announcer_core::election::{AllocatorClaim, Election, Refusal};
use tracing::{Level, debug, enabled};

/// The last logged refusals.
#[derive(Debug, Default)]
pub(super) struct RefusalLog {
    vips: BTreeMap<IpAddr, Refusal>,
    allocator: AllocatorClaim,
}

impl RefusalLog {
    /// Logs each refusal that differs from the one in the previous election.
    pub(super) fn update(&mut self, election: &Election) {
        if !enabled!(Level::DEBUG) {
            return;
        }
        for (vip, refusal) in self.changes(election) {
            debug!(%vip, ?refusal, "not taking over VIP");
        }
        if let AllocatorClaim::Refused(refusal) = election.take_allocator
            && election.take_allocator != self.allocator
        {
            debug!(?refusal, "not taking over IP allocation");
        }
        self.allocator = election.take_allocator;
    }

    /// Stores the refusals of `election`, and returns those that are new.
    fn changes(&mut self, election: &Election) -> BTreeMap<IpAddr, Refusal> {
        let before = std::mem::take(&mut self.vips);
        self.vips =
            election.vips.iter().filter_map(|(vip, decision)| Some((*vip, decision.take_over.err()?))).collect();
        let mut changes = self.vips.clone();
        changes.retain(|vip, refusal| before.get(vip) != Some(&*refusal));
        changes
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use announcer_core::election::{Reason, VipDecision};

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
            let decision = VipDecision {
                leader: None,
                term: 1,
                leader_links: BTreeSet::new(),
                take_over,
                record: false,
                release: false,
                reason: Reason::LeaderDead,
            };
            let election = Election { vips: [(vip, decision)].into(), ..Election::default() };
            assert_eq!(log.changes(&election).get(&vip).copied(), logged);
        }
    }
}
