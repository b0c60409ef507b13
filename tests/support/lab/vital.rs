//! Daemons whose crash fails the running case, even if the case's own checks do not notice it.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use nix::{
    sys::{
        signal::Signal,
        wait::{Id, WaitPidFlag, WaitStatus, waitid},
    },
    unistd::Pid,
};

use super::Process;

static WATCHED: Mutex<Watched> = Mutex::new(Watched { running: BTreeMap::new(), deaths: Vec::new() });

struct Watched {
    /// The names of the daemons, by process ID.
    running: BTreeMap<u32, String>,
    /// Describes each daemon that had died when it was dropped.
    deaths: Vec<String>,
}

fn watched() -> MutexGuard<'static, Watched> {
    WATCHED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A process that must keep running until this value is dropped.
#[derive(Debug)]
pub struct VitalProcess(pub Process);

impl VitalProcess {
    #[must_use]
    pub fn new(process: Process) -> Self {
        watched().running.insert(process.id(), process.name().to_owned());
        Self(process)
    }
}

impl Drop for VitalProcess {
    fn drop(&mut self) {
        let mut watched = watched();
        watched.running.remove(&self.0.id());
        watched.deaths.extend(death(self.0.id(), self.0.name()));
    }
}

/// Describes how the child process `id` has died, without reaping it. SIGKILL does not count, because the lab stops its
/// processes with that signal.
fn death(id: u32, name: &str) -> Option<String> {
    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    match waitid(Id::Pid(Pid::from_raw(id.cast_signed())), flags).ok()? {
        WaitStatus::Exited(_, code) => Some(format!("{name} exited with code {code}")),
        WaitStatus::Signaled(_, signal, _) if signal != Signal::SIGKILL => Some(format!("{name} died of {signal}")),
        _ => None,
    }
}

/// Describes each [`VitalProcess`] that is dead, or that was dropped dead since the last call.
#[must_use]
pub fn take_deaths() -> Vec<String> {
    let mut watched = watched();
    let mut deaths = std::mem::take(&mut watched.deaths);
    deaths.extend(watched.running.iter().filter_map(|(id, name)| death(*id, name)));
    deaths
}
