//! An advertise-only BGP speaker. The agent always initiates the connection and does not listen, so it does not
//! conflict with other BGP speakers on the node.
//!
//! Each session is a task that watches its desired routes. When the agent exits, connections close without a
//! NOTIFICATION, so peers retain the routes (graceful restart, RFC 4724) while the datapath keeps forwarding. A session
//! without routes is closed with a Cease instead; see [`RunningSession::close_for_restart`].
//!
//! If a routing daemon on the node owns the session instead, the VIPs are exported to it on an interface.
//!
//! This module does not decide which routes to advertise.

mod codec;
mod host_link;
mod open;
mod other_speaker;
mod session;
mod socket;
mod states;
mod updates;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use announcer_core::{
    bgp::{BgpPlan, HostLinkPlan, Routes, SessionSettings},
    state::SessionStatistics,
};
use announcer_node::driver::SessionState;
use futures::future::join_all;
use ipnet::IpNet;
use jiff::Timestamp;
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tracing::{info, warn};

use self::session::{CLOSE_TIMEOUT, Closed, SessionError, SessionInputs};
pub(crate) use self::states::States;

/// Initial reconnect delay. Short, so that the session returns soon after the peer restarts.
const FIRST_DELAY: Duration = Duration::from_secs(1);
/// Maximum delay before reconnecting to a BGP peer. Errors that an operator must fix use the configured
/// `ConnectRetryTime` instead.
const MAX_DELAY: Duration = Duration::from_secs(2);
/// Time for the last UPDATEs to take effect before the agent exits. A router discards the messages that it has not
/// processed when the connection closes.
const LINGER_TIME: Duration = Duration::from_millis(250);

/// Maximum interval between reconciliations of the interface that exports VIPs to the node's routing daemon.
const LINK_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A timeout that never expires in practice (more than 100 years).
const FOREVER: Duration = Duration::from_secs(u32::MAX as u64);

struct RunningSession {
    settings: SessionSettings,
    routes: watch::Sender<Arc<Routes>>,
    task: JoinHandle<()>,
}

impl RunningSession {
    /// Closes the session so that the peer retains its routes, and returns the task, which exits soon.
    ///
    /// If no route is advertised, the session ends with a Cease, so that the peer does not wait for a restart. FRR 8.4
    /// crashes when the restart time of a dynamic neighbor without routes expires.
    fn close_for_restart(self, statistics: Option<SessionStatistics>) -> JoinHandle<()> {
        if statistics.is_none_or(|established| established.routes > 0) {
            self.task.abort();
        }
        self.task
    }
}

/// The BGP speaker, which owns all sessions of this node.
pub(crate) struct Speaker {
    passwords: PathBuf,
    sessions: BTreeMap<String, RunningSession>,
    states: States,
    /// Error messages for the sessions that cannot be opened. See [`BgpPlan::refused`].
    refused: BTreeMap<String, String>,
    /// The desired state of the interface that exports VIPs to the node's routing daemon. `None` until the first BGP
    /// plan is applied.
    host_link: Option<watch::Sender<Option<HostLinkPlan>>>,
    /// How long the datapath keeps forwarding without its agent (`--datapath-timeout`). VIPs that are exported to the
    /// node's routing daemon get this address lifetime, so they expire when forwarding stops.
    datapath_timeout: Duration,
    /// Whether the agent has restarted while its datapath kept running. If so, peers may still hold stale routes from
    /// the previous run.
    is_restart: bool,
}

impl Speaker {
    /// Creates a speaker without sessions. `passwords` is a directory with one file per TCP MD5 password.
    pub(crate) fn new(passwords: PathBuf, datapath_timeout: Duration, is_restart: bool) -> Self {
        let (sessions, states) = (BTreeMap::new(), States::default());
        Self { passwords, sessions, states, refused: BTreeMap::new(), host_link: None, datapath_timeout, is_restart }
    }

    /// Returns a handle through which another task can read the sessions' statistics.
    pub(crate) fn shared_states(&self) -> States {
        self.states.clone()
    }

