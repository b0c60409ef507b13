//! Saves a snapshot of the cluster state in the run directory. After a restart, the agent uses the snapshot if the API
//! server is unreachable.

use std::{
    fs::{File, Permissions},
    io::{self, Write},
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Mutex,
    time::Duration,
};

use announcer_core::state::{StateEvent, snapshot::Snapshot};
use tokio::sync::mpsc;
use tracing::{debug, info};

use super::tick::Agent;

/// Name of the snapshot file in the run directory.
pub(crate) const FILE: &str = "cluster";
/// File mode of the snapshot, which lists the cluster's Services and endpoints.
const MODE: u32 = 0o600;
/// Time to wait after startup before loading the saved snapshot, so that peers can report more recent state first.
const LOAD_DELAY: Duration = Duration::from_secs(3);

/// Loads the snapshot saved before the agent restarted and sends it to the event loop. Newer data from the API server
/// takes precedence.
pub(super) async fn load_snapshot(run_dir: PathBuf, events: mpsc::Sender<StateEvent>) {
    tokio::time::sleep(LOAD_DELAY).await;
    let Some(snapshot) = read(&run_dir) else { return };
    info!("using the saved cluster state snapshot until the API server is reachable");
    // The channel closes only when the agent exits.
    let _ended = events.send(StateEvent::Restored(Box::new(snapshot))).await;
}

impl Agent {
    /// Saves the cluster state in the background.
    pub(super) fn save_snapshot(&self) {
        if let Some(snapshot) = Snapshot::of(self.controller.state()) {
            let run_dir = self.settings.paths.run_dir.clone();
            tokio::task::spawn_blocking(move || write_or_log(run_dir, &snapshot.to_bytes()));
        }
    }

    /// Saves the cluster state before the agent exits.
    pub(super) fn save_final_snapshot(&self) {
        if let Some(snapshot) = Snapshot::of(self.controller.state()) {
            write_or_log(self.settings.paths.run_dir.clone(), &snapshot.to_bytes());
        }
    }
}

fn write_or_log(run_dir: PathBuf, bytes: &[u8]) {
    // Two writers would mix their bytes in the temporary file.
    static WRITER: Mutex<()> = Mutex::new(());
    let _exclusive = WRITER.lock();
    if let Err(error) = write(&run_dir, bytes) {
        debug!("cannot save the cluster state snapshot: {error}");
    }
}

/// Reads the snapshot in `run_dir`. Returns `None` if it is missing or unusable.
pub(crate) fn read(run_dir: &Path) -> Option<Snapshot> {
    Snapshot::from_bytes(&std::fs::read(run_dir.join(FILE)).ok()?)
}

/// Writes the snapshot file atomically, so that a crash never leaves a partial file. Only the owner can read it.
pub(crate) fn write(run_dir: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = run_dir.join(format!("{FILE}.new"));
    let mut file = File::options().write(true).create(true).truncate(true).mode(MODE).open(&new)?;
    // A file that a crash left behind keeps its mode.
    file.set_permissions(Permissions::from_mode(MODE))?;
    file.write_all(bytes)?;
    std::fs::rename(new, run_dir.join(FILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_file_is_readable_only_by_owner() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), b"state").unwrap();
        assert_eq!(dir.path().join(FILE).metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
}
