//! Renders a Service's [`health`] as checks.

use super::{Check, CheckResult, Message, Step};
use crate::{
    health::{self, diagnosis::Impact},
    problem::{ObjectKind, Problem, ProblemKind},
    state::ObjectName,
};

/// Returns the failed check for the first fault on the path from a client to a pod, if there is one.
pub(super) fn failure(name: &ObjectName, impacts: &[Impact]) -> Option<Check> {
    let problems = impacts.iter().filter(|impact| impact.breaks_connections()).map(|impact| &impact.problem);
    let first = problems.min_by_key(|problem| step_of(problem.kind))?;
    Some(Check::broken(step_of(first.kind), describe(&format!("Connections to {name} fail"), first)))
}

/// Returns the checks for a Service without a [`failure`]. If it is degraded, the live checks show whether it works.
pub(super) fn remarks(name: &ObjectName, impacts: &[Impact]) -> Vec<Check> {
    match impacts.first() {
        None => vec![Check::passed(Step::Health, cause!(Healthy, "No agent reports a problem that affects {name}."))],
        Some(Impact { problem, verdict: health::Verdict::Unknown }) => {
            let text = describe(&format!("The health of {name} is unknown"), problem);
            vec![Check::new(step_of(problem.kind), CheckResult::Unknown, text)]
        }
        Some(_) => {
            let effect = format!("{name} is degraded");
            impacts
                .iter()
                .map(|impact| Check::new(Step::Health, CheckResult::Warning, describe(&effect, &impact.problem)))
                .collect()
        }
    }
}

fn describe(effect: &str, problem: &Problem) -> Message {
    // The effect already names the Service.
    let cause = if problem.object.kind == ObjectKind::Service { problem.message.clone() } else { problem.to_string() };
    Message::of_problem(problem.kind, format!("{effect}: {}.", cause.trim_end_matches('.')))
}

fn step_of(kind: ProblemKind) -> Step {
    match kind {
        ProblemKind::NotLoadBalancer
        | ProblemKind::GatewayNotLoadBalancer
        | ProblemKind::UnknownClass
        | ProblemKind::ClasslessIgnored
        | ProblemKind::AddressRefused
        | ProblemKind::AddressPending
        | ProblemKind::CompetingAllocator
        | ProblemKind::ForeignAddress
        | ProblemKind::ExternalIpInUse
        | ProblemKind::ExternalIpNotAnnounced => Step::Address,
        ProblemKind::NoEndpoints
        | ProblemKind::EndpointsLost
        | ProblemKind::EndpointFamilyMismatch
        | ProblemKind::NoEndpointForPort
        | ProblemKind::NoReadyEndpoints
        | ProblemKind::EndpointNodeMissing => Step::Endpoints,
        ProblemKind::InvalidSourceRanges => Step::Client,
        ProblemKind::TunnelRequired => Step::Firewalls,
        ProblemKind::MtuMismatch => Step::Mtu,
        _ => Step::Health,
    }
}