    /// Withdraws the BGP routes that are not in `plan`. Call this before the datapath stops serving their VIPs.
    pub(crate) fn withdraw(&self, plan: &BgpPlan) {
        for (name, session) in &self.sessions {
            // A renamed session keeps its routes until `set` replaces it.
            let replacement = plan.session_to(&session.settings).map(|replacement| &replacement.routes);
            let wanted = plan.routes(name).or(replacement).map(|routes| &routes.prefixes);
            session.routes.send_if_modified(|routes| {
                let is_wanted = |prefix: &IpNet| wanted.is_some_and(|wanted| wanted.contains_key(prefix));
                let is_changed = wanted != Some(&routes.prefixes) && !routes.prefixes.keys().all(is_wanted);
                if is_changed {
                    Arc::make_mut(&mut Arc::make_mut(routes).prefixes).retain(|prefix, _| is_wanted(prefix));
                }
                is_changed
            });
        }
        if let Some(wanted) = &self.host_link {
            let next = plan.host_link.as_ref().map(|link| &link.addresses);
            wanted.send_if_modified(|wanted| {
                let Some(HostLinkPlan { addresses, .. }) = wanted else { return false };
                let is_wanted = |ip: &IpAddr| next.is_some_and(|next| next.contains(ip));
                let is_changed = next != Some(addresses) && !addresses.iter().all(is_wanted);
                if is_changed {
                    Arc::make_mut(addresses).retain(is_wanted);
                }
                is_changed
            });
        }
    }

    /// Opens and closes BGP sessions and advertises route changes. Call this once the datapath serves the routes' VIPs.
    pub(crate) fn set(&mut self, plan: &BgpPlan) {
        self.set_host_link(plan);
        self.refused.clone_from(&plan.refused);
        let mut changed = BTreeSet::new();
        let is_outdated = |name: &String, session: &mut RunningSession| match plan.sessions.get(name) {
            Some(wanted) => wanted.settings != session.settings,
            None => !plan.unresolved.contains_key(name),
        };
        for (name, session) in self.sessions.extract_if(.., is_outdated) {
            // A session that is dropped instead ends with a Cease, which withdraws its routes.
            if plan.session_to(&session.settings).is_some() {
                changed.insert(session.settings.router());
                session.close_for_restart(self.states.statistics(&name));
            }
            self.states.remove(&name);
        }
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
                let inputs = SessionInputs { passwords: self.passwords.clone(), routes, is_restart };
                let settings = wanted.settings.clone();
                let task = keep_session(name.clone(), settings.clone(), inputs, self.states.clone());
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
            // Keep the addresses from the previous agent run until this node can serve.
            None if plan.is_able || plan.host_link.is_none() => {
                let (sender, wanted) = watch::channel(plan.host_link.clone());
                tokio::spawn(keep_host_link(wanted, self.datapath_timeout, self.states.clone()));
                self.host_link = Some(sender);
            }
            None => {}
        }
    }

    /// Closes all sessions, once the peers have had time to process the routes that were last [set](Self::set).
    pub(crate) async fn shut_down(&mut self) {
        if self.states().values().any(|state| state.router_id.is_some()) {
            sleep(LINGER_TIME).await;
        }
        let sessions = std::mem::take(&mut self.sessions).into_iter();
        let tasks = sessions.map(|(name, session)| session.close_for_restart(self.states.statistics(&name)));
        let _timed_out = timeout(CLOSE_TIMEOUT, join_all(tasks)).await;
    }

    /// Returns the configured sessions that cannot be opened, with the cause. Omits sessions that are already running.
    pub(crate) fn refused(&self) -> impl Iterator<Item = (String, SessionState)> {
        let refused = self.refused.iter().filter(|(name, _)| !self.sessions.contains_key(*name));
        refused.map(|(name, why)| (name.clone(), SessionState { error: Some(why.clone()), ..SessionState::default() }))
    }

    /// Returns the state of each running session.
    pub(crate) fn states(&self) -> BTreeMap<String, SessionState> {
        let mut states = self.states.all();
        // The task of a removed session may have written its state after the removal.
        let host_link = self.host_link.as_ref().and_then(|wanted| wanted.borrow().clone()).unwrap_or_default();
        states.retain(|name, _| self.sessions.contains_key(name) || host_link.names.contains(name));
        states
    }
}

