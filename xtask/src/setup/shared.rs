//! Shares installed tools between checkouts through the user's cache directory.
//!
//! Setup checks the versions of restored tools as usual, so a stale cache is harmless.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use crate::workspace::Workspace;

/// Returns `$XDG_CACHE_HOME/announcer`, usually ~/.cache/announcer, or `None` if the user has no home directory.
fn cache() -> Option<PathBuf> {
    let of = |name: &str| env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
    Some(of("XDG_CACHE_HOME").or_else(|| Some(of("HOME")?.join(".cache")))?.join("announcer"))
}

/// Copies the installed tools, Kubernetes binaries and test kernels from the user's cache directory, if this checkout
/// lacks them.
pub(super) fn take(workspace: &Workspace) {
    let Some(cache) = cache() else { return };
    for (name, dir) in kept(workspace) {
        let copy = cache.join(name);
        if !dir.exists() && copy.is_dir() {
            match replace(&copy, &dir) {
                Ok(()) => eprintln!("setup: restored {name} from {}", copy.display()),
                Err(error) => eprintln!("cannot restore {name} from {}: {error}; reinstalling", copy.display()),
            }
        }
    }
}

/// Saves the directories of installed tools, Kubernetes binaries and test kernels to the user's cache.
///
/// If `changed` is set, all of them are saved. Otherwise, only those that are not cached yet are saved.
pub(super) fn keep(workspace: &Workspace, changed: bool) {
    let Some(cache) = cache() else { return };
    let is_due = |(name, dir): &(&str, PathBuf)| dir.is_dir() && (changed || !cache.join(name).exists());
    for (name, dir) in kept(workspace).into_iter().filter(is_due) {
        if let Err(error) = replace(&dir, &cache.join(name)) {
            eprintln!("cannot cache {name} in {}: {error}", cache.display());
        }
    }
}

fn kept(workspace: &Workspace) -> [(&'static str, PathBuf); 3] {
    [("tools", workspace.tools()), ("kube", workspace.kube()), ("kernels", workspace.kernels())]
}

/// Replaces `to` with a copy of `from`, without ever leaving a partial copy there.
fn replace(from: &Path, to: &Path) -> io::Result<()> {
    let new = to.with_extension(format!("new-{}", std::process::id()));
    let done = copy(from, &new).and_then(|()| {
        if to.exists() {
            fs::remove_dir_all(to)?;
        }
        fs::rename(&new, to)
    });
    if done.is_err() {
        // Best-effort cleanup; the original error is the one to report.
        let _ = fs::remove_dir_all(&new);
    }
    done
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        let kind = entry.file_type()?;
        if kind.is_dir() {
            copy(&source, &target)?;
        } else if kind.is_symlink() {
            // Unpacked Debian packages contain links to directories, and to files of packages that are not unpacked.
            symlink(fs::read_link(source)?, target)?;
        } else {
            fs::copy(source, target)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_directory_copies_recursively_and_preserves_permissions() {
        let dir = env::temp_dir().join(format!("announcer-shared-{}", std::process::id()));
        let (from, to) = (dir.join("from"), dir.join("to"));
        fs::create_dir_all(from.join("bin")).unwrap();
        fs::copy(env::current_exe().unwrap(), from.join("bin/tool")).unwrap();
        fs::create_dir_all(&to).unwrap();
        fs::write(to.join("old"), "").unwrap();
        replace(&from, &to).unwrap();
        let rights = |path: &Path| fs::metadata(path.join("bin/tool")).unwrap().permissions();
        assert_eq!(rights(&from), rights(&to));
        assert!(!to.join("old").exists());
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 2, "a temporary directory was left behind");
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn replacing_directory_preserves_dangling_symlinks() {
        let dir = env::temp_dir().join(format!("announcer-shared-links-{}", std::process::id()));
        let (from, to) = (dir.join("from"), dir.join("to"));
        fs::create_dir_all(&from).unwrap();
        symlink("../missing", from.join("link")).unwrap();
        replace(&from, &to).unwrap();
        assert_eq!(fs::read_link(to.join("link")).unwrap(), Path::new("../missing"));
        fs::remove_dir_all(dir).unwrap();
    }
}
