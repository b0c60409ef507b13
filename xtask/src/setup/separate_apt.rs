//! Downloads packages from other Debian suites, with a separate apt configuration that leaves the host's unchanged.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use super::io::{files, text, write};
use crate::progress;

const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// One of Debian's package archives.
#[derive(Debug, Clone, Copy)]
pub(super) enum Archive {
    Main,
    Security,
}

/// An apt configuration with its own sources, package lists and caches.
pub(super) struct SeparateApt {
    dir: PathBuf,
    options: Vec<String>,
}

impl SeparateApt {
    /// Creates the configuration in `dir`, and downloads the package list of `suite`.
    pub(super) fn create(dir: &Path, archive: Archive, suite: &str) -> Result<Self> {
        for part in ["lists/partial", "cache/archives/partial"] {
            fs::create_dir_all(dir.join(part)).with_context(|| format!("cannot create {}", dir.display()))?;
        }
        write(&dir.join("sources.list"), &format!("deb [signed-by={KEYRING}] {} {suite} main\n", archive.uri()?))?;
        let at = |path: &str| dir.join(path).display().to_string();
        let options = [
            ("Dir::Etc::sourcelist", at("sources.list")),
            ("Dir::Etc::sourceparts", "/dev/null".to_owned()),
            ("Dir::Etc::preferences", "/dev/null".to_owned()),
            ("Dir::Etc::preferencesparts", "/dev/null".to_owned()),
            ("Dir::State::lists", at("lists")),
            ("Dir::State::status", "/dev/null".to_owned()),
            ("Dir::Cache", at("cache")),
            ("APT::Architecture", "amd64".to_owned()),
            ("Acquire::Languages", "none".to_owned()),
            ("Acquire::IndexTargets::deb::DEP-11::DefaultEnabled", "false".to_owned()),
        ];
        let options = options.into_iter().flat_map(|(name, value)| ["-o".to_owned(), format!("{name}={value}")]);
        let apt = Self { dir: dir.to_owned(), options: options.collect() };
        progress::step("updating the package list", &mut apt.command("apt-get", &["update"]))?;
        Ok(apt)
    }

    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.dir).args(&self.options).args(arguments).env("LC_ALL", "C");
        command
    }

    /// Downloads `packages` without their dependencies, and unpacks them into `root`. Returns the version of the
    /// package whose name sorts last.
    pub(super) fn unpack(&self, packages: &[&str], root: &Path) -> Result<String> {
        let label = format!("downloading {}", packages.join(", "));
        progress::step(&label, self.command("apt-get", &["download"]).args(packages))?;
        let mut version = String::new();
        for package in files(&self.dir)?.iter().filter(|path| path.extension().is_some_and(|e| e == "deb")) {
            progress::step("unpacking the package", Command::new("dpkg-deb").arg("-x").arg(package).arg(root))?;
            version = text(Command::new("dpkg-deb").arg("-f").arg(package).arg("Version"))?.trim().to_owned();
        }
        Ok(version)
    }

    /// Returns the names of a package's dependencies.
    pub(super) fn depends(&self, package: &str) -> Result<Vec<String>> {
        let text = text(&mut self.command("apt-cache", &["depends", "--important", package]))?;
        Ok(text.lines().filter_map(|line| Some(line.trim().strip_prefix("Depends: ")?.to_owned())).collect())
    }
}

impl Archive {
    /// Returns the archive's URI: in `ANNOUNCER_DEBIAN_MIRROR`, in the host's sources, or next to the host's main
    /// archive.
    pub(super) fn uri(self) -> Result<String> {
        let (label, directory) = match self {
            Self::Main => ("Debian", "debian"),
            Self::Security => ("Debian-Security", "debian-security"),
        };
        if let Ok(mirror) = std::env::var("ANNOUNCER_DEBIAN_MIRROR") {
            return Ok(format!("{mirror}/{directory}"));
        }
        let next_to_main = || Some(format!("{}/{directory}", source_with_label("Debian")?.strip_suffix("/debian")?));
        source_with_label(label).or_else(next_to_main).context(
            "this system has no Debian archive; to use one, install debian-archive-keyring and set \
             ANNOUNCER_DEBIAN_MIRROR to a mirror's URL without the trailing /debian",
        )
    }
}

/// Returns the URI of the host's first source whose Release file has this label. On Debian's cloud images, the URI is
/// that of a mirror list.
fn source_with_label(label: &str) -> Option<String> {
    let mut command = Command::new("apt-get");
    command.args(["indextargets", "--format", "$(REPO_URI)", "Created-By: Packages", &format!("Label: {label}")]);
    Some(text(&mut command).ok()?.lines().next()?.trim_end_matches('/').to_owned())
}
