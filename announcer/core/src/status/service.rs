//! Compares a Service's status with the one to write, and derives Events from the difference.

use super::{
    address_conditions::{announced_condition, unreachable_condition},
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
    let addresses = service.ingress.len() == status.addresses.len()
        && service.ingress.iter().zip(&status.addresses).all(|(ingress, ip)| {
            // An old API server does not know ipMode and drops it.
            ingress.ip == *ip && ingress.ip_mode.as_deref().is_none_or(|mode| mode == status.ip_mode.name())
        });
    let is_same = |old: Option<&Condition>, new: &Option<Condition>| match (old, new) {
        (Some(old), Some(new)) => is_same_condition(old, new),
        (old, new) => old.is_none() && new.is_none(),
    };
    // Correct a stale annotation, which may come from an export. Don't restore a missing one: it is harmless, and the
    // controller that removed it might do so repeatedly.
    addresses
        && service.status_annotation.as_ref().is_none_or(|text| status.matches_annotation(text))
        && is_same(ADDRESS_CONFLICT.current(service), &status.conflict)
        && is_same(announced_condition(service), &status.announced)
        && is_same(unreachable_condition(service), &status.unreachable)
        && is_same(SETTINGS_IGNORED.current(service), &status.ignored)
        && ipam_condition(service).is_some_and(|old| is_same_condition(old, &status.condition))
}

/// Returns the warning Event for a failed allocation, or `None` if the request is satisfied or the Service's condition
/// already reports this failure.
pub(crate) fn refused_event(named: NamedService<'_>, new: &Condition) -> Option<ObjectEvent> {
    let service = named.service;
    let is_new = ipam_condition(service).is_none_or(|old| (&old.reason, &old.message) != (&new.reason, &new.message));
    // A Service that exceeds a limit keeps its addresses.
    let reason = if new.reason == StatusReason::LimitExceeded.name() {
        StatusReason::LimitExceeded
    } else {
        StatusReason::Problem(ProblemKind::AddressRefused)
    };
    (!new.status && is_new && !service.deleting && new.reason != StatusReason::WaitingForDHCP.name())
        .then(|| service_event(named, EventSeverity::Warning, reason, new.message.clone()))
}

/// Returns the warning Event for a Service whose addresses no node announces. Returns `None` if they are announced or
/// the Service's `Announced` condition already reports the same cause.
pub(crate) fn not_announced_event(
    named @ NamedService { service, .. }: NamedService<'_>,
    new: Option<&Condition>,
) -> Option<ObjectEvent> {
    let new = new.filter(|new| !new.status && !service.deleting)?;
    let is_new = announced_condition(service).is_none_or(|old| old.status || old.message != new.message);
    is_new.then(|| {
        service_event(
            named,
            EventSeverity::Warning,
            StatusReason::Problem(ProblemKind::NotAnnounced),
            new.message.clone(),
        )
    })
}

/// Returns the warning Event for a Service that has become unreachable, or is now unreachable for another reason.
pub(crate) fn unreachable_event(
    named @ NamedService { service, .. }: NamedService<'_>,
    new: Option<&Condition>,
) -> Option<ObjectEvent> {
    let Condition { reason, message, .. } = new.filter(|_| !service.deleting)?;
    let is_new = unreachable_condition(service).is_none_or(|old| old.reason != *reason);
    is_new.then(|| {
        service_event(named, EventSeverity::Warning, StatusReason::Unreachable, format!("{reason}: {message}"))
    })
}

/// Returns the warning Event for settings that have no effect. Returns `None` if there are none or the Service's
/// `SettingsIgnored` condition already lists them.
pub(crate) fn ignored_event(
    named @ NamedService { service, .. }: NamedService<'_>,
    new: Option<&Condition>,
) -> Option<ObjectEvent> {
    let new = new.filter(|_| !service.deleting)?;
    let is_new = SETTINGS_IGNORED.current(service).is_none_or(|old| old.message != new.message);
    is_new.then(|| service_event(named, EventSeverity::Warning, StatusReason::SettingsIgnored, new.message.clone()))
}

pub(crate) fn service_event(
    NamedService { name, service }: NamedService<'_>,
    severity: EventSeverity,
    reason: StatusReason,
    note: String,
) -> ObjectEvent {
    let subject = EventSubject::Service { name: name.clone(), uid: service.uid.clone() };
    ObjectEvent { subject, severity, reason, note: cut(note) }
}
