//! Builds the workspace's binaries.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, anyhow};

use crate::image::Platform;
use crate::progress;
use crate::setup::{self, Need};
use crate::tally::Tally;
use crate::toolchain;
use crate::workspace::{Profile, Workspace};

const AGENT_PACKAGES: [&str; 2] = ["announcer", "announcer-cli"];
const TEST_PACKAGES: [&str; 3] = ["announcer", "announcer-tests", "announcer-cli"];

/// Builds the eBPF object and prints its path (`cargo xtask build-ebpf`).
///
/// # Errors
/// Fails if the BPF toolchain cannot be installed or compilation fails.
pub(crate) fn ebpf(workspace: &Workspace, log: bool) -> Result<()> {
    setup::run(workspace, &[Need::Build])?;
    println!("{}", ebpf_object(workspace, if log { &["log"] } else { &[] })?.display());
    Ok(())
}

/// Builds the eBPF object with `features` and returns its path. The tests and benchmarks run as root, so they must not
/// run cargo themselves.
///
/// # Errors
/// Fails if the BPF toolchain is missing or compilation fails.
pub(crate) fn ebpf_object(workspace: &Workspace, features: &[&str]) -> Result<PathBuf> {
    let toolchain = toolchain::find(workspace.root()).map_err(|missing| anyhow!("{missing}"))?;
    eprintln!("eBPF programs: compiled with {}", toolchain.origin);
    toolchain.build(workspace.root(), features).map_err(|message| anyhow!(message))
}

/// Builds the agent and the kubectl plugin, and prints the agent's path (`cargo xtask build`).
///
/// # Errors
/// Fails if the build tools cannot be installed or compilation fails.
pub(crate) fn agent(workspace: &Workspace, profile: Profile) -> Result<()> {
    setup::run(workspace, &[Need::Build])?;
    cargo_build(workspace, profile, &AGENT_PACKAGES)?;
    println!("{}", workspace.binary(profile, "announcer").display());
    Ok(())
}

/// Builds the agent, the kubectl plugin and the test runner in one cargo invocation, so that they share compiled
/// dependencies.
///
/// # Errors
/// Fails if compilation fails.
pub(crate) fn for_tests(workspace: &Workspace, profile: Profile) -> Result<()> {
    cargo_build(workspace, profile, &TEST_PACKAGES)
}

/// Builds the release agent for the lab cases that run it. The packages are those of `cargo xtask build --release`, so
/// that the two share their compiled dependencies.
///
/// # Errors
/// Fails if compilation fails.
pub(crate) fn release_agent(workspace: &Workspace) -> Result<()> {
    cargo_build(workspace, Profile::Release, &AGENT_PACKAGES)
}

/// Builds the agent and the demo, without the kubectl plugin and the test suites.
///
/// # Errors
/// Fails if compilation fails.
pub(crate) fn for_demo(workspace: &Workspace) -> Result<()> {
    let mut command = workspace.cargo();
    command.args(["build", "--locked", "--package=announcer", "--package=announcer-tests", "--no-default-features"]);
    progress::step("building announcer and the demo", &mut command)
}

/// Builds the kubectl plugin for this machine and returns its path.
///
/// # Errors
/// Fails if compilation fails.
pub(crate) fn plugin(workspace: &Workspace, profile: Profile) -> Result<PathBuf> {
    match profile {
        // Building the plugin alone would compile its dependencies again, with fewer features.
        Profile::Debug => for_tests(workspace, profile)?,
        Profile::Release => cargo_build(workspace, profile, &["announcer-cli"])?,
    }
    Ok(workspace.binary(profile, "kubectl-announcer"))
}

/// Builds `announcer-next`, an agent with a different BPF map layout, for the upgrade tests. Call this before
/// [`for_tests`], which rebuilds `announcer`.
///
/// The other packages are included in the build only so that cargo enables the same dependency features as in a normal
/// test build. As a result, only the crates that depend on the layout are compiled twice.
///
/// # Errors
/// Fails if compilation fails or the binary cannot be renamed.
pub(crate) fn next_layout(workspace: &Workspace) -> Result<()> {
    let mut command = workspace.cargo();
    command.args(["build", "--locked"]).args(TEST_PACKAGES.iter().flat_map(|package| ["--package", package]));
    command.args(["--bin", "announcer", "--features", "announcer/next-layout"]);
    progress::step("building announcer for the upgrade tests", &mut command)?;
    let (built, next) =
        (workspace.binary(Profile::Debug, "announcer"), workspace.binary(Profile::Debug, "announcer-next"));
    fs::rename(&built, &next).with_context(|| format!("cannot move {} to {}", built.display(), next.display()))
}

/// Removes `announcer-next` if it exists, so that no case runs a build of older sources.
///
/// # Errors
/// Fails if the file cannot be removed.
pub(crate) fn remove_next_layout(workspace: &Workspace) -> Result<()> {
    let next = workspace.binary(Profile::Debug, "announcer-next");
    if !next.exists() {
        return Ok(());
    }
    fs::remove_file(&next).with_context(|| format!("cannot remove {}", next.display()))
}

