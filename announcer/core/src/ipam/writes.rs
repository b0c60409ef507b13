//! Converts IP address assignments into API writes to Services and Leases.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{
    EventSeverity, IpamSettings, ObjectEvent, ServiceStatus, Write, WriteSequence,
    assignments::{Assignments, ReleaseReason, ServiceClaim, status_addresses},
    leases::LeaseWrites,
    migration::Migrations,
    ownership::{ServiceOwnership, foreign_marks},
    pools::Pools,
    refusal::{Refusal, list},
};
use crate::{
    election::announceable::{AnnounceableCheck, ProbeVerdict},
    health::conditions::HealthConditions,
    names,
    state::{ClusterState, Condition, NamedService, ObjectName, overwrites::message_with_addresses},
    status::{
        address_conditions::AddressConditions,
        cut,
        service::{ipam_condition, is_shown, new_warnings, service_event},
        warning_condition::SETTINGS_IGNORED,
    },
    status_reason::StatusReason,
};

/// The Service and Lease writes of an [`IpamPlan`](super::IpamPlan), grouped into steps.
#[derive(Debug, Default)]
pub(super) struct Steps {
    pub(super) releases: Vec<WriteSequence>,
    pub(super) grants: Vec<WriteSequence>,
    pub(super) deferred_conditions: BTreeMap<ObjectName, Condition>,
    pub(super) recheck_at: Option<i64>,
}

