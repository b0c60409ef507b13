//! Tests of the test runner.

use crate::support::runner::{Case, Suite};

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::new(Suite::Lab, "each_case_runs_in_separate_process", |scope| {
        anyhow::ensure!(std::process::id() != scope.run.owner(), "the case runs in the runner's process");
        Ok(())
    })]
}
