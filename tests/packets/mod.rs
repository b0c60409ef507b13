//! Single packets through the real programs by `BPF_PROG_TEST_RUN`: verdict, bytes and counters of each.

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
pub mod verifier;

use std::collections::BTreeSet;

use announcer_ebpf::abi::Outcome;
use anyhow::{Result, ensure};

use crate::runner::{Case, Scope, Suite, skip};

/// The cases of this suite share a process, and the rows of its tables a loaded object.
const GROUP: &str = "packets";

/// Every case of suite `packets`.
#[must_use]
pub fn all() -> Vec<Case> {
    let rows = rows::all().into_iter().map(|row| {
        let name = row.name.clone();
        case(name, move |scope| row.play(scope.shared(|_| rig::Rig::lan())?))
    });
    // One of them builds the programs anew.
    let checks = rows::CHECKS.iter().map(|(name, check)| case(*name, |_| check()).limit(300));
    let mut all: Vec<_> = rows.chain(checks).collect();
    all.push(case(verifier::NAME, verifier::every_program_loads));
    let busy_day = "a busy day moves no flow and refuses no connection to the pods themselves";
    // Millions of packets, which a busy machine takes its time for.
    all.push(alone(busy_day, |_| busy_day::play()).limit(300));
    all.push(alone("connections are served when the kernel has no memory for their entries", no_memory::play));
    all.extend(fuzz::CASES.into_iter().map(|(name, hook, lan)| alone(name, move |_| fuzz::play(hook, lan)).limit(120)));
    all.push(
        Case::new(Suite::Packets, "every outcome of both programs has a row", |_| every_outcome_has_a_row())
            .group(GROUP),
    );
    all
}

/// A case that is skipped where the programs cannot be loaded.
fn case(name: impl Into<String>, body: impl Fn(&mut Scope) -> Result<()> + 'static) -> Case {
    alone(name, body).group(GROUP)
}

/// The same with a process of its own.
fn alone(name: impl Into<String>, body: impl Fn(&mut Scope) -> Result<()> + 'static) -> Case {
    Case::new(Suite::Packets, name, move |scope| match rig::unavailable() {
        Some(why) => skip(why),
        None => body(scope),
    })
}

/// Outcomes that a check shows and no row can, each with the reason.
const SHOWN_BY_CHECKS: &[(Outcome, &str)] = &[
    (Outcome::DropPortsTaken, "which ports are tried follows from the flow's hash"),
    (Outcome::DropRejectLimit, "it takes a thousand packets"),
];

fn every_outcome_has_a_row() -> Result<()> {
    let shown: BTreeSet<_> = rows::all().iter().flat_map(row::Row::outcomes).collect::<Vec<_>>().into_iter().collect();
    let missing: Vec<_> = Outcome::ALL
        .iter()
        .filter(|outcome| !shown.contains(outcome) && SHOWN_BY_CHECKS.iter().all(|(known, _)| known != *outcome))
        .map(|outcome| outcome.name())
        .collect();
    ensure!(missing.is_empty(), "no row shows {missing:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    /// What stands in a row's second column: names of cases, or why there is none.
    #[test]
    fn the_list_of_cases_names_cases_that_there_are() {
        let names: Vec<String> = crate::registry().into_iter().map(|case| case.name).collect();
        let is_there = |name: &str| {
            names
                .iter()
                .any(|case| case.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with(", ")))
        };
        let mut cases = 0;
        for line in include_str!("../CASES.md").lines().filter(|line| line.starts_with("| ")) {
            let columns: Vec<&str> = line.trim_matches('|').split(" | ").collect();
            let [_, shown] = columns[..] else { panic!("not two columns: {line}") };
            if shown.contains("---") || shown.trim() == "shown by" {
                continue;
            }
            cases += 1;
            let named: Vec<&str> = shown.split('`').skip(1).step_by(2).collect();
            let excused = shown.contains("**gap**") || shown.trim().starts_with("does not apply: ");
            assert!(excused || !named.is_empty(), "nothing shows it: {line}");
            for name in named {
                assert!(is_there(name), "no case has this name: {name}");
            }
        }
        assert!(cases >= 60, "{cases} cases");
    }
}
