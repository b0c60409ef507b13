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
        if Installed::find(&record, name, version).is_some() && workspace.tools().join("bin").join(name).is_file() {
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

/// An entry in the metadata that `cargo install` maintains.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Installed {
    pub(crate) features: Vec<String>,
}

impl Installed {
    /// Looks up an exact package version in `.crates2.json`.
    pub(crate) fn find(record: &[u8], name: &str, version: &str) -> Option<Self> {
        let record: Value = serde_json::from_slice(record).ok()?;
        let prefix = format!("{name} {version} ");
        let (_, entry) = record.get("installs")?.as_object()?.iter().find(|(key, _)| key.starts_with(&prefix))?;
        let features = entry.get("features")?.as_array()?;
        Some(Self { features: features.iter().filter_map(|f| f.as_str().map(String::from)).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD: &str =
        r#"{"installs":{"bpf-linker 0.13.0 (registry+x)":{"bins":["bpf-linker"],"features":["llvm-22"]}}}"#;

    #[test]
    fn finds_installed_tool_and_its_features() {
        let found = Installed::find(RECORD.as_bytes(), "bpf-linker", "0.13.0");
        assert_eq!(found, Some(Installed { features: vec!["llvm-22".into()] }));
    }

    #[test]
    fn cargo_tool_with_wrong_version_or_invalid_metadata_counts_as_not_installed() {
        assert_eq!(Installed::find(RECORD.as_bytes(), "bpf-linker", "0.13"), None);
        assert_eq!(Installed::find(b"{", "bpf-linker", "0.13.0"), None);
    }
}
