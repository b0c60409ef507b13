//! The reasons to wait before a VIP moves. A move is cheap, but not free, and the nodes decide without a vote.
//!
//! | Situation | Rule | Type |
//! | --- | --- | --- |
//! | The leader of a passthrough VIP has a fault that may end by itself. | No node takes over for 3 s. | [`FailoverDelays`] |
//! | The expected successor does not take over. | The next candidate gets a turn after 1, 3, 7, … s. | [`FailoverBackoff`] |
//! | A healthy leader has none of the VIP's pods. | The VIP moves once the pods have stayed in place for 30 s. | [`RelocationDelays`] |
//! | Two nodes keep taking a VIP from each other. | Each does so four times, and then once every 10 s. | [`RateLimit`] |
//!
//! The durations are in [`timers`](crate::state::timers).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use super::{Reason, Refusal, VipDecision, reachability::ReachabilityTimers};
use crate::state::{
    ClusterState, Leadership, Moment, NodeState,
    timers::{FAILOVER_TOKEN_INTERVAL, FIRST_TURN, PARTITION_DELAY, PASSTHROUGH_FAILOVER_DELAY, RELOCATION_DELAY},
};

/// The timers that carry over from one election to the next.
#[derive(Debug, Clone, Default)]
pub struct ElectionTimers {
    pub(super) backoff: FailoverBackoff,
    pub(super) delays: FailoverDelays,
    pub(super) rate_limit: RateLimit,
    pub(super) relocations: RelocationDelays,
    pub(super) reachability: ReachabilityTimers,
}

impl ElectionTimers {
    /// Ends the delays of the VIPs that have no candidate, so that they restart if there is one again.
    pub(super) fn retain(&mut self, has_candidates: impl Fn(&IpAddr) -> bool) {
        self.relocations.0.retain(|vip, _| has_candidates(vip));
        self.delays.0.retain(|vip, _| has_candidates(vip));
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
    /// Returns the fault of `node` if it is Suspect because it does not answer probes. An expired heartbeat does not
    /// count, because it takes much longer than the delay.
    pub(super) fn silence_of(state: &ClusterState, node: &str, now: Moment) -> Option<Self> {
        if !state.membership.has_dead_verdict(node) || state.node_state(node, now) != Some(NodeState::Suspect) {
            return None;
        }
        state.membership.suspected_since(node).map(Self::Silent)
    }

    /// Returns when the delay ends, if this node first sees the fault at `now`.
    fn delay_end(self, now: Moment) -> Moment {
        match self {
            Self::Silent(since) => since + PASSTHROUGH_FAILOVER_DELAY,
            Self::Partitioned => now + PASSTHROUGH_FAILOVER_DELAY.saturating_sub(PARTITION_DELAY),
            Self::NoCarrier => now + PASSTHROUGH_FAILOVER_DELAY,
        }
    }
}

/// Returns the nodes that have been Suspect for less than the failover delay, each with the end of that delay.
pub(crate) fn brief_suspicions(state: &ClusterState, now: Moment) -> impl Iterator<Item = (&str, Moment)> {
    state.membership.datapaths().keys().filter_map(move |node| {
        let end = Fault::silence_of(state, node, now)?.delay_end(now);
        (now < end).then_some((node.as_str(), end))
    })
}

/// Delays the failover of a VIP in passthrough mode, which resets all of the VIP's connections. Waiting lets them
/// survive a short outage, because TCP retransmits.
///
/// One timer per VIP runs for as long as its leader has any [`Fault`], even if the kind of fault changes.
#[derive(Debug, Clone, Default)]
pub(super) struct FailoverDelays(BTreeMap<IpAddr, Delay>);

#[derive(Debug, Clone)]
struct Delay {
    /// The term of the leader that has the fault.
    term: u64,
    end: Moment,
}

impl FailoverDelays {
    /// Records the current fault of the node that leads `vip` in `term`. `None` resets the timer.
    pub(super) fn observe(&mut self, vip: IpAddr, term: u64, fault: Option<Fault>, now: Moment) {
        let Some(fault) = fault else {
            self.0.remove(&vip);
            return;
        };
        if self.0.get(&vip).is_none_or(|delay| delay.term != term) {
            self.0.insert(vip, Delay { term, end: fault.delay_end(now) });
        }
    }

