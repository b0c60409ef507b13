//! Saves the logs of a lab's processes before the lab is removed.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use super::RunId;

static SAVE_TO: OnceLock<PathBuf> = OnceLock::new();

/// Makes this process's labs save their logs to `directory` when dropped.
pub fn save_on_drop(directory: &Path) {
    let _ = SAVE_TO.set(directory.to_owned());
}

/// Whether this process runs test cases, whose logs are saved.
pub(super) fn are_saved() -> bool {
    SAVE_TO.get().is_some()
}

/// Copies the agents' logs of a lab that is about to be removed.
pub fn save(run: RunId, directory: &Path) {
    for path in agents(&run.directory()) {
        if let Some(name) = path.file_name().and_then(|n| n.to_str()) {
            let _ = fs::copy(&path, directory.join(format!("{}-{name}", run.number())));
        }
    }
}

pub(super) fn save_dropped(run: RunId) {
    if let Some(directory) = SAVE_TO.get() {
        save(run, directory);
    }
}

/// Returns the paths of the agent logs in a directory. The result includes logs that were saved from earlier labs;
/// their file names start with the run number.
#[must_use]
pub fn agents(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut found: Vec<PathBuf> = entries
        .map(|entry| entry.path())
        .filter(|path| {
            path.extension().is_some_and(|e| e == "log")
                && path.file_stem().is_some_and(|n| n.to_string_lossy().contains("agent-"))
        })
        .collect();
    found.sort();
    found
}
