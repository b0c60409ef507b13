//! Updates the previous forwarding plan incrementally when only endpoints have changed. Such changes usually affect few
//! Services.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use super::{Backend, DatapathOptions, Forwarding, Frontend, Planner, addresses::reserved_addresses, cached_backends};
use crate::{
    election::Election,
    state::{ClusterState, Link, ObjectName, Protocol},
};

/// How a forwarding plan differs from the previous one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum PlanChanges {
    /// Anything may have changed.
    #[default]
    Any,
    /// The endpoints behind these VIPs may have changed. Both plans have the same VIPs, leaders, frontends, forwarding
    /// modes and source ranges.
    Endpoints(Vec<IpAddr>),
}

impl PlanChanges {
    /// Whether the work that depends only on VIPs, leaders and forwarding modes can be skipped. In a large cluster,
    /// that work takes most of a reconcile's time.
    #[must_use]
    pub fn is_only_endpoints(&self) -> bool {
        matches!(self, Self::Endpoints(_))
    }
}

/// The inputs of the previous forwarding plan.
#[derive(Debug)]
pub(super) struct PlanInputs {
    /// The cluster revision from which the plan was computed. See `state::revisions`.
    cluster_revision: u64,
    revision: u64,
    links: BTreeMap<String, Link>,
    election: Election,
    options: DatapathOptions,
}

impl PlanInputs {
    pub(super) fn new(state: &ClusterState, election: &Election, options: DatapathOptions) -> Self {
        let revisions = &state.revisions;
        Self {
            cluster_revision: revisions.cluster_revision(),
            revision: revisions.last(),
            links: state.host.links.clone(),
            election: election.clone(),
            options,
        }
    }

    /// Whether only endpoints have changed since this plan was computed. Returns false if the state does not track
    /// revisions. `election` is `None` if it is known to be unchanged.
    fn differs_only_by_endpoints(
        &self,
        state: &ClusterState,
        election: Option<&Election>,
        options: DatapathOptions,
    ) -> bool {
        let revisions = &state.revisions;
        self.cluster_revision == revisions.cluster_revision()
            && self.cluster_revision != 0
            && self.options == options
            && self.links == state.host.links
            && election.is_none_or(|new| self.election.node_states == new.node_states && self.election.vips == new.vips)
    }
}

/// Returns the key range that covers all frontends of `vip`.
pub(super) fn frontends_of(vip: IpAddr) -> std::ops::RangeInclusive<Frontend> {
    Frontend { vip, protocol: Protocol::Tcp, port: 0 }..=Frontend { vip, protocol: Protocol::Sctp, port: u16::MAX }
}

/// Updates [`Forwarding::unsynced_frontends`] for the Suspect `nodes`.
///
/// Call this after each [`Planner::update`], with its result. `nodes` may differ from the last call only if that result
/// is [`PlanChanges::Any`].
pub fn mark_unsynced(plan: &mut Forwarding, state: &ClusterState, nodes: &BTreeSet<String>, changes: &PlanChanges) {
    if nodes.is_empty() {
        return plan.unsynced_frontends.clear();
    }
    let mut mark = |(frontend, backend): (&Frontend, &Arc<Backend>)| {
        let mut endpoints = state.objects.endpoint_addresses(&backend.service);
        if endpoints.any(|(_, node)| node.is_some_and(|node| nodes.contains(node)))
            || state.objects.services.get(&backend.service).is_some_and(|service| service.is_cilium_proxy())
        {
            plan.unsynced_frontends.insert(*frontend);
        } else {
            plan.unsynced_frontends.remove(frontend);
        }
    };
    let PlanChanges::Endpoints(vips) = changes else { return plan.services.iter().for_each(mark) };
    for vip in vips {
        plan.services.range(frontends_of(*vip)).for_each(&mut mark);
    }
}

impl Planner {
    /// Updates `plan`, which must be the last result of this planner, to equal [`Self::plan`]. Returns what has changed.
    ///
    /// `is_election_new` may be false only if `election` is the same as in the last call.
    pub fn update(
        &mut self,
        plan: &mut Forwarding,
        state: &ClusterState,
        election: &Election,
        is_election_new: bool,
        options: DatapathOptions,
    ) -> PlanChanges {
        let (previous, new) = (self.previous.as_mut(), is_election_new.then_some(election));
        let Some(previous) = previous.filter(|previous| previous.differs_only_by_endpoints(state, new, options)) else {
            *plan = self.plan(state, election, options);
            return PlanChanges::Any;
        };
        let revisions = &state.revisions;
        let since = std::mem::replace(&mut previous.revision, revisions.last());
        let changed: BTreeSet<&ObjectName> = revisions.services_changed_since(since).collect();
        let had_pods_outside = changed
            .iter()
            .any(|name| self.backends.get(*name).is_some_and(|cached| !cached.pods_outside_ranges.is_empty()));
        let reserved = reserved_addresses(state);
        let mut has_same_modes = true;
        let leases = state.served_vip_leases_of(&changed);
        for (&vip, &lease) in &leases {
            let modes = |plan: &Forwarding| -> Vec<_> {
                plan.services.range(frontends_of(vip)).map(|(frontend, one)| (*frontend, one.passthrough)).collect()
            };
            let before = modes(plan);
            before.iter().for_each(|(frontend, _)| _ = plan.services.remove(frontend));
            plan.over_limit.remove(&vip);
            self.add_vip(plan, state, election, &reserved, (vip, lease));
            has_same_modes &= before == modes(plan);
        }
        let has_pods_outside = |name: &&ObjectName| {
            !cached_backends(&mut self.backends, &self.roles, state, name).pods_outside_ranges.is_empty()
        };
        if had_pods_outside || changed.iter().any(has_pods_outside) {
            plan.sources = self.sources(state, plan);
        }
        if has_same_modes { PlanChanges::Endpoints(leases.into_keys().collect()) } else { PlanChanges::Any }
    }
}
