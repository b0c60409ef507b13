//! The BGP speaker of a simulated agent, which has one session.

use std::{sync::Arc, time::Duration};

use announcer_core::bgp::{BgpPlan, Routes};
use announcer_node::driver::{BgpSessions, SessionState};

use crate::bgp_peer::HOLD_TIME;

#[derive(Debug, Default)]
pub(crate) struct Speaker {
    plan: Arc<BgpPlan>,
    state: State,
    /// The last time at which the router responded, or at which the speaker began to connect.
    response_at: Option<Duration>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    /// The first connection attempt has not finished.
    #[default]
    Connecting,
    Established,
    Down,
}

impl Speaker {
    /// Sets the routes to advertise. The session is opened only once the node can serve traffic.
    pub(super) fn advertise(&mut self, plan: Arc<BgpPlan>) {
        if plan.is_able || self.routes().is_some() {
            self.plan = plan;
        }
    }

    /// Withdraws the routes that are not in `plan`.
    pub(super) fn withdraw(&mut self, plan: &BgpPlan) {
        for (name, session) in &mut Arc::make_mut(&mut self.plan).sessions {
            let wanted = plan.routes(name);
            Arc::make_mut(&mut session.routes.prefixes)
                .retain(|net, _| wanted.is_some_and(|routes| routes.prefixes.contains_key(net)));
        }
    }

    /// Returns the routes to advertise, or `None` if the speaker opens no session.
    pub(crate) fn routes(&self) -> Option<&Routes> {
        self.plan.sessions.values().next().map(|session| &session.routes)
    }

    pub(crate) fn is_established(&self) -> bool {
        self.state == State::Established
    }

    /// Records whether the session is Established on the router. `None` means that the router is unreachable.
    pub(crate) fn observe(&mut self, on_router: Option<bool>, now: Duration) {
        if self.routes().is_none() {
            return;
        }
        if on_router.is_some() || self.response_at.is_none() {
            self.response_at = Some(now);
        }
        let has_timed_out = self.response_at.is_some_and(|at| now - at > HOLD_TIME);
        self.state = match on_router {
            Some(true) => State::Established,
            Some(false) if self.is_established() => State::Down,
            None if has_timed_out => State::Down,
            _ => self.state,
        };
    }

    pub(super) fn sessions(&self) -> BgpSessions {
        let running = self.plan.sessions.iter().map(|(name, session)| {
            let routes = self.is_established().then_some(session.routes.prefixes.len());
            let error = (self.state == State::Down).then(|| "hold timer expired".to_owned());
            (name.clone(), SessionState { routes, error, ..SessionState::default() })
        });
        BgpSessions { running: running.collect(), ..BgpSessions::default() }
    }
}