impl Drop for Speaker {
    /// Closes the connections without a NOTIFICATION, so that peers retain the routes.
    fn drop(&mut self) {
        self.sessions.values().for_each(|session| session.task.abort());
    }
}

/// Reconciles the interface that exports VIPs to the node's routing daemon, until the agent exits. The addresses then
/// remain until their lifetime expires.
async fn keep_host_link(mut wanted: watch::Receiver<Option<HostLinkPlan>>, lifetime: Duration, states: States) {
    let mut last_error = None;
    loop {
        let plan = wanted.borrow_and_update().clone();
        let outcome = match &plan {
            Some(plan) => host_link::set(&plan.addresses, lifetime).await,
            None => host_link::remove().await.map(drop),
        };
        let error = outcome.err().map(|error| error.to_string());
        if let Some(text) = error.as_ref().filter(|text| last_error.as_ref() != Some(*text)) {
            warn!("cannot add the VIPs to the local interface for the node's routing daemon to advertise: {text}");
        }
        let pause = match (&error, &plan) {
            (Some(_), _) => MAX_DELAY,
            (None, Some(_)) => LINK_CHECK_INTERVAL.min(lifetime / 4),
            (None, None) => FOREVER,
        };
        for name in plan.iter().flat_map(|plan| &plan.names) {
            let routes = plan.as_ref().filter(|_| error.is_none()).map(|plan| plan.addresses.len());
            let state = SessionState { routes, error: error.clone(), ..SessionState::default() };
            states.set(name, state, Timestamp::now());
        }
        last_error = error;
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { return },
            () = sleep(pause) => {}
        }
    }
}

/// Removes the interface that exports VIPs to the node's routing daemon. Returns whether there was anything to remove.
pub(crate) fn remove_host_link() -> anyhow::Result<bool> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(host_link::remove())?)
}

/// Runs a session, reconnecting with backoff until it is removed from the configuration.
async fn keep_session(name: String, settings: SessionSettings, mut inputs: SessionInputs, states: States) {
    let set = |state| states.set(&name, state, Timestamp::now());
    set(SessionState::default());
    let mut delay = FIRST_DELAY;
    let mut refusal = None;
    loop {
        let report = |state: SessionState| {
            if states.statistics(&name).is_none() {
                info!(session = name, routes = state.routes, "BGP session Established; routes advertised");
            }
            set(state);
        };
        let error = match session::run(&settings, &mut inputs, report).await {
            Ok(Closed::Deconfigured) => return,
            Ok(Closed::ToReopen) => {
                info!(session = name, "reopening the BGP session with the restart time that pod CIDR routes need");
                inputs.is_restart = true;
                set(SessionState::default());
                continue;
            }
            Err(error) => error,
        };
        if inputs.routes.has_changed().is_err() {
            return;
        }
        let had_session = states.statistics(&name).is_some();
        // After a NOTIFICATION, some routers close new connections silently for minutes. Keep reporting the original
        // cause.
        let is_pause = matches!(error, SessionError::ClosedBeforeEstablished) && !had_session;
        let text = refusal.take().filter(|_| is_pause).unwrap_or_else(|| error.to_string());
        refusal = (is_pause || error.needs_operator()).then(|| text.clone());
        let is_waiting = matches!(error, SessionError::OtherSpeaker(_));
        if set(SessionState { error: Some(text.clone()), is_waiting, ..SessionState::default() }) {
            warn!(session = name, router = %settings.address, "BGP session is down: {text}");
        }
        let longest =
            if error.needs_operator() { Duration::from_secs(settings.connect_retry.into()) } else { MAX_DELAY };
        delay = if had_session { FIRST_DELAY } else { (delay * 2).min(longest).max(FIRST_DELAY) };
        tokio::select! {
            () = sleep(delay) => {}
            () = async { while inputs.routes.changed().await.is_ok() {} } => return,
        }
    }
}
