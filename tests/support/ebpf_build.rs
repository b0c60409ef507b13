//! Builds BPF objects with optional features (benchmark programs, debug logging) on demand.

use std::path::Path;

use anyhow::{Context, Result, anyhow};

#[path = "../../xtask/src/toolchain.rs"]
#[allow(dead_code, reason = "shared with a build script that also watches for a toolchain to appear")]
mod toolchain;

/// Builds `announcer-ebpf` with `feature` and returns the ELF object.
///
/// # Errors
/// Fails if the BPF toolchain is missing or the build fails.
pub fn build(feature: &str) -> Result<Vec<u8>> {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("the package directory has no parent")?;
    let toolchain = toolchain::find(workspace).map_err(|missing| anyhow!("{missing}: run `cargo xtask setup`"))?;
    eprintln!("building the BPF object with feature {feature} using {}", toolchain.origin);
    let path = toolchain.build(workspace, &[feature]).map_err(|message| anyhow!(message))?;
    std::fs::read(&path).with_context(|| format!("reading {}", path.display()))
}
