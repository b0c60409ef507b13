//! Holds back the gratuitous ARP of passthrough VIPs whose leadership this node may have lost without knowing it.
//!
//! A former leader's announcement would attract the new leader's connections, and kube-proxy or Cilium would reset
//! them. A hold belongs to a term, so it never delays a failover to this node.

use std::{collections::BTreeMap, net::IpAddr};

use announcer_core::{
    forwarding::Forwarding,
    state::{ClusterState, Leadership, Moment, timers::ANNOUNCEMENT_HOLD},
};

#[derive(Debug, Default)]
pub(super) struct AnnouncementHolds {
    /// The term that is in doubt for each VIP, and the end of the hold.
    by_vip: BTreeMap<IpAddr, (u64, Moment)>,
    /// Whether this node is unable to receive claims. No hold ends during that time.
    is_disconnected: bool,
}

impl AnnouncementHolds {
    /// Starts a hold, if `vip` is in passthrough mode and this node is its leader. Returns whether it does.
    pub(super) fn hold(&mut self, vip: IpAddr, state: &ClusterState, plan: &Forwarding, now: Moment) -> bool {
        let Leadership { node: leader, term } = state.leader(vip);
        let applies = leader == Some(&state.node_name) && plan.vips.get(&vip).is_some_and(|vip| vip.passthrough);
        if applies {
            self.by_vip.insert(vip, (term, now + ANNOUNCEMENT_HOLD));
        }
        applies
    }

    pub(super) fn hold_all(&mut self, state: &ClusterState, plan: &Forwarding, now: Moment) {
        for vip in plan.vips.keys() {
            self.hold(*vip, state, plan, now);
        }
    }

    /// Starts the holds when this node loses or regains its network. Call this before the node claims VIPs.
    pub(super) fn observe(&mut self, state: &ClusterState, plan: &Forwarding, now: Moment) {
        let is_disconnected =
            state.membership.may_be_sole_survivor(now) || !state.host.links.values().any(|link| link.up);
        if std::mem::replace(&mut self.is_disconnected, is_disconnected) != is_disconnected {
            self.hold_all(state, plan, now);
        }
    }

    /// Ends the holds that have expired, and returns their VIPs.
    pub(super) fn expire(&mut self, now: Moment) -> Vec<IpAddr> {
        let expired = self.by_vip.extract_if(.., |_, (_, end)| !self.is_disconnected && *end <= now);
        expired.map(|(vip, _)| vip).collect()
    }

    /// Returns the VIPs that may be held.
    pub(super) fn vips(&self) -> impl Iterator<Item = IpAddr> {
        self.by_vip.keys().copied()
    }

    pub(super) fn is_held(&self, vip: IpAddr, state: &ClusterState) -> bool {
        self.by_vip.get(&vip).is_some_and(|(term, _)| *term == state.leader(vip).term)
    }
}
