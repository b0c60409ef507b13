//! `cargo xtask demo`: runs the demo with locally built binaries, or with those of a release to skip the build.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::image::archive::sha256;
use crate::setup::{self, Need};
use crate::workspace::{Profile, Workspace};
use crate::{build, kube, lab, progress};

/// The agent and the demo binary.
const PROGRAMS: [&str; 2] = ["announcer", "announcer-demo"];
/// The release file with the manifests that the demo applies.
const MANIFESTS: &str = "install.yaml";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Download the binaries from this release instead of building them; use the `release=` URL from the release notes
    #[arg(long, value_name = "URL", conflicts_with = "clean")]
    release: Option<String>,
    /// Keep the lab running and print commands to explore it
    #[arg(long, conflicts_with = "clean")]
    keep: bool,
    /// Remove a lab that was left running with --keep
    #[arg(long)]
    clean: bool,
    /// Write a chart of the failover to this SVG file, relative to the repository
    #[arg(long, value_name = "FILE", conflicts_with = "clean")]
    record: Option<PathBuf>,
}

/// Returns the release file names of the agent and the demo binary for the host architecture.
pub(crate) fn released_programs() -> [String; 2] {
    PROGRAMS.map(|name| format!("{name}-linux-{}", std::env::consts::ARCH))
}

/// Builds or downloads the binaries and runs the demo.
///
/// # Errors
/// Fails if this machine cannot run a lab, or if the build, the download or the demo fails.
pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let chart = options.record.as_ref().map(|file| workspace.root().join(file));
    if let Some(directory) = chart.as_deref().and_then(Path::parent) {
        ensure!(directory.is_dir(), "--record: the directory {} does not exist", directory.display());
    }
    let fetched = workspace.binary(Profile::Release, "fetched");
    // --clean can use any existing demo binary, so it skips setup and the build.
    let has = |program: &Path| options.clean && program.is_file();
    let mut command = if let Some(url) = &options.release {
        setup::run(workspace, &[Need::Root, Need::Kube, Need::Lab])?;
        fetch(url.trim_end_matches('/'), &fetched)?;
        of_release(workspace, &fetched)?
    } else if has(&fetched.join(&released_programs()[1])) {
        of_release(workspace, &fetched)?
    } else {
        let [agent, demo] = PROGRAMS.map(|name| workspace.binary(Profile::Debug, name));
        if !has(&demo) {
            setup::run(workspace, &[Need::Root, Need::Build, Need::Kube, Need::Lab])?;
            build::for_demo(workspace)?;
        }
        demo_command(workspace, &agent, &demo)?
    };
    let flags = [(options.keep, "--keep"), (options.clean, "--clean")];
    command.arg("demo").args(flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag));
    if let Some(file) = chart {
        command.arg("--record").arg(file);
    }
    lab::run_as_root(command)
}

fn of_release(workspace: &Workspace, files: &Path) -> Result<Command> {
    let [agent, demo] = released_programs().map(|name| files.join(name));
    let mut command = demo_command(workspace, &agent, &demo)?;
    command.env("ANNOUNCER_MANIFESTS", files.join(MANIFESTS));
    Ok(command)
}

fn demo_command(workspace: &Workspace, agent: &Path, demo: &Path) -> Result<Command> {
    let mut command = Command::new(demo);
    command.env("ANNOUNCER_BIN", agent).env(kube::ASSETS, kube::assets(workspace)?);
    Ok(command)
}

/// Downloads the release files for the demo into `directory`, skipping files that are already present with the correct
/// checksum.
fn fetch(url: &str, directory: &Path) -> Result<()> {
    // The binaries run as root, so require TLS for anything but loopback.
    let is_local = url.strip_prefix("http://127.0.0.1:").is_some_and(|rest| !rest.contains('@'));
    ensure!(
        is_local || url.starts_with("https://"),
        "invalid release URL {url}: use the https:// URL from the release notes"
    );
    fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let download = |name: &str| {
        let (mut curl, path) = (Command::new("curl"), directory.join("download"));
        curl.args(["--fail", "--silent", "--show-error", "--location", "--connect-timeout", "10", "--max-time", "900"]);
        curl.args(if is_local { ["--noproxy", "*"] } else { ["--proto", "=https"] });
        progress::step(&format!("downloading {name}"), curl.arg("--output").arg(&path).arg(format!("{url}/{name}")))
            .with_context(|| {
                format!("cannot download from {url}; check that it is the `release=` URL from the release notes")
            })?;
        anyhow::Ok(path)
    };
    let sums = fs::read_to_string(download("sha256sums.txt")?).context("cannot read the release's sha256sums.txt")?;
    for name in released_programs().iter().map(String::as_str).chain([MANIFESTS]) {
        let sum = sums.lines().find_map(|line| line.strip_suffix(name)?.strip_suffix("  "));
        let sum =
            sum.with_context(|| format!("the release does not include {name}; run the demo without --release"))?;
        let is_genuine = |path: &Path| fs::read(path).is_ok_and(|bytes| sha256(&bytes) == sum);
        let path = directory.join(name);
        if !is_genuine(&path) {
            let new = download(name)?;
            ensure!(is_genuine(&new), "checksum of {url}/{name} does not match sha256sums.txt; try again");
            fs::set_permissions(&new, fs::Permissions::from_mode(0o755))?;
            fs::rename(new, &path).with_context(|| format!("cannot write {}", path.display()))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_url_must_be_https_or_loopback() {
        for url in ["http://example.org/v1", "http://127.0.0.1:1@example.org", "v0.3.0"] {
            assert!(fetch(url, Path::new("/nowhere")).unwrap_err().to_string().contains("https://"), "{url}");
        }
    }
}
