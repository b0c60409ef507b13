//! Delays the failover of a VIP in passthrough mode, which resets all of the VIP's connections. Waiting lets them
//! survive a short outage, because TCP retransmits.
//!
//! One timer per VIP runs for as long as its leader has any [`Fault`], even if the kind of fault changes.

use std::{collections::BTreeMap, net::IpAddr};

use crate::state::{
    ClusterState, Liveness, Moment, NodeState,
    timers::{PARTITION_DELAY, PASSTHROUGH_FAILOVER_DELAY},
};

/// A fault of a leader that may end by itself.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    /// The leader has not answered probes since the given time.
    Silent(Moment),
    /// The leader reaches none of the VIP's endpoints. Nodes report this only after [`PARTITION_DELAY`].
    Partitioned,
    /// The leader reports that its interface is down or isolated.
    NoCarrier,
}

impl Fault {
    /// Returns the fault of `node` if it is Suspect because it does not answer probes. An expired heartbeat does not
    /// count, because it takes much longer than the delay.
    pub(super) fn silence_of(state: &ClusterState, node: &str, now: Moment) -> Option<Self> {
        let is_silent = state.membership.datapath_of(node).liveness == Liveness::Dead
            && state.node_state(node, now) == Some(NodeState::Suspect);
        if is_silent { state.membership.suspected_since(node).map(Self::Silent) } else { None }
    }

    /// Returns when the delay ends, if this node first sees the fault at `now`.
    fn delay_end(self, now: Moment) -> Moment {
        match self {
            Self::Silent(since) => since + PASSTHROUGH_FAILOVER_DELAY,
            Self::Partitioned => now + PASSTHROUGH_FAILOVER_DELAY.saturating_sub(PARTITION_DELAY),
            Self::NoCarrier => now + PASSTHROUGH_FAILOVER_DELAY,
        }
    }
}

/// Returns the nodes that have been Suspect for less than the failover delay, each with the end of that delay.
pub(crate) fn brief_suspicions(state: &ClusterState, now: Moment) -> impl Iterator<Item = (&str, Moment)> {
    state.membership.datapaths().keys().filter_map(move |node| {
        let end = Fault::silence_of(state, node, now)?.delay_end(now);
        (now < end).then_some((node.as_str(), end))
    })
}

/// The passthrough VIPs whose leader has a fault, each with the leader's term and the end of the delay.
#[derive(Debug, Clone, Default)]
pub(super) struct FailoverDelays(BTreeMap<IpAddr, (u64, Moment)>);

impl FailoverDelays {
    /// Records the current fault of the node that leads `vip` in `term`. `None` resets the timer.
    pub(super) fn observe(&mut self, vip: IpAddr, term: u64, fault: Option<Fault>, now: Moment) {
        let Some(fault) = fault else {
            self.0.remove(&vip);
            return;
        };
        if self.0.get(&vip).is_none_or(|(started_in, _)| *started_in != term) {
            self.0.insert(vip, (term, fault.delay_end(now)));
        }
    }

    /// Makes a running timer count from `start` at the earliest.
    pub(super) fn postpone(&mut self, vip: IpAddr, start: Moment) {
        self.0.entry(vip).and_modify(|(_, end)| *end = (start + PASSTHROUGH_FAILOVER_DELAY).max(*end));
    }

    /// Whether no node may take over `vip` yet.
    pub(super) fn is_running(&self, vip: IpAddr, now: Moment) -> bool {
        self.0.get(&vip).is_some_and(|(_, end)| now < *end)
    }

    pub(super) fn retain(&mut self, keep: impl Fn(IpAddr) -> bool) {
        self.0.retain(|vip, _| keep(*vip));
    }

    /// Returns the next time at which a delay ends.
    pub(super) fn next_end(&self, now: Moment) -> Option<Moment> {
        self.0.values().map(|(_, end)| *end).filter(|end| now < *end).min()
    }
}
