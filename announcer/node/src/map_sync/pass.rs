//! The state of one pass that writes a batch of VIPs to the maps.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use announcer_core::{forwarding::Frontend, state::Moment};
use announcer_ebpf::abi::Ticks;

use super::{Applied, CapacityError};

/// Delay before an entry that did not fit is written again. The entries that were replaced until now are free by then.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The VIPs and the time of a pass, and its result so far.
#[derive(Debug)]
pub(super) struct SyncPass<'b> {
    pub(super) vips: &'b BTreeSet<IpAddr>,
    pub(super) now: Moment,
    pub(super) ticks: Ticks,
    pub(super) applied: Applied,
    /// The refusals that stay in effect until their VIP is written again. Every pass determines the others again.
    pub(super) refused_vips: BTreeSet<(IpAddr, CapacityError)>,
}

impl<'b> SyncPass<'b> {
    /// Returns the entries of `all` that belong to the VIPs of this pass.
    pub(super) fn frontends<'m, V>(
        &self,
        all: &'m BTreeMap<Frontend, V>,
    ) -> impl Iterator<Item = (&'m Frontend, &'m V)> + use<'b, 'm, V> {
        self.vips.iter().flat_map(|vip| all.range(Frontend::all_of(*vip)))
    }

    /// Schedules another pass at `at`, unless an earlier one is already scheduled.
    pub(super) fn recheck_at(&mut self, at: Moment) {
        self.applied.recheck_at = Some(self.applied.recheck_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Schedules another pass that includes `vip`.
    pub(super) fn recheck_vip_at(&mut self, vip: IpAddr, at: Moment) {
        self.recheck_at(at);
        self.applied.vip_deadlines.push((vip, at));
    }

    /// Schedules another attempt to write `vip`.
    pub(super) fn retry(&mut self, vip: IpAddr) {
        self.recheck_vip_at(vip, self.now + RETRY_DELAY);
    }

    /// Reports that part of `vip` does not fit. Only that VIP is retried, so one tenant cannot force full passes.
    pub(super) fn refuse(&mut self, vip: IpAddr, error: CapacityError) {
        self.refused_vips.insert((vip, error));
        self.retry(vip);
    }

    /// Reports that an entry that belongs to no VIP does not fit. Removals come last, so this pass may still make room.
    pub(super) fn refuse_shared(&mut self, error: CapacityError) {
        self.applied.refused.insert(error);
        self.recheck_at(self.now + RETRY_DELAY);
    }
}

impl std::ops::Deref for SyncPass<'_> {
    type Target = Applied;

    fn deref(&self) -> &Applied {
        &self.applied
    }
}

impl std::ops::DerefMut for SyncPass<'_> {
    fn deref_mut(&mut self) -> &mut Applied {
        &mut self.applied
    }
}
