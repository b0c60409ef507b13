//! Packages the kubectl plugin for each operating system, with a krew manifest.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::{VERSION, files_below};
use crate::image::{
    Platform,
    archive::{Tar, compressed, sha256},
};
use crate::workspace::Workspace;

const NAME: &str = "kubectl-announcer";

/// A build of the plugin. The operating system and the architecture have Go's names, which krew uses.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Binary {
    os: String,
    architecture: String,
    path: PathBuf,
}

impl Binary {
    /// Describes a binary that was built for this machine.
    pub(super) fn native(path: PathBuf) -> Result<Self> {
        let platform = Platform::ALL.into_iter().find(|platform| platform.is_native());
        let architecture = platform.context("releases do not support this machine's architecture")?.architecture();
        Ok(Self { os: "linux".to_owned(), architecture: architecture.to_owned(), path })
    }

    /// Returns the binaries in `directory`, which has one subdirectory `OS-ARCHITECTURE` for each.
    pub(super) fn all_in(directory: &Path) -> Result<Vec<Self>> {
        let files = files_below(directory).with_context(|| format!("cannot read {}", directory.display()))?;
        ensure!(!files.is_empty(), "{} contains no plugin binaries", directory.display());
        files.into_iter().map(Self::at).collect()
    }

    fn at(path: PathBuf) -> Result<Self> {
        let platform = path.parent().and_then(Path::file_name).and_then(|name| name.to_str()?.split_once('-'));
        let (os, architecture) = platform
            .filter(|_| path.file_stem().is_some_and(|stem| stem == NAME))
            .with_context(|| format!("{} is not named OS-ARCHITECTURE/{NAME}", path.display()))?;
        Ok(Self { os: os.to_owned(), architecture: architecture.to_owned(), path: path.clone() })
    }

    fn program(&self) -> String {
        if self.os == "windows" { format!("{NAME}.exe") } else { NAME.to_owned() }
    }
}

/// Returns the name and content of an archive for each binary, followed by the manifest for
/// `kubectl krew install --manifest-url`. `url` is where the archives will be published.
pub(super) fn files(workspace: &Workspace, binaries: &[Binary], url: &str) -> Result<Vec<(String, Vec<u8>)>> {
    let (mut files, mut platforms) = (Vec::new(), Vec::<Value>::new());
    for binary @ Binary { os, architecture, path } in binaries {
        let mut tar = Tar::new();
        tar.add(&binary.program(), 0o755, &fs::read(path).with_context(|| format!("cannot read {}", path.display()))?)?;
        tar.add("LICENSE", 0o644, &fs::read(workspace.root().join("LICENSE-MIT"))?)?;
        let (name, archive) = (format!("{NAME}-{os}-{architecture}.tar.gz"), compressed(&tar.finish()?)?);
        platforms.push(json!({
            "selector": {"matchLabels": {"os": os, "arch": architecture}},
            "uri": format!("{url}/{name}"),
            "sha256": sha256(&archive),
            "bin": binary.program(),
        }));
        files.push((name, archive));
    }
    let manifest = json!({
        "apiVersion": "krew.googlecontainertools.github.com/v1alpha2",
        "kind": "Plugin",
        "metadata": {"name": "announcer"},
        "spec": {
            "version": format!("v{VERSION}"),
            "shortDescription": "Inspect and troubleshoot the announcer load balancer",
            "description": "Shows the health of LoadBalancer Services, explains why one is unreachable, and captures packets.",
            "platforms": platforms,
        },
    });
    // JSON is valid YAML.
    files.push((format!("{NAME}.krew.yaml"), format!("{manifest:#}\n").into_bytes()));
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn krew_manifest_lists_archive_and_checksum_of_each_platform() {
        let workspace = Workspace::find();
        let binary = |path: &str| Binary { path: workspace.root().join("LICENSE"), ..Binary::at(path.into()).unwrap() };
        let binaries = ["in/darwin-arm64/kubectl-announcer", "in/windows-amd64/kubectl-announcer.exe"].map(binary);
        let files = files(&workspace, &binaries, "https://example.org/v1").unwrap();
        let krew: Value = serde_json::from_slice(&files[2].1).unwrap();
        assert_eq!(krew["spec"]["platforms"][0]["bin"], "kubectl-announcer");
        assert_eq!(
            krew["spec"]["platforms"][1],
            json!({
                "selector": {"matchLabels": {"os": "windows", "arch": "amd64"}},
                "uri": "https://example.org/v1/kubectl-announcer-windows-amd64.tar.gz",
                "sha256": sha256(&files[1].1),
                "bin": "kubectl-announcer.exe",
            })
        );
    }

    #[test]
    fn unexpected_file_among_plugin_binaries_is_rejected() {
        assert!(Binary::at("in/linux-amd64/notes.txt".into()).is_err());
        assert!(Binary::at("in/kubectl-announcer".into()).is_err());
    }
}
