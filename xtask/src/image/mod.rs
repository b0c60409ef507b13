//! `cargo xtask image`: builds the agent's container image as an OCI archive.

pub(crate) mod archive;
mod builder;
pub(crate) mod check;
pub(crate) mod verify;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use clap::ValueEnum;

use crate::build;
use crate::workspace::{Profile, Workspace};
use archive::{Metadata, Program};
pub(crate) use builder::Builder;

/// A container image platform.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Platform {
    #[value(name = "linux/amd64")]
    Amd64,
    #[value(name = "linux/arm64")]
    Arm64,
}

impl Platform {
    pub(crate) const ALL: [Self; 2] = [Self::Amd64, Self::Arm64];

    /// Returns the architecture name that OCI and Kubernetes use.
    pub(crate) fn architecture(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Returns the Rust target triple.
    pub(crate) fn target(self) -> String {
        format!("{}-unknown-linux-gnu", self.processor())
    }

    /// Returns the name of the cross compiler that is used as the linker.
    pub(crate) fn linker(self) -> String {
        format!("{}-linux-gnu-gcc", self.processor())
    }

    /// Returns the name of the QEMU user-mode emulator.
    pub(crate) fn emulator(self) -> String {
        format!("qemu-{}-static", self.processor())
    }

    /// Returns the directory of Debian's cross libraries.
    pub(crate) fn libraries(self) -> String {
        format!("/usr/{}-linux-gnu", self.processor())
    }

    /// Returns whether this is the host's architecture.
    pub(crate) fn is_native(self) -> bool {
        self.processor() == std::env::consts::ARCH
    }

    fn processor(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }
}

/// Builds the image for `platforms`, or for the host if the list is empty, and prints the archive's path.
///
/// # Errors
/// Fails if the build fails or the archive cannot be written.
pub(crate) fn run(
    workspace: &Workspace,
    builder: Option<Builder>,
    platforms: &[Platform],
    source: Option<&str>,
) -> Result<()> {
    let platforms = if platforms.is_empty() { native_platforms() } else { platforms.to_vec() };
    let builder = Builder::select(builder, &platforms)?;
    println!("{}", build_archive(workspace, builder, &platforms, source)?.display());
    Ok(())
}

/// Builds the agent's image for `platforms` and returns the archive's path. `source` is the URL of the repository.
///
/// # Errors
/// Fails if the build fails or the archive cannot be written.
pub(crate) fn build_archive(
    workspace: &Workspace,
    builder: Builder,
    platforms: &[Platform],
    source: Option<&str>,
) -> Result<PathBuf> {
    let build = |platform: &Platform| program("announcer", &[], *platform, &builder.compile(workspace, *platform)?);
    let programs = platforms.iter().map(build).collect::<Result<Vec<_>>>()?;
    write(workspace, Profile::Release, "announcer", source, &programs)
}

/// Builds the image's static binary for `platform` and prints its path. The Dockerfile uses this.
///
/// # Errors
/// Fails if a build tool cannot be installed or the build fails.
pub(crate) fn print_binary(workspace: &Workspace, platform: Platform) -> Result<()> {
    println!("{}", Builder::Native.compile(workspace, platform)?.display());
    Ok(())
}

/// Builds the container images for the `kubelets` test suite: one with the agent, and a helper image that all other
/// containers run.
///
/// # Errors
/// Fails if the build fails or an archive cannot be written.
pub(crate) fn for_tests(workspace: &Workspace) -> Result<()> {
    let images: [(_, &[&str], _); 2] =
        [("announcer", &[], "announcer-static"), ("announcer-guest", &["pause"], "announcer-guest")];
    for (name, arguments, built) in images {
        let path = build::guest(workspace, built)?;
        let programs = native_platforms().into_iter().map(|platform| program(name, arguments, platform, &path));
        write(workspace, Profile::Debug, name, None, &programs.collect::<Result<Vec<_>>>()?)?;
    }
    Ok(())
}

/// Builds a single-platform image and returns its digest.
fn digest(workspace: &Workspace, platform: Platform) -> Result<String> {
    let program = program("announcer", &[], platform, &build::image_program(workspace, platform)?)?;
    Ok(archive::write(&metadata(workspace, "announcer", None), &[program])?.1)
}

fn native_platforms() -> Vec<Platform> {
    Platform::ALL.into_iter().filter(|platform| platform.is_native()).collect()
}

fn program(name: &'static str, arguments: &'static [&'static str], platform: Platform, path: &Path) -> Result<Program> {
    let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(Program { name, arguments, architecture: platform.architecture(), bytes })
}

/// Writes the archive, prints its digest to standard error and returns its path.
fn write(
    workspace: &Workspace,
    profile: Profile,
    name: &str,
    source: Option<&str>,
    programs: &[Program],
) -> Result<PathBuf> {
    let metadata = metadata(workspace, name, source);
    let (archive, digest) = archive::write(&metadata, programs)?;
    let path = workspace.image(profile, name);
    fs::write(&path, archive).with_context(|| format!("cannot write {}", path.display()))?;
    eprintln!("{}@{digest}", metadata.name);
    Ok(path)
}

fn metadata(workspace: &Workspace, name: &str, source: Option<&str>) -> Metadata {
    // All packages in the workspace share one version.
    let version = env!("CARGO_PKG_VERSION");
    let git = |arguments: &[&str]| {
        let output = Command::new("git").current_dir(workspace.root()).args(arguments).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    // Use the commit time rather than the current time, to keep the image reproducible.
    let created = git(&["log", "-1", "--format=%cI"]);
    let mut labels = vec![
        ("title", name.to_owned()),
        ("description", "Load balancer for bare-metal Kubernetes".to_owned()),
        ("version", version.to_owned()),
        ("licenses", "Apache-2.0 OR MIT".to_owned()),
    ];
    // With this label, Renovate finds the release notes, and GitHub links the package to the repository.
    labels.extend(source.map(|url| ("source", url.to_owned())));
    labels.extend(created.clone().map(|created| ("created", created)));
    labels.extend(git(&["describe", "--always", "--dirty", "--abbrev=40", "--exclude=*"]).map(|id| ("revision", id)));
    Metadata { name: format!("docker.io/library/{name}:{version}"), tag: version.to_owned(), created, labels }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_has_source_label_only_if_source_is_given() {
        let label = |source| {
            let labels = metadata(&Workspace::find(), "announcer", source).labels;
            labels.into_iter().find_map(|(key, value)| (key == "source").then_some(value))
        };
        assert_eq!(label(Some("https://example.org/lb")).as_deref(), Some("https://example.org/lb"));
        assert_eq!(label(None), None);
    }
}
