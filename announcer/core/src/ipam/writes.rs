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
    election::announceable::AnnounceableCheck,
    health::conditions::HealthConditions,
    names,
    state::{ClusterState, Condition, NamedService, ObjectName, overwrites::message_with_addresses},
    status::{
        address_conditions::{AddressConditions, ProbeVerdict},
        cut,
        service::{
            ignored_event, ipam_condition, is_shown, not_announced_event, refused_event, service_event,
            unreachable_event,
        },
        warning_condition::SETTINGS_IGNORED,
    },
    status_reason::StatusReason,
};

/// The Service and Lease writes of an [`IpamPlan`](super::IpamPlan), grouped into steps.
#[derive(Debug, Default)]
pub(super) struct Steps {
    pub(super) releases: Vec<WriteSequence>,
    pub(super) grants: Vec<WriteSequence>,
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
            releases: Vec::new(),
            grants: lease_writes.create_shared(assignments),
            recheck_at: migrations.recheck_at,
        };
        for named in &ownership.disowned {
            steps.release_disowned(*named, ownership, pools, &mut lease_writes);
        }
        for (i, claim) in assignments.claims.iter().enumerate() {
            if migrations.is_pending(claim.named.name) {
                steps.announce_migration(claim, migrations.warning(claim.named.name), &mut lease_writes);
            } else {
                steps.write_service(i, claim, assignments, &mut lease_writes, &conditions);
            }
        }
        steps.lease_external_ips(state, assignments, &mut lease_writes);
        steps.releases.extend(lease_writes.into_ready_steps());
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
            let (writes, Some(named)) = (lease_writes.take_creates(&[*ip]), state.objects.named_service(name)) else {
                continue;
            };
            if writes.is_empty() {
                continue;
            }
            let pool = assignments.pool_of(*ip).unwrap_or_default();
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
        let marked = ipam_condition(service).is_some();
        let released = ownership.assigned_addresses(named, pools);
        let mut step = WriteSequence::default();
        if marked || !released.is_empty() {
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
        self.releases.extend((!step.writes.is_empty()).then_some(step));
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
        self.grants.extend((!step.writes.is_empty()).then_some(step));
    }

    /// Adds the steps that update a managed Service's status and the Leases for its addresses.
    fn write_service(
        &mut self,
        index: usize,
        claim: &ServiceClaim<'_>,
        assignments: &Assignments<'_, '_>,
        lease_writes: &mut LeaseWrites<'_>,
        conditions: &AddressConditions<'_, '_>,
    ) {
        let named @ NamedService { name, service } = claim.named;
        let AddressChange { released, now, later, awaited, taken } =
            AddressChange::new(claim, lease_writes, conditions);
        let deletes = lease_writes.take_deletes(name);
        let freed = deletes.iter().filter_map(Write::address);
        let is_wanted = released.iter().copied().chain(freed).any(|ip| lease_writes.is_wanted(ip));
        let needs_status =
            !service.deleting && ipam_condition(service).is_none() && lease_writes.needs_status_first(name);
        let is_complete_next = !later.is_empty() && later.iter().all(|ip| lease_writes.is_complete_next(*ip));
        if is_complete_next && !is_wanted && !needs_status {
            return;
        }
        let creates = lease_writes.take_creates(&without(&claim.addresses, &later));
        // Only on adoption: an allocator that still manages the Service would keep restoring its marks.
        let becomes_ours = !creates.is_empty() || ipam_condition(service).is_none();
        let unmark = unmark(named).filter(|_| !service.deleting && becomes_ours);
        if !awaited.is_empty() && !is_wanted && !needs_status {
            // Write the status once, after conflict detection completes.
            let writes: Vec<Write> = unmark.into_iter().chain(creates).collect();
            self.grants.extend((!writes.is_empty()).then_some(WriteSequence { writes, events: vec![] }));
            return;
        }
        let later = [later, awaited].concat();
        let release_events = released.iter().map(|ip| {
            released_event(named, *ip, &assignments.release_reason(index, *ip).unwrap_or(ReleaseReason::Taken))
        });
        let status = final_status(claim, &taken, conditions);
        // The status of a Service that is being deleted matters only if it loses an address.
        let is_changed = !is_shown(named, &status) && (!service.deleting || !released.is_empty());
        let warnings: Vec<ObjectEvent> = refused_event(named, &status.condition)
            .into_iter()
            .chain(
                not_announced_event(named, status.announced.as_ref()).filter(|_| !conditions.awaits_local_pod(named)),
            )
            .chain(unreachable_event(claim.named, status.unreachable.as_ref()))
            .chain(ignored_event(claim.named, status.ignored.as_ref()))
            .collect();
        let set_final = is_changed.then(|| set_service(named, status));

        // Replace the old addresses with the new ones in a single write, unless another Service is waiting for the old
        // ones.
        let at_once = !now.is_empty() && later.is_empty() && !is_wanted;
        let is_release_first = !at_once && (!released.is_empty() || needs_status);
        let (mut release, mut grant) = (WriteSequence::default(), WriteSequence::default());
        (if is_release_first { &mut release } else { &mut grant }).events.extend(release_events);
        if is_release_first && creates.is_empty() && now.is_empty() && later.is_empty() {
            release.writes.extend(set_final);
            release.events.extend(warnings);
        } else {
            let new: Vec<IpAddr> = now.iter().chain(&later).copied().collect();
            release.writes.extend(is_release_first.then(|| set_service(named, interim_status(claim, &new))));
            grant.writes.extend(unmark);
            grant.writes.extend(creates);
            if later.is_empty() {
                grant.writes.extend(set_final);
                grant.events.extend(warnings);
            } else if !now.is_empty() && !is_complete_next {
                grant.writes.push(set_service(named, interim_status(claim, &later)));
            }
            grant.events.extend(assigned_events(claim, &now, assignments));
        }
        (if at_once { &mut grant } else { &mut release }).writes.extend(deletes);
        self.releases.extend((!release.writes.is_empty()).then_some(release));
        self.grants.extend((!grant.writes.is_empty()).then_some(grant));
    }
}

