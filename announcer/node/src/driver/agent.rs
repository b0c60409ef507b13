//! What all parts of the driver work on.

use std::{collections::BTreeSet, net::IpAddr};

use announcer_core::{
    election::{Election, VipDecision},
    forwarding::Forwarding,
    plan::Plan,
    state::{ClusterState, Host, Moment},
};

use super::{Action, Platform, Settings, debounce::Debounce, maps::Maps};
use crate::map_sync::MapSync;

/// The cluster state, the plan that follows from it, and the node to which the plan is applied.
///
/// The other parts of the driver each own the state of one step. They share this, and never change each other.
pub(super) struct Agent<P: Platform> {
    pub(super) settings: Settings,
    pub(super) state: ClusterState,
    pub(super) plan: Plan,
    pub(super) maps: Maps<P::Store>,
    pub(super) platform: P,
    /// When the next reconcile is due.
    pub(super) debounce: Debounce,
}

impl<P: Platform> Agent<P> {
    pub(super) fn new(settings: Settings, map_sync: MapSync<P::Store>, platform: P) -> Self {
        let host = Host { forwarding: Some(settings.forwarding), ..Host::default() };
        Self {
            state: ClusterState { host, ..ClusterState::new(&settings.node_name) },
            settings,
            plan: Plan::default(),
            maps: Maps::new(map_sync),
            platform,
            debounce: Debounce::default(),
        }
    }

    pub(super) fn perform(&mut self, action: Action) {
        self.platform.perform(action, &self.state);
    }

    /// Marks `vip` as pending, and schedules a reconcile without the usual delay.
    pub(super) fn mark_urgent(&mut self, vip: IpAddr, now: Moment) {
        self.state.pending.vips.insert(vip);
        self.reconcile_now(now);
    }

    /// Schedules a reconcile without the usual delay.
    pub(super) fn reconcile_now(&mut self, now: Moment) {
        self.debounce.no_later_than(now);
    }

    pub(super) fn election(&self) -> &Election {
        self.plan.election()
    }

    pub(super) fn forwarding(&self) -> &Forwarding {
        self.plan.forwarding()
    }

    /// Returns the decision of each of `vips`, or `None` for a VIP that has no Lease.
    pub(super) fn decisions(&self, vips: &BTreeSet<IpAddr>) -> impl Iterator<Item = (IpAddr, Option<&VipDecision>)> {
        vips.iter().map(|vip| (*vip, self.election().vips.get(vip)))
    }

    pub(super) fn unix_seconds(&self) -> i64 {
        i64::try_from(self.platform.unix_time().as_secs()).unwrap_or(i64::MAX)
    }
}
