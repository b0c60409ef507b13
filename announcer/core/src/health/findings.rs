//! Collects findings, so that each fault is listed once, with all Services that it affects.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

use super::{Finding, Health, ServiceHealth, Verdict, diagnosis::Impact, vips::VipFault};
use crate::{
    problem::{Object, Problem, ProblemKind, Severity},
    state::ObjectName,
};

/// Maximum number of objects that a message names. Further objects are only counted.
const MAX_NAMED: usize = 3;

/// Identifies a finding until the findings are sorted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FindingId(usize);

/// A finding, and what it means for one Service. `Unreachable` means that an IP address or a port does not work.
pub(super) type Effect = (FindingId, Verdict);

/// Problems of the same kind and cause are one finding.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// A fault of one object, which is never merged with that of another.
    OneObject(Object, String),
    /// A message that does not name its object. Nodes report their problems in this form.
    Message(String),
    Vip(VipFault),
    /// The problem's kind has only one cause.
    Kind,
}

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// Each finding, with the names of the other objects that have the same fault.
    all: Vec<(Finding, BTreeSet<String>)>,
    by_cause: BTreeMap<(ProblemKind, Cause), FindingId>,
    services: BTreeMap<ObjectName, (Verdict, Vec<Effect>)>,
}

impl Findings {
    /// Adds `problem`, unless an equal one has been added.
    pub(super) fn add(&mut self, problem: Problem) -> FindingId {
        self.add_shared(Cause::OneObject(problem.object.clone(), problem.message.clone()), problem)
    }

    /// Adds `problem`, or merges it with one that has the same cause. A missing policy is one fault, however many VIPs
    /// it leaves unannounced.
    pub(super) fn add_shared(&mut self, cause: Cause, problem: Problem) -> FindingId {
        let next = FindingId(self.all.len());
        let id = *self.by_cause.entry((problem.kind, cause)).or_insert(next);
        if id == next {
            self.all.push((Finding { problem, services: Vec::new() }, BTreeSet::new()));
            return id;
        }
        let (first, others) = &mut self.all[id.0];
        if first.problem.object != problem.object {
            others.insert(problem.object.name);
        }
        id
    }

    /// Makes a finding an error, because it has caused an outage.
    pub(super) fn escalate(&mut self, id: FindingId) {
        self.all[id.0].0.problem.severity = Severity::Error;
    }

    /// Records a Service's verdict. `is_unreachable` is true if none of its IP addresses and ports works.
    pub(super) fn conclude(&mut self, name: &ObjectName, is_unreachable: bool, mut effects: Vec<Effect>) {
        effects.sort_by_key(|(id, effect)| (*id, Reverse(*effect)));
        effects.dedup_by_key(|(id, _)| *id);
        let mut verdict = Verdict::Healthy;
        for &(id, effect) in &effects {
            let is_partial = effect == Verdict::Unreachable && !is_unreachable;
            verdict = verdict.max(if is_partial { Verdict::Degraded } else { effect });
            self.all[id.0].0.services.push(name.clone());
            if effect == Verdict::Unreachable && is_unreachable {
                self.escalate(id);
            }
        }
        self.services.insert(name.clone(), (verdict, effects));
    }

    /// Records that a Service is idle. The findings in `effects` still name it, because they await its first endpoint.
    pub(super) fn conclude_idle(&mut self, name: &ObjectName, effects: Vec<Effect>) {
        self.conclude(name, false, effects);
        self.services.entry(name.clone()).or_default().0 = Verdict::Idle;
    }

    /// Returns the findings that affect the Service `name`, most severe first.
    pub(super) fn impacts_on(&self, name: &ObjectName) -> Vec<Impact> {
        let effects = self.services.get(name).into_iter().flat_map(|(_, effects)| effects);
        let mut impacts: Vec<_> = effects
            .map(|(id, verdict)| Impact { problem: self.all[id.0].0.problem.clone(), verdict: *verdict })
            .collect();
        impacts.sort_by(|a, b| b.verdict.cmp(&a.verdict).then_with(|| a.problem.cmp(&b.problem)));
        impacts
    }

    pub(super) fn into_health(self) -> Health {
        let mut sorted: Vec<_> = self.all.into_iter().enumerate().collect();
        sorted.sort_by(|(_, (a, _)), (_, (b, _))| a.problem.cmp(&b.problem));
        let mut index_of = vec![0; sorted.len()];
        sorted.retain(|(_, (one, _))| one.problem.kind != ProblemKind::NodeInMaintenance || !one.services.is_empty());
        let mut findings = Vec::with_capacity(sorted.len());
        for (id, (mut finding, others)) in sorted {
            if !others.is_empty() {
                finding.problem.message += &format!(" (the same applies to {})", name_some(others.iter()));
            }
            index_of[id] = findings.len();
            findings.push(finding);
        }
        let services = self.services.into_iter().map(|(name, (verdict, mut effects))| {
            effects.sort_by_key(|(id, effect)| (Reverse(*effect), index_of[id.0]));
            (name, ServiceHealth { verdict, findings: effects.iter().map(|(id, _)| index_of[id.0]).collect() })
        });
        Health { services: services.collect(), findings }
    }
}

/// Formats a list as `a, b, c and 4 more`.
pub(super) fn name_some(items: impl ExactSizeIterator<Item = impl Display>) -> String {
    let more = items.len().saturating_sub(MAX_NAMED);
    let named = items.take(MAX_NAMED).map(|item| item.to_string()).collect::<Vec<_>>().join(", ");
    if more == 0 { named } else { format!("{named} and {more} more") }
}