impl Steps {
    pub(super) fn new<'s>(
        state: &'s ClusterState,
        ownership: &ServiceOwnership<'_>,
        pools: &Pools<'_>,
        assignments: &Assignments<'_, '_>,
        announceable: Option<&AnnounceableCheck<'s>>,
        health: &HealthConditions,
        settings: &IpamSettings,
    ) -> Self {
        let now = settings.unix_time;
        let conditions =
            AddressConditions::new(state, assignments.reserved, announceable, health, settings.conflict_detection);
        let migrations = Migrations::new(assignments, &conditions, now);
        let mut lease_writes = LeaseWrites::new(state, ownership, assignments, &migrations, now);
        let mut steps = Self {
            grants: lease_writes.create_shared(assignments),
            recheck_at: migrations.recheck_at,
            ..Self::default()
        };
        for named in &ownership.disowned {
            steps.release_disowned(*named, ownership, pools, &mut lease_writes);
        }
        for (i, claim) in assignments.claims.iter().enumerate() {
            if migrations.is_pending(claim.named.name) {
                steps.announce_migration(claim, migrations.warning(claim.named.name), &mut lease_writes);
            } else {
                steps.write_service(i, assignments, &mut lease_writes, &conditions);
            }
        }
        steps.lease_external_ips(state, assignments, &mut lease_writes);
        steps.releases.extend(lease_writes.into_ready_steps());
        // An Event reports a write, so a step without writes has nothing to report.
        steps.releases.retain(|step| !step.writes.is_empty());
        steps.grants.retain(|step| !step.writes.is_empty());
        steps
    }

    /// Creates the Leases for externalIPs. These addresses are not written to any Service's status.
    fn lease_external_ips(
        &mut self,
        state: &ClusterState,
        assignments: &Assignments<'_, '_>,
        lease_writes: &mut LeaseWrites<'_>,
    ) {
        for (ip, name) in &assignments.external_ips {
            let writes = lease_writes.take_creates(&[*ip]);
            if writes.is_empty() {
                continue;
            }
            let Some(named) = state.objects.named_service(name) else { continue };
            let pool = assignments.pools.name_of(*ip).unwrap_or_default();
            let note = format!("reserved external IP {ip} in pool {pool} for this Service");
            let events = vec![service_event(named, EventSeverity::Normal, StatusReason::AddressAssigned, note)];
            self.grants.push(WriteSequence { writes, events });
        }
    }

    /// For a Service that announcer no longer manages, removes announcer's condition and addresses from the status, and
    /// removes the Service from the VIP Leases.
    fn release_disowned(
        &mut self,
        named: NamedService<'_>,
        ownership: &ServiceOwnership<'_>,
        pools: &Pools<'_>,
        lease_writes: &mut LeaseWrites<'_>,
    ) {
        let NamedService { name, service } = named;
        let released = ownership.assigned_addresses(named, pools);
        let mut step = WriteSequence::default();
        if ipam_condition(service).is_some() || !released.is_empty() {
            step.writes.push(Write::ClearService {
                service: name.clone(),
                uid: service.uid.clone(),
                resource_version: service.resource_version.clone(),
                addresses: !released.is_empty(),
            });
        }
        step.writes.extend(lease_writes.take_deletes(name));
        if !released.is_empty() {
            let note = format!("{} released: announcer no longer manages this Service", join_addresses(&released));
            step.events.push(service_event(named, EventSeverity::Normal, StatusReason::AddressReleased, note));
        }
        self.releases.push(step);
    }

    /// Adds the writes that publish a warning that the Service will lose its current addresses.
    ///
    /// Also creates the Leases for the Service's new addresses in advance, so that each address already has a leader
    /// when it appears in the status.
    fn announce_migration(
        &mut self,
        claim: &ServiceClaim<'_>,
        announcement: Option<&ServiceStatus>,
        lease_writes: &mut LeaseWrites<'_>,
    ) {
        let named = claim.named;
        let mut step = WriteSequence { writes: lease_writes.take_creates(&claim.addresses), events: vec![] };
        if let Some(status) = announcement {
            let note = status.condition.message.clone();
            step.writes.push(set_service(named, status.clone()));
            step.events.push(service_event(named, EventSeverity::Warning, StatusReason::AddressReleasePending, note));
        }
        self.grants.push(step);
    }

    /// Adds the steps that update a managed Service's status and the Leases for its addresses.
    fn write_service(
        &mut self,
        index: usize,
        assignments: &Assignments<'_, '_>,
        lease_writes: &mut LeaseWrites<'_>,
        conditions: &AddressConditions<'_, '_>,
    ) {
        let claim = &assignments.claims[index];
        let change = ServiceChange::take(claim, lease_writes, conditions);
        if !change.deferred.is_empty() {
            let condition = satisfied_condition(claim, &without(&claim.addresses, &change.taken), &change.taken);
            self.deferred_conditions.insert(claim.named.name.clone(), condition);
        }
        // The step that removes the old addresses from the status, and then deletes their Leases.
        let mut step = WriteSequence::default();
        for ip in &change.released {
            let reason = assignments.release_reason(index, *ip).unwrap_or(ReleaseReason::Taken);
            step.events.push(released_event(claim.named, *ip, &reason));
        }
        match change.transition() {
            Transition::AwaitLeases => {}
            Transition::AwaitProbes => {
                self.grants.push(WriteSequence { writes: change.writes_before_status(), events: vec![] });
            }
            Transition::Grant => {
                change.add_grant(&mut step, assignments, conditions);
                step.writes.extend(change.deletes);
                self.grants.push(step);
            }
            Transition::Release => {
                step.writes.extend(change.writes_before_status());
                change.add_final_status(&mut step, conditions);
                step.writes.extend(change.deletes);
                self.releases.push(step);
            }
            Transition::ReleaseThenGrant => {
                let mut grant = WriteSequence::default();
                change.add_grant(&mut grant, assignments, conditions);
                self.grants.push(grant);
                step.writes.push(set_interim_status(claim, &[change.ready, change.deferred].concat()));
                step.writes.extend(change.deletes);
                self.releases.push(step);
            }
        }
    }
}

