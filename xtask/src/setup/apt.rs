//! Finds and installs missing Debian packages.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result, bail};

use crate::progress;

/// Directories of system administration tools, which may not be in PATH.
const ADMIN_DIRS: [&str; 3] = ["/usr/local/sbin", "/usr/sbin", "/sbin"];

const APT_GET: &str = "/usr/bin/apt-get";

/// A required executable and the packages that provide it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tool {
    program: &'static str,
    pub(crate) packages: &'static str,
}

impl Tool {
    pub(crate) const fn new(program: &'static str, packages: &'static str) -> Self {
        Self { program, packages }
    }

    pub(crate) fn is_installed(&self) -> bool {
        find_program(self.program).is_some()
    }
}

/// Searches PATH and the sbin directories for an executable.
pub(crate) fn find_program(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).chain(ADMIN_DIRS.map(PathBuf::from)).map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// Returns whether the effective user is root, based on the owner of /proc/self.
pub(crate) fn is_root() -> bool {
    fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0)
}

/// The apt package manager. Updates the package lists at most once.
#[derive(Debug)]
pub(crate) struct Apt {
    updated: bool,
}

impl Apt {
    pub(crate) fn new() -> Self {
        Self { updated: false }
    }

    /// Returns whether this process can install packages.
    pub(crate) fn is_usable() -> bool {
        Path::new(APT_GET).exists() && is_root()
    }

    /// Returns whether the local package lists contain `package`.
    pub(crate) fn knows(&self, package: &str) -> bool {
        let shown = Command::new("apt-cache").args(["show", "--no-all-versions", package]).output();
        shown.is_ok_and(|output| output.status.success() && !output.stdout.is_empty())
    }

    /// Prints the package names and installs them. Returns false if the list is empty.
    ///
    /// # Errors
    /// Fails if apt is not available, the user is not root, or the installation fails.
    pub(crate) fn install(&mut self, packages: &[String]) -> Result<bool> {
        if packages.is_empty() {
            return Ok(false);
        }
        let list = packages.join(" ");
        if !Path::new(APT_GET).exists() {
            bail!(
                "missing dependencies; install your distribution's equivalents of these Debian packages and try \
                 again: {list}"
            );
        }
        if !is_root() {
            bail!(
                "missing packages: {list}. Install them and try again:\n  sudo sh -c 'apt-get update && apt-get \
                 install --yes --no-install-recommends {list}'"
            );
        }
        eprintln!("setup: installing Debian packages: {list}");
        self.update();
        let mut command = Command::new("apt-get");
        command
            // Wait for the dpkg lock, which unattended upgrades may hold after boot.
            .args(["-o", "DPkg::Lock::Timeout=300", "install", "--yes", "--no-install-recommends"])
            .args(packages)
            .env("DEBIAN_FRONTEND", "noninteractive");
        progress::step("apt-get install", &mut command)
            .with_context(|| format!("cannot install {list}; fix the apt error below and try again"))?;
        Ok(true)
    }

    /// Downloads packages and their missing dependencies into `to`, without installing them.
    ///
    /// # Errors
    /// Fails if apt is not available or the download fails.
    pub(crate) fn download(&mut self, packages: &[&str], to: &Path) -> Result<()> {
        self.update();
        fs::create_dir_all(to.join("partial")).with_context(|| format!("cannot create {}", to.display()))?;
        let mut command = Command::new("apt-get");
        command
            // No lock is needed, because the installed packages do not change.
            .args(["-o", "Debug::NoLocking=1", "-o", &format!("Dir::Cache::archives={}", to.display())])
            .args(["install", "--download-only", "--reinstall", "--yes", "--no-install-recommends"])
            .args(packages);
        progress::step(&format!("downloading {}", packages.join(", ")), &mut command)
    }

    /// Updates the package lists. A failure is only a warning, because it may come from an unrelated repository.
    pub(crate) fn update(&mut self) {
        if !self.updated && is_root() {
            self.updated = true;
            if let Err(error) = progress::step("apt-get update", Command::new("apt-get").arg("update")) {
                eprintln!("{error:#}\ncontinuing with the existing package lists");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tool_is_detected_only_if_in_path() {
        assert!(Tool::new("sh", "dash").is_installed());
        assert!(!Tool::new("no-such-program-here", "none").is_installed());
    }

    #[test]
    fn installing_empty_package_list_is_noop() {
        assert!(!Apt::new().install(&[]).unwrap());
    }
}
