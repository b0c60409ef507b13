//! Installs bpf-linker, which links the eBPF bitcode. Its LLVM version must be at least that of the Rust compiler.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result, bail};

use super::apt::Apt;
use super::cargo_tool::{Installed, build_quickly};
use super::io::text;
use crate::progress;
use crate::toolchain;
use crate::workspace::Workspace;

const VERSION: &str = "0.13.0";
/// The versions of LLVM that this bpf-linker can be built with.
const LLVM: std::ops::RangeInclusive<u32> = 21..=23;

/// Returns the LLVM package to install, or `None` if a compatible version is installed.
///
/// # Errors
/// Fails if the compiler's LLVM version is unknown or too new for bpf-linker.
pub(crate) fn missing_package(apt: &Apt) -> Result<Option<String>> {
    let compiler = active_compiler();
    let needed = compilers_llvm(&compiler)?;
    if installed_llvm(needed).is_some() {
        return Ok(None);
    }
    // If the package lists are empty, fall back to the compiler's LLVM version.
    let version =
        compatible_versions(needed)?.find(|version| apt.knows(&package(*version))).unwrap_or(needed.max(*LLVM.start()));
    Ok(Some(package(version)))
}

/// Builds bpf-linker unless a compatible one is installed. Returns whether anything changed.
///
/// # Errors
/// Fails if no compatible LLVM can be installed or the build fails.
pub(crate) fn ensure(workspace: &Workspace, apt: &mut Apt) -> Result<bool> {
    let compiler = chosen_compiler();
    let needed = compilers_llvm(&compiler)?;
    if let Some(has) = linkers_llvm(workspace)
        && has >= needed
        && starts(&workspace.tools().join("bin/bpf-linker"))
    {
        return Ok(false);
    }
    let Llvm { major: llvm, prefix } = match installed_llvm(needed) {
        Some(llvm) => llvm,
        None => {
            apt.update();
            let found = compatible_versions(needed)?.find(|version| apt.knows(&package(*version)));
            let Some(version) = found else {
                bail!(
                    "{} uses LLVM {needed}, but apt has no llvm-N-dev package for versions {needed} to {}; add a \
                     repository that provides one, or use a Rust toolchain with an older LLVM",
                    compiler.display(),
                    LLVM.end()
                );
            };
            apt.install(&[package(version)])?;
            installed_llvm(needed).context("cannot find llvm-config in PATH after installing LLVM")?
        }
    };
    if llvm != needed {
        eprintln!(
            "setup: using LLVM {llvm} for bpf-linker; this version is compatible with the Rust compiler's LLVM \
             {needed}"
        );
    }
    eprintln!(
        "setup: building bpf-linker {VERSION} with LLVM {llvm} into {} (about a minute)",
        workspace.tools().display()
    );
    let mut command = workspace.cargo();
    command
        .args(["install", "bpf-linker", "--version", VERSION, "--locked", "--force", "--no-default-features"])
        .args(["--features", &format!("llvm-{llvm}"), "--root"])
        .arg(workspace.tools())
        .env("LLVM_PREFIX", &prefix)
        .env(format!("LLVM_SYS_{llvm}1_PREFIX"), &prefix);
    build_quickly(&mut command);
    progress::step("building bpf-linker", &mut command)?;
    Ok(true)
}

fn package(version: u32) -> String {
    format!("llvm-{version}-dev")
}

/// Returns the supported LLVM versions that can read bitcode from LLVM `needed`, oldest first.
fn compatible_versions(needed: u32) -> Result<std::ops::RangeInclusive<u32>> {
    if needed > *LLVM.end() {
        bail!(
            "the Rust compiler uses LLVM {needed}, but bpf-linker {VERSION} supports only up to LLVM {}; use an \
             older Rust toolchain, for example: rustup override set 1.95.0",
            LLVM.end()
        );
    }
    Ok(needed.max(*LLVM.start())..=*LLVM.end())
}

