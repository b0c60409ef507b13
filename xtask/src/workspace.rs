//! Paths in the repository and its target directory.

use std::env;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

/// The repository and its target directory.
#[derive(Debug)]
pub(crate) struct Workspace {
    root: PathBuf,
    target: PathBuf,
}

/// A cargo build profile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Profile {
    Debug,
    Release,
}

impl Profile {
    pub(crate) fn from_flag(release: bool) -> Self {
        if release { Self::Release } else { Self::Debug }
    }

    /// Returns the cargo arguments that select the profile.
    pub(crate) fn arguments(self) -> &'static [&'static str] {
        match self {
            Self::Debug => &[],
            Self::Release => &["--release", "--config", ".cargo/release.toml"],
        }
    }

    fn dir(self) -> &'static str {
        match self {
            Self::Debug => "debug",
            Self::Release => "release",
        }
    }
}

impl Workspace {
    pub(crate) fn find() -> Self {
        // Cargo sets the variable at run time. The compile-time value is the fallback if the binary is run directly.
        let manifest =
            env::var_os("CARGO_MANIFEST_DIR").map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from);
        let root = manifest.parent().map_or_else(|| manifest.clone(), Path::to_path_buf);
        let target = env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), |dir| root.join(dir));
        Self { root, target }
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the directory of the tools that setup installs for this checkout.
    pub(crate) fn tools(&self) -> PathBuf {
        self.target.join("tools")
    }

    /// Returns the target directory of the eBPF build.
    pub(crate) fn bpf(&self) -> PathBuf {
        self.target.join("bpf")
    }

    /// Returns the directory of the lab's Kubernetes binaries.
    pub(crate) fn kube(&self) -> PathBuf {
        self.target.join("kube")
    }

    /// Returns the directory of the kernels for the VM tests.
    pub(crate) fn kernels(&self) -> PathBuf {
        self.target.join("kernels")
    }

    /// Returns the target directory of the fuzz workspace, which also holds the corpus that the fuzzer builds.
    pub(crate) fn fuzz(&self) -> PathBuf {
        self.target.join("fuzz")
    }

    /// Returns the path of a workspace binary.
    pub(crate) fn binary(&self, profile: Profile, name: &str) -> PathBuf {
        self.target.join(profile.dir()).join(name)
    }

    /// Returns the path of a container image archive.
    pub(crate) fn image(&self, profile: Profile, name: &str) -> PathBuf {
        self.binary(profile, &format!("{name}-image.tar"))
    }

    /// Returns the path of a cross-compiled workspace binary.
    pub(crate) fn foreign_binary(&self, target: &str, profile: Profile, name: &str) -> PathBuf {
        self.target.join(target).join(profile.dir()).join(name)
    }

    /// Returns a cargo command that runs in the workspace root. The environment variables that cargo sets for the xtask
    /// package are removed, because they would cause unnecessary rebuilds.
    pub(crate) fn cargo(&self) -> Command {
        let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        command.current_dir(&self.root);
        // Cargo sets these variables for xtask. When they change, ring's build script reruns and most crates are
        // rebuilt, so manual builds and xtask builds would invalidate each other.
        for (name, _) in env::vars_os() {
            if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
                command.env_remove(name);
            }
        }
        command
    }

    /// Acquires the lock that prevents concurrent xtask runs from installing tools at the same time. Dropping the
    /// returned file releases the lock.
    ///
    /// # Errors
    /// Fails if the target directory is not writable.
    pub(crate) fn lock(&self) -> Result<File> {
        std::fs::create_dir_all(&self.target).with_context(|| format!("cannot create {}", self.target.display()))?;
        let path = self.target.join("xtask.lock");
        let file = File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
        if file.try_lock().is_err() {
            eprintln!("waiting for another cargo xtask process to finish setup");
            file.lock().with_context(|| format!("cannot lock {}", path.display()))?;
        }
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_cargo_does_not_inherit_package_variables() {
        assert!(env::var_os("CARGO_PKG_NAME").is_some(), "this test must be run through cargo");
        let command = Workspace::find().cargo();
        let removed: Vec<_> = command.get_envs().filter(|(_, value)| value.is_none()).map(|(name, _)| name).collect();
        for name in ["CARGO_PKG_NAME", "CARGO_PKG_VERSION_MAJOR", "CARGO_MANIFEST_DIR"] {
            assert!(removed.contains(&name.as_ref()), "{name} is missing from {removed:?}");
        }
    }
}
