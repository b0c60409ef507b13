//! The result of a health assessment.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use strum::VariantArray;

use crate::{names, problem::Problem, state::ObjectName};

/// Whether clients can reach a Service. Verdicts sort from best to worst.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    Serialize,
    Deserialize,
    strum::Display,
    VariantArray,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Verdict {
    /// The Service has no ready endpoints, and did not lose them with a node. It has no endpoints at all or only
    /// terminating ones, usually because it is scaled to zero, or it is new and its pods are starting.
    Idle,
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

/// One fault or risk, and the Services that it affects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    pub problem: Problem,
    /// The affected Services, sorted. Empty if no Service is affected yet. In JSON, each is `namespace/name`.
    #[serde(serialize_with = "serialize_names", deserialize_with = "deserialize_names")]
    pub services: Vec<ObjectName>,
}

/// The health of one Service.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServiceHealth {
    pub verdict: Verdict,
    /// Indexes into [`Health::findings`], most severe first. Empty only if the Service is healthy or idle.
    pub findings: Vec<usize>,
}

/// The health of the cluster and of each Service that announcer manages.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Health {
    pub services: BTreeMap<ObjectName, ServiceHealth>,
    /// All findings, errors first.
    pub findings: Vec<Finding>,
}

impl Health {
    /// Whether the Service's verdict is unknown because its IP may work without announcer's help: through a node's own
    /// address, a static route, or another BGP speaker.
    #[must_use]
    pub fn may_be_served_by_others(&self, name: &ObjectName) -> bool {
        use crate::problem::ProblemKind::{AddressOnNode, BGPOtherSpeaker, OutsideNodeSubnets};
        let cause = self.findings_of(name).next().map(|finding| finding.problem.kind);
        self.services.get(name).is_some_and(|service| service.verdict == Verdict::Unknown)
            && matches!(cause, Some(AddressOnNode | OutsideNodeSubnets | BGPOtherSpeaker))
    }

    /// Returns the findings that affect `service`, most severe first.
    pub fn findings_of<'h>(&'h self, service: &ObjectName) -> impl Iterator<Item = &'h Finding> + use<'h> {
        let indexes = self.services.get(service).into_iter().flat_map(|health| &health.findings);
        indexes.filter_map(|index| self.findings.get(*index))
    }

    /// Returns the Services that are neither healthy nor idle, worst first, with their most severe findings.
    pub fn unhealthy(&self) -> impl Iterator<Item = (&ObjectName, Verdict, &Finding)> {
        Verdict::VARIANTS.iter().copied().filter(|verdict| *verdict > Verdict::Healthy).rev().flat_map(move |verdict| {
            let services = self.services.iter().filter(move |(_, health)| health.verdict == verdict);
            services
                .filter_map(move |(name, health)| Some((name, verdict, self.findings.get(*health.findings.first()?)?)))
        })
    }

    /// Whether any finding is an error. If so, `status --check` fails. Stale data and an unreachable Service are
    /// always errors.
    #[cfg(test)]
    pub(crate) fn has_errors(&self) -> bool {
        self.findings.iter().any(|finding| finding.problem.severity == crate::problem::Severity::Error)
    }
}

fn serialize_names<S: Serializer>(names: &[ObjectName], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(names.iter().map(ToString::to_string))
}

fn deserialize_names<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<ObjectName>, D::Error> {
    Ok(Vec::<String>::deserialize(deserializer)?.iter().flat_map(|name| names::parse_services(name)).collect())
}
