//! Writes the files in the run directory that only help the next agent to start: the index journal, the snapshot and
//! the peers' addresses.
//!
//! The next agent can do without any of them, but would be misled by an outdated one. A file that cannot be updated,
//! for example because the file system is full, is therefore deleted.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use tracing::warn;

/// The files list the cluster's nodes, Services and endpoints, so only their owner may read them.
const MODE: u32 = 0o600;

/// Replaces a file atomically, and returns it for appending. If that fails, deletes the file and returns `None`.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> Option<File> {
    let new = path.with_added_extension("new");
    let replaced = create(&new, bytes).and_then(|file| fs::rename(&new, path).map(|()| file));
    if let Err(error) = &replaced {
        let _may_not_exist = fs::remove_file(&new);
        discard(path, error);
    }
    replaced.ok()
}

fn create(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let mut file = File::options().write(true).create(true).truncate(true).mode(MODE).open(path)?;
    file.write_all(bytes)?;
    Ok(file)
}

/// Deletes a file whose update has failed with `error`. Repeated failures find no file, and so log no more warnings.
pub(crate) fn discard(path: &Path, error: &io::Error) {
    if fs::remove_file(path).is_ok() {
        warn!(path = %path.display(), %error, "cannot save state for the next start; check the free space");
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn saved_file_is_readable_only_by_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster");
        replace(&path, b"state").unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn failed_replacement_leaves_no_outdated_or_partial_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("peers.json");
        replace(&path, b"old").unwrap();
        // Every write to this device fails with ENOSPC.
        std::os::unix::fs::symlink("/dev/full", dir.path().join("peers.json.new")).unwrap();
        assert!(replace(&path, b"lost").is_none());
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
        replace(&path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
    }
}
