//! Transfers files to the user who started `cargo xtask`, which runs the labs with sudo.

use std::{env, fs, os::unix::fs::lchown, path::Path};

use anyhow::Context;

/// Makes the user who ran sudo the owner of `path`, and of its contents if it is a directory. Does nothing without
/// sudo.
pub fn transfer(path: &Path) -> anyhow::Result<()> {
    let id = |name| env::var(name).ok()?.parse().ok();
    let Some(user) = id("SUDO_UID") else { return Ok(()) };
    let change_owner = || {
        // The directory comes last, so that its entries cannot be replaced in the meantime.
        if fs::symlink_metadata(path)?.is_dir() {
            for entry in fs::read_dir(path)? {
                transfer(&entry?.path())?;
            }
        }
        anyhow::Ok(lchown(path, Some(user), id("SUDO_GID"))?)
    };
    change_owner().with_context(|| format!("cannot change the owner of {}", path.display()))
}
