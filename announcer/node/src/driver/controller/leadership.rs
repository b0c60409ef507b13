//! This node's leadership: its claims, its failovers, and the announcements and Lease writes that follow from them.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use announcer_core::{
    election::{AllocatorClaim, Election, Reason, keyless_failover::KeylessFailovers},
    names,
    state::{ClusterState, Mac, Moment},
};

use super::Effects;
use crate::{
    announcements::{LinkDevice, VipOnLink},
    driver::{Action, HolderWrite, VipDevices},
    map_sync::{MapSync, Store},
    peers::probe::Failover,
};

/// Delay before the first repetition of a Lease write that is still desired. Each further delay is twice as long.
const FIRST_REPEAT_DELAY: Duration = Duration::from_secs(5);
const MAX_REPEAT_DELAY: Duration = Duration::from_secs(20);

/// Decides when to repeat the changes of holder that the Leases do not show.
///
/// A completed write normally changes what this node wants to write. But if a Lease is deleted just after this node
/// has created it, and both events arrive together or a list replaces them, the same write is still desired.
#[derive(Debug, Default)]
pub(super) struct HolderRepeats {
    delay: Duration,
    due: Moment,
}

impl HolderRepeats {
    /// Requests a repetition of `writes` if one is due. Returns when the next one is due, or `None` without writes.
    pub(super) fn update(&mut self, writes: &[HolderWrite], effects: &mut Effects, now: Moment) -> Option<Moment> {
        if writes.is_empty() {
            *self = Self::default();
            return None;
        }
        if self.due <= now {
            effects.perform(Action::ForgetHolderWrites);
            self.delay = (2 * self.delay).clamp(FIRST_REPEAT_DELAY, MAX_REPEAT_DELAY);
            self.due = now + self.delay;
        }
        Some(self.due)
    }
}

/// The VIPs that this node has taken over, and whose previous leaders may not have stopped announcing them yet.
#[derive(Debug, Default)]
pub(super) struct Failovers {
    by_vip: BTreeMap<IpAddr, Failover>,
    keyless: KeylessFailovers,
}

impl Failovers {
    /// Records which VIPs this node takes over, and marks this node as their leader in the local cluster state. The
    /// failovers therefore take effect even if the Leases cannot be written.
    pub(super) fn claim(
        &mut self,
        state: &mut ClusterState,
        election: &Election,
        hold_time: Duration,
        effects: &mut Effects,
        now: Moment,
    ) {
        let (me, vips) = (&state.node_name.clone(), &election.vips);
        self.by_vip.retain(|vip, failover| {
            vips.get(vip).is_some_and(|decision| decision.term == failover.term && !decision.leader_links.is_empty())
        });
        for (vip, decision) in vips.iter().filter(|(_, decision)| decision.take_over.is_ok()) {
            if let Some(from) = state.leader(*vip).node.filter(|from| from != me) {
                self.by_vip.insert(*vip, Failover { from: from.into(), term: decision.term });
            }
        }
        let repeated = self.keyless.update(election, state, hold_time, now);
        effects.perform(Action::RepeatAnnouncements(repeated));
        // This replaces the previous leaders in the state, so it comes last.
        for (vip, decision) in vips.iter().filter(|(_, decision)| decision.record) {
            state.observe_claim(*vip, me, decision.term, now);
        }
    }

    /// Returns the VIPs that this node took over, with their previous leaders.
    #[must_use]
    pub(super) fn by_vip(&self) -> &BTreeMap<IpAddr, Failover> {
        &self.by_vip
    }
}

/// Returns the VIPs for which the datapath answers ARP or NDP requests, with the interfaces on which this node
/// announces them.
pub(super) fn announced(state: &ClusterState, election: &Election, maps: &MapSync<impl Store>) -> VipDevices {
    let answered = election.vips.iter().filter(|(vip, _)| maps.is_answered(**vip));
    let mut announced = devices(state, answered.map(|(vip, decision)| (vip, &decision.leader_links)));
    for (on_link, device) in &mut announced {
        device.is_tentative =
            election.vips.get(&on_link.vip).is_some_and(|decision| decision.reason == Reason::SoleSurvivor);
    }
    announced
}

