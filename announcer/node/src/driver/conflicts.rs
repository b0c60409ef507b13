//! Handles address conflicts, where another host answers for one of this node's VIPs. A VIP that is not announced yet
//! is withheld; an announced VIP is defended.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use announcer_core::{
    address_conflict::{Candidate, ConflictRecord, Conflicts, describe_conflict},
    election::{Reason, VipDecision},
    ipam::{EventSeverity, EventSubject, ObjectEvent},
    problem::ProblemKind,
    state::{ClusterState, ConflictingHost, Mac, Moment, timers::CORRECTION_INTERVAL},
    status_reason::StatusReason,
};

use super::{Action, AddressProbe, Agent, Platform, announced_vips::devices};
use crate::map_sync::{MapSync, Store};

/// Minimum interval between gratuitous ARPs that defend an IP address (DEFEND_INTERVAL, RFC 5227 section 2.4 (c)).
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);

/// The address conflicts of this node's VIPs.
#[derive(Debug, Default)]
pub(super) struct AddressConflicts {
    is_detection_enabled: bool,
    detection: Conflicts,
    /// This node's VIPs that are new, or have a conflict recorded in their Lease.
    candidates: BTreeMap<IpAddr, Candidate>,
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

    /// Returns the hosts outside the cluster that use this node's VIPs.
    pub(super) fn hosts(&self) -> impl Iterator<Item = (IpAddr, &ConflictingHost)> {
        self.detection.conflicting_hosts()
    }

    /// Whether a VIP that this node is elected to announce must wait, because another host uses it or because it is new
    /// and has not been probed. Detection never delays a failover.
    pub(super) fn withholds(&self, vip: IpAddr, decision: &VipDecision, maps: &MapSync<impl Store>) -> bool {
        self.detection.withholds(vip).unwrap_or_else(|| self.is_detection_enabled && is_new(vip, decision, maps))
    }

    /// Applies the results of the probes, and marks the VIPs that must start or stop being withheld.
    pub(super) fn advance(&mut self, agent: &mut Agent<impl Platform>, now: Moment) {
        let decision_of = |vip: &IpAddr| agent.plan.election().vips.get(vip);
        let is_elected = |vip: &IpAddr| decision_of(vip).is_some_and(|decision| !decision.elected_links().is_empty());
        let resolved = self.detection.update(&self.candidates, is_elected, &agent.platform.probed_vips(), now);
        let is_outdated =
            |vip: &IpAddr| self.detection.withholds(*vip) != decision_of(vip).map(VipDecision::is_withheld);
        agent.state.pending.vips.extend(self.detection.checked().filter(is_outdated));
        for (vip, host) in resolved {
            let note = format!("address conflict for {vip} is resolved: host {} no longer uses it", host.mac);
            publish_service_events(agent, vip, EventSeverity::Normal, StatusReason::AddressConflictResolved, &note);
        }
    }

    /// Starts or ends the detection for `vips`, which have just been planned.
    pub(super) fn track(&mut self, agent: &mut Agent<impl Platform>, vips: &BTreeSet<IpAddr>, now: Moment) {
        for (vip, decision) in agent.decisions(vips).filter(|_| self.is_detection_enabled) {
            self.candidates.remove(&vip);
            let Some(decision) = decision.filter(|decision| !decision.elected_links().is_empty()) else { continue };
            let first = is_new(vip, decision, &agent.maps.sync);
            let recorded = agent.state.objects.vip_leases.get(&vip).and_then(|lease| lease.conflict.clone());
            if first || recorded.is_some() {
                self.candidates.insert(vip, Candidate { first, recorded });
            }
        }
        self.advance(agent, now);
        let records = self.detection.records().filter(|(vip, record)| {
            let recorded = agent.state.objects.vip_leases.get(vip).map(|lease| &lease.conflict);
            match record {
                ConflictRecord::Set(host) => recorded.is_some_and(|recorded| recorded.as_ref() != Some(host)),
                ConflictRecord::Clear => recorded.is_some_and(Option::is_some),
            }
        });
        agent.perform(Action::RecordConflicts(records.collect()));
    }

    /// Sends the duplicate address detection probes that are due. The maps must be programmed, so that the datapath
    /// reports the replies.
    pub(super) fn probe(&mut self, agent: &mut Agent<impl Platform>, now: Moment) {
        let probes = self.detection.next_probes(now).into_iter().map(|query| {
            let links = agent.election().vips.get(&query.vip).into_iter().flat_map(VipDecision::elected_links);
            let (links, host) = (devices(&agent.state, query.vip, links), query.host.map(|host| host.mac));
            AddressProbe { vip: query.vip, links, host, timeout: query.timeout }
        });
        agent.perform(Action::ProbeAddresses(probes.collect()));
        if let Some(at) = self.detection.next_deadline(now) {
            agent.debounce.after_cooldown(at);
        }
    }

    /// Handles an ARP or NDP message in which `host` claims `vip`.
    pub(super) fn on_foreign_claim(
        &mut self,
        agent: &mut Agent<impl Platform>,
        vip: IpAddr,
        host: &ConflictingHost,
        now: Moment,
    ) {
        let is_leader = agent.maps.sync.is_answered(vip);
        let names = agent.election().vips.get(&vip).into_iter().flat_map(|decision| &decision.leader_links);
        let links = devices(&agent.state, vip, names).into_keys().collect();
        if let Some(node) = node_by_mac(&agent.state, host.mac) {
            // A former leader that returns announces the VIP before it learns of the failover. If the sender is the new
            // leader instead, its claim arrives next and ends the announcements.
            if is_leader && node != agent.state.node_name && self.corrections.take_due(vip, CORRECTION_INTERVAL, now) {
                agent.perform(Action::Reannounce(links));
            }
            return;
        }
        if is_leader && self.defences.take_due(vip, DEFEND_INTERVAL, now) {
            agent.perform(Action::Defend(links));
        }
        // Conflict detection is disabled on networks with proxy ARP, where such replies are not conflicts.
        let is_new = self.is_detection_enabled && self.detection.observe_claim(vip, host.clone(), is_leader, now);
        if is_new {
            let (reason, note) =
                (StatusReason::Problem(ProblemKind::AddressConflict), describe_conflict(vip, host, is_leader));
            publish_service_events(agent, vip, EventSeverity::Warning, reason, &note);
            agent.reconcile_now(now);
        }
    }
}

/// Whether `vip` is about to be announced for the first time.
fn is_new(vip: IpAddr, decision: &VipDecision, maps: &MapSync<impl Store>) -> bool {
    decision.reason == Reason::Vacant && !maps.is_answered(vip)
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

/// Publishes an Event on each Service that uses the VIP.
fn publish_service_events(
    agent: &mut Agent<impl Platform>,
    vip: IpAddr,
    severity: EventSeverity,
    reason: StatusReason,
    note: &str,
) {
    let Agent { state, platform, .. } = agent;
    for name in state.objects.vip_leases.get(&vip).into_iter().flat_map(|lease| &lease.services) {
        let Some(service) = state.objects.services.get(name) else { continue };
        let subject = EventSubject::Service { name: name.clone(), uid: service.uid.clone() };
        platform.perform(Action::PublishEvent(ObjectEvent { subject, severity, reason, note: note.to_owned() }), state);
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
