//! Installs tools with `cargo install` into the workspace's target directory.

use std::fs;
use std::process::Command;

use anyhow::Result;
use serde_json::Value;

use crate::progress;
use crate::workspace::Workspace;

/// cargo-deny, which checks the dependencies' licences and sources, and finds duplicates.
pub(crate) const CARGO_DENY: CargoTool = CargoTool { name: "cargo-deny", version: "0.20.2", about: "3 minutes" };
/// cargo-fuzz, which builds and runs the fuzz targets.
pub(crate) const CARGO_FUZZ: CargoTool = CargoTool { name: "cargo-fuzz", version: "0.13.2", about: "a minute" };
/// mdBook, which builds the documentation site.
pub(crate) const MDBOOK: CargoTool = CargoTool { name: "mdbook", version: "0.5.2", about: "3 minutes" };
/// The mdBook plugin that renders Mermaid diagrams in the documentation site.
pub(crate) const MDBOOK_MERMAID: CargoTool = CargoTool { name: "mdbook-mermaid", version: "0.17.0", about: "a minute" };

/// A tool that is installed with `cargo install` at an exact version.
#[derive(Debug)]
pub(crate) struct CargoTool {
    name: &'static str,
    version: &'static str,
    /// Approximate build time, for the progress message.
    about: &'static str,
}

impl CargoTool {
    /// Installs the tool unless it is already installed. Returns whether anything changed.
    ///
    /// # Errors
    /// Fails if `cargo install` fails.
    pub(crate) fn ensure(&self, workspace: &Workspace) -> Result<bool> {
        let Self { name, version, about } = self;
        let record = fs::read(workspace.tools().join(".crates2.json")).unwrap_or_default();
        if is_recorded(&record, name, version) && workspace.tools().join("bin").join(name).is_file() {
            return Ok(false);
        }
        eprintln!("setup: building {name} {version} into {} (about {about})", workspace.tools().display());
        let mut command = workspace.cargo();
        command.args(["install", name, "--version", version, "--locked", "--force", "--root"]).arg(workspace.tools());
        build_quickly(&mut command);
        progress::step(&format!("building {name}"), &mut command)?;
        Ok(true)
    }
}

/// Lowers the optimization level of a `cargo install` command. The installed tools run only for seconds, so build time
/// matters more than their speed.
pub(crate) fn build_quickly(command: &mut Command) {
    for (setting, value) in [("OPT_LEVEL", "1"), ("LTO", "off"), ("CODEGEN_UNITS", "16"), ("DEBUG", "0")] {
        command.env(format!("CARGO_PROFILE_RELEASE_{setting}"), value);
    }
}

/// Returns whether `record`, the content of `.crates2.json`, lists this exact package version as installed.
fn is_recorded(record: &[u8], name: &str, version: &str) -> bool {
    let Ok(record) = serde_json::from_slice::<Value>(record) else { return false };
    let prefix = format!("{name} {version} ");
    record["installs"].as_object().is_some_and(|installs| installs.keys().any(|key| key.starts_with(&prefix)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD: &[u8] = br#"{"installs":{"mdbook 0.5.2 (registry+x)":{"bins":["mdbook"]}}}"#;

    #[test]
    fn cargo_tool_counts_as_installed_only_with_exact_version() {
        assert!(is_recorded(RECORD, "mdbook", "0.5.2"));
        assert!(!is_recorded(RECORD, "mdbook", "0.5"));
        assert!(!is_recorded(b"{", "mdbook", "0.5.2"));
    }
}
