//! Generates Kubernetes Events on Services when a BPF map is full or a new leader is elected.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use announcer_core::{
    election::{Reason, VipDecision},
    ipam::{EventSeverity, EventSubject, ObjectEvent},
    problem::ProblemKind,
    state::{ClusterState, Moment, NodeName, ObjectName, ResolvedEndpoint, Resolver},
    status_reason::StatusReason,
};

use super::{Agent, Platform, leadership::Leadership};
use crate::map_sync::CapacityError;

/// A VIP whose leader this node has just become.
#[derive(Debug)]
pub struct NewLeadership {
    pub vip: IpAddr,
    pub term: u64,
    pub reason: Reason,
    /// Whether the VIP has moved, instead of being new or staying with its leader.
    pub is_failover: bool,
    /// Whether an endpoint could serve the VIP throughout the move. Otherwise, the move's duration is not that of the
    /// outage, and may include the wait for an endpoint.
    pub was_served: bool,
    /// The previous leader, if it is known.
    pub from: Option<NodeName>,
    /// When the previous leader stopped responding, if that is the reason.
    pub silent_since: Option<Moment>,
    pub elected_at: Moment,
    /// The Events for the VIP's Services.
    pub events: Vec<ObjectEvent>,
}

/// The entries that could not be programmed at the last update because a BPF map was full. They are remembered so that
/// each causes only one Event.
#[derive(Debug, Default)]
pub(super) struct CapacityRefusals(BTreeSet<CapacityError>);

impl CapacityRefusals {
    /// Stores the entries that currently do not fit in the BPF maps, and returns one Event for each newly affected
    /// Service.
    pub(super) fn update(&mut self, state: &ClusterState, now: BTreeSet<CapacityError>) -> Vec<ObjectEvent> {
        let mut new = BTreeMap::<&ObjectName, &CapacityError>::new();
        for refusal in now.difference(&self.0) {
            let CapacityError::Full { service, .. } = refusal;
            if let Some(service) = service {
                new.entry(service).or_insert(refusal);
            }
        }
        let event = |(name, refusal): (&ObjectName, &CapacityError)| {
            let subject =
                EventSubject::Service { name: name.clone(), uid: state.objects.services.get(name)?.uid.clone() };
            Some(ObjectEvent {
                subject,
                severity: EventSeverity::Warning,
                reason: StatusReason::Problem(ProblemKind::MapFull),
                note: refusal.to_string(),
            })
        };
        let events = new.into_iter().filter_map(event).collect();
        self.0 = now;
        events
    }
}

/// Follows the changes of the VIPs' leaders.
#[derive(Debug, Default)]
pub(super) struct LeaderEvents {
    /// For each VIP, the election term for which this node last published an `Announced` Event.
    terms: BTreeMap<IpAddr, u64>,
    /// The VIPs that need another leader, and have lacked a working endpoint at some time since.
    unserved: BTreeSet<IpAddr>,
}

impl LeaderEvents {
    /// Returns those of `vips` that this node has begun to announce.
    pub(super) fn take_new(
        &mut self,
        agent: &Agent<impl Platform>,
        leadership: &Leadership,
        vips: &BTreeSet<IpAddr>,
        elected_at: Moment,
    ) -> Vec<NewLeadership> {
        let (state, election) = (&agent.state, agent.election());
        let needs_move = |reason| !matches!(reason, Reason::LeaderStays | Reason::Vacant | Reason::NoPolicy);
        for (vip, decision) in agent.decisions(vips) {
            if decision.is_none() {
                self.terms.remove(&vip);
            }
            if !decision.is_some_and(|decision| needs_move(decision.reason)) {
                self.unserved.remove(&vip);
            } else if !is_served(state, vip, elected_at) {
                self.unserved.insert(vip);
            }
        }
        let claimed = election.of(vips).filter(|(vip, decision)| decision.record && agent.maps.sync.is_answered(**vip));
        let new = self.update(state, claimed).into_iter().map(|(vip, reason, events)| NewLeadership {
            vip,
            term: election.vips.get(&vip).map_or(0, |decision| decision.term),
            reason,
            is_failover: !matches!(reason, Reason::Vacant | Reason::LeaderStays),
            was_served: !self.unserved.contains(&vip),
            from: leadership.failovers.get(&vip).map(|failover| failover.from.clone()),
            silent_since: if reason == Reason::LeaderDead {
                leadership.former_leader_silent_since(state, vip)
            } else {
                None
            },
            elected_at,
            events,
        });
        new.collect()
    }

