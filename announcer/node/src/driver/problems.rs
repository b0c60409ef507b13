//! Collects this node's problems, logs them, and selects those for its report.

use std::collections::BTreeSet;

use announcer_core::{
    health,
    problem::{Object, ObjectKind, Problem, ProblemKind, truncate},
};
use tracing::{info, warn};

use super::{Driver, Platform};

/// Maximum number of problems in the node report.
const MAX_REPORTED: usize = 4;
/// Maximum length of a message in the node report, in characters.
const MAX_REPORTED_CHARS: usize = 400;

/// Derives this node's problems from the state of each part.
pub(super) fn of(driver: &Driver<impl Platform>) -> BTreeSet<Problem> {
    let node = ObjectKind::Node.named(&driver.state().node_name);
    let mut problems: BTreeSet<Problem> = driver.checks.problems().collect();
    problems.extend(driver.agent.maps.problems(&node));
    problems.extend(driver.interfaces.problems(driver.state()));
    problems.extend(driver.reply_rules.problems(&node));
    problems.extend(health::local::refused_services(driver.state(), driver.forwarding().refused.iter()));
    problems.extend(Problem::each(ProblemKind::BGPConfigInvalid, &node, &driver.bgp_problems));
    problems.extend(Problem::each(ProblemKind::AllocatorFailed, &node, driver.agent.platform.allocation_error()));
    problems.extend(Problem::each(ProblemKind::WatchStalled, &node, driver.watches.health.problem()));
    problems.extend(health::missing_allocator(driver.election()));
    problems.extend(health::missing_pool(driver.state()));
    if driver.state().host.has_packet_loss {
        problems.insert(health::local::packet_loss(&node));
    }
    if driver.bfd.is_unused() {
        problems.insert(health::local::bfd_unused(&node));
    }
    problems
}

/// The problems that have been logged and are not resolved yet.
#[derive(Debug, Default)]
pub(super) struct ProblemLog(BTreeSet<Problem>);

impl ProblemLog {
    /// Logs the problems that are new or resolved.
    pub(super) fn update(&mut self, current: BTreeSet<Problem>) {
        for problem in current.difference(&self.0) {
            warn!(kind = ?problem.kind, "{}", problem.message);
        }
        for (kind, object) in subjects(&self.0).difference(&subjects(&current)) {
            info!(?kind, %object, "problem resolved");
        }
        self.0 = current;
    }
}

fn subjects(problems: &BTreeSet<Problem>) -> BTreeSet<(ProblemKind, &Object)> {
    problems.iter().map(|problem| (problem.kind, &problem.object)).collect()
}

/// Returns the most severe problems, to be published in this node's heartbeat Lease, and the number of problems
/// that were omitted.
///
/// Advisory problems are not published, because every agent computes them itself or clients can cause them.
pub(super) fn for_report(all: &BTreeSet<Problem>) -> (Vec<Problem>, usize) {
    let mut problems: Vec<Problem> = all.iter().filter(|problem| !problem.kind.is_advisory()).cloned().collect();
    let omitted = truncate(&mut problems, MAX_REPORTED);
    for problem in &mut problems {
        problem.message = problem.message.chars().take(MAX_REPORTED_CHARS).collect();
    }
    (problems, omitted)
}

#[cfg(test)]
mod tests {
    use announcer_core::{
        problem::{ObjectKind, Severity},
        state::NodeReport,
    };
    use serde_json::json;

    use super::*;

    #[test]
    fn bgp_warnings_do_not_hide_other_problems_in_report() {
        use ProblemKind::{BGPSessionDown, FlowTableNearlyFull, StrictRpFilter};
        let (node, mut problems) = (ObjectKind::Node.named("n1"), BTreeSet::new());
        problems.extend(Problem::each(BGPSessionDown, &node, ["a", "b", "c", "d"]));
        problems.extend(Problem::each(StrictRpFilter, &node, Some("strict")));
        problems.extend(Problem::each(FlowTableNearlyFull, &node, Some("full")));
        let (reported, omitted) = for_report(&problems);
        let kinds: Vec<_> = reported.iter().map(|problem| problem.kind).collect();
        assert_eq!((kinds, omitted), (vec![StrictRpFilter, FlowTableNearlyFull, BGPSessionDown, BGPSessionDown], 2));
    }

    #[test]
    fn node_report_with_unknown_problem_kinds_can_be_parsed() {
        let known = Problem::new(ProblemKind::AttachFailed, ObjectKind::Interface.named("eth0"), "known");
        let newer =
            json!({"severity": "notice", "kind": "New", "object": {"kind": "Rack", "name": "r1"}, "message": "newer"});
        let text = json!({"ready": true, "problems": [known, newer]}).to_string();
        let report: NodeReport = serde_json::from_str(&text).unwrap();
        let read: Vec<_> = report.problems.iter().map(|one| (one.severity, one.kind, one.message.as_str())).collect();
        let unknown = |message| (Severity::Warning, ProblemKind::Unknown, message);
        assert_eq!(read, [(Severity::Error, ProblemKind::AttachFailed, "known"), unknown("newer")]);
        assert!(report.ready);
    }
}
