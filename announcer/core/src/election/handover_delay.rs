//! Delays moving a VIP from a healthy leader to a node with one of its pods, so that the VIP does not follow each step
//! of a rollout, or move back as soon as a suspicion ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use crate::state::Moment;

/// How long a VIP's pod nodes and its leader must be unchanged before the VIP moves to a pod node.
const HANDOVER_DELAY: Duration = Duration::from_secs(30);

/// A timer for each VIP that has pod nodes, or had some within the last [`HANDOVER_DELAY`]. For pod nodes, see
/// [`super::contest::Contest::pod_nodes`].
#[derive(Debug, Clone, Default)]
pub(super) struct HandoverDelays(BTreeMap<IpAddr, Timer>);

#[derive(Debug, Clone)]
struct Timer {
    pod_nodes: BTreeSet<String>,
    /// The election term of the leader that is to be replaced, if any.
    term: Option<u64>,
    ends: Moment,
}

/// How a VIP's pods affect its current leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Affinity {
    /// The VIP has no pod nodes. It may move to balance the load.
    None,
    /// The VIP does not move to balance the load.
    Stay,
    /// The VIP moves to a pod node.
    Move,
}

impl HandoverDelays {
    /// Records a VIP's pod nodes. `term` is the election term of a leader that should be replaced by one of them, or
    /// `None` if the leader should stay. A change of either restarts the timer.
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
            self.0.insert(vip, Timer { pod_nodes, term, ends: Moment(now.0 + HANDOVER_DELAY) });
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