    /// Makes a running timer count from `start` at the earliest.
    pub(super) fn postpone(&mut self, vip: IpAddr, start: Moment) {
        self.0.entry(vip).and_modify(|delay| delay.end = delay.end.max(start + PASSTHROUGH_FAILOVER_DELAY));
    }

    /// Whether no node may take over `vip` yet.
    pub(super) fn is_running(&self, vip: IpAddr, now: Moment) -> bool {
        self.0.get(&vip).is_some_and(|delay| now < delay.end)
    }

    /// Returns the next time at which a delay ends.
    pub(super) fn next_end(&self, now: Moment) -> Option<Moment> {
        self.0.values().map(|delay| delay.end).filter(|end| now < *end).min()
    }
}

/// Lets the next candidate take over a VIP when the expected node does not.
///
/// Nodes can disagree about the cluster state, briefly or during a partition, and each may then expect another to take
/// over. Each candidate therefore gets a time slot (a turn). The first slot lasts one second, and each subsequent slot
/// is twice as long. After the last candidate, the order wraps around.
///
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
        let before = std::mem::take(&mut self.0);
        for (vip, decision) in vips {
            if !needs_failover(decision) || delays.is_running(*vip, now) {
                continue;
            }
            // No node takes over a VIP with an address conflict. The first candidate withholds it and keeps probing.
            if state.objects.vip_leases.get(vip).is_none_or(|lease| lease.conflict.is_none()) {
                self.0.insert(*vip, before.get(vip).copied().unwrap_or(now));
            }
        }
    }

    /// Returns the next time at which a candidate's turn to take over a VIP ends, and the next candidate's turn begins.
    /// Returns `None` if no VIP is waiting for a failover.
    pub(super) fn next_end(&self, now: Moment) -> Option<Moment> {
        self.0.values().map(|&since| since + FIRST_TURN * ((2 << turns_within(now.since(since))) - 1)).min()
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

/// Delays moving a VIP from a healthy leader to a node that hosts one of its pods. Without the delay, the VIP would
/// move at each step of a rollout, and move back as soon as a suspected node recovers.
///
/// The timers that delay moving each VIP to a node that hosts one of its pods (see
/// [`super::vip_inputs::VipInputs::pod_nodes`]).
///
/// A VIP has a timer while at least one such node exists, and for [`RELOCATION_DELAY`] afterwards.
#[derive(Debug, Clone, Default)]
pub(super) struct RelocationDelays(BTreeMap<IpAddr, Timer>);

#[derive(Debug, Clone)]
struct Timer {
    pod_nodes: BTreeSet<String>,
    /// The election term of the leader that is to be replaced, if any.
    term: Option<u64>,
    ends: Moment,
}

/// Whether the placement of a VIP's pods keeps the VIP on its current leader or moves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Affinity {
    /// Pod placement does not favor any candidate node, so the VIP may move to balance the load.
    None,
    /// The VIP stays on its current leader, and is not moved to balance the load.
    Stay,
    /// The VIP moves to a node that hosts one of its pods.
    Move,
}

impl RelocationDelays {
    /// Records the nodes that host a VIP's pods, and returns whether the VIP should move to one of them.
    ///
    /// `term` is the election term of a leader that should be replaced by one of those nodes, or `None` if the leader
    /// should stay. A change of `pod_nodes` or `term` restarts the timer.
    pub(super) fn observe(
        &mut self,
        vip: IpAddr,
        pod_nodes: &BTreeSet<&str>,
        term: Option<u64>,
        now: Moment,
    ) -> Affinity {
        let is_unchanged = self.0.get(&vip).map_or(pod_nodes.is_empty(), |timer| {
            timer.term == term && timer.pod_nodes.iter().eq(pod_nodes.iter().copied())
        });
        if !is_unchanged {
            let pod_nodes = pod_nodes.iter().map(|node| (*node).to_owned()).collect();
            self.0.insert(vip, Timer { pod_nodes, term, ends: now + RELOCATION_DELAY });
        }
        if self.0.get(&vip).is_some_and(|timer| now < timer.ends) {
            Affinity::Stay
        } else if pod_nodes.is_empty() {
            self.0.remove(&vip);
            Affinity::None
        } else if term.is_some() {
            Affinity::Move
        } else {
            Affinity::Stay
        }
    }

