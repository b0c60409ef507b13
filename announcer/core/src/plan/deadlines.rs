//! The timer queue, which has at most one deadline for each VIP.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use crate::state::Moment;

/// When each VIP must be planned again, even if none of its inputs changes.
#[derive(Debug, Default)]
pub(super) struct Deadlines {
    by_vip: BTreeMap<IpAddr, Moment>,
    by_time: BTreeSet<(Moment, IpAddr)>,
}

impl Deadlines {
    /// Sets the deadline of `vip` to `at`, unless it has an earlier one.
    pub(super) fn no_later_than(&mut self, vip: IpAddr, at: Moment) {
        let at = self.remove(vip).map_or(at, |earlier| earlier.min(at));
        self.by_vip.insert(vip, at);
        self.by_time.insert((at, vip));
    }

    pub(super) fn remove(&mut self, vip: IpAddr) -> Option<Moment> {
        let at = self.by_vip.remove(&vip)?;
        self.by_time.remove(&(at, vip));
        Some(at)
    }

    /// Returns the VIPs whose deadline has passed at `now`.
    pub(super) fn due(&self, now: Moment) -> impl Iterator<Item = IpAddr> {
        self.by_time.iter().take_while(move |(at, _)| *at <= now).map(|(_, vip)| *vip)
    }

    pub(super) fn next(&self) -> Option<Moment> {
        self.by_time.first().map(|(at, _)| *at)
    }
}
