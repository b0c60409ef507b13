//! Installs cross-compilation tools: the linker, the Rust standard library and the emulator.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result};

use super::apt::{Apt, find_program};
use crate::image::Platform;
use crate::progress;
use crate::workspace::Workspace;

/// Installs the linker and the Rust standard library for `platform` if they are missing.
///
/// # Errors
/// Fails if a package cannot be installed.
pub(crate) fn ensure(workspace: &Workspace, platform: Platform) -> Result<()> {
    let _lock = workspace.lock()?;
    Apt::new().install(&missing_packages(platform))?;
    if !has_library(workspace, platform)? {
        let target = platform.target();
        let mut command = Command::new("rustup");
        command.current_dir(workspace.root()).args(["target", "add", &target]);
        if let Err(error) = progress::step(&format!("rustup target add {target}"), &mut command) {
            eprintln!("{error:#}\nbuilding the standard library for {target} from source instead");
        }
    }
    Ok(())
}

/// Returns the packages to install before this host can link for `platform`.
pub(super) fn missing_packages(platform: Platform) -> Vec<String> {
    if platform.is_native() || find_program(&platform.linker()).is_some() {
        return Vec::new();
    }
    let packages = match platform {
        Platform::Amd64 => ["gcc-x86-64-linux-gnu", "libc6-dev-amd64-cross"],
        Platform::Arm64 => ["gcc-aarch64-linux-gnu", "libc6-dev-arm64-cross"],
    };
    packages.map(String::from).into()
}

/// Installs the QEMU user-mode emulator for `platform` if it is missing.
///
/// # Errors
/// Fails if the package cannot be installed.
pub(crate) fn emulator(workspace: &Workspace, platform: Platform) -> Result<()> {
    let _lock = workspace.lock()?;
    if find_program(&platform.emulator()).is_none() {
        Apt::new().install(&["qemu-user-static".to_owned()])?;
    }
    Ok(())
}

/// Returns whether the active Rust toolchain has the standard library for `platform`.
///
/// # Errors
/// Fails if rustc cannot be started.
pub(crate) fn has_library(workspace: &Workspace, platform: Platform) -> Result<bool> {
    let mut command = Command::new("rustc");
    command.current_dir(workspace.root()).args(["--print", "target-libdir", "--target", &platform.target()]);
    let output = command.output().context("cannot start rustc")?;
    let directory = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    Ok(fs::read_dir(directory).is_ok_and(|mut files| files.next().is_some()))
}