/// An installation of LLVM that includes the development files.
#[derive(Debug)]
struct Llvm {
    major: u32,
    prefix: PathBuf,
}

impl Llvm {
    fn of(llvm_config: PathBuf) -> Option<Self> {
        let output = text(Command::new(llvm_config).args(["--version", "--prefix", "--includedir"])).ok()?;
        let [version, prefix, headers] = output.lines().collect::<Vec<_>>()[..] else { return None };
        let major = version.split('.').next()?.parse().ok()?;
        Path::new(headers).join("llvm-c/Core.h").exists().then(|| Self { major, prefix: prefix.into() })
    }
}

/// Finds a compatible LLVM in `LLVM_PREFIX`, or through `llvm-config-N` or `llvm-config` in PATH.
fn installed_llvm(needed: u32) -> Option<Llvm> {
    let versions = compatible_versions(needed).ok()?;
    let explicit = env::var_os("LLVM_PREFIX").map(|prefix| Path::new(&prefix).join("bin/llvm-config"));
    let versioned = versions.clone().map(|version| format!("llvm-config-{version}").into());
    let candidates = explicit.into_iter().chain(versioned).chain(["llvm-config".into()]);
    candidates.filter_map(Llvm::of).find(|llvm| versions.contains(&llvm.major))
}

/// Returns the compiler that `cargo build` uses.
fn active_compiler() -> PathBuf {
    env::var_os("RUSTC").map_or_else(|| "rustc".into(), PathBuf::from)
}

/// Returns the compiler for the eBPF programs. This is the active Rust compiler, unless it lacks the rust-src component
/// and another installed compiler has it.
fn chosen_compiler() -> PathBuf {
    toolchain::compiler().map_or_else(|_| active_compiler(), |(_, compiler)| compiler)
}

fn compilers_llvm(compiler: &Path) -> Result<u32> {
    let output = Command::new(compiler)
        .arg("-vV")
        .output()
        .with_context(|| format!("cannot run {}; install Rust first", compiler.display()))?;
    llvm_major(&String::from_utf8_lossy(&output.stdout))
        .with_context(|| format!("cannot find the LLVM version in the output of `{} -vV`", compiler.display()))
}

fn llvm_major(version: &str) -> Option<u32> {
    let line = version.lines().find_map(|line| line.strip_prefix("LLVM version: "))?;
    line.split('.').next()?.parse().ok()
}

/// Returns the LLVM version of the installed bpf-linker, from the features that `cargo install` recorded.
fn linkers_llvm(workspace: &Workspace) -> Option<u32> {
    let record = fs::read(workspace.tools().join(".crates2.json")).ok()?;
    let installed = Installed::find(&record, "bpf-linker", VERSION)?;
    installed.features.iter().find_map(|feature| feature.strip_prefix("llvm-")?.parse().ok())
}

/// Returns whether bpf-linker can be executed. It fails to start if its LLVM shared library has been removed.
fn starts(linker: &Path) -> bool {
    Command::new(linker).arg("--version").output().is_ok_and(|output| output.status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_llvm_version_from_rustc_output() {
        let text = "rustc 1.95.0 (59807616e 2026-04-14)\nbinary: rustc\nrelease: 1.95.0\nLLVM version: 22.1.2\n";
        assert_eq!(llvm_major(text), Some(22));
        assert_eq!(llvm_major("rustc 1.95.0\n"), None);
    }

    #[test]
    fn llvm_chosen_for_bpf_linker_is_never_older_than_rustc_llvm() {
        assert_eq!(compatible_versions(22).unwrap().collect::<Vec<_>>(), [22, 23]);
        assert_eq!(compatible_versions(19).unwrap().collect::<Vec<_>>(), [21, 22, 23]);
    }

    #[test]
    fn unsupported_llvm_error_suggests_older_toolchain() {
        let text = compatible_versions(24).unwrap_err().to_string();
        assert!(text.contains("LLVM 24") && text.contains("rustup override"), "{text}");
    }
}
