//! Updates the previous forwarding plan incrementally when only endpoints have changed. Such changes usually affect few
//! Services.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{DatapathOptions, Forwarding, Frontend, Planner, addresses::reserved_addresses, cached_backends};
use crate::{
    election::Election,
    state::{ClusterState, Link, ObjectName, Protocol},
};

/// The previous forwarding plan and its inputs.
#[derive(Debug)]
pub(super) struct PreviousPlan {
    pub(super) plan: Forwarding,
    /// The cluster revision from which the plan was computed. See `state::revisions`.
    cluster_revision: u64,
    revision: u64,
    links: BTreeMap<String, Link>,
    election: Election,
    options: DatapathOptions,
}

impl PreviousPlan {
    pub(super) fn new(state: &ClusterState, election: &Election, options: DatapathOptions, plan: Forwarding) -> Self {
        let revisions = &state.inputs.revisions;
        Self {
            plan,
            cluster_revision: revisions.cluster_revision(),
            revision: revisions.last(),
            links: state.links.clone(),
            election: election.clone(),
            options,
        }
    }

    /// Whether only endpoints have changed since this plan was computed. Returns false if the state does not track
    /// revisions.
    pub(super) fn differs_only_by_endpoints(
        &self,
        state: &ClusterState,
        election: &Election,
        options: DatapathOptions,
    ) -> bool {
        let revisions = &state.inputs.revisions;
        self.cluster_revision == revisions.cluster_revision()
            && self.cluster_revision != 0
            && self.options == options
            && self.links == state.links
            && self.election == *election
    }
}

/// Returns the key range that covers all frontends of `vip`.
fn frontends_of(vip: IpAddr) -> std::ops::RangeInclusive<Frontend> {
    Frontend { vip, protocol: Protocol::Tcp, port: 0 }..=Frontend { vip, protocol: Protocol::Sctp, port: u16::MAX }
}

impl Planner {
    pub(super) fn update_changed(
        &mut self,
        mut previous: PreviousPlan,
        state: &ClusterState,
        election: &Election,
    ) -> PreviousPlan {
        let revisions = &state.inputs.revisions;
        let changed: BTreeSet<&ObjectName> = revisions.services_changed_since(previous.revision).collect();
        previous.revision = revisions.last();
        let plan = &mut previous.plan;
        let had_pods_outside = changed
            .iter()
            .any(|name| self.backends.get(*name).is_some_and(|cached| !cached.pods_outside_ranges.is_empty()));
        let reserved = reserved_addresses(state);
        for (vip, lease) in state.served_vip_leases() {
            if lease.services.iter().any(|name| changed.contains(name)) {
                let frontends: Vec<Frontend> =
                    plan.services.range(frontends_of(*vip)).map(|(frontend, _)| *frontend).collect();
                frontends.iter().for_each(|frontend| _ = plan.services.remove(frontend));
                plan.over_limit.remove(vip);
                self.add_vip(plan, state, election, &reserved, (*vip, lease));
            }
        }
        let has_pods_outside = |name: &&ObjectName| {
            !cached_backends(&mut self.backends, &self.roles, state, name).pods_outside_ranges.is_empty()
        };
        if had_pods_outside || changed.iter().any(has_pods_outside) {
            plan.sources = self.sources(state, plan);
        }
        previous
    }
}