/// What one plan does to bring a Service's status to its assigned addresses.
///
/// Each status write makes every node's service proxy reprogram the Service, so the allocator prefers to wait until a
/// single write is enough. It cannot wait if another Service needs an old address. For example, two Services that swap
/// their addresses would wait for each other forever. Each of them first releases its address instead.
enum Transition {
    /// Writes nothing, because the Leases of the new addresses will list the Service by the next plan.
    AwaitLeases,
    /// Only creates the Leases, because conflict detection has yet to clear a new address.
    AwaitProbes,
    /// Publishes the new addresses, if there are any. The same write removes the old ones.
    Grant,
    /// Removes the old addresses. There are no new ones.
    Release,
    /// Removes the old addresses before any Service is granted an address, and publishes the new ones afterwards.
    ReleaseThenGrant,
}

/// The difference between a Service's status and its assigned addresses, with the Lease writes that it needs.
struct ServiceChange<'c> {
    claim: &'c ServiceClaim<'c>,
    /// Addresses in the status that the Service loses.
    released: Vec<IpAddr>,
    /// New addresses that this plan can publish.
    ready: Vec<IpAddr>,
    /// New addresses that a later plan publishes: first those whose Leases do not list the Service yet, and then those
    /// that wait for conflict detection.
    deferred: Vec<IpAddr>,
    /// New addresses that are left out of the status because another host uses them.
    taken: Vec<IpAddr>,
    /// Lease writes that precede the status write.
    creates: Vec<Write>,
    /// Lease writes that follow the status write.
    deletes: Vec<Write>,
    /// Whether some addresses are deferred because of their Leases, and this plan updates all of those Leases.
    awaits_leases: bool,
    /// Whether some addresses are deferred because of conflict detection.
    awaits_probes: bool,
    /// Whether another Service waits for an address that this one loses.
    blocks_other_service: bool,
    /// Whether the Service cannot be removed from a Lease until it has announcer's condition.
    needs_condition: bool,
}

impl<'c> ServiceChange<'c> {
    /// Computes the change, and takes its writes out of `leases`.
    fn take(claim: &'c ServiceClaim<'c>, leases: &mut LeaseWrites<'_>, conditions: &AddressConditions<'_, '_>) -> Self {
        let NamedService { name, service } = claim.named;
        let current: Vec<IpAddr> = status_addresses(claim.named).collect();
        let mut ready = vec![];
        let mut unlisted = vec![];
        let mut awaited = vec![];
        let mut taken = vec![];
        for ip in without(&claim.addresses, &current) {
            if !leases.may_show(name, ip) {
                unlisted.push(ip);
                continue;
            }
            match conditions.probe_verdict(claim.named, ip) {
                ProbeVerdict::Free => ready.push(ip),
                ProbeVerdict::Awaited => awaited.push(ip),
                ProbeVerdict::Taken => taken.push(ip),
            }
        }
        let released = without(&current, &claim.addresses);
        let deletes = leases.take_deletes(name);
        let mut lost = released.iter().copied().chain(deletes.iter().filter_map(Write::address));
        let blocks_other_service = lost.any(|ip| leases.is_wanted(ip));
        Self {
            claim,
            awaits_leases: !unlisted.is_empty() && unlisted.iter().all(|ip| leases.is_complete_next(*ip)),
            awaits_probes: !awaited.is_empty(),
            blocks_other_service,
            needs_condition: !service.deleting && ipam_condition(service).is_none() && leases.needs_status_first(name),
            released,
            ready,
            deferred: [unlisted, awaited].concat(),
            taken,
            creates: leases.take_creates(&claim.addresses),
            deletes,
        }
    }

    fn transition(&self) -> Transition {
        let may_wait = !self.blocks_other_service && !self.needs_condition;
        if may_wait && self.awaits_leases {
            return Transition::AwaitLeases;
        }
        if may_wait && self.awaits_probes {
            return Transition::AwaitProbes;
        }
        if self.released.is_empty() && !self.needs_condition {
            debug_assert!(self.deletes.is_empty(), "a Lease deletion waits for a status write that is not due");
            return Transition::Grant;
        }
        if !self.deferred.is_empty() {
            return Transition::ReleaseThenGrant;
        }
        if self.ready.is_empty() && self.creates.is_empty() {
            return Transition::Release;
        }
        if self.ready.is_empty() || self.blocks_other_service {
            return Transition::ReleaseThenGrant;
        }
        Transition::Grant
    }

