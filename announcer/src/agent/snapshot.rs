//! Saves a snapshot of the cluster state in the run directory. After a restart, the agent uses the snapshot if the API
//! server is unreachable.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use announcer_core::state::{Moment, StateEvent, snapshot::Snapshot};
use tokio::sync::mpsc;
use tracing::{debug, info};

use super::tick::Agent;

/// Name of the snapshot file in the run directory.
pub(crate) const FILE: &str = "cluster";
/// Minimum interval between snapshots, which take several megabytes with thousands of Services.
const SAVE_INTERVAL: Duration = Duration::from_secs(15);
/// Delay after startup before the saved snapshot is loaded, so that peers can first report newer state.
const LOAD_DELAY: Duration = Duration::from_secs(3);

/// The revision and time of the last saved snapshot.
#[derive(Debug, Default)]
pub(super) struct SavedRevision {
    revisions: (u64, u64),
    at: Moment,
}

/// Loads the snapshot saved before the agent restarted and sends it to the event loop. Newer data from the API server
/// takes precedence.
pub(super) async fn load_snapshot(run_dir: PathBuf, events: mpsc::Sender<StateEvent>) {
    tokio::time::sleep(LOAD_DELAY).await;
    let Some(snapshot) = read(&run_dir) else { return };
    info!("using the saved cluster state until the API server is reachable");
    // The channel closes only when the agent exits.
    let _ended = events.send(StateEvent::Restored(Box::new(snapshot))).await;
}

impl Agent {
    /// Saves the cluster state if it has changed, at most once per [`SAVE_INTERVAL`].
    pub(super) fn save_snapshot(&mut self, now: Moment) {
        if now.since(self.saved_revision.at) < SAVE_INTERVAL {
            return;
        }
        if let Some((run_dir, bytes)) = self.unsaved_snapshot(now) {
            tokio::task::spawn_blocking(move || write_or_log(run_dir, &bytes));
        }
    }

    /// Saves the cluster state before the agent exits.
    pub(super) fn save_final_snapshot(&mut self) {
        if let Some((run_dir, bytes)) = self.unsaved_snapshot(self.clock.now()) {
            write_or_log(run_dir, &bytes);
        }
    }

    fn unsaved_snapshot(&mut self, now: Moment) -> Option<(PathBuf, Vec<u8>)> {
        let revisions = &self.controller.state().inputs.revisions;
        let revisions = (revisions.cluster_revision(), revisions.last());
        if self.saved_revision.revisions == revisions {
            return None;
        }
        let snapshot = Snapshot::of(self.controller.state())?;
        self.saved_revision = SavedRevision { revisions, at: now };
        Some((self.settings.paths.run_dir.clone(), snapshot.to_bytes()))
    }
}

fn write_or_log(run_dir: PathBuf, bytes: &[u8]) {
    if let Err(error) = write(&run_dir, bytes) {
        debug!("cannot save the cluster state snapshot: {error}");
    }
}

/// Reads the snapshot in `run_dir`. Returns `None` if it is missing or unusable.
pub(crate) fn read(run_dir: &Path) -> Option<Snapshot> {
    Snapshot::from_bytes(&std::fs::read(run_dir.join(FILE)).ok()?)
}

/// Writes the snapshot file atomically, so that a crash never leaves a partial file.
pub(crate) fn write(run_dir: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = run_dir.join(format!("{FILE}.new"));
    std::fs::write(&new, bytes)?;
    std::fs::rename(new, run_dir.join(FILE))
}
