//! The lock on the run directory, which ensures that only one agent runs on a node.

use std::{
    fs::{File, OpenOptions, TryLockError},
    io::{self, Read, Write},
    path::{Path, PathBuf},
};

use tracing::warn;

/// An error locking the run directory.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error("another agent is already running on this node (pid {pid}, run directory {run_dir}); stop it first")]
    Taken { pid: String, run_dir: PathBuf },
    #[error("cannot use the run directory {run_dir}: {source}; create it, run as root, or choose another --run-dir")]
    RunDir { run_dir: PathBuf, source: io::Error },
}

/// An exclusive lock on the run directory. It is released when dropped, or by the kernel if the process dies.
#[derive(Debug)]
pub struct RunDirLock {
    _file: File,
}

impl RunDirLock {
    /// Returns the path of the lock file, which contains the agent's PID.
    #[must_use]
    pub fn file(run_dir: &Path) -> PathBuf {
        run_dir.join("agent.pid")
    }

    /// Creates the run directory if necessary, locks it, and writes this process's PID to `agent.pid`.
    ///
    /// # Errors
    /// Fails if another process holds the lock, or if the directory or the lock file cannot be created.
    pub fn take(run_dir: &Path) -> Result<Self, LockError> {
        let failed = |source| LockError::RunDir { run_dir: run_dir.to_owned(), source };
        std::fs::create_dir_all(run_dir).map_err(failed)?;
        // Opening must not truncate the file: until it is locked, it holds the other agent's process id.
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(Self::file(run_dir))
            .map_err(failed)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut pid = String::new();
                let _unread = file.read_to_string(&mut pid);
                let pid = if pid.trim().is_empty() { "unknown" } else { pid.trim() };
                return Err(LockError::Taken { pid: pid.to_owned(), run_dir: run_dir.to_owned() });
            }
            Err(TryLockError::Error(source)) => return Err(failed(source)),
        }
        // Only the lock is required. The PID serves for the error message of a second agent.
        if let Err(error) = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id())) {
            warn!(run_dir = %run_dir.display(), %error, "cannot write the PID file; check the free space");
        }
        Ok(Self { _file: file })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_error_includes_pid_of_running_agent() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = dir.path().join("run");
        let first = RunDirLock::take(&run_dir).unwrap();
        let error = RunDirLock::take(&run_dir).unwrap_err().to_string();
        assert!(error.contains(&format!("pid {}", std::process::id())), "{error}");
        drop(first);
        RunDirLock::take(&run_dir).unwrap();
    }

    #[test]
    fn lock_error_includes_path_of_unusable_run_directory() {
        let error = RunDirLock::take(Path::new("/proc/announcer")).unwrap_err().to_string();
        assert!(error.contains("/proc/announcer") && error.contains("--run-dir"), "{error}");
    }
}
