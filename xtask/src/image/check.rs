//! `cargo xtask test image`: checks that the cross-compiled binary starts under emulation, that the core unit tests
//! pass on that architecture, and that the image is reproducible.

use std::process::Command;

use anyhow::{Result, ensure};

use super::{Platform, digest, native_platforms};
use crate::build;
use crate::progress;
use crate::setup;
use crate::tally::Tally;
use crate::workspace::Workspace;

const STARTS: &str = "binary starts on the other architecture";
const CORE_TESTS: &str = "core tests pass on the other architecture";
const REPRODUCIBLE: &str = "image is reproducible";

/// Runs the checks of the `image` suite whose name contains `filter`: those of the cross-compiled binaries under
/// emulation, then the check that the image is reproducible.
pub(crate) fn run(workspace: &Workspace, filter: &str) -> Tally {
    let mut tally = Tally::default();
    for platform in Platform::ALL.into_iter().filter(|platform| !platform.is_native()) {
        if STARTS.contains(filter) {
            tally += counted(STARTS, starts(workspace, platform));
        }
        if CORE_TESTS.contains(filter) {
            tally += core_tests(workspace, platform).unwrap_or_else(|error| counted(CORE_TESTS, Err(error)));
        }
    }
    if REPRODUCIBLE.contains(filter) {
        for platform in native_platforms() {
            tally += counted(REPRODUCIBLE, is_reproducible(workspace, platform));
        }
    }
    tally
}

/// Runs the unit tests of `announcer-core` under emulation. Hashes, Maglev tables and node ordering are the code most
/// likely to depend on the architecture.
fn core_tests(workspace: &Workspace, platform: Platform) -> Result<Tally> {
    setup::cross(workspace, platform)?;
    setup::emulator(workspace, platform)?;
    let tally = build::unit(&mut build::foreign_core_tests(workspace, platform)?)?;
    ensure!(tally.passed > 0, "no test passed");
    Ok(tally)
}

fn starts(workspace: &Workspace, platform: Platform) -> Result<()> {
    setup::cross(workspace, platform)?;
    setup::emulator(workspace, platform)?;
    let program = build::image_program(workspace, platform)?;
    let output = Command::new(platform.emulator()).arg(&program).arg("--version").output()?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    ensure!(
        stdout.trim().ends_with(env!("CARGO_PKG_VERSION")),
        "`announcer --version` printed {stdout:?} instead of the expected version ({})",
        output.status
    );
    Ok(())
}

fn is_reproducible(workspace: &Workspace, platform: Platform) -> Result<()> {
    let first = digest(workspace, platform)?;
    let mut clean = workspace.cargo();
    clean.args([
        "clean",
        "--release",
        "--package",
        "announcer",
        "--package",
        "announcer-core",
        "--package",
        "announcer-ebpf",
        "--package",
        "announcer-node",
    ]);
    progress::step("removing build artifacts", &mut clean)?;
    let second = digest(workspace, platform)?;
    ensure!(first == second, "the image is not reproducible: the first build has digest {first}, the second {second}");
    Ok(())
}

fn counted(what: &str, done: Result<()>) -> Tally {
    match done {
        Ok(()) => {
            println!("ok      {what}");
            Tally::ONE_PASSED
        }
        Err(error) => {
            println!("FAILED  {what}: {error:#}");
            Tally::ONE_FAILED
        }
    }
}
