//! Computes the statuses, conditions and Events of Services, policies and BGP resources.
//!
//! The allocator writes them as part of its plan. Nothing here depends on how it chooses addresses, so the parts that
//! report those choices are in [`crate::ipam`]: a pool's status, and a Service's `IPAMRequestSatisfied` condition.

pub(crate) mod address_conditions;
pub(crate) mod bgp;
mod conflict;
mod ignored_settings;
pub(crate) mod policy;
pub(crate) mod service;
pub(crate) mod warning_condition;

use crate::{names, state::Condition, status_reason::StatusReason};

/// Returns the `Stalled` condition if the object is not ready.
///
/// Only a configuration error makes an object not ready. A node or a router that is down changes just the reason,
/// because deployment tools wait for `Ready`, and would block unrelated changes meanwhile.
pub(crate) fn stalled(shown: &[Condition], ready: &Condition, reason: StatusReason) -> Option<Condition> {
    let generation = ready.observed_generation.unwrap_or_default();
    let message = ready.message.clone();
    (!ready.status).then(|| condition(shown, generation, names::CONDITION_STALLED, true, reason, message))
}

/// Builds a condition. It keeps its transition time from `shown` if its status is the same there.
pub(crate) fn condition(
    shown: &[Condition],
    generation: i64,
    kind: &str,
    status: bool,
    reason: StatusReason,
    message: String,
) -> Condition {
    let old = shown.iter().find(|old| old.kind == kind && old.status == status);
    Condition {
        kind: kind.to_owned(),
        status,
        reason: reason.name().to_owned(),
        message: cut(message),
        observed_generation: (generation > 0).then_some(generation),
        last_transition: old.and_then(|old| old.last_transition),
    }
}

/// Whether an object whose conditions are `shown` needs no write to have the `wanted` ones.
pub(crate) fn are_shown(shown: &[Condition], wanted: &[Condition]) -> bool {
    let has = |all: &[Condition], kind: &str| all.iter().any(|condition| condition.kind == kind);
    has(shown, names::CONDITION_STALLED) == has(wanted, names::CONDITION_STALLED)
        && wanted.iter().all(|wanted| shown.iter().any(|old| old.kind == wanted.kind && is_same_condition(old, wanted)))
}

/// Whether the condition `new` must be written: either `shown` has no condition of the same type, or that condition has
/// a different status or message.
pub(crate) fn is_new(shown: &[Condition], new: &Condition) -> bool {
    !shown.iter().any(|old| old.kind == new.kind && (old.status, &old.message) == (new.status, &new.message))
}

/// Compares two conditions, ignoring their type and `lastTransitionTime`.
fn is_same_condition(a: &Condition, b: &Condition) -> bool {
    (a.status, &a.reason, &a.message, a.observed_generation) == (b.status, &b.reason, &b.message, b.observed_generation)
}

/// Sanitizes a message for Events and terminals: truncates it to 1024 bytes (the Event limit) and replaces control
/// characters, which may come from annotations.
pub(crate) fn cut(mut message: String) -> String {
    const MAX_BYTES: usize = 1024;
    if message.contains(char::is_control) {
        message = message.replace(char::is_control, "\u{fffd}");
    }
    if message.len() > MAX_BYTES {
        let mut end = MAX_BYTES - '…'.len_utf8();
        while !message.is_char_boundary(end) {
            end -= 1;
        }
        message.truncate(end);
        message.push('…');
    }
    message
}