/// Returns the network device for each VIP and interface name. Interfaces that do not exist are skipped.
pub(super) fn devices<'a>(
    state: &ClusterState,
    vips: impl IntoIterator<Item = (&'a IpAddr, &'a BTreeSet<String>)>,
) -> VipDevices {
    let mut devices = VipDevices::new();
    for (vip, names) in vips {
        for link in names.iter().filter_map(|name| state.host.links.get(name)) {
            let link_local = link.link_local().unwrap_or(Ipv6Addr::UNSPECIFIED);
            let device = LinkDevice { index: link.index, mac: link.mac, link_local, is_tentative: false };
            devices.insert(VipOnLink { vip: *vip, link: link.name.clone() }, device);
        }
    }
    devices
}

/// Returns the network devices on which this node is elected to announce `vip`.
pub(super) fn leader_devices(state: &ClusterState, election: &Election, vip: IpAddr) -> VipDevices {
    devices(state, election.vips.get(&vip).map(|decision| (&vip, &decision.leader_links)))
}

/// Returns the node that has an interface with this MAC address, or `None` if no known node has one.
pub(super) fn node_by_mac(state: &ClusterState, mac: Mac) -> Option<&str> {
    let own = state.host.links.values().any(|link| link.mac == mac).then_some(state.node_name.as_str());
    let reported = || {
        let mut nodes = state.membership.heartbeats().iter();
        nodes.find(|(_, heartbeat)| heartbeat.report.links.iter().any(|link| link.mac == mac)).map(|(node, _)| node)
    };
    // A bridge that rewrites MAC addresses uses its own for the node behind it.
    let bridged = || {
        let resolves_to_mac =
            |ip| state.host.route_to(ip).is_some_and(|route| route.next_hop == ip && route.mac == Some(mac));
        let mut tunnelled = state.membership.own_report()?.paths.tunnelled.iter();
        tunnelled.find(|node| state.addresses_of_node(node).any(resolves_to_mac))
    };
    own.or_else(|| reported().or_else(bridged).map(String::as_str))
}

/// Returns the changes of holder that this node must write to the Leases.
pub(super) fn holder_writes(
    state: &ClusterState,
    election: &Election,
    maps: &MapSync<impl Store>,
    now: Moment,
) -> Vec<HolderWrite> {
    let me = &state.node_name;
    let is_urgent = LazyCell::new(|| !state.membership.is_acknowledged_by_all(now));
    let mut writes: Vec<HolderWrite> = election
        .vips
        .iter()
        // A claim is written to the Lease only when the datapath answers for the VIP.
        .filter(|(vip, decision)| decision.record && maps.is_answered(**vip) || decision.release)
        .filter_map(|(ip, decision)| {
            Some(HolderWrite {
                lease: names::vip_lease(*ip),
                holder: decision.record.then(|| me.clone()),
                term: decision.term,
                resource_version: Some(state.objects.vip_leases.get(ip)?.resource_version.clone()),
                is_urgent: *is_urgent,
            })
        })
        .collect();
    if let AllocatorClaim::Term(term) = election.take_allocator {
        writes.push(HolderWrite {
            lease: names::ALLOCATOR_LEASE.to_owned(),
            holder: Some(me.clone()),
            term,
            resource_version: state.objects.allocator_lease.as_ref().map(|lease| lease.resource_version.clone()),
            is_urgent: true,
        });
    }
    writes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn desired_holder_write_is_repeated_with_backoff() {
        let lease = names::ALLOCATOR_LEASE.to_owned();
        let writes = [HolderWrite { lease, holder: None, term: 1, resource_version: None, is_urgent: true }];
        let (mut repeats, mut effects, mut times) = (HolderRepeats::default(), Effects::default(), Vec::new());
        for second in 0..70 {
            let desired: &[HolderWrite] = if second == 60 { &[] } else { &writes };
            repeats.update(desired, &mut effects, Moment(Duration::from_secs(second)));
            times.extend(effects.pop().map(|_| second));
        }
        assert_eq!(times, [0, 5, 15, 35, 55, 61, 66]);
    }
}
