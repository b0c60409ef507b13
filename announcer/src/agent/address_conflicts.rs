//! Handles address conflicts, where another host answers for one of this node's VIPs. A VIP that is not announced yet
//! is withheld; an announced VIP is defended. Also handles former leaders whose datapath still answers for a VIP while
//! their agent is unresponsive.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use announcer_core::{
    address_conflict::{Candidate, ConflictRecord, Conflicts, describe_conflict},
    election::{Reason, VipDecision, keyless_takeover::KeylessTakeovers},
    ipam::{EventSeverity, EventSubject, ObjectEvent},
    state::{ConflictingHost, Mac, Moment},
    status_reason::StatusReason,
};
use announcer_ebpf::abi::{Event, EventKind};
use tracing::debug;

use super::tick::Agent;
use crate::{
    config::ConflictDetection,
    k8s::write::ConflictWriter,
    l2::{AddressProbe, VipOnLink},
};

/// The address conflicts of this node's VIPs.
#[derive(Debug)]
pub(super) struct AddressConflicts {
    pub(super) conflicts: Conflicts,
    /// The leader election results for the VIPs that are withheld (not announced) because of a possible address
    /// conflict, saved so that they can be restored.
    withheld: BTreeMap<IpAddr, VipDecision>,
    writer: ConflictWriter,
    keyless_takeovers: KeylessTakeovers,
}

impl AddressConflicts {
    pub(super) fn new(writer: ConflictWriter) -> Self {
        let (conflicts, withheld, keyless_takeovers) =
            (Conflicts::default(), BTreeMap::new(), KeylessTakeovers::default());
        Self { conflicts, withheld, writer, keyless_takeovers }
    }

    /// Whether this node would announce the VIP if it were not withheld for a possible conflict.
    pub(super) fn withholds(&self, vip: IpAddr) -> bool {
        self.withheld.contains_key(&vip)
    }
}

/// Minimum interval between gratuitous ARPs that defend an IP address (DEFEND_INTERVAL, RFC 5227 section 2.4 (c)).
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);

/// When each VIP was last defended.
#[derive(Debug, Default)]
pub(super) struct DefenceTimers(BTreeMap<IpAddr, Moment>);

impl DefenceTimers {
    /// Returns whether `vip` may be defended at `now`. If so, restarts its timer, and the caller must announce the VIP.
    pub(super) fn take_due(&mut self, vip: IpAddr, now: Moment) -> bool {
        self.0.retain(|_, at| now.since(*at) < DEFEND_INTERVAL);
        !self.0.contains_key(&vip) && self.0.insert(vip, now).is_none()
    }
}

impl Agent {
    /// Restores the election results of the withheld VIPs. Call this before updating the election, which may reuse
    /// cached results.
    pub(super) fn restore_withheld_vips(&mut self) {
        self.election.vips.append(&mut self.address_conflicts.withheld);
    }

    /// Withholds (does not announce) VIPs that another host uses, and new VIPs that are waiting for duplicate address
    /// detection. Detection never delays a failover.
    pub(super) fn withhold_contested_vips(&mut self, now: Moment) {
        // Pending events may contain replies to the probes.
        self.read_bpf_events();
        let mut candidates = BTreeMap::new();
        let probes = self.settings.conflict_detection == ConflictDetection::Yes;
        let announced = self.election.vips.iter().filter(|(_, decision)| !decision.leader_links.is_empty());
        for (vip, decision) in announced.filter(|_| probes) {
            let first = decision.reason == Reason::Vacant && !self.is_answered(*vip);
            let recorded = self.state.vip_leases.get(vip).and_then(|lease| lease.conflict.clone());
            if first || recorded.is_some() {
                candidates.insert(*vip, Candidate { first, recorded });
            }
        }
        let vips = &self.election.vips;
        let announces = |vip: &IpAddr| vips.get(vip).is_some_and(|decision| !decision.leader_links.is_empty());
        let resolved = self.address_conflicts.conflicts.update(&candidates, announces, &self.announcer.probing(), now);
        for vip in self.address_conflicts.conflicts.withheld() {
            let Some(decision) = self.election.vips.get_mut(&vip) else { continue };
            let without_leader = VipDecision {
                leader: None,
                term: self.state.leader(vip).1,
                leader_links: BTreeSet::new(),
                take_over: false,
                record: false,
                ..decision.clone()
            };
            self.address_conflicts.withheld.insert(vip, std::mem::replace(decision, without_leader));
        }
        for (vip, host) in resolved {
            let note = format!("address conflict for {vip} is resolved: {} no longer uses it", host.mac);
            self.publish_service_events(vip, EventSeverity::Normal, StatusReason::AddressConflictResolved, &note);
        }
        let records = self.address_conflicts.conflicts.records().filter(|(vip, record)| {
            let recorded = self.state.vip_leases.get(vip).map(|lease| &lease.conflict);
            match record {
                ConflictRecord::Set(host) => recorded.is_some_and(|recorded| recorded.as_ref() != Some(host)),
                ConflictRecord::Clear => recorded.is_some_and(Option::is_some),
            }
        });
        self.address_conflicts.writer.set_desired(records.collect());
    }

