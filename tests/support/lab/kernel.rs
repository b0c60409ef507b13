//! What the running kernel supports. The oldest that the tests run on is Debian 12's, Linux 6.1.

use std::fs;

use announcer_core::state::AttachMode;
use anyhow::Context;
use aya::programs::{SchedClassifier, TcAttachType};

/// Whether the kernel has tcx (Linux 6.6).
#[must_use]
pub fn has_tcx() -> bool {
    SchedClassifier::query_tcx("lo", TcAttachType::Ingress).is_ok()
}

/// Returns the mode in which an agent attaches its tc programs by default.
#[must_use]
pub fn tc_mode() -> AttachMode {
    if has_tcx() { AttachMode::Tcx } else { AttachMode::Clsact }
}

/// Returns the name of [`tc_mode`] in the agent's output.
#[must_use]
pub fn tc_mode_name() -> &'static str {
    if has_tcx() { "tcx" } else { "clsact" }
}

/// Skips the current case if the kernel lacks tcx.
#[cfg(feature = "suites")]
pub fn require_tcx() -> anyhow::Result<()> {
    if has_tcx() { Ok(()) } else { crate::support::runner::skip("tcx requires Linux 6.6") }
}

/// Returns the kernel's major and minor version.
pub fn version() -> anyhow::Result<(u32, u32)> {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").context("reading the kernel's release")?;
    let mut numbers = release.split(|character: char| !character.is_ascii_digit()).map_while(|part| part.parse().ok());
    numbers.next().zip(numbers.next()).with_context(|| format!("no version in the kernel release {release:?}"))
}
