//! Test oracles that check IP address assignment, convergence and resource usage.

use std::{collections::BTreeMap, net::IpAddr};

use super::{Oracle, Violation};
use crate::chaos::history::{Assignment, Resource, View};

/// Checks that no IP is assigned to two Services, and that the Services that existed before the first fault keep their
/// IPs.
pub(super) fn addresses(assignments: &[Assignment]) -> Vec<Violation> {
    let mut violations = Vec::new();
    for Assignment { at, addresses } in assignments {
        let mut services = BTreeMap::new();
        for (service, address) in addresses {
            if let Some(other) = services.insert(address, service) {
                let details = format!("{other} and {service} have {address} at {at:.1?}");
                violations.push(Oracle::UniqueAddresses.violated(details));
            }
        }
        for (service, address) in &assignments[0].addresses {
            if addresses.get(service) != Some(address) {
                violations.push(Oracle::StableAddresses.violated(format!("{service} has lost {address} at {at:.1?}")));
            }
        }
    }
    violations
}

/// Checks that the agents have converged after the faults ended: all nodes are Up, the Maglev tables match, and each
/// VIP is announced by one agreed leader.
pub(in crate::chaos) fn convergence(views: &[View], vips: &[IpAddr]) -> Vec<Violation> {
    let mut violations = Vec::new();
    for View { node, up, out_of_sync, .. } in views {
        if !views.iter().all(|other| up.contains(&other.node)) {
            violations.push(Oracle::AllNodesUp.violated(format!("{node} considers only {up:?} Up")));
        }
        if !out_of_sync.is_empty() {
            violations.push(Oracle::TablesInSync.violated(format!("the tables of {node} differ from {out_of_sync:?}")));
        }
    }
    for vip in vips {
        let announcing: Vec<_> = views.iter().filter(|view| view.announced.contains(vip)).map(|v| &v.node).collect();
        let leaders: Vec<_> = views.iter().map(|view| view.leaders.get(vip)).collect();
        if !matches!(announcing[..], [only] if leaders.iter().all(|leader| *leader == Some(only))) {
            let details = format!("{vip} is announced by {announcing:?}, and the agents' leaders are {leaders:?}");
            violations.push(Oracle::OneLeader.violated(details));
        }
    }
    violations
}

/// Returns the medians of the second and the last quarter of the samples. The first quarter is skipped because caches
/// and maps are still filling.
pub(super) fn early_and_late(samples: &[u64]) -> Option<(u64, u64)> {
    let median = |quarter: usize| {
        let mut part = samples[samples.len() * quarter / 4..samples.len() * (quarter + 1) / 4].to_vec();
        part.sort_unstable();
        part.get(part.len() / 2).copied()
    };
    median(1).zip(median(3))
}

/// Checks that a resource's usage grew by at most 25%, plus a fixed allowance for fluctuations caused by faults.
/// Resources that depend only on the cluster's objects must return to their initial usage in the last quarter.
pub(super) fn growth(resource: &Resource, samples: &[u64]) -> Option<Violation> {
    let violation = |early, late| Oracle::NoGrowth.violated(format!("{resource:?} grew from {early} to {late}"));
    let returns = || {
        let (first, lowest) = (*samples.first()?, *samples[samples.len() * 3 / 4..].iter().min()?);
        (lowest > first).then(|| violation(first, lowest))
    };
    let fluctuation = match resource {
        Resource::Leases => return returns(),
        Resource::MapEntries(map) if ["services", "vips", "peers", "sources"].contains(&map.as_str()) => {
            return returns();
        }
        Resource::MemoryKib => 2048,
        Resource::Descriptors => 5,
        // Each Maglev table that a Service retains takes many slots.
        Resource::MapEntries(map) if map == "slots" => 16_384,
        Resource::MapEntries(_) => 200,
        Resource::Events => 30,
    };
    let (early, late) = early_and_late(samples)?;
    (late > early + early / 4 + fluctuation).then(|| violation(early, late))
}
