//! The oracles: pure functions that find violations of the failure model in a [`History`].
//!
//! The simulator checks the exact time bounds. The lab may share an overloaded machine, where agents suspect each other
//! spuriously, so its deadlines are generous and only a failure that persists is a violation. Resets are never
//! tolerated.

mod cluster;
mod expectation;
#[cfg(test)]
mod tests;
mod traffic;

use std::{fmt, time::Duration};

pub(super) use cluster::convergence;

use super::history::History;

/// Time in which traffic must recover after a fault starts or ends.
pub(super) const DEADLINE: Duration = Duration::from_secs(6);
/// Time for which lost requests or a wrong pod must persist to be a violation.
pub(super) const PERSISTENCE: Duration = Duration::from_secs(2);
/// Time in which the agents must agree again after the last fault.
pub(super) const HEALING_DEADLINE: Duration = Duration::from_secs(45);

/// A property that every history must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Oracle {
    /// A TCP connection that would have survived with a static route to its pod is not reset.
    NoReset,
    /// A stalled TCP connection continues once its pod is reachable, or is reset if its pod is gone.
    ConnectionResumes,
    /// A new connection is rejected only if the Service may have no endpoint.
    NoRejection,
    /// Requests succeed while the Service has a reachable endpoint.
    RequestsSucceed,
    /// Only the Service's endpoints answer its requests.
    OnlyEndpointsAnswer,
    /// A UDP flow or sticky client is on its original pod while that pod is reachable.
    BindingReturns,
    /// No IP address is assigned to two Services.
    UniqueAddresses,
    /// A Service keeps its IP address.
    StableAddresses,
    /// After healing, exactly one node announces each VIP, and all agents name it as the leader.
    OneLeader,
    /// After healing, all agents consider all nodes Up.
    AllNodesUp,
    /// After healing, no agent reports differing Maglev tables.
    TablesInSync,
    /// Resource usage does not grow in a soak test.
    NoGrowth,
}

impl Oracle {
    fn violated(self, details: String) -> Violation {
        Violation { oracle: self, details }
    }
}

#[derive(Debug)]
pub(super) struct Violation {
    pub(super) oracle: Oracle,
    details: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.oracle, self.details)
    }
}

/// Returns all violations in the history.
pub(super) fn check(history: &History) -> Vec<Violation> {
    let mut violations = traffic::check(history);
    violations.extend(cluster::addresses(&history.assignments));
    violations.extend(convergence(&history.views, &history.vips()));
    violations.extend(history.usage.iter().filter_map(|(resource, samples)| cluster::growth(resource, samples)));
    violations
}

/// Describes how much the oracles checked, because faults excuse many failures.
pub(super) fn coverage(history: &History) -> String {
    let requests = &history.traffic.requests;
    let required = requests.iter().filter(|request| history.must_succeed(request)).count();
    let connections = history.traffic.connections.len();
    let usage = history.usage.iter().filter_map(|(resource, samples)| {
        let (early, late) = cluster::early_and_late(samples)?;
        Some(format!("; {resource:?} {early} to {late}"))
    });
    let usage: String = usage.collect();
    format!("{connections} held connections; {required} of {} requests had to succeed{usage}", requests.len())
}
