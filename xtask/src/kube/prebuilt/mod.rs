//! Installs prebuilt programs, which would take minutes to build from source.
//!
//! A program comes from an upstream release. If that is unreachable, it comes from conda-forge, provided that
//! micromamba is installed. Both sources are pinned by version and digest.

mod conda;
mod release;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::setup::find_program;

/// The prebuilt programs of one Kubernetes version, and the tools that go with it.
pub(super) struct Sources {
    releases: &'static [release::Release<'static>],
    packages: &'static [conda::Package],
}

pub(super) const DEFAULT: Sources = Sources { releases: &release::RELEASES, packages: &conda::PACKAGES };
pub(super) const OLDEST: Sources = Sources { releases: &release::OLDEST, packages: &conda::OLDEST };
/// No conda-forge package is pinned for this version.
pub(super) const NEWEST: Sources = Sources { releases: &release::NEWEST, packages: &[] };

/// Installs those of `names` that are available prebuilt into `bin`, and returns their names. The caller builds
/// the others.
///
/// # Errors
/// Fails if a download with the correct digest cannot be unpacked, or `bin` is not writable.
pub(super) fn fetch<'a>(sources: &Sources, bin: &Path, names: &[&'a str]) -> Result<Vec<&'a str>> {
    // The digests are those of the builds for x86-64.
    if std::env::consts::ARCH != "x86_64" {
        return Ok(Vec::new());
    }
    let micromamba = find_program("micromamba");
    let mut installed = Vec::new();
    let channel = micromamba.map(|micromamba| conda::Channel::new(micromamba, bin.with_file_name("conda")));
    for name in names {
        let mut program = release::download(sources.releases, name)?;
        if program.is_none()
            && let Some(channel) = &channel
        {
            program = channel.download(sources.packages, name)?;
        }
        if let Some(program) = program {
            install(&program, &bin.join(name))?;
            eprintln!("setup: downloaded prebuilt {name}");
            installed.push(*name);
        }
    }
    Ok(installed)
}

/// Writes an executable file. It gets its name last, so that an interrupted run leaves no partial program.
fn install(program: &[u8], path: &Path) -> Result<()> {
    let partial = path.with_extension("partial");
    let write = || {
        fs::create_dir_all(path.parent().unwrap_or(path))?;
        fs::write(&partial, program)?;
        fs::set_permissions(&partial, fs::Permissions::from_mode(0o755))?;
        fs::rename(&partial, path)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}
