//! Renders a Service's [`health`](crate::health) as a check.

use super::{Finding, Step, Verdict};
use crate::{
    health::{self, Health},
    state::ObjectName,
};

/// Returns a finding for each problem that affects the Service, or one that reports it as healthy. Returns none for a
/// Service that announcer does not manage.
///
/// Only an unreachable Service fails the check. For a degraded one, the live checks show whether this path works.
pub(super) fn render(health: &Health, name: &ObjectName) -> Vec<Finding> {
    let Some(service) = health.services.get(name) else { return Vec::new() };
    let render = |finding: &health::Finding| {
        let problem = &finding.problem;
        let what = problem.message.trim_end_matches('.');
        let what = if problem.object.name == name.to_string() {
            what.to_owned()
        } else {
            format!("{}: {what}", problem.object)
        };
        let (verdict, text) = match service.verdict {
            health::Verdict::Unreachable => (Verdict::Failed, cause!(Unreachable, "{name} is unreachable: {what}.")),
            health::Verdict::Unknown => {
                (Verdict::Unknown, cause!(HealthUnknown, "The health of {name} is unknown: {what}."))
            }
            _ => (Verdict::Passed, cause!(Degraded, "{name} is degraded: {what}.")),
        };
        Finding { problem: Some(problem.kind), ..Finding::new(Step::Health, verdict, text) }
    };
    match service.verdict {
        health::Verdict::Healthy => {
            vec![Finding::passed(Step::Health, cause!(Healthy, "No agent reports a problem that affects {name}."))]
        }
        health::Verdict::Degraded => health.findings_of(name).map(render).collect(),
        _ => health.findings_of(name).take(1).map(render).collect(),
    }
}
