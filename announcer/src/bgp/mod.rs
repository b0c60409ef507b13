//! Speaks BGP to routers: it announces routes and learns none. Agents call the routers, so nothing listens on the node, and other
//! BGP speakers there are not disturbed.
//!
//! Each session is a task that is fed with the routes that are wanted now. When the agent ends, its connections end without a
//! word: routers then keep the routes for a while (RFC 4724), since the datapath goes on.
//!
//! Where a node's own routing daemon has the session, it is given the addresses on a link.
//!
//! Must not know: why a route is wanted.

mod codec;
mod host_link;
mod open;
mod other_speaker;
mod session;
mod socket;
mod updates;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use announcer_core::{
    bgp::{BgpPlan, HostLinkPlan, Routes, SessionSettings},
    state::Family,
};
use tokio::{sync::watch, task::JoinHandle, time::sleep};
use tracing::{info, warn};

use self::session::{SessionError, Surroundings};

/// The first delay after a failure. A router's daemon is called again soon after it has started.
const FIRST_DELAY: Duration = Duration::from_secs(1);
/// The longest, unless only somebody's hand can mend the failure.
const MAX_DELAY: Duration = Duration::from_secs(2);

/// The longest time between two looks at the link for the node's own daemon.
const LINK_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// More than a hundred years.
const FOR_EVER: Duration = Duration::from_secs(u32::MAX as u64);

/// A session as it is now.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SessionState {
    /// How many routes the router knows. None: there is no session.
    pub(crate) routes: Option<usize>,
    /// Why the last attempt failed, and what to do about it.
    pub(crate) error: Option<String>,
    /// The IP family of routes that the session cannot carry.
    pub(crate) missing_family: Option<Family>,
}

type States = Arc<Mutex<BTreeMap<String, SessionState>>>;

struct RunningSession {
    settings: SessionSettings,
    routes: watch::Sender<Arc<Routes>>,
    task: JoinHandle<()>,
}

/// All sessions of this node.
pub(crate) struct Speaker {
    passwords: PathBuf,
    sessions: BTreeMap<String, RunningSession>,
    states: States,
    /// See [`BgpPlan::refused`].
    refused: BTreeMap<String, String>,
    /// What shall be on the link for the node's own daemon. None: the first plan is not made yet.
    host_link: Option<watch::Sender<Option<HostLinkPlan>>>,
    /// How long addresses stay there when the agent is away.
    hold_time: Duration,
    /// An earlier run of the agent has left a datapath, and maybe routes.
    is_restart: bool,
}

impl Speaker {
    /// `passwords`: a directory with a file for each.
    pub(crate) fn new(passwords: PathBuf, hold_time: Duration, is_restart: bool) -> Self {
        let (sessions, states) = (BTreeMap::new(), States::default());
        Self { passwords, sessions, states, refused: BTreeMap::new(), host_link: None, hold_time, is_restart }
    }

    /// Takes routes back that are not wanted any more. To be called before the datapath ceases to serve them.
    pub(crate) fn withdraw(&self, plan: &BgpPlan) {
        for (name, session) in &self.sessions {
            let wanted = plan.routes(name).map(|routes| &routes.prefixes);
            session.routes.send_if_modified(|routes| {
                let is_wanted = |prefix| wanted.is_some_and(|wanted| wanted.contains_key(prefix));
                let kept: BTreeMap<_, _> = routes.prefixes.iter().filter(|(prefix, _)| is_wanted(*prefix)).collect();
                let is_changed = kept.len() < routes.prefixes.len();
                if is_changed {
                    let prefixes = kept.into_iter().map(|(prefix, attributes)| (*prefix, attributes.clone())).collect();
                    *routes = Arc::new(Routes { prefixes, ..(**routes).clone() });
                }
                is_changed
            });
        }
        if let Some(wanted) = &self.host_link {
            let next = plan.host_link.as_ref().map(|link| &link.addresses);
            wanted.send_if_modified(|wanted| {
                let Some(HostLinkPlan { addresses, .. }) = wanted else { return false };
                let before = addresses.len();
                addresses.retain(|ip| next.is_some_and(|next| next.contains(ip)));
                addresses.len() < before
            });
        }
    }

    /// Begins and ends sessions, and tells the routers what has changed. To be called when the datapath serves the routes.
    pub(crate) fn set(&mut self, plan: &BgpPlan) {
        self.set_host_link(plan);
        self.refused.clone_from(&plan.refused);
        let mut changed = BTreeSet::new();
        self.sessions.retain(|name, session| {
            let wanted = plan.sessions.get(name).map(|wanted| &wanted.settings);
            if wanted == Some(&session.settings) || wanted.is_none() && plan.unresolved.contains_key(name) {
                return true;
            }
            // A router that is to have another session keeps the routes if this one ends without a word.
            if plan.sessions.values().any(|wanted| wanted.settings.router() == session.settings.router()) {
                session.task.abort();
                changed.insert(session.settings.router());
            }
            self.states.lock().unwrap_or_else(PoisonError::into_inner).remove(name);
            false
        });
        for (name, session) in &self.sessions {
            session.routes.send_if_modified(|routes| {
                let changed = plan.routes(name).filter(|wanted| **routes != **wanted);
                if let Some(wanted) = changed {
                    *routes = Arc::new(wanted.clone());
                }
                changed.is_some()
            });
        }
        for (name, wanted) in &plan.sessions {
            if plan.is_able && !self.sessions.contains_key(name) {
                let (sender, routes) = watch::channel(Arc::new(wanted.routes.clone()));
                let is_restart = self.is_restart || changed.contains(&wanted.settings.router());
                let surroundings = Surroundings { passwords: self.passwords.clone(), routes, is_restart };
                let settings = wanted.settings.clone();
                let task = keep_session(name.clone(), settings.clone(), surroundings, Arc::clone(&self.states));
                self.sessions
                    .insert(name.clone(), RunningSession { settings, routes: sender, task: tokio::spawn(task) });
            }
        }
    }

