//! The result of a health assessment.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize, Serializer};

use super::findings::name_some;
use crate::{
    problem::{ObjectKind, Problem, Severity, truncate},
    state::ObjectName,
};

/// Maximum number of problems in a [summary](Health::summary) per combination of severity and object kind.
const MAX_PER_GROUP: usize = 20;

/// Whether clients can reach a Service. Verdicts sort from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// No known fault affects the Service.
    Healthy,
    /// Some clients, ports or IP addresses are affected, or the Service has lost redundancy.
    Degraded,
    /// The data is too old or too incomplete for a verdict.
    #[default]
    Unknown,
    /// No client can reach the Service.
    Unreachable,
}

impl Verdict {
    pub const ALL: [Self; 4] = [Self::Healthy, Self::Degraded, Self::Unknown, Self::Unreachable];

    /// Returns the value used in JSON output and metric labels.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unknown => "unknown",
            Self::Unreachable => "unreachable",
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// One fault or risk, and the Services that it affects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub problem: Problem,
    /// The affected Services, sorted. Empty if no Service is affected yet. In JSON, each is `namespace/name`.
    #[serde(serialize_with = "serialize_names")]
    pub services: Vec<ObjectName>,
}

/// The health of one Service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct ServiceHealth {
    pub verdict: Verdict,
    /// Indexes into [`Health::findings`], most severe first. Empty if and only if the Service is healthy.
    pub findings: Vec<usize>,
}

/// The health of the cluster and of each Service that announcer manages.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct Health {
    /// In JSON, each key is `namespace/name`.
    #[serde(serialize_with = "serialize_by_name")]
    pub services: BTreeMap<ObjectName, ServiceHealth>,
    /// All findings, errors first.
    pub findings: Vec<Finding>,
}

impl Health {
    /// Returns the findings that affect `service`, most severe first.
    pub fn findings_of<'h>(&'h self, service: &ObjectName) -> impl Iterator<Item = &'h Finding> + use<'h> {
        let indexes = self.services.get(service).into_iter().flat_map(|health| &health.findings);
        indexes.filter_map(|index| self.findings.get(*index))
    }

    /// Returns the findings as a short list of problems whose messages name the affected Services, and the number of
    /// findings that were omitted.
    #[must_use]
    pub fn summary(&self) -> (Vec<Problem>, usize) {
        let mut groups = BTreeMap::<(Severity, ObjectKind), Vec<Problem>>::new();
        for Finding { problem, services } in &self.findings {
            let mut problem = problem.clone();
            if !services.is_empty() && problem.object.kind != ObjectKind::Service {
                problem.message += &format!(". Affects {}", name_some(services.iter()));
            }
            groups.entry((problem.severity, problem.object.kind)).or_default().push(problem);
        }
        let omitted = groups.values_mut().map(|group| truncate(group, MAX_PER_GROUP)).sum();
        (groups.into_values().flatten().collect(), omitted)
    }

    /// Returns the Services that are not healthy, worst first, each with its verdict and its most severe finding.
    pub fn unhealthy(&self) -> impl Iterator<Item = (&ObjectName, Verdict, &Finding)> {
        Verdict::ALL.into_iter().rev().flat_map(move |verdict| {
            let services = self.services.iter().filter(move |(_, health)| health.verdict == verdict);
            services
                .filter_map(move |(name, health)| Some((name, verdict, self.findings.get(*health.findings.first()?)?)))
        })
    }

    /// Whether any finding is an error. If so, `status --check` fails. Stale data and an unreachable Service are
    /// always errors.
    #[must_use]
    pub fn has_errors(&self) -> bool {
        self.findings.iter().any(|finding| finding.problem.severity == Severity::Error)
    }
}

fn serialize_names<S: Serializer>(names: &[ObjectName], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(names.iter().map(ToString::to_string))
}

fn serialize_by_name<S: Serializer>(
    services: &BTreeMap<ObjectName, ServiceHealth>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(services.iter().map(|(name, health)| (name.to_string(), health)))
}
