//! Reruns the election only when its inputs change.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    net::IpAddr,
};

use super::{
    Election, ElectionSettings, ElectionTimers, contest::Contests, local_endpoints::serving_nodes,
    placement::Placement, plan,
};
use crate::state::{ClusterState, Link, Moment, VipLease};

/// Caches the election result until its inputs change, and keeps the election's timers.
#[derive(Debug, Default)]
pub struct ElectionCache {
    /// Inputs of the last election: the cluster revision, the local interfaces, and the settings. Interfaces are
    /// compared separately, because attaching the datapath does not change the revision.
    inputs: Option<(u64, BTreeMap<String, Link>, ElectionSettings)>,
    /// The Service revision up to which endpoint changes have already been checked against `placements`.
    service_revision: u64,
    /// The [`placement_digest`] of each VIP at the last election.
    placements: BTreeMap<IpAddr, u64>,
    pub(super) timers: ElectionTimers,
}

impl ElectionCache {
    /// Updates `election` by calling [`plan`] if the inputs have changed or a timer has expired. `election` must be the
    /// result of the previous call. Returns whether the election ran.
    pub fn update(
        &mut self,
        election: &mut Election,
        state: &ClusterState,
        now: Moment,
        settings: &ElectionSettings,
    ) -> bool {
        let revisions = &state.inputs.revisions;
        let revision = revisions.cluster_revision();
        let checked_revision = std::mem::replace(&mut self.service_revision, revisions.last());
        let is_unchanged = |(last_revision, links, last_settings): &(u64, _, _)| {
            *last_revision == revision
                && revision != 0
                && *links == state.links
                && last_settings == settings
                && election.allocator_turns == state.allocator_turns(now)
        };
        let contests = Contests::new(state, now);
        let digest = |vip: &IpAddr, lease: &VipLease| placement_digest(state, &contests, (*vip, lease), settings);
        let has_placement_changed = || {
            let changed: BTreeSet<_> = revisions.services_changed_since(checked_revision).collect();
            let affected = state.served_vip_leases_of(&changed);
            affected.iter().any(|(vip, lease)| self.placements.get(vip) != Some(&digest(vip, lease)))
        };
        if self.inputs.as_ref().is_some_and(is_unchanged)
            && election.next_check.is_some_and(|at| now < at)
            && !has_placement_changed()
        {
            return false;
        }
        *election = plan(state, now, settings, &mut self.timers);
        self.inputs = Some((revision, state.links.clone(), settings.clone()));
        self.placements = state.served_vip_leases().map(|(vip, lease)| (*vip, digest(vip, lease))).collect();
        true
    }
}

/// Returns a hash of the facts about a VIP's endpoints that currently affect the election. In a healthy cluster, most
/// endpoint changes do not change the hash.
fn placement_digest(
    state: &ClusterState,
    contests: &Contests<'_>,
    (vip, lease): (IpAddr, &VipLease),
    settings: &ElectionSettings,
) -> u64 {
    let mut placement = Placement::of(state, vip, lease, settings.cilium_first);
    if !contests.depends_on_active_nodes(vip) {
        placement.active.clear();
    }
    let mut hasher = DefaultHasher::new();
    (placement, serving_nodes(state, vip, lease, settings.cilium_first)).hash(&mut hasher);
    hasher.finish()
}
