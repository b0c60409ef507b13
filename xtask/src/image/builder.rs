//! Compiles the image's binary, with the host's tools or with the Dockerfile.
//!
//! A container engine only compiles. The image is always written by [`super::archive`], so labels, multi-platform
//! images and pushing do not depend on the engine or its image store.

use std::path::PathBuf;
use std::process::{self, Command};
use std::{fmt, fs};

use anyhow::{Context as _, Result};
use clap::ValueEnum;

use super::Platform;
use crate::setup::{self, Apt, Need};
use crate::workspace::{Profile, Workspace};
use crate::{build, progress};

/// The environment in which the compiler runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Builder {
    Native,
    Docker,
    Podman,
}

/// The reason why the host cannot compile the agent with its own tools.
#[derive(Debug, PartialEq, Eq)]
enum Obstacle {
    NotLinux,
    MissingPackages(Vec<String>),
}

impl Builder {
    /// Returns `requested`, or otherwise a builder that can compile for `platforms` on this host.
    ///
    /// # Errors
    /// Fails if the host lacks a build tool and cannot install it, and no container engine can be used instead.
    pub(crate) fn select(requested: Option<Self>, platforms: &[Platform]) -> Result<Self> {
        let engines: &[Self] = match requested {
            None => &[Self::Docker, Self::Podman],
            Some(Self::Native) => &[],
            Some(engine) => return Ok(engine),
        };
        let obstacle = if cfg!(target_os = "linux") {
            let missing = setup::missing_build_packages(platforms);
            (!missing.is_empty()).then_some(Obstacle::MissingPackages(missing))
        } else {
            Some(Obstacle::NotLinux)
        };
        Ok(choose(obstacle, || engines.iter().copied().find(|engine| engine.responds()), Apt::is_usable())?)
    }

    /// Compiles the static agent for `platform` and returns its path.
    ///
    /// # Errors
    /// Fails if a build tool cannot be installed or the build fails.
    pub(super) fn compile(self, workspace: &Workspace, platform: Platform) -> Result<PathBuf> {
        if let Some(engine) = self.engine() {
            return compile_in_container(engine, workspace, platform);
        }
        setup::run(workspace, &[Need::Build])?;
        setup::cross(workspace, platform)?;
        build::image_program(workspace, platform)
    }

    fn engine(self) -> Option<&'static str> {
        match self {
            Self::Native => None,
            Self::Docker => Some("docker"),
            Self::Podman => Some("podman"),
        }
    }

    /// Returns whether the engine is installed and can reach its daemon or VM.
    fn responds(self) -> bool {
        self.engine().is_some_and(|engine| Command::new(engine).arg("ps").output().is_ok_and(|it| it.status.success()))
    }
}

/// Prefers the host's tools, then a container engine, and installs packages on the host only as a last resort.
fn choose(
    obstacle: Option<Obstacle>,
    find_engine: impl FnOnce() -> Option<Builder>,
    can_install: bool,
) -> Result<Builder, Obstacle> {
    let Some(obstacle) = obstacle else { return Ok(Builder::Native) };
    find_engine().or(can_install.then_some(Builder::Native)).ok_or(obstacle)
}

/// Builds the Dockerfile, and copies the binary out of a container that never starts. Podman does not support
/// `build --output` on macOS.
fn compile_in_container(engine: &str, workspace: &Workspace, platform: Platform) -> Result<PathBuf> {
    let architecture = platform.architecture();
    let directory = workspace.binary(Profile::Release, "container");
    fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let image = format!("localhost/announcer-build:{architecture}");
    let container = format!("announcer-build-{}", process::id());
    let platform = format!("--platform=linux/{architecture}");
    let run = |label: &str, arguments: &[&str]| {
        progress::step(label, Command::new(engine).current_dir(workspace.root()).args(arguments))
    };

    let label = format!("building announcer for {architecture} with {engine}");
    run(&label, &["buildx", "build", &platform, "--load", "--tag", &image, "."])?;
    run("creating a container", &["create", &platform, "--pull=never", "--name", &container, &image])?;
    let (source, binary) = (format!("{container}:/usr/local/bin/announcer"), directory.join(architecture));
    let copied = run("copying the binary", &["cp", &source, &binary.to_string_lossy()]);
    let removed = run("removing the container", &["rm", &container]);
    copied.and(removed).map(|()| binary)
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLinux => {
                write!(f, "cannot build the image: a native build requires Linux; start Docker or Podman")
            }
            Self::MissingPackages(packages) => write!(
                f,
                "cannot build the image: build tools are missing; start Docker or Podman, or install these Debian \
                 packages or their equivalents: {}",
                packages.join(" ")
            ),
        }
    }
}

impl std::error::Error for Obstacle {}

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::Builder::{Docker, Native, Podman};
    use super::*;

    fn no_cross_linker() -> Obstacle {
        Obstacle::MissingPackages(vec!["gcc-aarch64-linux-gnu".to_owned()])
    }

    #[rstest]
    #[case::tools_installed(None, Some(Docker), false, Ok(Native))]
    #[case::macos(Some(Obstacle::NotLinux), Some(Podman), false, Ok(Podman))]
    #[case::macos_without_engine(Some(Obstacle::NotLinux), None, false, Err(Obstacle::NotLinux))]
    #[case::apt_with_engine(Some(no_cross_linker()), Some(Docker), true, Ok(Docker))]
    #[case::apt_without_engine(Some(no_cross_linker()), None, true, Ok(Native))]
    #[case::neither_apt_nor_engine(Some(no_cross_linker()), None, false, Err(no_cross_linker()))]
    fn container_engine_builds_only_where_native_tools_are_missing(
        #[case] obstacle: Option<Obstacle>,
        #[case] engine: Option<Builder>,
        #[case] can_install: bool,
        #[case] expected: Result<Builder, Obstacle>,
    ) {
        assert_eq!(choose(obstacle, || engine, can_install), expected);
    }
}
