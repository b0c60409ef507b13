//! Installs rust-src, which is needed to compile `core` for the BPF target.

use std::process::Command;

use anyhow::{Result, bail};

use super::apt::{Apt, find_program};
use crate::progress;
use crate::toolchain;
use crate::workspace::Workspace;

/// The Debian packages of the Rust compiler and its sources, which are installed if rustup cannot download rust-src.
const DEBIAN_RUST: [&str; 2] = ["rustc-web", "rust-web-src"];

/// Ensures that a Rust compiler has the rust-src component. Returns whether anything changed.
///
/// Tries the active toolchain first, then an installed nightly toolchain, and finally Debian's Rust compiler.
///
/// # Errors
/// Fails if neither rustup nor apt can provide rust-src.
pub(crate) fn ensure(workspace: &Workspace, apt: &mut Apt) -> Result<bool> {
    if is_installed() {
        return Ok(false);
    }
    if find_program("rustup").is_some() {
        eprintln!("setup: installing rust-src for the active Rust toolchain");
        if add_component(workspace, None) && is_installed() {
            return Ok(true);
        }
        if nightly_is_installed() {
            eprintln!("setup: installing rust-src for the nightly Rust toolchain instead");
            if add_component(workspace, Some("nightly")) && is_installed() {
                return Ok(true);
            }
        }
    }
    eprintln!("setup: falling back to Debian's Rust compiler for the eBPF programs");
    apt.install(&DEBIAN_RUST.map(String::from))?;
    if let Err(missing) = toolchain::compiler() {
        let looked: Vec<String> = missing.watch().iter().map(|path| path.display().to_string()).collect();
        bail!("{missing}; looked for {}. Run: rustup component add rust-src", looked.join(", "));
    }
    Ok(true)
}

fn is_installed() -> bool {
    toolchain::compiler().is_ok()
}

fn nightly_is_installed() -> bool {
    let found = Command::new("rustup").args(["which", "--toolchain", "nightly", "rustc"]).output();
    found.is_ok_and(|output| output.status.success())
}

fn add_component(workspace: &Workspace, toolchain: Option<&str>) -> bool {
    let mut command = Command::new("rustup");
    command.current_dir(workspace.root()).args(["component", "add", "rust-src"]);
    if let Some(toolchain) = toolchain {
        command.args(["--toolchain", toolchain]);
    }
    let done = progress::step("rustup component add rust-src", &mut command);
    if let Err(error) = &done {
        eprintln!("{error:#}");
    }
    done.is_ok()
}
