//! `cargo xtask generate`: runs the tests that compare generated files with the code, in a mode that writes the files.

use anyhow::Result;

use crate::progress;
use crate::workspace::Workspace;

/// Writes deploy/crds, the chart's CRDs and values schema, the generated pages in docs/reference, and compatible
/// changes to tests/stability.
///
/// # Errors
/// Fails if the agent does not compile, a stable interface has changed incompatibly, or a file cannot be written.
pub(crate) fn write(workspace: &Workspace) -> Result<()> {
    for (label, selection) in [
        ("writing deploy/crds", &["--test", "crds"][..]),
        ("writing the chart's settings", &["--test", "chart", "chart_settings"]),
        ("writing docs/reference", &["--lib", "--bin", "kubectl-announcer", "reference::"]),
    ] {
        let mut command = workspace.cargo();
        // `--lib` would build the fuzz harness as a test, which it does not support.
        command.args(["test", "--locked", "--workspace", "--exclude", "announcer-fuzz-harness"]);
        command.args(selection).env("ANNOUNCER_GENERATE", "1");
        progress::step(label, &mut command)?;
    }
    Ok(())
}
