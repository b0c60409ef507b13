//! The oldest supported and the newest tested Kubernetes version, for `cargo xtask test --kubernetes`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use super::{Module, Toolset, control_plane, prebuilt};
use crate::setup::Apt;
use crate::workspace::Workspace;

const OLDEST: Module = control_plane("tests/support/kube/oldest");
const NEWEST: Module = control_plane("tests/support/kube/newest");

/// A Kubernetes version other than the lab's default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Version {
    /// The oldest minor version that announcer supports
    Oldest,
    /// The newest minor version that announcer is tested with
    Newest,
}

impl Version {
    pub(super) fn toolset(self) -> Toolset {
        match self {
            Self::Oldest => Toolset { kubernetes: "v1.31.14", subdirectory: "oldest", prebuilt: prebuilt::OLDEST },
            Self::Newest => Toolset { kubernetes: "v1.37.3", subdirectory: "newest", prebuilt: prebuilt::NEWEST },
        }
    }

    pub(super) fn module(self) -> &'static Module {
        match self {
            Self::Oldest => &OLDEST,
            Self::Newest => &NEWEST,
        }
    }

    /// Returns the directory of this version's binaries, as a value for `KUBEBUILDER_ASSETS`.
    pub(crate) fn assets(self, workspace: &Workspace) -> PathBuf {
        self.toolset().directory(workspace).join("bin")
    }

    /// Installs this version's kube-apiserver and kubectl if needed, and links the lab's etcd into their directory.
    /// Returns whether a binary changed.
    ///
    /// # Errors
    /// Fails if Go cannot be installed, a build fails, or `KUBEBUILDER_ASSETS` lacks a binary.
    pub(crate) fn ensure(self, workspace: &Workspace, apt: &mut Apt) -> Result<bool> {
        let changed = self.toolset().install(workspace, apt, std::slice::from_ref(self.module()))?;
        let etcd = super::assets(workspace)?.join("etcd");
        let link = self.assets(workspace).join("etcd");
        if link != etcd {
            // A link that was restored from the cache can point into another checkout.
            let _ = fs::remove_file(&link);
            symlink(etcd, &link).with_context(|| format!("cannot create {}", link.display()))?;
        }
        Ok(changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kube::DEFAULT;

    fn read(path: &str) -> String {
        fs::read_to_string(Workspace::find().root().join(path)).unwrap()
    }

    #[test]
    fn oldest_version_is_minimum_of_chart() {
        let minimum = format!("kubeVersion: \">=1.{}.0-0\"", Version::Oldest.toolset().minor());
        assert!(read("deploy/chart/Chart.yaml").contains(&minimum), "the chart lacks {minimum}");
    }

    #[test]
    fn compatibility_table_lists_every_tested_version() {
        let page = read("docs/compatibility.md");
        for toolset in [Version::Oldest.toolset(), DEFAULT, Version::Newest.toolset()] {
            let cell = format!("| 1.{} |", toolset.minor());
            assert!(page.contains(&cell), "the table lacks {cell}");
        }
    }
}
