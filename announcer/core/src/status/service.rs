//! Compares a Service's status with the one to write, and derives Events from the difference.

use super::{
    address_conditions::{AddressConditions, announced_condition, unreachable_condition},
    cut, is_same_condition,
    warning_condition::{ADDRESS_CONFLICT, SETTINGS_IGNORED},
};
use crate::{
    api_writes::{EventSeverity, EventSubject, ObjectEvent, ServiceStatus},
    names,
    problem::ProblemKind,
    state::{Condition, NamedService, Service},
    status_reason::StatusReason,
};

/// Returns the Service's `IPAMRequestSatisfied` condition, if announcer has set it.
pub(crate) fn ipam_condition(service: &Service) -> Option<&Condition> {
    service.conditions.iter().find(|condition| condition.kind == names::CONDITION_IPAM)
}

/// Whether the Service's current status already matches `status`.
pub(crate) fn is_shown(NamedService { service, .. }: NamedService<'_>, status: &ServiceStatus) -> bool {
    if !service.ingress.iter().map(|ingress| &ingress.ip).eq(&status.addresses) {
        return false;
    }
    // An old API server does not know ipMode and drops it.
    let mut modes = service.ingress.iter().filter_map(|ingress| ingress.ip_mode.as_deref());
    if modes.any(|mode| mode != status.ip_mode.name()) {
        return false;
    }
    // Correct a stale annotation, which may come from an export. Don't restore a missing one: it is harmless, and the
    // controller that removed it might do so repeatedly.
    if service.status_annotation.as_ref().is_some_and(|text| !status.matches_annotation(text)) {
        return false;
    }
    let is_same = |old: Option<&Condition>, new: &Option<Condition>| match (old, new) {
        (Some(old), Some(new)) => is_same_condition(old, new),
        (old, new) => old.is_none() && new.is_none(),
    };
    is_same(ADDRESS_CONFLICT.current(service), &status.conflict)
        && is_same(announced_condition(service), &status.announced)
        && is_same(unreachable_condition(service), &status.unreachable)
        && is_same(SETTINGS_IGNORED.current(service), &status.ignored)
        && ipam_condition(service).is_some_and(|old| is_same_condition(old, &status.condition))
}

/// Returns a warning Event for each fault in `status` that the Service's current status does not report yet.
pub(crate) fn new_warnings(
    named: NamedService<'_>,
    status: &ServiceStatus,
    conditions: &AddressConditions<'_, '_>,
) -> Vec<ObjectEvent> {
    let service = named.service;
    let mut events = Vec::new();
    if service.deleting {
        return events;
    }
    let mut warn = |reason, note| events.push(service_event(named, EventSeverity::Warning, reason, note));
    if let Some(reason) = new_refusal(service, &status.condition) {
        warn(reason, status.condition.message.clone());
    }
    if let Some(new) = &status.announced {
        let is_reported = announced_condition(service).is_some_and(|old| !old.status && old.message == new.message);
        if !new.status && !is_reported && !conditions.awaits_local_pod(named) {
            warn(StatusReason::Problem(ProblemKind::NotAnnounced), new.message.clone());
        }
    }
    if let Some(new) = &status.unreachable
        && unreachable_condition(service).is_none_or(|old| old.reason != new.reason)
    {
        warn(StatusReason::Unreachable, format!("{}: {}", new.reason, new.message));
    }
    if let Some(new) = &status.ignored
        && SETTINGS_IGNORED.current(service).is_none_or(|old| old.message != new.message)
    {
        warn(StatusReason::SettingsIgnored, new.message.clone());
    }
    events
}

/// Returns the Event reason for an `IPAMRequestSatisfied` condition that reports a new failure, or else `None`.
fn new_refusal(service: &Service, new: &Condition) -> Option<StatusReason> {
    if new.status || new.reason == StatusReason::WaitingForDHCP.name() {
        return None;
    }
    if ipam_condition(service).is_some_and(|old| old.reason == new.reason && old.message == new.message) {
        return None;
    }
    // A Service that exceeds a limit keeps its addresses.
    if new.reason == StatusReason::LimitExceeded.name() {
        return Some(StatusReason::LimitExceeded);
    }
    Some(StatusReason::Problem(ProblemKind::AddressRefused))
}

/// Builds an Event about a Service.
pub(crate) fn service_event(
    NamedService { name, service }: NamedService<'_>,
    severity: EventSeverity,
    reason: StatusReason,
    note: String,
) -> ObjectEvent {
    let subject = EventSubject::Service { name: name.clone(), uid: service.uid.clone() };
    ObjectEvent { subject, severity, reason, note: cut(note) }
}
