//! The reasons to wait before a VIP moves. A move is cheap, but not free, and the nodes decide without a vote.
//!
//! | Situation | Rule | Type |
//! | --- | --- | --- |
//! | The leader of a passthrough VIP has a fault that may end by itself. | No node takes over for 3 s. | [`FailoverDelay`] |
//! | The expected successor does not take over. | The next candidate gets a turn after 1, 3, 7, … s. | [`FailoverBackoff`] |
//! | A healthy leader has none of the VIP's pods. | The VIP moves once the pods have stayed in place for 30 s. | [`RelocationDelay`] |
//! | Two nodes keep taking a VIP from each other. | Each does so four times, and then once every 10 s. | [`RateLimit`] |
//!
//! The durations are in [`timers`](crate::state::timers).

use std::{collections::BTreeSet, time::Duration};

use super::Refusal;
use crate::state::{
    Moment, NodeName,
    timers::{FAILOVER_TOKEN_INTERVAL, FIRST_TURN, PARTITION_DELAY, PASSTHROUGH_FAILOVER_DELAY, RELOCATION_DELAY},
};

/// The timers of one VIP, which carry over from one election to the next.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct VipTimers {
    pub(super) backoff: FailoverBackoff,
    pub(super) delay: FailoverDelay,
    pub(super) rate_limit: RateLimit,
    pub(super) relocation: RelocationDelay,
}

impl VipTimers {
    /// Stops all timers but the rate limit, which also applies to a VIP that is deleted and created again.
    pub(crate) fn cancel_delays(&mut self) {
        *self = Self { rate_limit: self.rate_limit.clone(), ..Self::default() };
    }

    /// Returns the first time after `now` at which a timer can change the VIP's election.
    pub(crate) fn next_end(&self, now: Moment) -> Option<Moment> {
        let ends = [self.backoff.turn_end(now), self.delay.end(), self.relocation.end(), self.rate_limit.next_end(now)];
        ends.into_iter().flatten().filter(|end| now < *end).min()
    }
}

/// A fault of a leader that may end by itself.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    /// The leader has not answered probes since the given time.
    Silent(Moment),
    /// The leader reaches none of the VIP's endpoints. Nodes report this only after [`PARTITION_DELAY`].
    Partitioned,
    /// The leader reports that its interface is down or isolated.
    NoCarrier,
}

impl Fault {
    /// Returns when the delay ends, if this node first sees the fault at `now`.
    fn delay_end(self, now: Moment) -> Moment {
        match self {
            Self::Silent(since) => since + PASSTHROUGH_FAILOVER_DELAY,
            Self::Partitioned => now + PASSTHROUGH_FAILOVER_DELAY.saturating_sub(PARTITION_DELAY),
            Self::NoCarrier => now + PASSTHROUGH_FAILOVER_DELAY,
        }
    }
}

/// Delays the failover of a VIP in passthrough mode, which resets all of the VIP's connections. Waiting lets them
/// survive a short outage, because TCP retransmits.
///
/// The timer runs for as long as the leader has any [`Fault`], even if the kind of fault changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct FailoverDelay(Option<Delay>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Delay {
    /// The term of the leader that has the fault.
    term: u64,
    end: Moment,
}

impl FailoverDelay {
    /// Records the current fault of the leader in `term`. `None` resets the timer.
    pub(super) fn observe(&mut self, term: u64, fault: Option<Fault>, now: Moment) {
        let running = self.0.filter(|delay| delay.term == term);
        self.0 = fault.map(|fault| running.unwrap_or(Delay { term, end: fault.delay_end(now) }));
    }

    /// Makes a running timer count from `start` at the earliest.
    pub(super) fn postpone(&mut self, start: Moment) {
        if let Some(delay) = &mut self.0 {
            delay.end = delay.end.max(start + PASSTHROUGH_FAILOVER_DELAY);
        }
    }

    /// Returns the time before which no node may take over, or `None` if the leader has no fault.
    pub(super) fn end(&self) -> Option<Moment> {
        self.0.map(|delay| delay.end)
    }
}

