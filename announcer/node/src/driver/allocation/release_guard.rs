//! Keeps an allocator with an outdated view from taking an IP away.
//!
//! A watch can stall without an error. An allocator that has missed a new pool, for example, would conclude that an IP
//! from that pool belongs to none. Most mistakes can be corrected later, but a release breaks the IP's connections. It
//! therefore waits until lists have confirmed the view. Nothing is listed until a release is planned.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use announcer_core::{
    ipam::IpamPlan,
    state::{Kind, Moment, Objects},
};

/// How long a list of pools or policies confirms them. It must outlast the cooldown before the next allocation run.
const MAX_LIST_AGE: Duration = Duration::from_secs(15);

/// The lists that have arrived or were requested since this node became the allocator.
#[derive(Debug, Default)]
pub(in crate::driver) struct ReleaseGuard {
    listed_at: BTreeMap<Kind, Moment>,
    pub(super) requested: BTreeSet<Kind>,
}

impl ReleaseGuard {
    /// Removes the releases from `plan` unless its view was confirmed at `planned_at`. The other steps remain valid,
    /// just as if the removed ones had failed.
    ///
    /// Returns the kinds that the caller must list. Each is returned once, because a watch retries a failed list.
    pub(super) fn withhold(
        &mut self,
        plan: &mut IpamPlan,
        planned_at: Moment,
        objects: &Objects,
        reads_cilium_objects: bool,
    ) -> Vec<Kind> {
        let mut kinds = vec![Kind::Services, Kind::Nodes, Kind::Pools, Kind::Policies];
        if reads_cilium_objects {
            kinds.extend([Kind::CiliumPools, Kind::CiliumPolicies]);
        }
        kinds.retain(|kind| !self.is_confirmed(*kind, planned_at));
        let mut withheld = 0;
        for steps in [&mut plan.releases, &mut plan.grants] {
            withheld += steps.extract_if(.., |step| !kinds.is_empty() && step.releases_ip(objects)).count();
        }
        kinds.retain(|kind| withheld > 0 && !self.requested.contains(kind));
        self.requested.extend(&kinds);
        kinds
    }

    fn is_confirmed(&self, kind: Kind, planned_at: Moment) -> bool {
        // These lists can be large, and one is enough. After it, only this node assigns IPs, and it assigns none that
        // the Services and Nodes in its view rule out.
        let is_lasting = matches!(kind, Kind::Services | Kind::Nodes);
        self.listed_at
            .get(&kind)
            .is_some_and(|at| *at <= planned_at && (is_lasting || planned_at.since(*at) < MAX_LIST_AGE))
    }

    /// Records a list, and returns whether a release was waiting for it.
    pub(in crate::driver) fn on_listed(&mut self, kind: Kind, now: Moment) -> bool {
        self.listed_at.insert(kind, now);
        self.requested.remove(&kind)
    }
}

#[cfg(test)]
mod tests {
    use announcer_core::{
        ipam::{Users, Write, WriteSequence},
        state::VipLease,
    };

    use super::*;

    fn at(second: u64) -> Moment {
        Moment(Duration::from_secs(second))
    }

    /// Guards a plan that releases one IP and assigns another. Returns whether the release remains, and what to list.
    fn withhold(guard: &mut ReleaseGuard, planned_at: Moment) -> (bool, Vec<Kind>) {
        let mut objects = Objects::default();
        objects.vip_leases.insert([10, 0, 0, 1].into(), VipLease::default());
        let release = Write::DeleteLease { address: [10, 0, 0, 1].into(), resource_version: String::new() };
        let grant = Write::CreateLease { address: [10, 0, 0, 2].into(), users: Users::default() };
        let steps = |write| vec![WriteSequence { writes: vec![write], events: Vec::new() }];
        let mut plan = IpamPlan { releases: steps(release), grants: steps(grant), ..IpamPlan::default() };
        let kinds = guard.withhold(&mut plan, planned_at, &objects, false);
        assert_eq!(plan.grants.len(), 1, "an assignment was withheld");
        (!plan.releases.is_empty(), kinds)
    }

    #[test]
    fn release_waits_until_each_list_has_arrived_before_its_plan() {
        let mut guard = ReleaseGuard::default();
        let kinds = vec![Kind::Services, Kind::Nodes, Kind::Pools, Kind::Policies];
        assert_eq!(withhold(&mut guard, at(0)), (false, kinds.clone()));
        for kind in kinds {
            assert_eq!(withhold(&mut guard, at(2)), (false, Vec::new()));
            assert!(guard.on_listed(kind, at(2)));
        }
        assert_eq!(withhold(&mut guard, at(16)), (true, Vec::new()));
        assert_eq!(withhold(&mut guard, at(17)), (false, vec![Kind::Pools, Kind::Policies]));
        assert!(!withhold(&mut guard, at(1)).0, "the plan is older than the lists");
    }

    #[test]
    fn plan_without_release_causes_no_list() {
        assert!(
            ReleaseGuard::default().withhold(&mut IpamPlan::default(), at(0), &Objects::default(), true).is_empty()
        );
    }
}
