//! What routers are told, and what becomes of the sessions with them.

use std::{collections::BTreeMap, time::Duration};

use announcer_core::{
    bgp::{self, BgpPlan},
    state::{Family, Moment, NodeReport},
};
use announcer_ebpf::abi::Outcome;

use super::{standstill::Standstill, tick::Agent};
use crate::{bgp::SessionState, observe::status::BgpSessionStatus};

/// A router asks at least once a second, as soon as it has the BGP session.
const BFD_ASKED_WITHIN: Duration = Duration::from_secs(9);

/// Whether routers watch this node by BFD.
#[derive(Debug, Default)]
pub(super) struct BfdWatch {
    answers: Standstill,
    /// None: BFD is not enabled, or there is no session.
    pub(super) is_asked: Option<bool>,
}

impl Agent {
    /// Plans this node's routes, and takes back those that the datapath is about to cease to serve.
    pub(super) fn plan_routes(&mut self, now: Moment) -> Option<BgpPlan> {
        let plan = bgp::plan(&self.state, &self.forwarding, self.election_settings().cilium_first, now)?;
        self.speaker.withdraw(&plan);
        Some(plan)
    }

    /// Tells routers what the datapath serves now. None: not all is known yet, and all stays as it is.
    pub(super) fn advertise(&mut self, plan: Option<&BgpPlan>) {
        let Some(plan) = plan else { return };
        self.speaker.set(plan);
        self.problems.set_all("BGP", plan.problems.iter().cloned());
    }

    /// Each wanted session: None if there is one, else why not. One that is called for the first time is as this node last reported it, maybe
    /// before the agent was restarted.
    pub(super) fn bgp_sessions(&self) -> BTreeMap<String, Option<String>> {
        let reported = self.state.heartbeats.get(&self.state.node_name).map(|heartbeat| &heartbeat.report.bgp_sessions);
        let session = |(name, state): (String, SessionState)| {
            let outcome = match (state.routes, state.error) {
                (Some(_), _) => None,
                (None, Some(error)) => Some(error),
                (None, None) => reported?.get(&name)?.clone(),
            };
            Some((name, outcome))
        };
        self.speaker.states().into_iter().chain(self.speaker.refused()).filter_map(session).collect()
    }

    /// The sessions that cannot carry all routes, each with the IP family that it lacks.
    pub(super) fn bgp_missing_families(&self) -> BTreeMap<String, Family> {
        self.speaker.states().into_iter().filter_map(|(name, state)| Some((name, state.missing_family?))).collect()
    }

    /// Shows sessions that do not come about or lack something, and tells the other nodes of changes.
    pub(super) fn report_bgp_sessions(&mut self, now: Moment) {
        self.watch_bfd(now);
        let (missing, is_bfd_unused) = (self.bgp_missing_families(), self.bfd.is_asked == Some(false));
        let is_outdated = |report: &NodeReport| {
            report.bgp_sessions != self.bgp_sessions()
                || report.bgp_missing_families != missing
                || report.is_bfd_unused != is_bfd_unused
        };
        if self.state.own_report.as_ref().is_some_and(is_outdated) {
            self.debounce.no_later_than(now);
        }
        let states = self.speaker.states();
        let errors = states.iter().filter_map(|(name, state)| Some((name, state.error.as_ref()?)));
        let errors = errors.map(|(name, error)| format!("no BGP session with {name}: {error}"));
        let missing = missing.iter().map(|(name, family)| bgp::missing_family(name, *family));
        self.problems.set_all("BGP sessions", errors.chain(missing));
        self.problems.set("BFD", is_bfd_unused.then_some(bgp::BFD_UNUSED));
    }

    fn watch_bfd(&mut self, now: Moment) {
        let has_session = self.speaker.states().values().any(|state| state.routes.is_some());
        let is_enabled = has_session && bgp::bfd_routers(&self.state).is_some_and(|routers| !routers.is_empty());
        match self.datapath.packets(&[Outcome::BfdAnswered]) {
            Ok(answers) if is_enabled => {
                self.bfd.is_asked = Some(self.bfd.answers.read(answers, now) < BFD_ASKED_WITHIN)
            }
            _ => self.bfd = BfdWatch::default(),
        }
    }

    /// The sessions for `announcer status`.
    pub(super) fn bgp_status(&self) -> Vec<BgpSessionStatus> {
        let states = self.speaker.states().into_iter().chain(self.speaker.refused());
        let status =
            |(name, state): (String, SessionState)| BgpSessionStatus { name, routes: state.routes, error: state.error };
        states.map(status).collect()
    }
}
