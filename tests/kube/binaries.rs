use std::path::{Path, PathBuf};

use anyhow::bail;

/// Where kube-apiserver, etcd and kubectl are.
#[derive(Debug, Clone)]
pub struct Binaries {
    pub kube_apiserver: PathBuf,
    pub etcd: PathBuf,
    pub kubectl: PathBuf,
}

impl Binaries {
    /// One that only some cases need, if set-up has made it or the caller has it.
    #[must_use]
    pub fn other(name: &str) -> Option<PathBuf> {
        Self::directories().into_iter().map(|directory| directory.join(name)).find(|path| path.is_file())
    }

    /// Where the programs may be: `KUBEBUILDER_ASSETS` first, then where set-up puts them.
    pub(crate) fn directories() -> Vec<PathBuf> {
        let built = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target").join("kube/bin");
        std::env::var_os("KUBEBUILDER_ASSETS").map(PathBuf::from).into_iter().chain([built]).collect()
    }

    /// In `KUBEBUILDER_ASSETS`, else where `cargo xtask kube-apiserver` builds them.
    pub fn find() -> anyhow::Result<Self> {
        let directory = Self::directories().swap_remove(0);
        let found = Self {
            kube_apiserver: directory.join("kube-apiserver"),
            etcd: directory.join("etcd"),
            kubectl: directory.join("kubectl"),
        };
        for binary in [&found.kube_apiserver, &found.etcd, &found.kubectl] {
            if !binary.is_file() {
                bail!("there is no {}: run `cargo xtask kube-apiserver` or set KUBEBUILDER_ASSETS", binary.display());
            }
        }
        Ok(found)
    }
}
