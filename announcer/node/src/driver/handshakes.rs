//! Publishes the Services whose TCP handshakes keep failing on this node, in its report and as Events.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use announcer_core::{
    forwarding::{Forwarding, Frontend},
    health::handshakes::{HandshakeMonitor, describe},
    ipam::{EventSeverity, EventSubject, ObjectEvent},
    state::{ClusterState, FailingHandshakes, LoneClient, Moment, ObjectName},
    status_reason::StatusReason,
};

use crate::map_sync::FlowScan;

/// The interval in which a node publishes at most one Event for a Service, and [`MAX_EVENTS`] in total.
const EVENT_INTERVAL: Duration = Duration::from_secs(30 * 60);
const MAX_EVENTS: usize = FailingHandshakes::MAX_REPORTED;

#[derive(Debug, Default)]
pub(super) struct Handshakes {
    monitor: HandshakeMonitor,
    failing: BTreeMap<ObjectName, FailingHandshakes>,
    pub(super) lone_clients: BTreeSet<LoneClient>,
    /// The time of each Event within the last [`EVENT_INTERVAL`].
    recent_events: BTreeMap<ObjectName, Moment>,
}

impl Handshakes {
    /// Evaluates a scan of the flow tables, and returns whether the node's report must change.
    pub(super) fn update(&mut self, state: &ClusterState, plan: &Forwarding, scan: &FlowScan, now: Moment) -> bool {
        let service_of = |frontend: &Frontend| {
            let backend = plan.services.get(frontend)?;
            backend.local.values().any(|accepts_flows| *accepts_flows).then_some(&backend.service)
        };
        let failing = self.monitor.update(state, &scan.handshakes, service_of, now);
        let lone_clients = self.monitor.lone_clients(state, now);
        let has_changed = !failing.values().eq(self.failing.values()) || lone_clients != self.lone_clients;
        self.lone_clients = lone_clients;
        self.failing = failing.into_iter().map(|(name, failing)| (name.clone(), failing)).collect();
        has_changed
    }

    pub(super) fn for_report(&self) -> Vec<FailingHandshakes> {
        self.failing.values().copied().collect()
    }

    pub(super) fn take_due_events(&mut self, state: &ClusterState, now: Moment) -> Vec<ObjectEvent> {
        self.recent_events.retain(|_, at| now.since(*at) < EVENT_INTERVAL);
        let mut events = Vec::new();
        for (name, failing) in &self.failing {
            let is_due = self.recent_events.len() < MAX_EVENTS && !self.recent_events.contains_key(name);
            let Some(service) = state.objects.services.get(name).filter(|_| is_due) else { continue };
            self.recent_events.insert(name.clone(), now);
            let problem = describe(state, name, &[state.node_name.as_str()], failing);
            events.push(ObjectEvent {
                subject: EventSubject::Service { name: name.clone(), uid: service.uid.clone() },
                severity: EventSeverity::Warning,
                reason: StatusReason::Problem(problem.kind),
                note: problem.message,
            });
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use announcer_core::state::{Progress, Service};

    use super::*;

    #[test]
    fn events_are_limited_per_service_and_in_total() {
        let (mut state, mut handshakes) = (ClusterState::new("n1"), Handshakes::default());
        let (to, client) = (([192, 0, 2, 1], 80).into(), [192, 0, 2, 7].into());
        let mut events = |service: usize, time| {
            let name = ObjectName { namespace: "shop".to_owned(), name: service.to_string() };
            state.objects.services.insert(name.clone(), Service::default());
            handshakes.failing =
                [(name, FailingHandshakes { to, client, progress: Progress::Refused, bypasses_router: false })].into();
            handshakes.take_due_events(&state, Moment(time)).len()
        };
        assert_eq!([0, 1, 0].map(|service| events(service, Duration::ZERO)), [1, 1, 0]);
        assert_eq!((2..100).map(|service| events(service, EVENT_INTERVAL / 2)).sum::<usize>(), MAX_EVENTS - 2);
        assert_eq!(events(0, EVENT_INTERVAL), 1);
    }
}
