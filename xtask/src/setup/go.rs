//! Finds or downloads Go 1.24 or later, for building the API server and etcd.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use super::apt::{Apt, find_program};
use crate::progress;
use crate::workspace::Workspace;

/// Minimum Go version for Kubernetes 1.34.
const MIN_VERSION: (u32, u32) = (1, 24);
/// The Go version to download if the installed one is too old. Go toolchains are published as modules, which Go 1.11
/// and later can download.
const DOWNLOAD_VERSION: &str = "1.24.11";

/// A Go toolchain of at least the minimum version.
#[derive(Debug)]
pub(crate) struct Go {
    program: PathBuf,
}

impl Go {
    /// Finds a suitable Go toolchain, or installs one.
    ///
    /// # Errors
    /// Fails if none is installed and none can be downloaded.
    pub(crate) fn ensure(workspace: &Workspace, apt: &mut Apt) -> Result<Self> {
        let usual = [find_program("go"), Some(PathBuf::from("/usr/local/go/bin/go"))];
        let fetched = Self::fetched_dir(workspace)?.join("bin/go");
        let new_enough = |program: &PathBuf| version(program).is_some_and(|version| version >= MIN_VERSION);
        if let Some(program) = usual.into_iter().flatten().chain([fetched]).find(new_enough) {
            return Ok(Self { program });
        }
        let old = match find_program("go") {
            Some(old) => old,
            None => {
                apt.install(&["golang-go".to_string()])?;
                find_program("go").context("go not found in PATH after installing golang-go")?
            }
        };
        if new_enough(&old) {
            return Ok(Self { program: old });
        }
        eprintln!("setup: downloading Go {DOWNLOAD_VERSION} into {}", Self::module_cache(workspace).display());
        Ok(Self { program: fetch(workspace, &old)? })
    }

    /// Returns a `go` command that uses this toolchain, regardless of `GOTOOLCHAIN` and `GOROOT`.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.env("GOTOOLCHAIN", "local").env_remove("GOROOT");
        command
    }

    fn module_cache(workspace: &Workspace) -> PathBuf {
        workspace.tools().join("go-modules")
    }

    fn fetched_dir(workspace: &Workspace) -> Result<PathBuf> {
        Ok(Self::module_cache(workspace).join(format!("golang.org/{}", toolchain_module()?)))
    }
}

fn toolchain_module() -> Result<String> {
    let machines = BTreeMap::from([("x86_64", "amd64"), ("aarch64", "arm64")]);
    let machine = std::env::consts::ARCH;
    let Some(name) = machines.get(machine) else {
        bail!("cannot download Go for architecture {machine}; install Go {}.{} or later", MIN_VERSION.0, MIN_VERSION.1);
    };
    Ok(format!("toolchain@v0.0.1-go{DOWNLOAD_VERSION}.linux-{name}"))
}

fn fetch(workspace: &Workspace, old: &Path) -> Result<PathBuf> {
    // Run outside any module. -modcacherw makes the files writable, so that `cargo clean` can remove them.
    let cache = Go::module_cache(workspace);
    fs::create_dir_all(&cache).with_context(|| format!("cannot create {}", cache.display()))?;
    let mut command = Command::new(old);
    command
        .current_dir(&cache)
        .args(["mod", "download", "-modcacherw"])
        .arg(format!("golang.org/{}", toolchain_module()?))
        .env("GOMODCACHE", &cache)
        .env("GOTOOLCHAIN", "local");
    progress::step(&format!("downloading Go {DOWNLOAD_VERSION}"), &mut command).with_context(|| {
        format!("Go {}.{} or later is not installed and cannot be downloaded", MIN_VERSION.0, MIN_VERSION.1)
    })?;
    let dir = Go::fetched_dir(workspace)?;
    // Module files are not executable, and only Go 1.21 and later fix the permissions automatically.
    make_executable(&dir.join("bin"))?;
    make_executable(&dir.join("pkg/tool"))?;
    let program = dir.join("bin/go");
    if version(&program).is_none() {
        bail!("cannot run the downloaded Go binary {}", program.display());
    }
    Ok(program)
}

fn make_executable(dir: &Path) -> Result<()> {
    for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let path = entry.with_context(|| format!("cannot read {}", dir.display()))?.path();
        if path.is_dir() {
            make_executable(&path)?;
        } else {
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755))
                .with_context(|| format!("cannot make {} executable", path.display()))?;
        }
    }
    Ok(())
}

/// Returns the major and minor version of a Go binary, or `None` if it does not run.
fn version(program: &Path) -> Option<(u32, u32)> {
    let output = Command::new(program).arg("version").env("GOTOOLCHAIN", "local").output().ok()?;
    output.status.success().then(|| parse_version(&String::from_utf8_lossy(&output.stdout)))?
}

fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut parts = text.split_whitespace().nth(2)?.strip_prefix("go")?.split('.');
    let major = parts.next()?.parse().ok()?;
    // A release candidate has no patch number: go1.25rc1.
    let minor: String = parts.next()?.chars().take_while(char::is_ascii_digit).collect();
    Some((major, minor.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rstest::rstest;

    #[rstest]
    #[case::debian_12("go version go1.19.8 linux/amd64", Some((1, 19)))]
    #[case::new("go version go1.26.8 linux/amd64", Some((1, 26)))]
    #[case::release_candidate("go version go1.25rc1 linux/amd64", Some((1, 25)))]
    #[case::no_patch_version("go version go1.24 linux/arm64", Some((1, 24)))]
    #[case::built_from_source("go version devel +abc", None)]
    fn parses_go_version(#[case] text: &str, #[case] expected: Option<(u32, u32)>) {
        assert_eq!(parse_version(text), expected);
    }
}
