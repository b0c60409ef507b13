//! The states of the BGP sessions, which their tasks write and the agent reads.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use announcer_core::state::SessionStatistics;
use announcer_node::driver::SessionState;
use jiff::Timestamp;

/// Each session's state, and the time at which it last entered or left Established.
type ByName = BTreeMap<String, (SessionState, Timestamp)>;

/// A shared handle to the states of all sessions.
#[derive(Debug, Clone, Default)]
pub(crate) struct States(Arc<Mutex<ByName>>);

impl States {
    /// Sets the state of a session, and returns whether it has changed.
    pub(super) fn set(&self, name: &str, new: SessionState, now: Timestamp) -> bool {
        let mut states = self.lock();
        let (state, since) = states.entry(name.to_owned()).or_default();
        if state.routes.is_some() != new.routes.is_some() {
            *since = now;
        }
        std::mem::replace(state, new) != *state
    }

    pub(super) fn remove(&self, name: &str) {
        self.lock().remove(name);
    }

    pub(super) fn all(&self) -> BTreeMap<String, SessionState> {
        self.lock().iter().map(|(name, (state, _))| (name.clone(), state.clone())).collect()
    }

    /// Returns the statistics of a session, or `None` if it is not Established.
    pub(crate) fn statistics(&self, name: &str) -> Option<SessionStatistics> {
        let states = self.lock();
        let (state, since) = states.get(name)?;
        Some(SessionStatistics { routes: state.routes?, established_at: since.as_second() })
    }

    fn lock(&self) -> MutexGuard<'_, ByName> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uptime_survives_route_change_and_restarts_with_session() {
        let states = States::default();
        for (second, routes, expected) in
            [(1, Some(3), Some((3, 1))), (2, Some(4), Some((4, 1))), (3, None, None), (4, Some(4), Some((4, 4)))]
        {
            states.set("router", SessionState { routes, ..SessionState::default() }, Timestamp::constant(second, 0));
            assert_eq!(states.statistics("router").map(|one| (one.routes, one.established_at)), expected);
        }
    }
}