/// Builds a statically linked binary for the test VMs and containers (`announcer-guest` or `announcer-static`) and
/// returns its path.
///
/// Only the final link step differs from a normal build, so dependencies are not recompiled.
///
/// # Errors
/// Fails if compilation fails.
pub(crate) fn guest(workspace: &Workspace, program: &str) -> Result<PathBuf> {
    link_statically(workspace, "announcer-guest", program, Profile::Debug)
}

/// Builds the statically linked demo binary for a release and returns its path.
///
/// # Errors
/// Fails if compilation fails.
pub(crate) fn demo_program(workspace: &Workspace, profile: Profile) -> Result<PathBuf> {
    link_statically(workspace, "announcer-tests", "announcer-demo", profile)
}

fn link_statically(workspace: &Workspace, package: &str, program: &str, profile: Profile) -> Result<PathBuf> {
    let mut command = workspace.cargo();
    command.args(["rustc", "--locked", "--package", package, "--bin", program]);
    command.args(profile.arguments());
    // Without symbols, the VM unpacks the binary faster.
    command.args(["--", "-Ctarget-feature=+crt-static", "-Cstrip=symbols"]);
    progress::step(&format!("building {program}"), &mut command)?;
    Ok(workspace.binary(profile, program))
}

/// Builds the optimized, statically linked agent for the container image and returns its path.
///
/// # Errors
/// Fails if compilation fails or the binary cannot be renamed.
pub(crate) fn image_program(workspace: &Workspace, platform: Platform) -> Result<PathBuf> {
    let (target, profile) = (platform.target(), Profile::Release);
    let mut command = workspace.cargo();
    command.args(["rustc", "--locked", "--package", "announcer", "--bin", "announcer"]).args(profile.arguments());
    if !platform.is_native() {
        cross_compile(&mut command, workspace, platform)?;
    }
    command.args(["--", "-Ctarget-feature=+crt-static"]);
    progress::step(&format!("building announcer for {target}"), &mut command)?;
    if !platform.is_native() {
        return Ok(workspace.foreign_binary(&target, profile, "announcer"));
    }
    // Rename the binary so that it is not confused with the dynamically linked one.
    let (built, own) = (workspace.binary(profile, "announcer"), workspace.binary(profile, "announcer-static"));
    fs::rename(&built, &own).with_context(|| format!("cannot move {} to {}", built.display(), own.display()))?;
    Ok(own)
}

/// Returns a command that cross-compiles the `announcer-core` tests and runs them under emulation.
///
/// # Errors
/// Fails if no suitable Rust compiler is found.
pub(crate) fn foreign_core_tests(workspace: &Workspace, platform: Platform) -> Result<Command> {
    let mut command = workspace.cargo();
    // Use the release profile: emulation is slow. The test harness needs a standard library that unwinds.
    command.env("CARGO_PROFILE_RELEASE_PANIC", "unwind");
    command.args(["test", "--locked", "--release", "--package", "announcer-core", "--lib"]);
    cross_compile(&mut command, workspace, platform)?;
    command.env(setting(platform, "RUNNER"), platform.emulator()).env("QEMU_LD_PREFIX", platform.libraries());
    Ok(command)
}

/// Configures a cargo command to cross-compile for `platform`.
fn cross_compile(command: &mut Command, workspace: &Workspace, platform: Platform) -> Result<()> {
    command.args(["--target", &platform.target()]).env(setting(platform, "LINKER"), platform.linker());
    if !setup::has_library(workspace, platform)? {
        let compiler = toolchain::compiler().map_err(|missing| anyhow!("{missing}"))?;
        command.arg("-Zbuild-std=std,panic_abort,panic_unwind").env("RUSTC", compiler.1).env("RUSTC_BOOTSTRAP", "1");
    }
    Ok(())
}

/// Returns the name of the environment variable for cargo's per-target setting `name`.
fn setting(platform: Platform, name: &str) -> String {
    format!("CARGO_TARGET_{}_{name}", platform.target().to_uppercase().replace('-', "_"))
}

/// Runs a `cargo test` command and counts the results.
///
/// # Errors
/// Fails if cargo cannot be started.
pub(crate) fn unit(command: &mut Command) -> Result<Tally> {
    let mut tally = Tally::default();
    let status = progress::stream(command, |line| {
        if let Some(more) = Tally::from_cargo_line(line) {
            tally += more;
        }
        true
    })?;
    if !status.success() && tally.failed == 0 {
        // Compilation failed, or a test crashed the test binary.
        tally += Tally::ONE_FAILED;
    }
    Ok(tally)
}

fn cargo_build(workspace: &Workspace, profile: Profile, packages: &[&str]) -> Result<()> {
    let mut command = workspace.cargo();
    command.args(["build", "--locked"]).args(profile.arguments());
    for package in packages {
        command.args(["--package", package]);
    }
    let label = match profile {
        Profile::Debug => format!("building {}", packages.join(", ")),
        Profile::Release => {
            format!("building {} (release)", packages.join(", "))
        }
    };
    progress::step(&label, &mut command)
}
