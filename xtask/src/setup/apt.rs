//! Finds and installs missing Debian packages.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result, bail};

use super::host;
use crate::{progress, root};

/// Directories of system administration tools, which may not be in PATH.
const ADMIN_DIRS: [&str; 3] = ["/usr/local/sbin", "/usr/sbin", "/sbin"];

const APT_GET: &str = "/usr/bin/apt-get";

/// A required executable and the packages that provide it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tool {
    pub(super) program: &'static str,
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

/// Returns the directories in PATH, followed by the sbin directories.
pub(crate) fn search_path() -> Vec<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    // Root commands use this path too, and must not run a program from the working directory.
    env::split_paths(&path).filter(|dir| dir.is_absolute()).chain(ADMIN_DIRS.map(PathBuf::from)).collect()
}

/// Searches PATH and the sbin directories for an executable.
pub(crate) fn find_program(name: &str) -> Option<PathBuf> {
    search_path().into_iter().map(|dir| dir.join(name)).find(|file| file.is_file())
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

    /// Returns whether this system has apt.
    pub(super) fn is_installed() -> bool {
        Path::new(APT_GET).exists()
    }

    /// Returns whether this process can try to install packages.
    pub(crate) fn is_usable() -> bool {
        Self::is_installed() && root::is_available()
    }

    /// Prints the package names and installs them. Returns false if the list is empty.
    ///
    /// # Errors
    /// Fails if apt is not available, the user cannot use sudo, or the installation fails.
    pub(crate) fn install(&mut self, packages: &[String]) -> Result<bool> {
        if packages.is_empty() {
            return Ok(false);
        }
        let list = packages.join(" ");
        if !Self::is_installed() {
            bail!(
                "install your distribution's equivalents of these Debian packages: {list}. {}",
                host::container_remedy()
            );
        }
        root::authenticate(&format!("install these packages with apt: {list}"))?;
        eprintln!("setup: installing Debian packages: {list}");
        self.update()?;
        let mut command = Command::new(APT_GET);
        command
            // Wait for the dpkg lock, which unattended upgrades may hold after boot.
            .args(["-o", "DPkg::Lock::Timeout=300", "install", "--yes", "--no-install-recommends"])
            .args(packages)
            .env("DEBIAN_FRONTEND", "noninteractive");
        progress::step("apt-get install", &mut root::command(command)?)
            .with_context(|| format!("cannot install {list}; fix the apt error below and try again"))?;
        Ok(true)
    }

    /// Downloads packages and their missing dependencies into `to`, without installing them.
    ///
    /// # Errors
    /// Fails if apt is not available or the download fails.
    pub(crate) fn download(&mut self, packages: &[&str], to: &Path) -> Result<()> {
        self.update()?;
        fs::create_dir_all(to.join("partial")).with_context(|| format!("cannot create {}", to.display()))?;
        let mut command = Command::new(APT_GET);
        command
            // No lock is needed, because the installed packages do not change.
            .args(["-o", "Debug::NoLocking=1", "-o", &format!("Dir::Cache::archives={}", to.display())])
            .args(["install", "--download-only", "--reinstall", "--yes", "--no-install-recommends"])
            .args(packages);
        progress::step(&format!("downloading {}", packages.join(", ")), &mut command)
    }

    /// Updates the package lists. If apt fails, that is only a warning, because an unrelated repository may be the
    /// cause.
    ///
    /// # Errors
    /// Fails if the user cannot use sudo.
    pub(super) fn update(&mut self) -> Result<()> {
        if self.updated {
            return Ok(());
        }
        root::authenticate("update apt's package lists")?;
        self.updated = true;
        let mut command = Command::new(APT_GET);
        command.arg("update");
        if let Err(error) = progress::step("apt-get update", &mut root::command(command)?) {
            eprintln!("{error:#}\ncontinuing with the existing package lists");
        }
        Ok(())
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
