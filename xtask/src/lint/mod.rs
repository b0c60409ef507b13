//! `cargo xtask lint`: static checks of the code, the dependencies and the text.

mod actions;
pub(crate) mod links;
mod named_tests;
mod paths;

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, anyhow, bail};

use crate::setup::{self, Need};
use crate::tally::Tally;
use crate::workspace::Workspace;
use crate::{progress, toolchain};

/// Installs the tools and runs all checks.
///
/// # Errors
/// Fails if a tool cannot be installed or a check fails.
pub(crate) fn run(workspace: &Workspace) -> Result<()> {
    setup::run(workspace, &[Need::Build, Need::Lint])?;
    let tally = checks(workspace);
    if tally.failed > 0 {
        bail!("{tally}");
    }
    Ok(())
}

/// Runs every check, even if an earlier one fails.
fn checks(workspace: &Workspace) -> Tally {
    let checks: [fn(&Workspace) -> Result<()>; 9] = [
        links::check,
        actions::check,
        named_tests::check,
        paths::check,
        format,
        clippy,
        clippy_bpf,
        rustdoc,
        dependencies,
    ];
    let mut tally = Tally::default();
    for check in checks {
        tally += match check(workspace) {
            Ok(()) => Tally::ONE_PASSED,
            Err(error) => {
                eprintln!("{error:#}");
                Tally::ONE_FAILED
            }
        };
    }
    tally
}

fn format(workspace: &Workspace) -> Result<()> {
    progress::step("cargo fmt --check", workspace.cargo().args(["fmt", "--all", "--check"]))
}

fn clippy(workspace: &Workspace) -> Result<()> {
    let arguments = ["clippy", "--locked", "--workspace", "--all-targets", "--keep-going", "--", "-D", "warnings"];
    progress::step("cargo clippy", workspace.cargo().args(arguments))
}

/// Runs Clippy on the XDP and tc programs. They are compiled only for the BPF target, so the host run does not cover
/// them.
fn clippy_bpf(workspace: &Workspace) -> Result<()> {
    let toolchain = toolchain::find(workspace.root()).map_err(|missing| anyhow!("{missing}"))?;
    let mut command = toolchain.cargo(workspace.root(), "clippy");
    command.args(["--features", "log,bench", "--", "-D", "warnings"]);
    progress::step("cargo clippy for the BPF target", &mut command)
}

fn rustdoc(workspace: &Workspace) -> Result<()> {
    let mut command = workspace.cargo();
    command.args(["doc", "--locked", "--workspace", "--no-deps", "--keep-going"]).env("RUSTDOCFLAGS", "-D warnings");
    progress::step("cargo doc", &mut command)
}

fn dependencies(workspace: &Workspace) -> Result<()> {
    cargo_deny(workspace, &[], &["bans", "licenses", "sources"])
}

/// Checks the dependencies against the RustSec advisory database. This is not one of the [`checks`], because its result
/// changes without a commit.
///
/// # Errors
/// Fails if the database cannot be downloaded, or a dependency is vulnerable, unmaintained or yanked.
pub(crate) fn advisories(workspace: &Workspace) -> Result<()> {
    setup::run(workspace, &[Need::Lint])?;
    // deny.toml lists only the agent's platforms. The plugin is also released for macOS and Windows.
    let targets = [
        "x86_64-unknown-linux-musl",
        "aarch64-unknown-linux-musl",
        "aarch64-apple-darwin",
        "x86_64-apple-darwin",
        "x86_64-pc-windows-msvc",
    ];
    cargo_deny(workspace, &targets, &["advisories"])
}

/// Runs `checks` for `targets`, or for the targets in deny.toml if there are none.
fn cargo_deny(workspace: &Workspace, targets: &[&str], checks: &[&str]) -> Result<()> {
    let mut command = Command::new(workspace.tools().join("bin/cargo-deny"));
    command.current_dir(workspace.root());
    command.args(targets.iter().flat_map(|target| ["--target", target]));
    command.args(["--locked", "check", "--hide-inclusion-graph"]).args(checks);
    progress::step("cargo deny", &mut command)
}

/// Returns the path, relative to `root`, and the contents of each UTF-8 file in the checkout.
pub(crate) fn text_files(root: &Path) -> Result<Vec<(String, String)>> {
    let (mut files, mut directories) = (Vec::new(), vec![root.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).with_context(|| format!("cannot list {}", directory.display()))? {
            let entry = entry?;
            let (path, name) = (entry.path(), entry.file_name());
            let is_hidden = name.as_encoded_bytes().starts_with(b".") && name != ".github" && name != ".ci";
            if is_hidden || name == "target" {
                continue;
            }
            if entry.file_type()?.is_dir() {
                directories.push(path);
            } else if let Ok(text) = fs::read_to_string(&path) {
                files.push((path.strip_prefix(root)?.to_string_lossy().replace('\\', "/"), text));
            }
        }
    }
    files.sort();
    Ok(files)
}
