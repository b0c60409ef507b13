//! Handles address conflicts, where another host answers for one of this node's VIPs. A VIP that is not announced yet
//! is withheld; an announced VIP is defended.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use announcer_core::{
    address_conflict::{Candidate, ConflictRecord, Conflicts, describe_conflict},
    election::{Election, Reason, Refusal, VipDecision},
    ipam::{EventSeverity, EventSubject, ObjectEvent},
    problem::ProblemKind,
    state::{ClusterState, ConflictingHost, Moment, timers::CORRECTION_INTERVAL},
    status_reason::StatusReason,
};

use super::{
    Effects,
    leadership::{leader_devices, node_by_mac},
};
use crate::{
    driver::{Action, AddressProbe, VipDevices},
    map_sync::{MapSync, Store},
};

/// Minimum interval between gratuitous ARPs that defend an IP address (DEFEND_INTERVAL, RFC 5227 section 2.4 (c)).
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);

/// The address conflicts of this node's VIPs.
#[derive(Debug, Default)]
pub(crate) struct AddressConflicts {
    is_detection_enabled: bool,
    detection: Conflicts,
    /// The VIPs for which this node is the elected leader, but which it does not announce because of a possible address
    /// conflict.
    withheld: BTreeSet<IpAddr>,
    defences: RateLimit,
    corrections: RateLimit,
}

/// A per-VIP rate limiter for responses to address conflicts. It stores the time of the last response for each VIP, and
/// the interval until the next one.
#[derive(Debug, Default)]
struct RateLimit(BTreeMap<IpAddr, (Moment, Duration)>);

impl RateLimit {
    /// Returns whether a response to a conflict on `vip` is due. If so, the caller must respond now.
    ///
    /// The first response is followed by `interval`, which doubles up to [`DEFEND_INTERVAL`] while the conflict lasts.
    fn take_due(&mut self, vip: IpAddr, interval: Duration, now: Moment) -> bool {
        if self.0.get(&vip).is_some_and(|(at, pause)| now.since(*at) < *pause) {
            return false;
        }
        self.0.retain(|_, (at, pause)| now.since(*at) < *pause + DEFEND_INTERVAL / 2);
        let pause = self.0.get(&vip).map_or(interval, |(_, pause)| (2 * *pause).min(DEFEND_INTERVAL));
        self.0.insert(vip, (now, pause));
        true
    }
}

impl AddressConflicts {
    pub(super) fn new(is_detection_enabled: bool) -> Self {
        Self { is_detection_enabled, ..Self::default() }
    }

    pub(crate) fn withheld(&self) -> &BTreeSet<IpAddr> {
        &self.withheld
    }

