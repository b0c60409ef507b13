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

/// Runs the `image` suite: checks the cross-compiled binaries under emulation, then checks that the image is
/// reproducible.
///
/// # Errors
/// Fails if cargo cannot be started. Build failures are counted as failed tests instead.
pub(crate) fn run(workspace: &Workspace) -> Result<Tally> {
    let mut tally = Tally::default();
    for platform in Platform::ALL.into_iter().filter(|platform| !platform.is_native()) {
        tally += counted("binary starts on the other architecture", starts(workspace, platform));
        // Hashes, Maglev tables and node ordering are the code most likely to depend on the architecture.
        let decisions = build::unit(&mut build::foreign_core_tests(workspace, platform)?)?;
        tally += if decisions.passed == 0 { Tally::ONE_FAILED } else { decisions };
    }
    for platform in native_platforms() {
        tally += counted("image is reproducible", is_reproducible(workspace, platform));
    }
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