/// The difference between the addresses in a Service's status and its assigned addresses.
struct AddressChange {
    released: Vec<IpAddr>,
    /// New addresses that can be published in the Service's status in this allocator run.
    now: Vec<IpAddr>,
    /// New addresses that are deferred to a later allocator run, because their Leases do not list the Service yet.
    later: Vec<IpAddr>,
    /// New addresses that are waiting for conflict detection.
    awaited: Vec<IpAddr>,
    /// Addresses left out of the status because another host uses them.
    taken: Vec<IpAddr>,
}

impl AddressChange {
    fn new(claim: &ServiceClaim<'_>, lease_writes: &LeaseWrites<'_>, conditions: &AddressConditions<'_, '_>) -> Self {
        let current: Vec<IpAddr> = status_addresses(claim.named).collect();
        let new = without(&claim.addresses, &current);
        let (reserved, later): (Vec<_>, _) =
            new.into_iter().partition(|ip| lease_writes.may_show(claim.named.name, *ip));
        let with = |answer: ProbeVerdict| {
            let of_this = |ip: &IpAddr| conditions.probe_verdict(claim.named, *ip) == answer;
            reserved.iter().copied().filter(of_this).collect()
        };
        Self {
            released: without(&current, &claim.addresses),
            now: with(ProbeVerdict::Free),
            later,
            awaited: with(ProbeVerdict::Awaited),
            taken: with(ProbeVerdict::Taken),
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

/// The write that removes another allocator's annotations and conditions, if there are any.
fn unmark(NamedService { name, service }: NamedService<'_>) -> Option<Write> {
    let [annotations, conditions] = foreign_marks(service);
    let (service, uid) = (name.clone(), service.uid.clone());
    (!annotations.is_empty() || !conditions.is_empty()).then_some(Write::Unmark {
        service,
        uid,
        annotations,
        conditions,
    })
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
            let message = cut(format!("{} assigned, but {}", join_addresses(addresses), refusal.message));
            condition_of(claim, false, refusal.reason, message)
        }
    }
}

/// Builds the intermediate status of a Service that is changing addresses.
///
/// At this stage, the old addresses are released. The addresses in `new` are not published yet, because another Service
/// may still have them.
fn interim_status(claim: &ServiceClaim<'_>, new: &[IpAddr]) -> ServiceStatus {
    let condition = condition_of(
        claim,
        false,
        StatusReason::Moving,
        cut(format!("the Service is changing addresses and is about to be assigned {}", join_addresses(new))),
    );
    let addresses = without(&claim.addresses, new);
    let ignored = SETTINGS_IGNORED.current(claim.named.service).cloned();
    ServiceStatus {
        addresses,
        ip_mode: claim.ip_mode,
        condition,
        conflict: None,
        announced: None,
        ignored,
        unreachable: None,
    }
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

fn assigned_events(claim: &ServiceClaim<'_>, new: &[IpAddr], assignments: &Assignments<'_, '_>) -> Vec<ObjectEvent> {
    let note = |ip: &IpAddr| {
        let pool = assignments.pool_of(*ip).map(|pool| format!(" from pool {pool}")).unwrap_or_default();
        let others = assignments.users_of(*ip).map(|(name, _)| name).filter(|name| *name != claim.named.name);
        let others: Vec<String> = others.map(ToString::to_string).collect();
        let others: Vec<&str> = others.iter().map(String::as_str).collect();
        let with = if others.is_empty() { String::new() } else { format!(", shared with {}", list(&others)) };
        format!("{ip} assigned{pool}{with}")
    };
    new.iter()
        .map(|ip| service_event(claim.named, EventSeverity::Normal, StatusReason::AddressAssigned, note(ip)))
        .collect()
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