/// Lets the next candidate take over a VIP when the expected node does not.
///
/// Nodes can disagree about the cluster state, briefly or during a partition, and each may then expect another to take
/// over. Each candidate therefore gets a time slot (a turn). The first slot lasts one second, and each subsequent slot
/// is twice as long. After the last candidate, the order wraps around.
///
/// The value is the time since which the VIP has been waiting for a failover.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct FailoverBackoff(Option<Moment>);

impl FailoverBackoff {
    /// Records whether the VIP is waiting for a failover. Returns the number of candidates that had their turn to take
    /// over, but did not do so in time.
    pub(super) fn observe(&mut self, is_waiting: bool, now: Moment) -> usize {
        self.0 = is_waiting.then(|| self.0.unwrap_or(now));
        self.0.map_or(0, |since| turns_within(now.since(since)) as usize)
    }

    /// Returns when the current candidate's turn ends, and the next candidate's turn begins.
    fn turn_end(&self, now: Moment) -> Option<Moment> {
        self.0.map(|since| since + FIRST_TURN * ((2 << turns_within(now.since(since))) - 1))
    }
}

/// Returns the number of candidates whose turn to take over a VIP has ended after the time `waited`. The turns end
/// after 1, 3, 7, 15, … seconds.
fn turns_within(waited: Duration) -> u32 {
    (waited.as_secs() / FIRST_TURN.as_secs() + 1).ilog2().min(30)
}

/// Delays moving a VIP from a healthy leader to a node that hosts one of its pods. Without the delay, the VIP would
/// move at each step of a rollout, and move back as soon as a suspected node recovers.
///
/// A VIP has a timer while there is [such a node](super::vip_inputs::VipInputs::pod_nodes), and for
/// [`RELOCATION_DELAY`] afterwards.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RelocationDelay(Option<Timer>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Timer {
    pod_nodes: Vec<NodeName>,
    /// The election term of the leader that is to be replaced, if any.
    term: Option<u64>,
    ends: Moment,
}

/// Whether the placement of a VIP's pods keeps the VIP on its current leader or moves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Affinity {
    /// Pod placement does not favor any candidate node, so a failback may follow the rendezvous hash.
    None,
    /// The VIP stays on its current leader, unless it fails back to a node with a higher preference.
    Stay,
    /// The VIP moves to a node that hosts one of its pods.
    Move,
}

impl RelocationDelay {
    /// Records the nodes that host a VIP's pods, and returns whether the VIP should move to one of them.
    ///
    /// `term` is the election term of a leader that should be replaced by one of those nodes, or `None` if the leader
    /// should stay. A change of `pod_nodes` or `term` restarts the timer.
    pub(super) fn observe(&mut self, pod_nodes: &BTreeSet<&str>, term: Option<u64>, now: Moment) -> Affinity {
        let is_unchanged = self.0.as_ref().map_or(pod_nodes.is_empty(), |timer| {
            timer.term == term && timer.pod_nodes.iter().map(|node| &**node).eq(pod_nodes.iter().copied())
        });
        if !is_unchanged {
            let pod_nodes = pod_nodes.iter().copied().map(NodeName::from).collect();
            self.0 = Some(Timer { pod_nodes, term, ends: now + RELOCATION_DELAY });
        }
        if self.0.as_ref().is_some_and(|timer| now < timer.ends) {
            Affinity::Stay
        } else if pod_nodes.is_empty() {
            self.0 = None;
            Affinity::None
        } else if term.is_some() {
            Affinity::Move
        } else {
            Affinity::Stay
        }
    }

    /// Returns when the VIP's [`Affinity`] changes, which may be in the past.
    fn end(&self) -> Option<Moment> {
        self.0.as_ref().filter(|timer| timer.term.is_some() || timer.pod_nodes.is_empty()).map(|timer| timer.ends)
    }
}

/// Number of times that this node may take over without waiting.
const BURST: u32 = 4;

/// Limits how often this node takes over a VIP or the allocator, so that no disagreement can make them flap quickly.
///
/// The limit is a token bucket. It does not apply if the leader has stopped answering probes since its claim, because
/// that is a new failure. The failure detector's flap damping limits the rate of those.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RateLimit(Option<Bucket>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Bucket {
    /// When the bucket has all of its tokens again.
    full_at: Moment,
    /// The term of this node's latest claim.
    claimed_term: u64,
    /// The current term.
    term: u64,
    /// When this node first saw `term`.
    term_seen_at: Moment,
}

