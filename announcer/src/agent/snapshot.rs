//! Saves a snapshot of the cluster state in the run directory. After a restart, the agent uses the snapshot if the API
//! server is unreachable.

use std::{
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use announcer_core::state::{ClusterState, Moment, StateEvent, snapshot::Snapshot};
use tokio::sync::mpsc;
use tracing::info;

use crate::saved_file;

/// Name of the snapshot file in the run directory.
pub(crate) const FILE: &str = "cluster";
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

/// Saves `state`, which is from the time `at`, unless a newer state has already been saved.
pub(super) fn save(run_dir: &Path, state: &ClusterState, at: Moment) {
    // The lock also keeps two writers from mixing their bytes in the temporary file.
    static NEWEST: Mutex<Moment> = Mutex::new(Moment(Duration::ZERO));
    let mut newest = NEWEST.lock().unwrap_or_else(PoisonError::into_inner);
    if at < *newest {
        return;
    }
    *newest = at;
    if let Some(snapshot) = Snapshot::of(state) {
        saved_file::replace(&run_dir.join(FILE), &snapshot.to_bytes());
    }
}

/// Reads the snapshot in `run_dir`. Returns `None` if it is missing or unusable.
pub(crate) fn read(run_dir: &Path) -> Option<Snapshot> {
    Snapshot::from_bytes(&std::fs::read(run_dir.join(FILE)).ok()?)
}
