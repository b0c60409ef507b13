//! Tracks the VIPs for which this node sends gratuitous ARP or Neighbor Advertisements.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr},
};

use announcer_core::{election::Reason, state::ClusterState};

use super::{Action, Agent, Platform, VipDevices, announcement_holds::AnnouncementHolds};
use crate::announcements::{LinkDevice, VipOnLink};

/// The contents of the last [`Action::Announce`].
#[derive(Debug, Default)]
pub(super) struct AnnouncedVips {
    announced: VipDevices,
    solicited: VipDevices,
    /// The announcements that the next update repeats.
    to_repeat: BTreeSet<VipOnLink>,
}

impl AnnouncedVips {
    /// Announces those of `vips` for which the datapath answers ARP or NDP requests, and stops announcing the others.
    pub(super) fn update(
        &mut self,
        agent: &mut Agent<impl Platform>,
        vips: &BTreeSet<IpAddr>,
        holds: &AnnouncementHolds,
    ) {
        let mut has_changed = false;
        for (vip, decision) in agent.decisions(vips) {
            let announcing = decision.filter(|_| agent.maps.sync.is_answered(vip) && !holds.is_held(vip, &agent.state));
            let mut announced =
                devices(&agent.state, vip, announcing.iter().flat_map(|decision| &decision.leader_links));
            for device in announced.values_mut() {
                device.is_tentative = decision.is_some_and(|decision| decision.reason == Reason::SoleSurvivor);
            }
            let solicited =
                devices(&agent.state, vip, decision.iter().flat_map(|decision| &decision.solicitation_links));
            has_changed |= replace(&mut self.announced, vip, announced);
            has_changed |= replace(&mut self.solicited, vip, solicited);
        }
        if has_changed {
            agent.perform(Action::Announce { announced: self.announced.clone(), solicited: self.solicited.clone() });
        }
        // The VIPs that this node has just taken over are more urgent.
        if !self.to_repeat.is_empty() {
            agent.perform(Action::Reannounce(std::mem::take(&mut self.to_repeat)));
        }
    }

    /// Makes the next [`Self::update`] repeat the current announcements, unless it ends them.
    pub(super) fn repeat_at_next_update(&mut self) {
        self.to_repeat = self.all();
    }

    /// Returns the announced VIPs, once for each interface.
    pub(super) fn all(&self) -> BTreeSet<VipOnLink> {
        self.announced.keys().cloned().collect()
    }
}

/// Replaces the entries of `vip` in `all`, and returns whether they differ.
fn replace(all: &mut VipDevices, vip: IpAddr, new: VipDevices) -> bool {
    let old = all.range(VipOnLink { vip, link: String::new() }..).take_while(|(on_link, _)| on_link.vip == vip);
    if old.clone().eq(&new) {
        return false;
    }
    for on_link in Vec::from_iter(old.map(|(on_link, _)| on_link.clone())) {
        all.remove(&on_link);
    }
    all.extend(new);
    true
}

/// Returns the network device of each interface in `names`. Interfaces that do not exist are skipped.
pub(super) fn devices<'n>(state: &ClusterState, vip: IpAddr, names: impl Iterator<Item = &'n String>) -> VipDevices {
    let mut devices = VipDevices::new();
    for link in names.filter_map(|name| state.host.links.get(name)) {
        let link_local = link.link_local().unwrap_or(Ipv6Addr::UNSPECIFIED);
        let device = LinkDevice { index: link.index, mac: link.mac, link_local, is_tentative: false };
        devices.insert(VipOnLink { vip, link: link.name.clone() }, device);
    }
    devices
}