    /// Returns the VIPs for which this node has just become the leader. Each comes with the reason for the election
    /// result and the Events to publish on the VIP's Services.
    ///
    /// `claimed` lists the VIPs that this node already announces, although their Leases do not name this node as the
    /// holder yet.
    fn update<'a>(
        &mut self,
        state: &ClusterState,
        claimed: impl Iterator<Item = (&'a IpAddr, &'a VipDecision)>,
    ) -> Vec<(IpAddr, Reason, Vec<ObjectEvent>)> {
        let mut begun = Vec::new();
        for (vip, decision) in claimed {
            if self.terms.insert(*vip, decision.term) == Some(decision.term) {
                continue;
            }
            let why = match decision.reason {
                Reason::LeaderStays | Reason::Vacant => String::new(),
                reason => format!(": {reason}"),
            };
            let note = format!("{} announces {vip}{why}", state.node_name);
            let services = state.objects.vip_leases.get(vip).into_iter().flat_map(|lease| &lease.services);
            let events = services.filter_map(|name| {
                let subject =
                    EventSubject::Service { name: name.clone(), uid: state.objects.services.get(name)?.uid.clone() };
                Some(ObjectEvent {
                    subject,
                    severity: EventSeverity::Normal,
                    reason: StatusReason::Announced,
                    note: note.clone(),
                })
            });
            begun.push((*vip, decision.reason, events.collect()));
        }
        begun
    }
}

/// Whether Cilium's Envoy, or an endpoint that is not on a failed node, accepts connections to `vip`.
fn is_served(state: &ClusterState, vip: IpAddr, now: Moment) -> bool {
    let Some(lease) = state.objects.vip_leases.get(&vip) else { return false };
    let works = |one: &ResolvedEndpoint<'_>| one.agent_node.is_none_or(|node| state.membership.may_be_alive(node, now));
    Resolver::new(state)
        .services_on(vip, lease)
        .services
        .iter()
        .any(|service| service.spec.is_cilium_proxy() || service.accepting().any(works))
}

#[cfg(test)]
mod tests {
    use announcer_core::state::{Service, VipLease};

    use super::*;

    fn name() -> ObjectName {
        ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() }
    }

    #[test]
    fn new_leader_emits_one_event_per_election_term() {
        let mut state = ClusterState::new("n1");
        let vip = IpAddr::from([192, 0, 2, 1]);
        state.objects.services.insert(name(), Service::default());
        state.objects.vip_leases.insert(vip, VipLease { services: [name()].into(), ..VipLease::default() });
        let decision = |term, reason| VipDecision {
            leader: Some("n1".to_owned()),
            term,
            record: true,
            reason,
            ..VipDecision::default()
        };
        let mut leaders = LeaderEvents::default();
        let mut notes = |decision: VipDecision| -> Vec<String> {
            let begun = leaders.update(&state, [(&vip, &decision)].into_iter());
            begun.into_iter().flat_map(|(.., events)| events).map(|event| event.note).collect()
        };
        let failover = format!("n1 announces 192.0.2.1: {}", Reason::LeaderDead);
        assert_eq!(notes(decision(2, Reason::LeaderDead)), [failover]);
        assert_eq!(notes(decision(2, Reason::LeaderStays)), Vec::<String>::new());
        assert_eq!(notes(decision(4, Reason::Vacant)), ["n1 announces 192.0.2.1"]);
    }

    fn refusal(what: &str, service: Option<&ObjectName>) -> CapacityError {
        let (of, remedy) = ("VIP ports", "remove some Services");
        CapacityError::Full { of, most: 16, what: what.to_owned(), remedy, service: service.cloned() }
    }

    #[test]
    fn each_map_overflow_emits_one_event_per_service() {
        let web = ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() };
        let mut state = ClusterState::new("n1");
        state.objects.services.insert(web.clone(), Service::default());
        let full = BTreeSet::from([
            refusal("port 80 of shop/web", Some(&web)),
            refusal("port 81 of shop/web", Some(&web)),
            refusal("node n9", None),
        ]);
        let mut refusals = CapacityRefusals::default();
        let events = refusals.update(&state, full.clone());
        assert_eq!(
            events.iter().map(|event| (event.severity, event.reason)).collect::<Vec<_>>(),
            [(EventSeverity::Warning, StatusReason::Problem(ProblemKind::MapFull))]
        );
        assert!(events[0].note.contains("80") && events[0].note.contains("shop/web"), "{}", events[0].note);
        assert_eq!(refusals.update(&state, full.clone()), []);
        assert_eq!(refusals.update(&state, BTreeSet::new()), []);
        assert_eq!(refusals.update(&state, full).len(), 1);
    }
}