impl Bucket {
    fn next_token_at(&self) -> Moment {
        self.full_at - FAILOVER_TOKEN_INTERVAL * (BURST - 1)
    }
}

impl RateLimit {
    /// Records the current term, at the start of an election.
    pub(super) fn observe(&mut self, term: u64, now: Moment) {
        self.0 = self.0.filter(|bucket| now < bucket.full_at);
        if let Some(bucket) = self.0.as_mut().filter(|bucket| bucket.term != term) {
            (bucket.term, bucket.term_seen_at) = (term, now);
        }
    }

    /// Returns the limit after a claim in the term that follows `term`. `suspected_since` is when the leader failed, if
    /// it has.
    ///
    /// # Errors
    /// Fails if the claim needs a token, and there is none.
    pub(super) fn after_claim(&self, term: u64, suspected_since: Option<Moment>, now: Moment) -> Result<Self, Refusal> {
        let mut bucket = self.0.unwrap_or(Bucket { term, ..Bucket::default() });
        debug_assert!(bucket.term == term, "each election begins with `observe`");
        // A claim is planned repeatedly until its Lease is written or duplicate address detection has ended.
        if bucket.claimed_term > term {
            return Ok(self.clone());
        }
        if suspected_since.is_some_and(|since| bucket.term_seen_at < since) {
            // The bucket must remain, to show when the next leader's claim arrives.
            bucket.full_at = bucket.full_at.max(now + FAILOVER_TOKEN_INTERVAL);
        } else if now < bucket.next_token_at() {
            return Err(Refusal::RateLimited);
        } else {
            bucket.full_at = bucket.full_at.max(now) + FAILOVER_TOKEN_INTERVAL;
        }
        bucket.claimed_term = term.saturating_add(1);
        Ok(Self(Some(bucket)))
    }

    /// Returns the next time at which the bucket gets its first token or its last.
    pub(super) fn next_end(&self, now: Moment) -> Option<Moment> {
        let bucket = self.0?;
        [bucket.next_token_at(), bucket.full_at].into_iter().find(|at| now < *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        election::fixtures::{NodeCount, Vip, at, node, state, vip},
        state::{DatapathHealth, Liveness, StateEvent},
    };

    #[test]
    fn vip_failover_delay_doubles_for_each_successive_candidate() {
        let mut backoff = FailoverBackoff::default();
        let seen = |seconds| (backoff.observe(true, at(seconds)), backoff.turn_end(at(seconds)).unwrap().0.as_secs());
        assert_eq!(
            [10, 11, 12, 13, 16, 17, 25].map(seen),
            [(0, 11), (1, 13), (1, 13), (2, 17), (2, 17), (3, 25), (4, 41)]
        );
    }

    /// Lets a peer take the VIP back immediately after each of this node's claims. Returns the seconds at which this
    /// node claims it. `verdicts` are this node's verdicts on the peer at the time of its claim, and a second later.
    fn claim_times(verdicts: [Liveness; 2]) -> Vec<u64> {
        let (mut state, mut limit, mut times) =
            (state(NodeCount(2), &[Vip::with_leader(1)], at(100)), RateLimit::default(), Vec::new());
        for second in 100..125 {
            for (liveness, now) in verdicts.into_iter().zip([at(second), at(second + 1)]) {
                state.apply(
                    StateEvent::Datapaths([(node(1), DatapathHealth { liveness, ..Default::default() })].into()),
                    now,
                );
                limit.observe(state.leader(vip(0)).term, now);
            }
            let now = at(second + 1);
            let (term, suspected_since) = (state.leader(vip(0)).term, state.membership.suspected_since(&node(1)));
            if let Ok(after) = limit.after_claim(term, suspected_since, now) {
                limit = after;
                let again = limit.after_claim(term, suspected_since, now);
                assert_eq!(again.as_ref(), Ok(&limit), "planning the same claim again needs no token");
                state.observe_claim(vip(0), &node(1), state.leader(vip(0)).term + 2, now);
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
