//! Reads the eBPF objects with optional features (benchmark programs, debug logging). `cargo xtask` builds them
//! beforehand, because the tests run as root and must not write to the checkout.

use std::{env, fs, path::PathBuf};

use anyhow::{Context, Result};

/// Returns the ELF object of `announcer-ebpf` with `feature`, from `ANNOUNCER_OBJECTS` or from the target directory of
/// this executable.
///
/// # Errors
/// Fails if the object has not been built.
pub fn with_feature(feature: &str) -> Result<Vec<u8>> {
    let directory = match env::var_os("ANNOUNCER_OBJECTS") {
        Some(directory) => PathBuf::from(directory),
        None => env::current_exe()?.with_file_name("../bpf"),
    };
    let path = directory.join(format!("built-{feature}/announcer-ebpf"));
    fs::read(&path).with_context(|| format!("cannot read {}; run this through `cargo xtask`", path.display()))
}
