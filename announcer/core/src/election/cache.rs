//! Reruns the election only when its inputs change.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    net::IpAddr,
    time::Duration,
};

use super::{
    Election, ElectionSettings, ElectionTimers, Refusal, agentless_leader, elect, local_endpoints::serving_nodes,
    next_check, placement::PlacedVip, vip_inputs::VipInputsBuilder,
};
use crate::state::{ClusterState, Link, Moment, Resolver};

/// How long a result may outlive a heartbeat timeout that a renewal has postponed, for each VIP.
///
/// Small clusters therefore repeat the election every 15 s, which costs little and limits the effect of a missed
/// invalidation. With 10,000 VIPs, where an election delays all other work noticeably, the interval is 5 minutes.
const MAX_AGE_PER_VIP: Duration = Duration::from_millis(30);

/// Caches the election result until its inputs change, and keeps the election's timers.
#[derive(Debug, Default)]
pub struct ElectionCache {
    /// Inputs of the last election.
    inputs: Option<Inputs>,
    /// The Service revision up to which endpoint changes have already been checked against `placements`.
    service_revision: u64,
    /// The [digest](Digests::of) of each VIP at the last election.
    placements: BTreeMap<IpAddr, u64>,
    elected_at: Moment,
    pub(super) timers: ElectionTimers,
}

#[derive(Debug)]
struct Inputs {
    /// The cluster revision.
    revision: u64,
    /// The local interfaces. Attaching the datapath changes them, but not the revision.
    links: BTreeMap<String, Link>,
    settings: ElectionSettings,
}

impl ElectionCache {
    /// Updates `election` as [`plan`](super::plan) does, if the inputs have changed or a timer has expired. `election` must be the
    /// result of the previous call. Returns whether the election ran.
    pub fn update(
        &mut self,
        election: &mut Election,
        state: &ClusterState,
        now: Moment,
        settings: &ElectionSettings,
    ) -> bool {
        let revisions = &state.revisions;
        let revision = revisions.cluster_revision();
        let checked_revision = std::mem::replace(&mut self.service_revision, revisions.last());
        let is_unchanged = self.inputs.as_ref().is_some_and(|last| {
            last.revision == revision
                && revision != 0
                && last.links == state.host.links
                && last.settings == *settings
                && election.allocator_turns == state.allocator_turns(now)
                && !has_wait_ended(election, state)
        });
        let max_age = MAX_AGE_PER_VIP * u32::try_from(election.vips.len()).unwrap_or(u32::MAX);
        if election.next_check.is_some_and(|at| at <= now) && now.since(self.elected_at) < max_age {
            election.next_check = next_check(state, settings, &self.timers, self.elected_at);
        }
        let digests = Digests { state, builder: VipInputsBuilder::new(state, now), settings, now };
        let is_current = is_unchanged && election.next_check.is_some_and(|at| now < at);
        if is_current && !self.has_placement_changed(&digests, checked_revision) {
            return false;
        }
        let served = PlacedVip::all(state);
        *election = elect(state, &served, now, settings, &mut self.timers);
        self.elected_at = now;
        self.inputs = Some(Inputs { revision, links: state.host.links.clone(), settings: settings.clone() });
        self.placements = served.into_iter().map(|placed| (placed.vip, digests.of(placed))).collect();
        true
    }

    /// Whether a change to a Service after the revision `since` has changed the digest of one of its VIPs.
    fn has_placement_changed(&self, digests: &Digests<'_>, since: u64) -> bool {
        let state = digests.state;
        let changed: BTreeSet<_> = state.revisions.services_changed_since(since).collect();
        let mut affected = state.served_vip_leases_of(&changed).into_iter();
        affected.any(|(vip, lease)| self.placements.get(&vip) != Some(&digests.of(PlacedVip::new(state, vip, lease))))
    }
}

/// Whether this node has left a VIP to a new leader because of a failover that is no longer recent.
fn has_wait_ended(election: &Election, state: &ClusterState) -> bool {
    let mut waiting = election.vips.iter().filter(|(_, decision)| decision.take_over == Err(Refusal::RecentFailover));
    waiting.any(|(vip, _)| !state.claims.has_recent_failover(*vip))
}

/// Computes the digests of VIPs during one reconcile.
struct Digests<'a> {
    state: &'a ClusterState,
    builder: VipInputsBuilder<'a>,
    settings: &'a ElectionSettings,
    now: Moment,
}

impl Digests<'_> {
    /// Returns a hash of the facts about a VIP's endpoints that currently affect the election. In a healthy cluster,
    /// most endpoint changes do not change the hash.
    fn of(&self, PlacedVip { vip, lease, mut placement }: PlacedVip<'_>) -> u64 {
        let resolver = Resolver::on_node(self.state);
        if !self.builder.depends_on_active_nodes(vip) {
            placement.active.clear();
        }
        let mut hasher = DefaultHasher::new();
        (placement, serving_nodes(resolver, vip, lease)).hash(&mut hasher);
        agentless_leader::kept(resolver, (vip, lease), self.settings, self.now).hash(&mut hasher);
        hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::fixtures::{at, node, report, service, state, vip_lease},
        *,
    };
    use crate::names;
    use crate::state::{
        NodeState, Service,
        event::{Lease, StateEvent, WatchUpdate},
    };

    /// Renews the heartbeats of `nodes` every 10 s, updates the cache every second, and returns when the election ran.
    fn elections(vips: u16, nodes: &[usize]) -> (Vec<u64>, Election) {
        let mut state = state(3, &[], at(0));
        for n in 0..vips {
            state.objects.services.insert(service(n.into()), Service { load_balancer: true, ..Service::default() });
            let [high, low] = n.to_be_bytes();
            let (ip, lease) = ([10, 0, high, low].into(), vip_lease(n.into(), Some(usize::from(n % 3)), 1));
            state.apply(StateEvent::Leases(WatchUpdate::Apply(names::vip_lease(ip), Lease::Vip { ip, lease })), at(0));
        }
        let (mut cache, mut election, mut times) = (ElectionCache::default(), Election::default(), Vec::new());
        for now in 0..60 {
            for &n in nodes.iter().filter(|_| now % 10 == 0) {
                let (node, renew_time) = (node(n), now.to_string());
                let lease = Lease::Node { node, report: report(n), resource_version: String::new(), renew_time };
                state.apply(StateEvent::Leases(WatchUpdate::Apply(String::new(), lease)), at(now));
            }
            times.extend(cache.update(&mut election, &state, at(now), &ElectionSettings::default()).then_some(now));
        }
        (times, election)
    }

    #[test]
    fn large_cluster_repeats_election_less_often_while_heartbeats_are_renewed() {
        assert_eq!(elections(3, &[0, 1, 2]).0, [0, 16, 26, 36, 46, 56]);
        assert_eq!(elections(1_200, &[0, 1, 2]).0, [0, 36]);
        assert_eq!(elections(1_500, &[0, 1, 2]).0, [0, 46]);
    }

    #[test]
    fn large_cluster_repeats_election_when_heartbeat_expires() {
        let (times, election) = elections(1_500, &[0, 1]);
        assert_eq!(times[..2], [0, 26], "the heartbeat expires 1 ms after its timeout of 25 s");
        assert_eq!(election.node_states[&node(2)], NodeState::Suspect);
    }

    #[test]
    fn large_cluster_repeats_election_when_own_heartbeat_is_overdue() {
        assert_eq!(elections(1_500, &[1, 2]).0[..2], [0, 16]);
    }
}
