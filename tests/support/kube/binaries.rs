use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

/// Paths of kube-apiserver, etcd and kubectl.
#[derive(Debug, Clone)]
pub struct Binaries {
    pub kube_apiserver: PathBuf,
    pub etcd: PathBuf,
    pub kubectl: PathBuf,
}

impl Binaries {
    /// Returns the path of an optional binary, if it is in one of the search directories.
    #[must_use]
    pub fn other(name: &str) -> Option<PathBuf> {
        Self::directories().into_iter().map(|directory| directory.join(name)).find(|path| path.is_file())
    }

    /// Returns the path of a required binary that `cargo xtask` provides.
    pub fn program(name: &str) -> anyhow::Result<PathBuf> {
        Self::other(name)
            .with_context(|| format!("{name} not found; run this through `cargo xtask`, which installs it"))
    }

    /// Returns the directories to search for binaries: `KUBEBUILDER_ASSETS`, then the output directory of `cargo
    /// xtask`.
    pub(crate) fn directories() -> Vec<PathBuf> {
        let built = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target").join("kube/bin");
        std::env::var_os("KUBEBUILDER_ASSETS").map(PathBuf::from).into_iter().chain([built]).collect()
    }

    /// Finds the binaries in `KUBEBUILDER_ASSETS` if set, otherwise in the output of `cargo xtask kube-apiserver`.
    pub fn find() -> anyhow::Result<Self> {
        let directory = Self::directories().swap_remove(0);
        let found = Self {
            kube_apiserver: directory.join("kube-apiserver"),
            etcd: directory.join("etcd"),
            kubectl: directory.join("kubectl"),
        };
        for binary in [&found.kube_apiserver, &found.etcd, &found.kubectl] {
            if !binary.is_file() {
                bail!("{} not found; run `cargo xtask kube-apiserver` or set KUBEBUILDER_ASSETS", binary.display());
            }
        }
        Ok(found)
    }
}
