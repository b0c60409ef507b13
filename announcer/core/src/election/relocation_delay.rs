//! Delays moving a VIP from a healthy leader to a node that hosts one of its pods. Without the delay, the VIP would
//! move at each step of a rollout, and move back as soon as a suspected node recovers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use crate::state::{Moment, timers::RELOCATION_DELAY};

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

    /// Removes the timers of the VIPs for which `is_kept` returns false.
    pub(super) fn retain(&mut self, is_kept: impl Fn(IpAddr) -> bool) {
        self.0.retain(|vip, _| is_kept(*vip));
    }

    /// Returns the next time at which a VIP's [`Affinity`] changes.
    pub(super) fn next_end(&self, now: Moment) -> Option<Moment> {
        let pending = self.0.values().filter(|timer| timer.term.is_some() || timer.pod_nodes.is_empty());
        pending.map(|timer| timer.ends).filter(|ends| *ends > now).min()
    }
}
