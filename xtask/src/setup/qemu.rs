//! Unpacks the QEMU of Debian 12's backports, because the igb model requires QEMU 8.0 and Debian 12 has 7.2. If that
//! fails, the tests with igb use the host's QEMU.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use super::io::output;
use super::separate_apt::{Archive, SeparateApt};
use crate::workspace::Workspace;

const SUITE: &str = "bookworm-backports";
/// The emulator alone. It uses the shared libraries and the firmware of the host's QEMU.
const PACKAGE: &str = "qemu-system-x86";

/// Unpacks QEMU into `qemu` in the kernels' directory, unless it is there. Returns whether anything changed.
pub(super) fn ensure(workspace: &Workspace) -> bool {
    let dir = workspace.kernels().join("qemu");
    if dir.is_dir() {
        return false;
    }
    eprintln!("setup: downloading QEMU from Debian {SUITE} into {}", dir.display());
    let scratch = dir.with_extension("fetched");
    let fetched = fetch(&scratch, &dir);
    // Keep only the unpacked files.
    let _ = fs::remove_dir_all(scratch);
    fetched.inspect_err(|error| eprintln!("cannot use the QEMU of {SUITE}: {error:#}")).is_ok()
}

/// Unpacks the package in `scratch`, and moves its files to `dir` if the emulator runs on this host.
fn fetch(scratch: &Path, dir: &Path) -> Result<()> {
    let root = scratch.join("root");
    SeparateApt::create(scratch, Archive::Main, SUITE)?.unpack(&[PACKAGE], &root)?;
    output(Command::new(root.join("usr/bin/qemu-system-x86_64")).arg("--version"))?;
    fs::rename(root, dir).with_context(|| format!("cannot create {}", dir.display()))
}
