//! Runs single packets through the real BPF programs with `BPF_PROG_TEST_RUN` and checks verdicts, bytes and counters.

pub mod busy_day;
pub mod fast_path;
pub mod frames;
pub mod fuzz;
pub mod no_memory;
pub mod random;
pub mod rig;
pub mod row;
pub mod rows;
pub mod scene;
mod stack;
pub mod verifier;

use std::collections::BTreeSet;

use announcer_ebpf::abi::Outcome;
use anyhow::{Result, bail, ensure};

use crate::support::{
    lab::kernel,
    runner::{Case, Scope, Suite, skip},
};

/// Name of the group of packet tests that share one process. The table-driven tests also share one loaded BPF object.
const GROUP: &str = "packets";

/// The rows that decapsulate a packet whose inner and outer IP families differ. With tc, that requires Linux 6.4.
const MIXED_FAMILY_ROWS: [&str; 5] = [
    "packet is decapsulated when inner and outer IP families differ",
    // UDP tunnels have an outer IPv4 header.
    "UDP tunnel packet from same L2 segment is delivered, over IPv6",
    "packet redirected by another node through UDP tunnel is delivered to pod, over IPv6",
    "node with outdated tables returns search through UDP tunnel, over IPv6",
    "search from UDP tunnel is incomplete while Suspect node's tables are missing, over IPv6",
];

/// Returns all test cases of the `packets` suite.
#[must_use]
pub fn all() -> Vec<Case> {
    let rows = rows::all().into_iter().map(|row| {
        let name = row.name.clone();
        case(name, move |scope| {
            require_kernel_for(&row)?;
            row.play(scope.shared(|_| rig::Rig::lan())?)
        })
    });
    // Each check loads its own BPF object, so the checks can run concurrently.
    let checks = rows::CHECKS.iter().map(|(name, check)| alone(*name, |_| check()));
    let mut all: Vec<_> = rows.chain(checks).collect();
    all.push(alone(verifier::NAME, verifier::every_program_loads));
    all.push(Case::new(Suite::Packets, stack::NAME, stack::every_program_has_room).group(GROUP));
    let busy_day = "flows keep their pods throughout simulated day of heavy traffic";
    // Millions of packets, which are slow on a loaded machine.
    all.push(alone(busy_day, |_| busy_day::play()).limit(300));
    all.push(alone("connections are served when flow entry allocation fails", no_memory::play));
    all.extend(fuzz::CASES.into_iter().map(|(name, hook, lan)| alone(name, move |_| fuzz::play(hook, lan)).limit(120)));
    all.push(
        Case::new(Suite::Packets, "every datapath outcome is covered by a packet test", |_| every_outcome_has_a_row())
            .group(GROUP),
    );
    all.into_iter().map(Case::quick).collect()
}

/// Skips the current case if the running kernel is too old for `row`.
fn require_kernel_for(row: &row::Row) -> Result<()> {
    let is_mixed = MIXED_FAMILY_ROWS.iter().any(|name| row.name.starts_with(name)) && row.name.ends_with("via tc");
    if is_mixed && kernel::version()? < (6, 4) {
        return skip("tc can decapsulate a packet of another IP family only since Linux 6.4");
    }
    Ok(())
}

/// Creates a case in the shared group. It fails if BPF programs cannot be loaded.
fn case(name: impl Into<String>, body: impl Fn(&mut Scope) -> Result<()> + 'static) -> Case {
    alone(name, body).group(GROUP)
}

/// Creates a case that runs in its own process. It fails if BPF programs cannot be loaded.
fn alone(name: impl Into<String>, body: impl Fn(&mut Scope) -> Result<()> + 'static) -> Case {
    Case::new(Suite::Packets, name, move |scope| match rig::unavailable() {
        Some(why) => bail!(why),
        None => body(scope),
    })
}

/// Datapath outcomes that are covered by a standalone test instead of a table-driven one, each with the reason.
const SHOWN_BY_CHECKS: &[(Outcome, &str)] = &[
    (Outcome::DropPortsTaken, "the candidate ports depend on the flow hash"),
    (Outcome::DropRejectLimit, "it takes a thousand packets"),
];

fn every_outcome_has_a_row() -> Result<()> {
    let shown: BTreeSet<_> = rows::all().iter().flat_map(row::Row::outcomes).collect::<Vec<_>>().into_iter().collect();
    let missing: Vec<_> = Outcome::ALL
        .iter()
        .filter(|outcome| !shown.contains(outcome) && SHOWN_BY_CHECKS.iter().all(|(known, _)| known != *outcome))
        .map(|outcome| outcome.name())
        .collect();
    ensure!(missing.is_empty(), "no row covers {missing:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    /// Checks that each row of the table in CASES.md names existing test cases, or explains why there is none.
    #[test]
    fn coverage_document_lists_only_existing_test_cases() {
        let names: Vec<String> = crate::registry(&Default::default()).into_iter().map(|case| case.name).collect();
        let is_there = |name: &str| {
            names
                .iter()
                .any(|case| case.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with(", ")))
        };
        let mut cases = 0;
        for line in include_str!("CASES.md").lines().filter(|line| line.starts_with("| ")) {
            let columns: Vec<&str> = line.trim_matches('|').split(" | ").collect();
            let [_, shown] = columns[..] else { panic!("not two columns: {line}") };
            if shown.contains("---") || shown.trim() == "Covered by" {
                continue;
            }
            cases += 1;
            let named: Vec<&str> = shown.split('`').skip(1).step_by(2).collect();
            let excused = shown.contains("**gap**") || shown.trim().starts_with("does not apply: ");
            assert!(excused || !named.is_empty(), "no case is listed: {line}");
            for name in named {
                assert!(is_there(name), "no case has this name: {name}");
            }
        }
        assert!(cases >= 60, "{cases} cases");
    }
}
