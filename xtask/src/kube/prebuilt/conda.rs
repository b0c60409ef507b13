//! Downloads programs from conda-forge with micromamba, whose configuration decides where that channel is.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::progress;

/// One build of a conda-forge package.
pub(super) struct Package {
    name: &'static str,
    version: &'static str,
    build: &'static str,
    /// The SHA-256 digest of the package file, in hexadecimal.
    digest: &'static str,
    programs: &'static [&'static str],
}

/// conda-forge's etcd is too old for this version of Kubernetes, and is therefore not listed.
pub(super) const PACKAGES: [Package; 6] = [
    Package {
        name: "kubernetes-server",
        version: "1.34.3",
        build: "h6950dcc_0",
        digest: "631a0431adb3dde7c9599b4dc0f8b8b2c53d2c7bb3b1dc558f66adef0024c907",
        programs: &["kube-apiserver", "kube-controller-manager", "kube-scheduler"],
    },
    Package {
        name: "kubernetes-node",
        version: "1.34.3",
        build: "h6950dcc_0",
        digest: "d1f62e267993e810823d9feecd9937b0295115d285a703e345630a9df4131c16",
        programs: &["kubelet", "kube-proxy"],
    },
    Package {
        name: "kubernetes-client",
        version: "1.34.3",
        build: "h6950dcc_0",
        digest: "1d64241b9bc5bd6513094543b98e19ce80918b9df392cee6e001aebaafadcc8e",
        programs: &["kubectl"],
    },
    Package {
        name: "kubernetes-helm",
        version: "3.19.0",
        build: "h519d9b9_0",
        digest: "fe3c66055645592d83f85603ad03392cb1df5fa205786f6b3dd5e8548009a899",
        programs: &["helm"],
    },
    Package {
        name: "cosign",
        version: "3.0.4",
        build: "ha1ccbab_0",
        digest: "047e710de2ebe65c847d811f9f9d8cc39fec1ecca160ef2d38522bd5e825793b",
        programs: &["cosign"],
    },
    Package {
        name: "actionlint",
        version: "1.7.12",
        build: "h8bc977c_0",
        digest: "1fff5ee0d83045ef90104ca83f52b4c44feb4ab2036fc7903fe9733f50721209",
        programs: &["actionlint"],
    },
];

/// The packages of the oldest supported Kubernetes version.
pub(super) const OLDEST: [Package; 2] = [
    Package {
        name: "kubernetes-server",
        version: "1.31.4",
        build: "h6d84b8b_0",
        digest: "ff4ff75dcfa1b8642d89129c31eca5b10898364553d1e4a8815766a5e8a636f8",
        programs: &["kube-apiserver"],
    },
    Package {
        name: "kubernetes-client",
        version: "1.31.4",
        build: "h6d84b8b_0",
        digest: "88cc0f8eec6115f9139d5d30ebad3f3e1c67480bb327ace3e45e1853258b5a56",
        programs: &["kubectl"],
    },
];

/// Access to conda-forge. Packages are unpacked in a scratch directory, which is removed when this value is dropped.
pub(super) struct Channel {
    micromamba: PathBuf,
    scratch: PathBuf,
}

impl Channel {
    pub(super) fn new(micromamba: PathBuf, scratch: PathBuf) -> Self {
        // An interrupted run may have left a partly unpacked package.
        let _ = fs::remove_dir_all(&scratch);
        Self { micromamba, scratch }
    }

    /// Returns the contents of the program `name`, or `None` if it has no package, micromamba fails, or the package's
    /// digest does not match.
    ///
    /// # Errors
    /// Fails if the package does not contain the program.
    pub(super) fn download(&self, packages: &[Package], name: &str) -> Result<Option<Vec<u8>>> {
        let Some(package) = packages.iter().find(|package| package.programs.contains(&name)) else { return Ok(None) };
        let prefix = self.scratch.join(package.name);
        if let Err(error) = self.unpack(package, &prefix) {
            eprintln!("setup: cannot install {} with micromamba: {error:#}", package.name);
            return Ok(None);
        }
        if package.installed_digest(&prefix).as_deref() != Some(package.digest) {
            eprintln!("setup: ignoring the package {}: checksum mismatch", package.name);
            return Ok(None);
        }
        let program = prefix.join("bin").join(name);
        fs::read(&program).map(Some).with_context(|| format!("cannot read {}", program.display()))
    }

    /// Unpacks `package` into `prefix`, unless it is there already. All of these tools are written in Go and need no
    /// libraries from conda-forge, so the package's dependencies are left out.
    fn unpack(&self, package: &Package, prefix: &Path) -> Result<()> {
        if prefix.exists() {
            return Ok(());
        }
        let Package { name, version, build, digest, .. } = package;
        let mut command = Command::new(&self.micromamba);
        command.args(["create", "--yes", "--no-deps", "--override-channels", "--channel", "conda-forge"]);
        command.arg("--root-prefix").arg(self.scratch.join("root")).arg("--prefix").arg(prefix);
        progress::step(
            &format!("downloading {name}"),
            command.arg(format!("{name}={version}={build}[sha256={digest}]")),
        )
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.scratch);
    }
}

impl Package {
    /// Returns the digest against which micromamba has verified the package that it installed in `prefix`.
    fn installed_digest(&self, prefix: &Path) -> Option<String> {
        let Self { name, version, build, .. } = self;
        let record = fs::read(prefix.join(format!("conda-meta/{name}-{version}-{build}.json"))).ok()?;
        let record: Value = serde_json::from_slice(&record).ok()?;
        Some(record["sha256"].as_str()?.to_owned())
    }
}