    /// Returns the hosts outside the cluster that use this node's VIPs.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = (IpAddr, &ConflictingHost)> {
        self.detection.conflicting_hosts()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.detection.is_idle()
    }

    /// Decides which VIPs must not be announced yet: those that another host uses, and new ones that are waiting for
    /// duplicate address detection. Detection never delays a failover.
    ///
    /// `probing` lists the VIPs with a probe in flight. Returns the VIPs that were withheld until now.
    pub(super) fn update(
        &mut self,
        state: &ClusterState,
        elected: &Election,
        probing: &BTreeSet<IpAddr>,
        maps: &MapSync<impl Store>,
        effects: &mut Effects,
        now: Moment,
    ) -> BTreeSet<IpAddr> {
        let vips = &elected.vips;
        let candidates = if self.is_detection_enabled { candidates(state, elected, maps) } else { BTreeMap::new() };
        let announces = |vip: &IpAddr| vips.get(vip).is_some_and(|decision| !decision.leader_links.is_empty());
        let resolved = self.detection.update(&candidates, announces, probing, now);
        let withheld = self.detection.withheld().filter(|vip| vips.contains_key(vip)).collect();
        for (vip, host) in resolved {
            let note = format!("address conflict for {vip} is resolved: host {} no longer uses it", host.mac);
            publish_service_events(
                state,
                effects,
                vip,
                EventSeverity::Normal,
                StatusReason::AddressConflictResolved,
                &note,
            );
        }
        let records = self.detection.records().filter(|(vip, record)| {
            let recorded = state.objects.vip_leases.get(vip).map(|lease| &lease.conflict);
            match record {
                ConflictRecord::Set(host) => recorded.is_some_and(|recorded| recorded.as_ref() != Some(host)),
                ConflictRecord::Clear => recorded.is_some_and(Option::is_some),
            }
        });
        effects.perform(Action::RecordConflicts(records.collect()));
        std::mem::replace(&mut self.withheld, withheld)
    }

    /// Clears the leader of each withheld VIP.
    pub(super) fn withhold(&self, election: &mut Election, state: &ClusterState) {
        for vip in &self.withheld {
            let Some(decision) = election.vips.get_mut(vip) else { continue };
            *decision = VipDecision {
                leader: None,
                term: state.leader(*vip).term,
                leader_links: BTreeSet::new(),
                take_over: Err(Refusal::AddressConflict),
                record: false,
                ..decision.clone()
            };
        }
    }

    /// Returns the duplicate address detection probes that are due.
    pub(super) fn take_probes(&mut self, state: &ClusterState, elected: &Election, now: Moment) -> Vec<AddressProbe> {
        let probes = self.detection.next_probes(now).into_iter().map(|query| AddressProbe {
            vip: query.vip,
            links: leader_devices(state, elected, query.vip),
            host: query.host.map(|host| host.mac),
            timeout: query.timeout,
        });
        probes.collect()
    }

    /// Returns when duplicate address detection needs the next reconcile.
    pub(super) fn next_check(&self, now: Moment) -> Option<Moment> {
        self.detection.next_deadline(now)
    }

    /// Handles an ARP or NDP message in which `host` claims `vip`, and returns whether it is a new conflict.
    ///
    /// `announced_on` is `None` unless this node's datapath answers for the VIP.
    pub(super) fn on_foreign_claim(
        &mut self,
        state: &ClusterState,
        vip: IpAddr,
        host: &ConflictingHost,
        announced_on: Option<VipDevices>,
        effects: &mut Effects,
        now: Moment,
    ) -> bool {
        let is_leader = announced_on.is_some();
        let links = announced_on.unwrap_or_default().into_keys();
        if let Some(node) = node_by_mac(state, host.mac) {
            // A former leader that returns announces the VIP before it learns of the failover. If the sender is the new
            // leader instead, its claim arrives next and ends the announcements.
            if is_leader && node != state.node_name && self.corrections.take_due(vip, CORRECTION_INTERVAL, now) {
                effects.perform(Action::Reannounce(links.collect()));
            }
            return false;
        }
        if is_leader && self.defences.take_due(vip, DEFEND_INTERVAL, now) {
            effects.perform(Action::Defend(links.collect()));
        }
        // Conflict detection is disabled on networks with proxy ARP, where such replies are not conflicts.
        let is_new = self.is_detection_enabled && self.detection.observe_claim(vip, host.clone(), is_leader, now);
        if is_new {
            let note = describe_conflict(vip, host, is_leader);
            publish_service_events(
                state,
                effects,
                vip,
                EventSeverity::Warning,
                StatusReason::Problem(ProblemKind::AddressConflict),
                &note,
            );
        }
        is_new
    }
}

/// Returns this node's VIPs that are new, or have a conflict recorded in their Lease.
fn candidates(state: &ClusterState, elected: &Election, maps: &MapSync<impl Store>) -> BTreeMap<IpAddr, Candidate> {
    let recorded = state.objects.vip_leases.iter().filter_map(|(vip, lease)| Some((vip, lease.conflict.as_ref()?)));
    let recorded: BTreeMap<_, _> = recorded.collect();
    let mut candidates = BTreeMap::new();
    let announced = elected.vips.iter().filter(|(_, decision)| !decision.leader_links.is_empty());
    for (vip, decision) in announced {
        let first = decision.reason == Reason::Vacant && !maps.is_answered(*vip);
        let recorded = recorded.get(vip).copied().cloned();
        if first || recorded.is_some() {
            candidates.insert(*vip, Candidate { first, recorded });
        }
    }
    candidates
}

/// Publishes an Event on each Service that uses the VIP.
fn publish_service_events(
    state: &ClusterState,
    effects: &mut Effects,
    vip: IpAddr,
    severity: EventSeverity,
    reason: StatusReason,
    note: &str,
) {
    let services = state.objects.vip_leases.get(&vip).into_iter().flat_map(|lease| &lease.services);
    for name in services {
        let Some(service) = state.objects.services.get(name) else { continue };
        let subject = EventSubject::Service { name: name.clone(), uid: service.uid.clone() };
        effects.perform(Action::PublishEvent(ObjectEvent { subject, severity, reason, note: note.to_owned() }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vip_is_defended_against_conflicting_arp_at_most_every_ten_seconds() {
        let mut defences = RateLimit::default();
        let vip = IpAddr::from([192, 0, 2, 1]);
        let mut is_due = |seconds| defences.take_due(vip, DEFEND_INTERVAL, Moment(Duration::from_secs(seconds)));
        assert_eq!([0, 9, 10].map(&mut is_due), [true, false, true]);
    }
}
