//! This node's leadership: its claims, its failovers, and the Lease writes that record them.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use announcer_core::{
    election::{AllocatorClaim, keyless_failover::KeylessFailovers},
    names,
    state::{ClusterState, Moment},
};

use super::{Action, Agent, HolderWrite, Platform};
use crate::peers::probe::Failover;

/// Delay before the first repetition of a Lease write that is still desired. Each further delay is twice as long.
const FIRST_REPEAT_DELAY: Duration = Duration::from_secs(5);
const MAX_REPEAT_DELAY: Duration = Duration::from_secs(20);

/// Decides when to repeat the changes of holder that the Leases do not show.
///
/// A completed write normally changes what this node wants to write. But if a Lease is deleted just after this node
/// has created it, and both events arrive together or a list replaces them, the same write is still desired.
#[derive(Debug, Default)]
struct HolderRepeats {
    delay: Duration,
    due: Moment,
}

impl HolderRepeats {
    /// Returns whether the desired writes must be repeated now. `has_writes` is whether there are any.
    fn take_due(&mut self, has_writes: bool, now: Moment) -> bool {
        if !has_writes {
            *self = Self::default();
        }
        let is_due = has_writes && self.due <= now;
        if is_due {
            self.delay = (2 * self.delay).clamp(FIRST_REPEAT_DELAY, MAX_REPEAT_DELAY);
            self.due = now + self.delay;
        }
        is_due
    }
}

#[derive(Debug, Default)]
pub(super) struct Leadership {
    /// The VIPs that this node has taken over, and whose previous leaders may not have stopped announcing them yet.
    pub(super) failovers: BTreeMap<IpAddr, Failover>,
    keyless: KeylessFailovers,
    /// The VIPs whose Leases do not show this node's claim or release yet.
    unrecorded: BTreeSet<IpAddr>,
    repeats: HolderRepeats,
}

impl Leadership {
    /// Makes this node the leader, in the local cluster state, for those of `vips` that it takes over. The failovers
    /// therefore take effect even if the Leases cannot be written. Each claim marks its VIP for the next reconcile.
    pub(super) fn claim(&mut self, agent: &mut Agent<impl Platform>, vips: &BTreeSet<IpAddr>, now: Moment) {
        let Agent { state, plan, settings, .. } = agent;
        let repeated = self.keyless.update(plan.election(), vips, state, settings.datapath_timeout, now);
        for vip in vips {
            self.unrecorded.remove(vip);
            let failover = self.failovers.remove(vip);
            let Some(decision) = plan.election().vips.get(vip) else { continue };
            let replaced =
                state.leader(*vip).node.filter(|from| decision.take_over.is_ok() && *from != settings.node_name);
            let new = replaced.map(|from| Failover { from: from.into(), term: decision.term });
            let lasting = failover.filter(|old| old.term == decision.term && !decision.leader_links.is_empty());
            self.failovers.extend(new.or(lasting).map(|failover| (*vip, failover)));
            if decision.record {
                state.observe_claim(*vip, &settings.node_name, decision.term, now);
            }
            if decision.record || decision.release {
                self.unrecorded.insert(*vip);
            }
        }
        agent.perform(Action::RepeatAnnouncements(repeated));
    }

    /// Returns when the VIP's previous leader stopped responding, or `None` if this node did not take over the VIP.
    pub(super) fn former_leader_silent_since(&self, state: &ClusterState, vip: IpAddr) -> Option<Moment> {
        let node: &str = &self.failovers.get(&vip)?.from;
        state
            .membership
            .datapath_of(node)
            .silent_since
            .or_else(|| Some(state.membership.heartbeats().get(node)?.observed))
    }

    /// Starts to write this node's claims and releases to the Leases.
    pub(super) fn record(&mut self, agent: &mut Agent<impl Platform>, now: Moment) {
        let writes = self.holder_writes(agent, now);
        if self.repeats.take_due(!writes.is_empty(), now) {
            agent.perform(Action::ForgetHolderWrites);
        }
        if !writes.is_empty() {
            agent.debounce.after_cooldown(self.repeats.due);
        }
        agent.perform(Action::WriteHolders(writes));
    }

    fn holder_writes(&self, agent: &Agent<impl Platform>, now: Moment) -> Vec<HolderWrite> {
        let (state, mut writes) = (&agent.state, Vec::new());
        let is_urgent = LazyCell::new(|| !state.membership.is_acknowledged_by_all(now));
        for (vip, decision) in agent.election().of(&self.unrecorded) {
            let Some(lease) = state.objects.vip_leases.get(vip) else { continue };
            // A claim is written to the Lease only when the datapath answers for the VIP.
            if decision.release || agent.maps.sync.is_answered(*vip) {
                writes.push(HolderWrite {
                    lease: names::vip_lease(*vip),
                    holder: decision.record.then(|| state.node_name.clone()),
                    term: decision.term,
                    resource_version: Some(lease.resource_version.clone()),
                    is_urgent: *is_urgent,
                });
            }
        }
        if let AllocatorClaim::Term(term) = agent.election().take_allocator {
            writes.push(HolderWrite {
                lease: names::ALLOCATOR_LEASE.to_owned(),
                holder: Some(state.node_name.clone()),
                term,
                resource_version: state.objects.allocator_lease.as_ref().map(|lease| lease.resource_version.clone()),
                is_urgent: true,
            });
        }
        writes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn desired_holder_write_is_repeated_with_backoff() {
        let mut repeats = HolderRepeats::default();
        let is_due = |second: &u64| repeats.take_due(*second != 60, Moment(Duration::from_secs(*second)));
        let times: Vec<u64> = (0..70).filter(is_due).collect();
        assert_eq!(times, [0, 5, 15, 35, 55, 61, 66]);
    }
}