    /// Returns the writes that remove another allocator's marks from the Service, and create its Leases.
    fn writes_before_status(&self) -> Vec<Write> {
        let service = self.claim.named.service;
        let mut writes = Vec::new();
        // Only on adoption: an allocator that still manages the Service would keep restoring its marks.
        let is_adopted = !self.creates.is_empty() || ipam_condition(service).is_none();
        // The finalizer would block the deletion for ever, because its controller no longer manages the Service.
        if is_adopted && (!service.deleting || service.has_cleanup_finalizer) {
            writes.extend(unmark(self.claim.named));
        }
        writes.extend_from_slice(&self.creates);
        writes
    }

    /// Adds the writes and Events that publish the `ready` addresses.
    fn add_grant(
        &self,
        step: &mut WriteSequence,
        assignments: &Assignments<'_, '_>,
        conditions: &AddressConditions<'_, '_>,
    ) {
        step.writes.extend(self.writes_before_status());
        if self.deferred.is_empty() {
            self.add_final_status(step, conditions);
        } else if !self.ready.is_empty() && !self.awaits_leases {
            step.writes.push(set_interim_status(self.claim, &self.deferred));
        }
        for ip in &self.ready {
            step.events.push(assigned_event(self.claim.named, *ip, assignments));
        }
    }

    /// Adds the write of the status that the Service has once allocation has converged, unless it has that status.
    fn add_final_status(&self, step: &mut WriteSequence, conditions: &AddressConditions<'_, '_>) {
        let named = self.claim.named;
        // The status of a Service that is being deleted matters only if it loses an address.
        if named.service.deleting && self.released.is_empty() {
            return;
        }
        let status = final_status(self.claim, &self.taken, conditions);
        step.events.extend(new_warnings(named, &status, conditions));
        if !is_shown(named, &status) {
            step.writes.push(set_service(named, status));
        }
    }
}

fn without(ips: &[IpAddr], others: &[IpAddr]) -> Vec<IpAddr> {
    ips.iter().copied().filter(|ip| !others.contains(ip)).collect()
}

/// Returns the Service's status as it will be once allocation has converged. `taken` lists the addresses in conflict.
fn final_status(claim: &ServiceClaim<'_>, taken: &[IpAddr], conditions: &AddressConditions<'_, '_>) -> ServiceStatus {
    let addresses = without(&claim.addresses, taken);
    ServiceStatus {
        ip_mode: claim.ip_mode,
        condition: satisfied_condition(claim, &addresses, taken),
        conflict: conditions.conflict(claim.named, &claim.addresses),
        announced: conditions.announced(claim.named, &claim.addresses),
        ignored: conditions.ignored(claim.named),
        unreachable: conditions.unreachable(claim.named),
        addresses,
    }
}

/// Returns the write that sets a Service's status. If the plan has an earlier write to the same Service, this one
/// conflicts, and the next plan repeats it.
fn set_service(NamedService { name, service }: NamedService<'_>, status: ServiceStatus) -> Write {
    Write::SetService {
        service: name.clone(),
        uid: service.uid.clone(),
        resource_version: service.resource_version.clone(),
        status: Box::new(status),
    }
}

/// The write that removes another allocator's annotations, conditions and finalizer, if there are any.
fn unmark(NamedService { name, service }: NamedService<'_>) -> Option<Write> {
    let [annotations, conditions] = foreign_marks(service);
    if annotations.is_empty() && conditions.is_empty() && !service.has_cleanup_finalizer {
        return None;
    }
    Some(Write::Unmark { service: name.clone(), uid: service.uid.clone(), annotations, conditions })
}