    fn set_host_link(&mut self, plan: &BgpPlan) {
        match &self.host_link {
            Some(wanted) => {
                wanted.send_if_modified(|wanted| {
                    let is_changed = *wanted != plan.host_link;
                    wanted.clone_from(&plan.host_link);
                    is_changed
                });
            }
            // Until this node can serve, what an earlier run of the agent has put there stays.
            None if plan.is_able || plan.host_link.is_none() => {
                let (sender, wanted) = watch::channel(plan.host_link.clone());
                tokio::spawn(keep_host_link(wanted, self.hold_time, Arc::clone(&self.states)));
                self.host_link = Some(sender);
            }
            None => {}
        }
    }

    /// Whether a router knows a route to this node.
    pub(crate) fn has_routes(&self) -> bool {
        self.states().values().any(|state| state.routes.is_some_and(|routes| routes > 0))
    }

    /// Wanted sessions that cannot begin, and why. One that is there already goes on.
    pub(crate) fn refused(&self) -> impl Iterator<Item = (String, SessionState)> {
        let refused = self.refused.iter().filter(|(name, _)| !self.sessions.contains_key(*name));
        refused.map(|(name, why)| (name.clone(), SessionState { error: Some(why.clone()), ..SessionState::default() }))
    }

    /// Each other wanted session as it is now.
    pub(crate) fn states(&self) -> BTreeMap<String, SessionState> {
        let mut states = self.states.lock().unwrap_or_else(PoisonError::into_inner).clone();
        // The task of a session that is not wanted any more may still have said something.
        let host_link = self.host_link.as_ref().and_then(|wanted| wanted.borrow().clone()).unwrap_or_default();
        states.retain(|name, _| self.sessions.contains_key(name) || host_link.names.contains(name));
        states
    }
}

impl Drop for Speaker {
    /// The agent ends: the connections must end without a word, so that routers keep the routes.
    fn drop(&mut self) {
        self.sessions.values().for_each(|session| session.task.abort());
    }
}

/// Keeps the link for the node's own daemon as it is wanted, until the agent ends. Then the addresses stay for their lifetime.
async fn keep_host_link(mut wanted: watch::Receiver<Option<HostLinkPlan>>, lifetime: Duration, states: States) {
    let mut said = None;
    loop {
        let plan = wanted.borrow_and_update().clone();
        let outcome = match &plan {
            Some(plan) => host_link::set(&plan.addresses, lifetime).await,
            None => host_link::remove().await.map(drop),
        };
        let error = outcome.err().map(|error| error.to_string());
        if let Some(text) = error.as_ref().filter(|text| said.as_ref() != Some(*text)) {
            warn!("a routing daemon of this node lacks addresses: {text}");
        }
        let pause = match (&error, &plan) {
            (Some(_), _) => MAX_DELAY,
            (None, Some(_)) => LINK_CHECK_INTERVAL.min(lifetime / 4),
            (None, None) => FOR_EVER,
        };
        for name in plan.iter().flat_map(|plan| &plan.names) {
            let routes = plan.as_ref().filter(|_| error.is_none()).map(|plan| plan.addresses.len());
            let state = SessionState { routes, error: error.clone(), missing_family: None };
            states.lock().unwrap_or_else(PoisonError::into_inner).insert(name.clone(), state);
        }
        said = error;
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { return },
            () = sleep(pause) => {}
        }
    }
}

/// Removes the link for the node's own daemon. Returns whether there was anything to remove.
pub(crate) fn remove_host_link() -> anyhow::Result<bool> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(host_link::remove())?)
}

/// Calls the router again and again until the session is not wanted any more.
async fn keep_session(name: String, settings: SessionSettings, mut surroundings: Surroundings, states: States) {
    let set = |state: SessionState| {
        let mut states = states.lock().unwrap_or_else(PoisonError::into_inner);
        states.insert(name.clone(), state.clone()).as_ref() != Some(&state)
    };
    set(SessionState::default());
    let mut delay = FIRST_DELAY;
    let mut refusal = None;
    loop {
        let report = |routes, missing_family| {
            if set(SessionState { routes: Some(routes), error: None, missing_family }) {
                info!(session = name, routes, "the router knows this node's routes");
            }
        };
        let outcome = session::run(&settings, &mut surroundings, report).await;
        let Err(error) = outcome else { return };
        if surroundings.routes.has_changed().is_err() {
            return;
        }
        let had_session = states
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&name)
            .is_some_and(|state| state.routes.is_some());
        // After a refusal some routers close connections without a word, for minutes. The reason is still the same.
        let is_pause = matches!(error, SessionError::Unknown) && !had_session;
        let text = refusal.take().filter(|_| is_pause).unwrap_or_else(|| error.to_string());
        refusal = (is_pause || error.is_lasting()).then(|| text.clone());
        if set(SessionState { routes: None, error: Some(text.clone()), missing_family: None }) {
            warn!(session = name, router = %settings.address, "no BGP session: {text}");
        }
        let longest = if error.is_lasting() { Duration::from_secs(settings.connect_retry.into()) } else { MAX_DELAY };
        delay = if had_session { FIRST_DELAY } else { (delay * 2).min(longest).max(FIRST_DELAY) };
        tokio::select! {
            () = sleep(delay) => {}
            () = async { while surroundings.routes.changed().await.is_ok() {} } => return,
        }
    }
}