    /// Repeats the ARP and NDP announcements for VIPs that were taken over from a node with an unresponsive agent,
    /// because that node's datapath may still answer for them.
    pub(super) fn repeat_keyless_announcements(&mut self, now: Moment) {
        let hold = self.settings.hold_time;
        self.announcer.set_repeated(self.address_conflicts.keyless_takeovers.update(
            &self.election,
            &self.state,
            hold,
            now,
        ));
    }

    /// Makes the datapath report other hosts' ARP and NDP replies for the VIPs that are withheld because of a possible
    /// address conflict.
    pub(super) fn report_answers_for_withheld(&mut self) {
        for vip in self.address_conflicts.withheld.keys() {
            if let Some(entry) = self.forwarding.vips.get_mut(vip) {
                entry.check_conflict = true;
            }
        }
    }

    /// Sends duplicate address detection probes. The maps must be programmed first, so that the datapath reports the
    /// replies.
    pub(super) fn probe_addresses(&mut self) {
        let now = self.clock.now();
        let probes = self.address_conflicts.conflicts.next_probes(now).into_iter().map(|query| {
            let decision =
                self.address_conflicts.withheld.get(&query.vip).or_else(|| self.election.vips.get(&query.vip));
            let links = decision.map(|decision| decision.leader_links.clone()).unwrap_or_default();
            AddressProbe {
                vip: query.vip,
                links: self.vips_on_links([(&query.vip, &links)]),
                host: query.host.map(|host| host.mac),
                timeout: query.timeout,
            }
        });
        let probes = probes.collect();
        self.announcer.probe(probes);
        if let Some(at) = self.address_conflicts.conflicts.next_deadline(now) {
            self.debounce.after_cooldown(at);
        }
    }

    /// Handles an ARP or NDP message in which another host claims `vip`.
    pub(super) fn on_conflicting_host(&mut self, vip: IpAddr, host: &ConflictingHost) {
        let now = self.clock.now();
        let led = self.is_answered(vip);
        // Conflict detection is disabled on networks with proxy ARP, where such replies are not conflicts.
        let is_conflict = self.settings.conflict_detection == ConflictDetection::Yes;
        let is_new = is_conflict && self.address_conflicts.conflicts.observe_claim(vip, host.clone(), led, now);
        if led && self.defence_timers.take_due(vip, now) {
            let links = self.election.vips.get(&vip).map(|decision| decision.leader_links.clone()).unwrap_or_default();
            let vips_on_links: BTreeSet<VipOnLink> = links.into_iter().map(|link| VipOnLink { vip, link }).collect();
            self.announcer.defend(vips_on_links);
        }
        if is_new {
            self.publish_service_events(
                vip,
                EventSeverity::Warning,
                StatusReason::AddressConflict,
                &describe_conflict(vip, host, led),
            );
            self.debounce.no_later_than(now);
        }
    }

    /// Publishes an Event on each Service that uses the VIP.
    fn publish_service_events(&self, vip: IpAddr, severity: EventSeverity, reason: StatusReason, note: &str) {
        let services = self.state.vip_leases.get(&vip).into_iter().flat_map(|lease| &lease.services);
        for name in services {
            let Some(service) = self.state.services.get(name) else { continue };
            let subject = EventSubject::Service { name: name.clone(), uid: service.uid.clone() };
            self.allocator.publish_event(&ObjectEvent { subject, severity, reason, note: note.to_owned() });
        }
    }

    /// Handles all pending events from the datapath.
    pub(super) fn read_bpf_events(&mut self) {
        while let Some(event) = self.datapath.next_event() {
            if event.kind == EventKind::ForeignClaim as u32 {
                self.on_foreign_claim(event);
            } else if event.kind == EventKind::Yielded as u32 {
                self.on_yielded(event.addr.ip(), self.node_by_mac(Mac(event.mac)).map(str::to_owned));
            }
        }
    }

    fn on_foreign_claim(&mut self, event: Event) {
        let (vip, mac) = (event.addr.ip(), Mac(event.mac));
        if let Some(node) = self.node_by_mac(mac) {
            // During a failover, the new leader's gratuitous ARP may arrive before its claim. Only the claim counts.
            debug!(%vip, node, "another node is announcing a VIP held by this node");
            return;
        }
        let link = self.datapath.link_of(event.link).cloned().unwrap_or_default();
        self.on_conflicting_host(vip, &ConflictingHost { mac, node: self.settings.node_name.clone(), link });
    }

    /// Returns the node that has an interface with this MAC address, or `None` if no known node has one.
    fn node_by_mac(&self, mac: Mac) -> Option<&str> {
        let own = self.state.links.values().any(|link| link.mac == mac).then_some(self.state.node_name.as_str());
        own.or_else(|| {
            let mut nodes = self.state.heartbeats.iter();
            nodes
                .find(|(_, heartbeat)| heartbeat.report.links.iter().any(|link| link.mac == mac))
                .map(|(node, _)| node.as_str())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_defended_at_most_every_ten_seconds() {
        let mut defence_timers = DefenceTimers::default();
        let vip = IpAddr::from([192, 0, 2, 1]);
        let at = |seconds| Moment(Duration::from_secs(seconds));
        assert!(defence_timers.take_due(vip, at(0)));
        assert!(!defence_timers.take_due(vip, at(9)));
        assert!(defence_timers.take_due(vip, at(10)));
    }
}
