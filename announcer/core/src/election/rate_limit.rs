//! Limits how often this node takes over a VIP or the allocator, so that no disagreement can make them flap quickly.
//!
//! The limit is a token bucket. It does not apply if the leader has stopped answering probes since its claim, because
//! that is a new failure. The failure detector's flap damping limits the rate of those.

use std::{collections::BTreeMap, net::IpAddr};

use crate::state::{ClusterState, Moment, timers::FAILOVER_TOKEN_INTERVAL};

/// Number of times that this node may take over a role without waiting.
const BURST: u32 = 4;

/// A role that one node has at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Leader(IpAddr),
    Allocator,
}

impl Role {
    /// Returns the node that has the role, and its term.
    fn holder(self, state: &ClusterState) -> (Option<&str>, u64) {
        match self {
            Self::Leader(vip) => state.leader(vip),
            Self::Allocator => {
                state.objects.allocator_lease.as_ref().map_or((None, 0), |lease| (lease.holder.as_deref(), lease.term))
            }
        }
    }
}

/// The bucket of each role that this node has recently taken over.
#[derive(Debug, Clone, Default)]
pub(super) struct RateLimit(BTreeMap<Role, Bucket>);

#[derive(Debug, Clone, Copy, Default)]
struct Bucket {
    /// When the bucket has all of its tokens again.
    full_at: Moment,
    /// The term of this node's latest claim.
    claimed_term: u64,
    /// The role's current term, and when this node first saw it.
    term: (u64, Moment),
}

impl Bucket {
    fn next_token_at(&self) -> Moment {
        self.full_at - FAILOVER_TOKEN_INTERVAL * (BURST - 1)
    }
}

impl RateLimit {
    /// Records the current terms. Call this at the start of each election.
    pub(super) fn observe(&mut self, state: &ClusterState, now: Moment) {
        self.0.retain(|_, bucket| now < bucket.full_at);
        for (role, bucket) in &mut self.0 {
            let (_, term) = role.holder(state);
            if bucket.term.0 != term {
                bucket.term = (term, now);
            }
        }
    }

    /// Returns whether this node may take over `role` now. If so, the caller must do so.
    pub(super) fn try_claim(&mut self, state: &ClusterState, role: Role, now: Moment) -> bool {
        let (leader, term) = role.holder(state);
        let bucket = self.0.entry(role).or_default();
        let suspected_since = leader.and_then(|leader| state.membership.suspected_since(leader));
        let is_new_failure = suspected_since.is_some_and(|since| bucket.term.1 < since && since <= now);
        // A claim is planned repeatedly until its Lease is written or duplicate address detection has ended.
        if bucket.claimed_term > term {
            return true;
        }
        if is_new_failure {
            // The bucket must remain, to show when the next leader's claim arrives.
            bucket.full_at = bucket.full_at.max(now + FAILOVER_TOKEN_INTERVAL);
        } else if now < bucket.next_token_at() {
            return false;
        } else {
            bucket.full_at = bucket.full_at.max(now) + FAILOVER_TOKEN_INTERVAL;
        }
        bucket.claimed_term = term.saturating_add(1);
        true
    }

    /// Returns the next time at which an empty bucket gets a token.
    pub(super) fn next_end(&self, now: Moment) -> Option<Moment> {
        self.0.values().map(Bucket::next_token_at).filter(|at| now < *at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        election::fixtures::{at, node, state, vip},
        state::{DatapathHealth, Liveness, StateEvent},
    };

    /// Lets a peer take the VIP back immediately after each of this node's claims. Returns the seconds at which this
    /// node claims it. `verdicts` are this node's verdicts on the peer at the time of its claim, and a second later.
    fn claim_times(verdicts: [Liveness; 2]) -> Vec<u64> {
        let (mut state, mut limit, mut times) = (state(2, &[Some(1)], at(100)), RateLimit::default(), Vec::new());
        for second in 100..125 {
            for (liveness, now) in verdicts.into_iter().zip([at(second), at(second + 1)]) {
                state.apply(
                    StateEvent::Datapaths([(node(1), DatapathHealth { liveness, ..Default::default() })].into()),
                    now,
                );
                limit.observe(&state, now);
            }
            let now = at(second + 1);
            if limit.try_claim(&state, Role::Leader(vip(0)), now) {
                assert!(
                    limit.try_claim(&state, Role::Leader(vip(0)), now),
                    "planning the same claim again needs no token"
                );
                state.observe_claim(vip(0), &node(1), state.leader(vip(0)).1 + 2, now);
                times.push(second - 100);
            } else {
                assert_eq!(limit.next_end(now), Some(at(second / 10 * 10 + 11)));
            }
        }
        times
    }

    #[test]
    fn disagreement_moves_vip_once_per_interval_after_burst() {
        assert_eq!(claim_times([Liveness::Alive; 2]), [0, 1, 2, 3, 10, 20]);
        assert_eq!(claim_times([Liveness::Dead; 2]), [0, 1, 2, 3, 10, 20]);
    }

    #[test]
    fn failure_after_claim_is_never_delayed() {
        assert_eq!(claim_times([Liveness::Alive, Liveness::Dead]).len(), 25);
    }
}
