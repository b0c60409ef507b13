//! Publishes an Event on each Service without a class that no load balancer serves. announcer does not manage such a
//! Service, so it must not write its status.

use std::collections::BTreeMap;

use announcer_core::{
    health::{IgnoredServices, conditions::SET_AFTER},
    ipam::{EventSeverity, EventSubject, ObjectEvent},
    problem::ProblemKind,
    state::{ClusterState, Moment, NamedService},
    status_reason::StatusReason,
};

/// When the Event of each pending Service is due, by UID. `None` once it has been published.
#[derive(Debug, Default)]
pub(super) struct ClasslessEvents(BTreeMap<String, Option<Moment>>);

impl ClasslessEvents {
    /// Returns the Events that are due. Another load balancer has [`SET_AFTER`] to assign an IP first.
    pub(super) fn take_due(&mut self, state: &ClusterState, now: Moment) -> Vec<ObjectEvent> {
        let (before, mut events) = (std::mem::take(&mut self.0), Vec::new());
        let Some(ignored) = IgnoredServices::of(state) else { return events };
        for &NamedService { name, service } in &ignored.pending {
            let mut due = before.get(&service.uid).copied().unwrap_or(Some(now + SET_AFTER));
            if due.take_if(|due| *due <= now).is_some() {
                events.push(ObjectEvent {
                    subject: EventSubject::Service { name: name.clone(), uid: service.uid.clone() },
                    severity: EventSeverity::Warning,
                    reason: StatusReason::Problem(ProblemKind::ClasslessIgnored),
                    note: ignored.describe(service),
                });
            }
            self.0.insert(service.uid.clone(), due);
        }
        events
    }
}
