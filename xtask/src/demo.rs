//! `cargo xtask demo`: with programs that are built here, or with those of a release, which saves most of the time.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::image::archive::sha256;
use crate::setup::{self, Need};
use crate::workspace::{Profile, Workspace};
use crate::{build, kube, lab, progress};

/// The manifests that the demo's API server gets, among a release's files.
const MANIFESTS: &str = "install.yaml";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Take the programs of the release at this address, and compile none; its notes name it as `release=`
    #[arg(long, value_name = "URL", conflicts_with = "clean")]
    release: Option<String>,
    /// Leave the lab up and print the commands to look around
    #[arg(long, conflicts_with = "clean")]
    keep: bool,
    /// Remove a lab that was kept
    #[arg(long)]
    clean: bool,
}

/// The names that the agent and the demo's own program have in a release, for this kind of machine.
pub(crate) fn released_programs() -> [String; 2] {
    ["announcer", "announcer-demo"].map(|name| format!("{name}-linux-{}", std::env::consts::ARCH))
}

/// Runs it.
///
/// # Errors
/// Not root, a build or download fails, or the demo does.
pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    setup::require_root("cargo xtask demo")?;
    let fetched = workspace.binary(Profile::Release, "fetched");
    // Removing needs nothing but a program that makes such labs.
    let has = |program: PathBuf| options.clean && program.is_file();
    let mut command = if let Some(url) = &options.release {
        setup::run(workspace, &[Need::Kube, Need::Lab])?;
        fetch(url.trim_end_matches('/'), &fetched)?;
        of_release(workspace, &fetched)?
    } else if has(fetched.join(&released_programs()[1])) {
        of_release(workspace, &fetched)?
    } else {
        if !has(workspace.binary(Profile::Debug, "announcer-tests")) {
            setup::run(workspace, &[Need::Build, Need::Kube, Need::Lab])?;
            build::for_tests(workspace, Profile::Debug)?;
        }
        lab::announcer_tests(workspace, Profile::Debug)?
    };
    let flags = [(options.keep, "--keep"), (options.clean, "--clean")];
    lab::run(command.arg("demo").args(flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag)))
}

fn of_release(workspace: &Workspace, files: &Path) -> Result<Command> {
    let [agent, demo] = released_programs().map(|name| files.join(name));
    let mut command = Command::new(demo);
    command.env("ANNOUNCER_BIN", agent).env("ANNOUNCER_MANIFESTS", files.join(MANIFESTS));
    command.env(kube::ASSETS, kube::assets(workspace)?);
    Ok(command)
}

/// Gets what the demo needs of a release, unless `directory` has the same already.
fn fetch(url: &str, directory: &Path) -> Result<()> {
    // They run as root, so nobody on the way may change them.
    let is_local = url.strip_prefix("http://127.0.0.1:").is_some_and(|rest| !rest.contains('@'));
    ensure!(is_local || url.starts_with("https://"), "{url} is no release: give the https:// address from its notes");
    fs::create_dir_all(directory).with_context(|| format!("cannot make {}", directory.display()))?;
    let download = |name: &str| {
        let (mut curl, path) = (Command::new("curl"), directory.join("download"));
        curl.args(["--fail", "--silent", "--show-error", "--location", "--connect-timeout", "10", "--max-time", "900"]);
        curl.args(if is_local { ["--noproxy", "*"] } else { ["--proto", "=https"] });
        progress::step(&format!("fetching {name}"), curl.arg("--output").arg(&path).arg(format!("{url}/{name}")))
            .with_context(|| format!("is {url} the address that a release's notes name as `release=`?"))?;
        anyhow::Ok(path)
    };
    let sums = fs::read_to_string(download("sha256sums.txt")?).context("the release's sha256sums.txt is no text")?;
    for name in released_programs().iter().map(String::as_str).chain([MANIFESTS]) {
        let sum = sums.lines().find_map(|line| line.strip_suffix(name)?.strip_suffix("  "));
        let sum = sum.with_context(|| format!("the release has no {name}: run the demo without --release"))?;
        let is_genuine = |path: &Path| fs::read(path).is_ok_and(|bytes| sha256(&bytes) == sum);
        let path = directory.join(name);
        if !is_genuine(&path) {
            let new = download(name)?;
            ensure!(is_genuine(&new), "{url}/{name} is not what the release's sha256sums.txt says: try again");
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
    fn programs_come_by_tls_or_from_this_machine() {
        for url in ["http://example.org/v1", "http://127.0.0.1:1@example.org", "v0.2.0"] {
            assert!(fetch(url, Path::new("/nowhere")).unwrap_err().to_string().contains("is no release"), "{url}");
        }
    }
}