/// The condition that reports whether the Service's request is satisfied, and if not, why.
fn satisfied_condition(claim: &ServiceClaim<'_>, addresses: &[IpAddr], taken: &[IpAddr]) -> Condition {
    let refusals: Vec<Refusal> =
        claim.refusals.iter().cloned().chain(taken.iter().copied().map(Refusal::in_use)).collect();
    match Refusal::all(&refusals) {
        None => {
            let message = message_with_addresses(addresses, "assigned");
            condition_of(claim, true, StatusReason::Satisfied, message)
        }
        Some(refusal) if addresses.is_empty() => condition_of(claim, false, refusal.reason, refusal.message),
        Some(refusal) => {
            let message = cut(message_with_addresses(addresses, &format!("assigned, but {}", refusal.message)));
            condition_of(claim, false, refusal.reason, message)
        }
    }
}

/// Returns the write that sets the intermediate status of a Service that is changing addresses.
///
/// At this stage, the old addresses are released. The addresses in `new` are not published yet, because another Service
/// may still have them.
fn set_interim_status(claim: &ServiceClaim<'_>, new: &[IpAddr]) -> Write {
    let message = format!("the Service is changing addresses and is about to be assigned {}", join_addresses(new));
    let status = ServiceStatus {
        addresses: without(&claim.addresses, new),
        ip_mode: claim.ip_mode,
        condition: condition_of(claim, false, StatusReason::Moving, cut(message)),
        conflict: None,
        announced: None,
        ignored: SETTINGS_IGNORED.current(claim.named.service).cloned(),
        unreachable: None,
    };
    set_service(claim.named, status)
}

pub(super) fn condition_of(claim: &ServiceClaim<'_>, status: bool, reason: StatusReason, message: String) -> Condition {
    let service = claim.named.service;
    let old = ipam_condition(service).filter(|old| old.status == status);
    Condition {
        kind: names::CONDITION_IPAM.to_owned(),
        status,
        reason: reason.name().to_owned(),
        message,
        // The API server drops a zero.
        observed_generation: (service.generation > 0).then_some(service.generation),
        last_transition: old.and_then(|old| old.last_transition),
    }
}

fn assigned_event(named: NamedService<'_>, ip: IpAddr, assignments: &Assignments<'_, '_>) -> ObjectEvent {
    let pool = assignments.pools.name_of(ip).map(|pool| format!(" from pool {pool}")).unwrap_or_default();
    let others = assignments.users_of(ip).map(|(name, _)| name).filter(|name| *name != named.name);
    let others: Vec<String> = others.map(ToString::to_string).collect();
    let others: Vec<&str> = others.iter().map(String::as_str).collect();
    let with = if others.is_empty() { String::new() } else { format!(", shared with {}", list(&others)) };
    service_event(named, EventSeverity::Normal, StatusReason::AddressAssigned, format!("{ip} assigned{pool}{with}"))
}

fn released_event(named: NamedService<'_>, ip: IpAddr, reason: &ReleaseReason) -> ObjectEvent {
    // A warning, unless a change of the Service itself is the cause.
    let severity = match reason {
        ReleaseReason::NotRequested | ReleaseReason::Family => EventSeverity::Normal,
        _ => EventSeverity::Warning,
    };
    service_event(named, severity, StatusReason::AddressReleased, format!("{ip} released: {reason}"))
}

pub(super) fn join_addresses(ips: &[IpAddr]) -> String {
    ips.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Returns the Services assigned to each address, including externalIPs.
pub(super) fn allocations(assignments: &Assignments<'_, '_>) -> BTreeMap<IpAddr, BTreeSet<ObjectName>> {
    let all = assignments.users.keys().chain(assignments.external_ips.keys());
    all.map(|ip| (*ip, assignments.users_of(*ip).map(|(name, _)| name.clone()).collect())).collect()
}
