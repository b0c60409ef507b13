//! Decides when a verdict has lasted long enough to be written to a Service's conditions.
//!
//! | Change | Written after |
//! | --- | --- |
//! | `Unreachable` is set, or its cause changes | [`SET_AFTER`] |
//! | `Unreachable` is removed | [`CLEAR_AFTER`] |
//! | `Announced` becomes false because BGP sessions are down | [`CLEAR_AFTER`] |
//!
//! An Unknown verdict changes nothing, unless the Service's IP address merely cannot be verified.
//!
//! A large cluster is assessed in batches, because an assessment delays failovers and endpoint changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Duration,
};

use super::{
    Health, Verdict, collect_findings,
    services::{VipFindings, managed_among},
    whole_ip,
};
use crate::{
    names,
    problem::{ObjectKind, ProblemKind, Severity},
    state::{ClusterState, Moment, ObjectName},
    status_reason::StatusReason,
};

/// How long a Service must be unreachable before its status shows it.
pub const SET_AFTER: Duration = Duration::from_secs(30);
/// How long a Service must be reachable before its status shows it.
pub const CLEAR_AFTER: Duration = Duration::from_secs(5);
/// Interval between assessments in a small cluster.
const INTERVAL: Duration = Duration::from_secs(5);
/// Each Service lengthens the interval by this much, which limits the share of CPU time in a large cluster.
const INTERVAL_PER_SERVICE: Duration = Duration::from_millis(1);
/// Maximum number of Services that are assessed at a time. Only those that can have a VIP count.
const BATCH: usize = 100;
/// Maximum number of `Unreachable` conditions that one assessment of all Services changes.
const MAX_CHANGES: usize = 250;
/// Maximum length of a condition's message, in characters.
const MAX_MESSAGE_CHARS: usize = 1_000;

/// The reason and the message of an `Unreachable` condition.
pub type Cause = (StatusReason, String);

/// A change to a Service's `Unreachable` condition that is due.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConditionChange {
    Set(Cause),
    Remove,
}

/// A pending update of an `Unreachable` condition. Its delay restarts if either field changes, so a cause that changes
/// continually is written only once per [`SET_AFTER`].
#[derive(Debug, Clone, PartialEq, Eq)]
struct Update {
    /// The message in the Service's status, or `None` if the condition is absent.
    shown: Option<String>,
    is_removal: bool,
}

/// The range of Service names that a batch covers, including those of deleted Services.
type Batch<'a> = (Bound<&'a ObjectName>, Bound<&'a ObjectName>);

/// The allocator's timers for the conditions that depend on health.
#[derive(Debug, Clone, Default)]
pub struct HealthConditions {
    next_assessment: Moment,
    /// The first Service of the next batch, or `None` if that batch is the first.
    next_service: Option<ObjectName>,
    /// Since when each Service's `Unreachable` condition has needed the same update.
    outdated_since: BTreeMap<ObjectName, (Update, Moment)>,
    /// The `Unreachable` conditions to write.
    changes: BTreeMap<ObjectName, ConditionChange>,
    /// Since when each Service has had an error that may mean a lost BGP route.
    unrouted_since: BTreeMap<ObjectName, Moment>,
    unrouted: BTreeSet<ObjectName>,
    /// The messages about each Service's port ranges and egress at its last assessment. They depend on endpoints, whose
    /// changes do not make the allocator run.
    whole_ip_faults: BTreeMap<ObjectName, String>,
}

impl HealthConditions {
    /// Returns when [`Self::update`] must be called next.
    #[must_use]
    pub fn next_assessment(&self) -> Moment {
        self.next_assessment
    }

    /// Assesses the next batch of Services if that is due. Returns whether any Service's conditions must be recomputed.
    pub fn update(&mut self, state: &ClusterState, now: Moment) -> bool {
        if now < self.next_assessment {
            return false;
        }
        let first = self.next_service.take();
        let start = first.as_ref().map_or(Bound::Unbounded, Bound::Included);
        let rest = state.objects.services.range((start, Bound::Unbounded));
        let next = rest
            .filter(|(_, service)| service.load_balancer || !service.external_ips.is_empty())
            .nth(BATCH)
            .map(|(name, _)| name);
        let batch = (start, next.map_or(Bound::Unbounded, Bound::Excluded));
        let services = managed_among(state, &state.objects.services.range(batch).map(|(name, _)| name).collect());
        let pause = if next.is_some() { Duration::ZERO } else { INTERVAL };
        self.next_assessment = now + pause + INTERVAL_PER_SERVICE * services.len() as u32;
        self.next_service = next.cloned();

        // If findings were merged, a condition's message would change with the other Services in its batch.
        let health = collect_findings(state, &services, None, VipFindings::Separate, now).into_health();
        let has_new_changes = self.update_unreachable(state, &health, batch, now);
        let has_other_faults = self.update_whole_ip_faults(&health, batch);
        self.update_unrouted(&health, batch, now) || has_new_changes || has_other_faults
    }

