//! Builds of the workspace's own binaries.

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

/// `cargo xtask build-ebpf`
///
/// # Errors
/// No toolchain, or the programs do not build.
pub(crate) fn ebpf(workspace: &Workspace, log: bool) -> Result<()> {
    setup::run(workspace, &[Need::Build])?;
    let toolchain = toolchain::find(workspace.root()).map_err(|missing| anyhow!("{missing}"))?;
    eprintln!("eBPF programs: compiled with {}", toolchain.origin);
    let object =
        toolchain.build(workspace.root(), if log { &["log"] } else { &[] }).map_err(|message| anyhow!(message))?;
    println!("{}", object.display());
    Ok(())
}

/// `cargo xtask build`
///
/// # Errors
/// It does not build.
pub(crate) fn agent(workspace: &Workspace, profile: Profile) -> Result<()> {
    setup::run(workspace, &[Need::Build])?;
    cargo_build(workspace, profile, &["announcer"])?;
    println!("{}", workspace.binary(profile, "announcer").display());
    Ok(())
}

/// The agent and the program that tests it, with one set of features, so that they share their dependencies.
///
/// # Errors
/// They do not build.
pub(crate) fn for_tests(workspace: &Workspace, profile: Profile) -> Result<()> {
    cargo_build(workspace, profile, &["announcer", "announcer-tests"])
}

/// The agent with another layout of its maps, as `announcer-next`: an upgrade is tested with both. To be called before
/// [`for_tests`], which makes `announcer` anew.
///
/// Only the crates that know the layout are compiled twice: the tests' package is named for its part in the features of
/// all dependencies, and not built.
///
/// # Errors
/// It does not build.
pub(crate) fn next_layout(workspace: &Workspace) -> Result<()> {
    let mut command = workspace.cargo();
    command.args(["build", "--locked", "--package", "announcer", "--package", "announcer-tests"]);
    command.args(["--bin", "announcer", "--features", "announcer/next-layout"]);
    progress::step("building announcer with another layout", &mut command)?;
    let (built, next) =
        (workspace.binary(Profile::Debug, "announcer"), workspace.binary(Profile::Debug, "announcer-next"));
    fs::rename(&built, &next).with_context(|| format!("cannot move {} to {}", built.display(), next.display()))
}

/// What runs alone in VMs and containers of the tests (`announcer-guest`), or the agent for one (`announcer-static`): linked
/// with all that it needs, since nothing else is there. Gives its path.
///
/// Only the last step differs from the other programs' build, so nothing is compiled twice.
///
/// # Errors
/// It does not build.
pub(crate) fn guest(workspace: &Workspace, program: &str) -> Result<PathBuf> {
    linked_alone(workspace, program, Profile::Debug)
}

/// The program that shows the demo, for a release: it runs on any distribution. Gives its path.
///
/// # Errors
/// It does not build.
pub(crate) fn demo_program(workspace: &Workspace, profile: Profile) -> Result<PathBuf> {
    linked_alone(workspace, "announcer-demo", profile)
}

fn linked_alone(workspace: &Workspace, program: &str, profile: Profile) -> Result<PathBuf> {
    let mut command = workspace.cargo();
    command.args(["rustc", "--locked", "--package", "announcer-guest", "--bin", program]);
    command.args((profile == Profile::Release).then_some("--release"));
    // A third of the size, which the VM has to unpack.
    command.args(["--", "-Ctarget-feature=+crt-static", "-Cstrip=debuginfo"]);
    progress::step(&format!("building {program}"), &mut command)?;
    Ok(workspace.binary(profile, program))
}

/// The optimised agent for an image, linked like [`guest`]. Gives its path.
///
/// # Errors
/// It does not build.
pub(crate) fn image_program(workspace: &Workspace, platform: Platform) -> Result<PathBuf> {
    let (target, profile) = (platform.target(), Profile::Release);
    let mut command = workspace.cargo();
    command.args(["rustc", "--locked", "--release", "--package", "announcer", "--bin", "announcer"]);
    if !platform.is_own() {
        for_another(&mut command, workspace, platform)?;
    }
    command.args(["--", "-Ctarget-feature=+crt-static", "-Cstrip=debuginfo"]);
    progress::step(&format!("building announcer for {target}"), &mut command)?;
    if !platform.is_own() {
        return Ok(workspace.foreign_binary(&target, profile, "announcer"));
    }
    // Its own name, so that it is not taken for the usual one.
    let (built, own) = (workspace.binary(profile, "announcer"), workspace.binary(profile, "announcer-static"));
    fs::rename(&built, &own).with_context(|| format!("cannot move {} to {}", built.display(), own.display()))?;
    Ok(own)
}

/// The tests of `announcer-core`, as another kind of machine would run them.
///
/// # Errors
/// There is no Rust compiler.
pub(crate) fn foreign_core_tests(workspace: &Workspace, platform: Platform) -> Result<Command> {
    let mut command = workspace.cargo();
    // Optimised like the program, with which they share all dependencies: emulation is slow.
    command.args(["test", "--locked", "--release", "--package", "announcer-core", "--lib"]);
    for_another(&mut command, workspace, platform)?;
    command.env(setting(platform, "RUNNER"), platform.emulator()).env("QEMU_LD_PREFIX", platform.libraries());
    Ok(command)
}

/// Has cargo build for another kind of machine.
fn for_another(command: &mut Command, workspace: &Workspace, platform: Platform) -> Result<()> {
    command.args(["--target", &platform.target()]).env(setting(platform, "LINKER"), platform.linker());
    if !setup::has_library(workspace, platform)? {
        let compiler = toolchain::compiler().map_err(|missing| anyhow!("{missing}"))?;
        command.arg("-Zbuild-std=std,panic_unwind").env("RUSTC", compiler.1).env("RUSTC_BOOTSTRAP", "1");
    }
    Ok(())
}

/// The environment variable that has cargo's setting `name` for a target.
fn setting(platform: Platform, name: &str) -> String {
    format!("CARGO_TARGET_{}_{name}", platform.target().to_uppercase().replace('-', "_"))
}

/// Runs cargo's tests and counts them.
///
/// # Errors
/// Cargo cannot be started.
pub(crate) fn unit(command: &mut Command) -> Result<Tally> {
    let mut tally = Tally::default();
    let status = progress::stream(command, |line| {
        if let Some(more) = Tally::from_cargo_line(line) {
            tally += more;
        }
        true
    })?;
    if !status.success() && tally.failed == 0 {
        // It did not compile, or a test took its whole process with it.
        tally += Tally::ONE_FAILED;
    }
    Ok(tally)
}

fn cargo_build(workspace: &Workspace, profile: Profile, packages: &[&str]) -> Result<()> {
    let mut command = workspace.cargo();
    command.args(["build", "--locked"]);
    for package in packages {
        command.args(["--package", package]);
    }
    let label = match profile {
        Profile::Debug => format!("building {}", packages.join(", ")),
        Profile::Release => {
            command.arg("--release");
            format!("building {} (optimised)", packages.join(", "))
        }
    };
    progress::step(&label, &mut command)
}
