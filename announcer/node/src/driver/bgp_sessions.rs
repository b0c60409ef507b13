//! Interprets the state of this node's BGP sessions, and of the BFD sessions that monitor them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    time::Duration,
};

use announcer_core::{
    health::local::session_problems,
    problem::Problem,
    state::{ClusterState, Family, Moment, ReportedSession},
};

use super::idle_timer::IdleTimer;

/// Timeout after which BFD is considered unused if no BFD packet has arrived. Routers send at least one packet per
/// second once the BGP session is established.
const BFD_IDLE_TIMEOUT: Duration = Duration::from_secs(9);

/// The current state of a session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SessionState {
    /// Number of prefixes advertised to the peer, or `None` if the session is not Established.
    pub routes: Option<usize>,
    /// How many of those prefixes are pod CIDRs.
    pub pod_routes: usize,
    /// The cause of the last failure, and its remedy.
    pub error: Option<String>,
    /// Whether that cause is another BGP speaker on the node, which has a session with the peer.
    pub is_waiting: bool,
    /// An address family that this session cannot carry, although there are routes of that family to advertise. `None`
    /// if there is no such family.
    pub missing_family: Option<Family>,
    /// The address families of the advertised prefixes.
    pub advertised_families: BTreeSet<Family>,
    /// The peer's BGP Identifier, or `None` if the session is not Established.
    pub router_id: Option<Ipv4Addr>,
}

impl SessionState {
    /// Whether the first connection attempt has not finished.
    fn is_connecting(&self) -> bool {
        self.routes.is_none() && self.error.is_none()
    }
}

/// The sessions of the BGP speaker, by name.
#[derive(Debug, Default)]
pub struct BgpSessions {
    pub running: BTreeMap<String, SessionState>,
    /// The configured sessions that cannot be opened.
    pub refused: BTreeMap<String, SessionState>,
}

impl BgpSessions {
    /// Whether a route to any VIP is advertised to a peer.
    pub(super) fn has_vip_routes(&self) -> bool {
        self.running.values().any(|session| session.routes.is_some_and(|routes| routes > session.pod_routes))
    }

    /// Whether any session's first connection attempt has not finished.
    pub(super) fn is_connecting(&self) -> bool {
        self.running.values().any(SessionState::is_connecting)
    }

    /// Returns the state of each configured session.
    ///
    /// Until a session's first connection attempt finishes, its state is taken from this node's heartbeat Lease. That
    /// state may have been written before the agent restarted.
    pub(super) fn for_report(&self, state: &ClusterState) -> BTreeMap<String, ReportedSession> {
        let heartbeat = state.membership.heartbeats().get(&state.node_name);
        let mut report = BTreeMap::new();
        for (name, session) in self.running.iter().chain(&self.refused) {
            if session.routes.is_some() {
                report.insert(name.clone(), ReportedSession::Established);
            } else if let Some(error) = &session.error {
                report.insert(name.clone(), ReportedSession::Down(error.clone()));
            } else if let Some(reported) = heartbeat.and_then(|heartbeat| heartbeat.report.bgp_sessions.get(name)) {
                report.insert(name.clone(), reported.clone());
            }
        }
        report
    }

    /// Returns the sessions that wait for another BGP speaker. As in [`Self::for_report`], the heartbeat Lease applies
    /// until a session's first connection attempt finishes.
    pub(super) fn waiting(&self, state: &ClusterState) -> BTreeSet<String> {
        let heartbeat = state.membership.heartbeats().get(&state.node_name);
        let was_waiting = |name: &str| heartbeat.is_some_and(|old| old.report.bgp_waiting_sessions.contains(name));
        let is_waiting = |(name, session): &(&String, &SessionState)| {
            session.is_waiting || session.is_connecting() && was_waiting(name)
        };
        self.running.iter().filter(is_waiting).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the sessions that have not negotiated a required address family, each with that family.
    pub(super) fn missing_families(&self) -> BTreeMap<String, Family> {
        self.running.iter().filter_map(|(name, session)| Some((name.clone(), self.missing_family(session)?))).collect()
    }

    /// Returns the address family that the peer of `session` does not receive. A dual-stack router may have one session
    /// for each family.
    fn missing_family(&self, session: &SessionState) -> Option<Family> {
        let family = session.missing_family?;
        let mut to_same_router = self.running.values().filter(|other| other.router_id == session.router_id);
        let is_carried = to_same_router.any(|other| other.advertised_families.contains(&family));
        (!is_carried).then_some(family)
    }

    /// Whether this node's last report differs from the current state of BGP and BFD.
    pub(super) fn is_report_outdated(&self, state: &ClusterState, bfd: &BfdMonitor) -> bool {
        let Some(report) = state.membership.own_report() else { return false };
        report.bgp_sessions != self.for_report(state)
            || report.is_bgp_connecting != self.is_connecting()
            || report.bgp_missing_families != self.missing_families()
            || report.is_bfd_unused != bfd.is_unused()
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (name, session) in &self.running {
            problems.extend(session_problems(name, session.error.as_deref(), self.missing_family(session)));
        }
        problems
    }
}

/// Tracks whether any router monitors this node with BFD.
#[derive(Debug, Default)]
pub(super) struct BfdMonitor {
    answers: IdleTimer,
    /// Whether BFD packets are arriving. `None` if BFD is disabled or no BGP session is established.
    pub(super) is_active: Option<bool>,
}

impl BfdMonitor {
    /// Records the number of BFD packets that the datapath has answered, or `None` if it is unknown.
    pub(super) fn sample(&mut self, answers: Option<u64>, sessions: &BgpSessions, state: &ClusterState, now: Moment) {
        let has_session = sessions.running.values().any(|session| session.routes.is_some());
        let is_enabled = has_session && state.bfd_routers().is_some_and(|routers| !routers.is_empty());
        match answers {
            Some(answers) if is_enabled => self.is_active = Some(self.answers.read(answers, now) < BFD_IDLE_TIMEOUT),
            _ => *self = Self::default(),
        }
    }

    pub(super) fn is_unused(&self) -> bool {
        self.is_active == Some(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn family_is_missing_only_if_no_session_to_same_router_carries_it() {
        let session = |router: u8, advertised, missing| SessionState {
            missing_family: Some(missing),
            advertised_families: [advertised].into(),
            router_id: Some([192, 0, 2, router].into()),
            ..SessionState::default()
        };
        for (second_router, missing) in [(1, 0), (2, 2)] {
            let v4 = ("v4".to_owned(), session(1, Family::V4, Family::V6));
            let v6 = ("v6".to_owned(), session(second_router, Family::V6, Family::V4));
            let sessions = BgpSessions { running: [v4, v6].into(), ..BgpSessions::default() };
            assert_eq!((sessions.missing_families().len(), sessions.problems().len()), (missing, missing));
        }
    }
}