    /// Returns whether the messages have changed.
    fn update_whole_ip_faults(&mut self, health: &Health, batch: Batch<'_>) -> bool {
        let before = take(&mut self.whole_ip_faults, batch);
        for finding in health.findings.iter().filter(|finding| whole_ip::KINDS.contains(&finding.problem.kind)) {
            for name in &finding.services {
                self.whole_ip_faults.entry(name.clone()).or_default().push_str(&finding.problem.message);
            }
        }
        !self.whole_ip_faults.range(batch).eq(&before)
    }

    /// Returns the change to a Service's `Unreachable` condition, or `None` if it must stay as it is.
    pub(crate) fn change(&self, name: &ObjectName) -> Option<&ConditionChange> {
        self.changes.get(name)
    }

    /// Whether a Service has lacked a BGP route for long enough to show it.
    pub(crate) fn is_unrouted(&self, name: &ObjectName) -> bool {
        self.unrouted.contains(name)
    }

    /// Returns whether the batch has changes to write that differ from those of its last assessment.
    fn update_unreachable(&mut self, state: &ClusterState, health: &Health, batch: Batch<'_>, now: Moment) -> bool {
        let (before, old_changes) = (take(&mut self.outdated_since, batch), take(&mut self.changes, batch));
        for (name, service) in &health.services {
            let problem = health.findings_of(name).next().map(|finding| &finding.problem);
            let wanted = match (service.verdict, problem) {
                (Verdict::Unknown, Some(_)) if !health.may_be_served_by_others(name) => continue,
                (Verdict::Unreachable, Some(problem)) => reason(problem.kind).map(|reason| {
                    let text = problem.to_string();
                    (reason, text.chars().filter(|c| !c.is_control()).take(MAX_MESSAGE_CHARS).collect::<String>())
                }),
                _ => None,
            };
            let mut conditions = state.objects.services.get(name).into_iter().flat_map(|service| &service.conditions);
            let shown = conditions.find(|condition| condition.kind == names::CONDITION_UNREACHABLE);
            let shown = shown.map(|condition| (condition.reason.as_str(), &condition.message));
            if shown == wanted.as_ref().map(|(reason, message)| (reason.name(), message)) {
                continue;
            }
            let update = Update { shown: shown.map(|(_, message)| message.clone()), is_removal: wanted.is_none() };
            let since = before.get(name).filter(|(old, _)| *old == update).map_or(now, |(_, since)| *since);
            self.outdated_since.insert(name.clone(), (update, since));
            let delay = if wanted.is_some() { SET_AFTER } else { CLEAR_AFTER };
            if now.since(since) >= delay && self.changes.len() < MAX_CHANGES {
                self.changes.insert(name.clone(), wanted.map_or(ConditionChange::Remove, ConditionChange::Set));
            }
        }
        self.changes.range(batch).next().is_some() && !self.changes.range(batch).eq(&old_changes)
    }

    /// Returns whether the set of Services without a route has changed.
    fn update_unrouted(&mut self, health: &Health, batch: Batch<'_>, now: Moment) -> bool {
        let errors = health.findings.iter().filter(|finding| {
            let problem = &finding.problem;
            problem.severity == Severity::Error
                && (problem.object.kind == ObjectKind::BgpSession || problem.kind == ProblemKind::NotAnnounced)
        });
        let before = take(&mut self.unrouted_since, batch);
        let since = |name: &ObjectName| (name.clone(), before.get(name).copied().unwrap_or(now));
        self.unrouted_since.extend(errors.flat_map(|finding| &finding.services).map(since));
        let old: Vec<_> = self.unrouted.extract_if(batch, |_| true).collect();
        let confirmed = self.unrouted_since.range(batch).filter(|(_, since)| now.since(**since) >= CLEAR_AFTER);
        self.unrouted.extend(confirmed.map(|(name, _)| name.clone()));
        !self.unrouted.range(batch).eq(&old)
    }
}

/// Removes and returns the entries of a batch.
fn take<T>(map: &mut BTreeMap<ObjectName, T>, batch: Batch<'_>) -> BTreeMap<ObjectName, T> {
    map.extract_if(batch, |_, _| true).collect()
}

/// Returns the reason of the `Unreachable` condition, or `None` if the Service has no IP address, which
/// `IPAMRequestSatisfied` already shows.
fn reason(kind: ProblemKind) -> Option<StatusReason> {
    match kind {
        ProblemKind::AddressRefused | ProblemKind::UnknownClass | ProblemKind::AddressConflict => None,
        _ => Some(StatusReason::Problem(kind)),
    }
}
