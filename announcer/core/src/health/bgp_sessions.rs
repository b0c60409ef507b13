//! The state of each BGP session across all nodes. It is computed once, so that checking a VIP does not visit every
//! node.

use std::collections::{BTreeMap, BTreeSet};

use super::findings::name_some;
use crate::{
    bgp::{missing_family, staying_reports},
    problem::{ObjectKind, Problem, ProblemKind},
    state::{ClusterState, Family, Moment, ReportedSession},
};

#[derive(Debug, Default)]
struct Session<'s> {
    /// The address families whose routes at least one node can advertise.
    carried: BTreeSet<Family>,
    /// The nodes on which another BGP speaker has the session with the same peer.
    waiting_nodes: Vec<&'s str>,
    /// The session's problems. A problem with a family affects only that family's routes.
    problems: Vec<(Option<Family>, Problem)>,
}

#[derive(Debug)]
pub(crate) struct BgpSessions<'s>(BTreeMap<&'s str, Session<'s>>);

impl<'s> BgpSessions<'s> {
    pub(super) fn new(state: &'s ClusterState, now: Moment) -> Self {
        let mut sessions = BTreeMap::<&str, Session<'s>>::new();
        let mut down = BTreeMap::<(&str, ProblemKind), (&String, Vec<&str>)>::new();
        let mut lacking = BTreeSet::new();
        for (node, report) in staying_reports(state, now) {
            for (name, reported) in &report.bgp_sessions {
                if let ReportedSession::Down(error) = reported {
                    let mut kind = ProblemKind::BGPSessionDown;
                    if report.bgp_waiting_sessions.contains(name) {
                        kind = ProblemKind::BGPOtherSpeaker;
                        sessions.entry(name).or_default().waiting_nodes.push(node);
                    }
                    down.entry((name, kind)).or_insert((error, Vec::new())).1.push(node);
                    continue;
                }
                let missing = report.bgp_missing_families.get(name).copied();
                lacking.extend(missing.map(|family| (name.as_str(), family)));
                let carried = [Family::V4, Family::V6].into_iter().filter(|family| Some(*family) != missing);
                sessions.entry(name).or_default().carried.extend(carried);
            }
        }
        let mut add = |name: &'s str, family, kind, message| {
            let problem = Problem::new(kind, ObjectKind::BgpSession.named(name), message);
            sessions.entry(name).or_default().problems.push((family, problem));
        };
        for ((name, kind), (error, nodes)) in down {
            let message = format!("BGP session {name} is not Established on {}: {error}", name_some(nodes.iter()));
            add(name, None, kind, message);
        }
        for (name, family) in lacking {
            add(name, Some(family), ProblemKind::BGPFamilyMissing, missing_family(name, family));
        }
        Self(sessions)
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = &Problem> {
        self.0.values().flat_map(|session| &session.problems).map(|(_, problem)| problem)
    }

    /// Returns the nodes on which the session `name` waits for the session of another BGP speaker to end.
    pub(super) fn waiting_nodes(&self, name: &str) -> &[&'s str] {
        self.0.get(name).map_or(&[], |session| &session.waiting_nodes)
    }

    /// Whether any node can advertise routes of `family` over the session `name`.
    pub(super) fn carries(&self, name: &str, family: Family) -> bool {
        self.0.get(name).is_some_and(|session| session.carried.contains(&family))
    }

    /// Returns the problems that keep some or all nodes from advertising routes of `family` over the session `name`.
    pub(super) fn problems_of(&self, name: &str, family: Family) -> impl Iterator<Item = &Problem> + use<'_, 's> {
        let problems = self.0.get(name).into_iter().flat_map(|session| &session.problems);
        problems.filter(move |(only, _)| only.is_none_or(|only| only == family)).map(|(_, problem)| problem)
    }
}