    /// Returns the next time at which a VIP's [`Affinity`] changes.
    pub(super) fn next_end(&self, now: Moment) -> Option<Moment> {
        let pending = self.0.values().filter(|timer| timer.term.is_some() || timer.pod_nodes.is_empty());
        pending.map(|timer| timer.ends).filter(|ends| *ends > now).min()
    }
}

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
    pub(super) fn holder(self, state: &ClusterState) -> Leadership<'_> {
        match self {
            Self::Leader(vip) => state.leader(vip),
            Self::Allocator => {
                let Some(lease) = &state.objects.allocator_lease else { return Leadership::default() };
                Leadership { node: lease.holder.as_deref(), term: lease.term }
            }
        }
    }
}

/// Limits how often this node takes over a VIP or the allocator, so that no disagreement can make them flap quickly.
///
/// The limit is a token bucket. It does not apply if the leader has stopped answering probes since its claim, because
/// that is a new failure. The failure detector's flap damping limits the rate of those.
///
/// The bucket of each role that this node has recently taken over.
#[derive(Debug, Clone, Default)]
pub(super) struct RateLimit(BTreeMap<Role, Bucket>);

#[derive(Debug, Clone, Copy, Default)]
struct Bucket {
    /// When the bucket has all of its tokens again.
    full_at: Moment,
    /// The term of this node's latest claim.
    claimed_term: u64,
    /// The role's current term.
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
    /// Records the current terms, at the start of an election.
    pub(super) fn observe(&mut self, state: &ClusterState, now: Moment) {
        self.0.retain(|_, bucket| now < bucket.full_at);
        for (role, bucket) in &mut self.0 {
            let term = role.holder(state).term;
            if bucket.term != term {
                bucket.term = term;
                bucket.term_seen_at = now;
            }
        }
    }

    /// Takes a token for a claim of `role` in the next term.
    pub(super) fn try_claim(&mut self, state: &ClusterState, role: Role, now: Moment) -> Result<(), Refusal> {
        let Leadership { node: leader, term } = role.holder(state);
        let bucket = self.0.entry(role).or_default();
        let suspected_since = leader.and_then(|leader| state.membership.suspected_since(leader));
        let is_new_failure = suspected_since.is_some_and(|since| bucket.term_seen_at < since && since <= now);
        // A claim is planned repeatedly until its Lease is written or duplicate address detection has ended.
        if bucket.claimed_term > term {
            return Ok(());
        }
        debug_assert!(bucket.claimed_term == 0 || bucket.term == term, "each election begins with `observe`");
        if is_new_failure {
            // The bucket must remain, to show when the next leader's claim arrives.
            bucket.full_at = bucket.full_at.max(now + FAILOVER_TOKEN_INTERVAL);
        } else if now < bucket.next_token_at() {
            return Err(Refusal::RateLimited);
        } else {
            bucket.full_at = bucket.full_at.max(now) + FAILOVER_TOKEN_INTERVAL;
        }
        bucket.claimed_term = term.saturating_add(1);
        Ok(())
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

    #[test]
    fn vip_failover_delay_doubles_for_each_successive_candidate() {
        let vip = vip(1);
        let backoff = FailoverBackoff([(vip, at(10))].into());
        let seen =
            |seconds| (backoff.turns_passed(vip, at(seconds)), backoff.next_end(at(seconds)).unwrap().0.as_secs());
        assert_eq!(
            [10, 11, 12, 13, 16, 17, 25].map(seen),
            [(0, 11), (1, 13), (1, 13), (2, 17), (2, 17), (3, 25), (4, 41)]
        );
    }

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
            if limit.try_claim(&state, Role::Leader(vip(0)), now).is_ok() {
                assert!(
                    limit.try_claim(&state, Role::Leader(vip(0)), now).is_ok(),
                    "planning the same claim again needs no token"
                );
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
