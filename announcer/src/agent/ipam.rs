//! When the allocator plans which Service gets which address, and the Events about Services' paths.

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash, Hasher},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use announcer_core::{
    election::{announceable::AnnounceableCheck, eligibility::may_lead},
    ipam::{self, IpamSettings},
    state::{ChangeSet, ClusterState, Link, Moment},
};
use ipnet::IpNet;

use super::{service_events, tick::Agent};
use crate::{config::ConflictDetection, dhcp::DhcpLink};

/// After a plan, the allocator rests this many times as long as planning took: with ten thousand Services, each write
/// comes back as a change.
const REST_FACTOR: u32 = 64;
/// The longest rest.
const MAX_REST: Duration = Duration::from_secs(8);
/// How long a plan is kept while it is being written, if nothing but the allocator's own writes has changed.
const MAX_AGE_WHILE_WRITING: Duration = Duration::from_secs(60);
/// How often to check whether the plan is written.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How soon to look again at addresses of which it is not known yet whether a node will announce them.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long statuses lag behind a change of leaders. A failover is over by then, so it waits for no plan, and the Leases are written first.
const LEADERS_DELAY: Duration = Duration::from_secs(2);

/// When the allocator plans next.
#[derive(Debug, Default, Clone)]
pub(super) struct AllocationSchedule {
    /// The end of the rest after the last plan.
    not_before: Moment,
    planned_at: Moment,
    /// A user has changed something since the last plan.
    has_new_request: bool,
    /// The last plan left nothing to write, and none of its inputs has changed since.
    is_up_to_date: bool,
    /// When to check again whether a plan is due.
    next_check: Option<Moment>,
    /// When the last plan may be out of date by the passing of time alone.
    recheck_at: Option<Moment>,
    /// Addresses that no node was to lead, or none led yet, when the last plan was made.
    leaderless: BTreeSet<(IpAddr, bool, bool)>,
    /// See [`leaders_hash`].
    leaders: u64,
    /// When the statuses are to show the present leaders. None: the last plan knew them.
    leaders_due: Option<Moment>,
}

impl AllocationSchedule {
    /// Notes a change of the cluster's state.
    pub(super) fn changed(&mut self, change: ChangeSet) {
        self.has_new_request |= change.specs || change.nodes || change.completed;
        // No address depends on its leader or endpoints. Statuses do, but they can wait: see `set_leaders`.
        let other = ChangeSet { vip_leases: change.vip_users, endpoints: false, loss: false, peers: false, ..change };
        self.is_up_to_date &= !other.any();
    }

    /// When [`Agent::allocate`] has something to do even if nothing changes.
    pub(super) fn next_check(&self) -> Option<Moment> {
        self.next_check
    }

    /// A plan was ready at `now` and took this long; `is_done`: it leaves nothing to write.
    fn planned(&mut self, now: Moment, took: Duration, is_done: bool) {
        let not_before = Moment(now.0 + (took * REST_FACTOR).min(MAX_REST));
        let leaderless = std::mem::take(&mut self.leaderless);
        *self = Self {
            not_before,
            planned_at: now,
            is_up_to_date: is_done,
            leaderless,
            leaders: self.leaders,
            ..Self::default()
        };
    }

    /// When the next plan is due, at `now` or before: at once. None: it would be the same as the last one.
    ///
    /// `is_writing`: the last plan is not written yet.
    fn due(&self, now: Moment, is_writing: bool) -> Option<Moment> {
        let waits = is_writing && !self.has_new_request && now.since(self.planned_at) < MAX_AGE_WHILE_WRITING;
        let at = if waits { self.not_before.max(Moment(now.0 + CHECK_INTERVAL)) } else { self.not_before };
        let changed = if self.is_up_to_date { self.leaders_due.map(|due| due.max(at)) } else { Some(at) };
        changed.into_iter().chain(self.recheck_at).min()
    }

    /// Notes which addresses have no leader: their Services say so, or do not show them yet.
    fn set_leaderless(&mut self, leaderless: BTreeSet<(IpAddr, bool, bool)>) {
        self.is_up_to_date &= self.leaderless == leaderless;
        self.leaderless = leaderless;
    }

    /// Notes who leads and who may: Services name their leaders, and policies count nodes.
    fn set_leaders(&mut self, leaders: u64, now: Moment) {
        if std::mem::replace(&mut self.leaders, leaders) != leaders {
            self.leaders_due.get_or_insert(Moment(now.0 + LEADERS_DELAY));
        }
    }
}

impl Agent {
    /// Assigns addresses to Services, if this node holds the allocator's Lease.
    pub(super) fn allocate(&mut self) {
        self.problems.set_all("allocator", self.allocator.last_error());
        let vips = self.election.vips.iter().map(|(vip, decision)| {
            // Between the two, a node asks the LAN for the address.
            (*vip, decision.leader.is_none(), self.state.leader(*vip).0.is_none())
        });
        self.allocation_schedule.set_leaderless(vips.filter(|(_, first, second)| *first || *second).collect());
        if self.election.is_allocator {
            let now = self.clock.now();
            self.allocation_schedule.set_leaders(leaders_hash(&self.state, now), now);
        }
        let due = self.allocation_schedule.due(self.clock.now(), self.allocator.is_busy());
        self.allocation_schedule.next_check = None;
        if !self.election.is_allocator {
            self.allocator.set(None, Instant::now());
            self.dhcp.set(None, Vec::new);
            self.allocation_schedule = AllocationSchedule::default();
        } else if let Some(later) = due.filter(|at| self.clock.now() < *at) {
            self.allocation_schedule.next_check = Some(later);
        } else if due.is_some() {
            let unix_time = jiff::Timestamp::now().as_second();
            let (classless, classes) = (self.settings.classless, self.settings.classes.clone());
            let settings = IpamSettings {
                classless,
                classes,
                conflict_detection: self.settings.conflict_detection == ConflictDetection::Yes,
                unix_time,
            };
            let started = Instant::now();
            let announceable = AnnounceableCheck::new(&self.state, self.clock.now(), &self.election_settings());
            let plan = ipam::plan_and_check(&self.state, &settings, Some(&announceable));
            let is_unsettled = announceable.is_unsettled();
            let took = started.elapsed();
            self.metrics.allocation_seconds.observe(took.as_secs_f64());
            self.allocation_schedule.planned(self.clock.now(), took, plan.is_done());
            let changes_in = plan.recheck_at.and_then(|at| u64::try_from(at - unix_time).ok()).map(Duration::from_secs);
            let recheck_in = is_unsettled.then_some(RECHECK_INTERVAL).into_iter().chain(changes_in).min();
            self.allocation_schedule.recheck_at = recheck_in.map(|after| Moment(self.clock.now().0 + after));
            self.dhcp.set(Some(&plan.dhcp), || dhcp_links(&self.state));
            self.allocator.set(Some(Arc::new(plan)), started);
        }
    }

    /// Publishes Events about Services that moved between the datapath and the kernel path.
    pub(super) fn publish_path_events(&mut self) {
        let events =
            self.service_paths.update(&self.state, service_events::service_paths(&self.state, &self.forwarding));
        // All nodes see the same changes, so one of them publishes the Events.
        for event in events.iter().filter(|_| self.election.is_allocator) {
            self.allocator.publish_event(event);
        }
    }
}

/// Changes when an address gets another leader, and when a node begins or ceases to be fit to lead.
fn leaders_hash(state: &ClusterState, now: Moment) -> u64 {
    let mut hasher = DefaultHasher::new();
    state.vip_leases.keys().for_each(|vip| state.leader(*vip).0.hash(&mut hasher));
    state.heartbeats.keys().for_each(|node| may_lead(state, node, now).is_ok().hash(&mut hasher));
    hasher.finish()
}

/// The served links, the one of the default route first.
fn dhcp_links(state: &ClusterState) -> Vec<DhcpLink> {
    let mut links: Vec<&Link> = state.links.values().filter(|link| link.up).collect();
    links.sort_by_key(|link| link.gateways.is_empty());
    let v4 = |net: &IpNet| if let IpNet::V4(net) = net { Some(*net) } else { None };
    let link = |link: &&Link| DhcpLink {
        name: link.name.clone(),
        index: link.index,
        mac: link.mac,
        networks: link.addresses.iter().filter_map(v4).collect(),
    };
    links.iter().map(link).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quick_plan_is_soon_followed_by_the_next_and_a_slow_one_by_no_more_than_its_share() {
        let mut schedule = AllocationSchedule::default();
        let now = Moment(Duration::from_secs(60));
        for (took, rest) in [(50, 3_200), (20_000, 1_280_000), (500_000, 8_000_000)] {
            schedule.planned(now, Duration::from_micros(took), false);
            assert_eq!(schedule.not_before.since(now), Duration::from_micros(rest));
        }
    }

    #[test]
    fn what_the_allocator_writes_asks_for_no_plan_until_all_is_written_but_a_new_service_does() {
        let mut schedule = AllocationSchedule::default();
        let at = |seconds| Moment(Duration::from_secs(seconds));
        schedule.planned(at(100), Duration::from_millis(100), false);
        let status = ChangeSet { services: true, vip_leases: true, ..ChangeSet::default() };
        schedule.changed(status);
        assert!(schedule.due(at(110), true) > Some(at(110)), "it is writing");
        assert!(schedule.due(at(110), false) <= Some(at(110)), "it is done");
        assert!(schedule.due(at(160), true) <= Some(at(160)), "it takes too long");
        schedule.changed(ChangeSet { specs: true, ..status });
        assert!(schedule.due(at(110), true) <= Some(at(110)), "a user has changed something");
        assert!(schedule.due(at(105), true) > Some(at(105)), "but the last plan took long");
    }

    #[test]
    fn new_leaders_are_written_after_the_failover_and_with_one_plan() {
        let mut schedule = AllocationSchedule::default();
        let at = |seconds| Moment(Duration::from_secs(seconds));
        schedule.planned(at(100), Duration::ZERO, true);
        schedule.set_leaders(1, at(110));
        schedule.set_leaders(2, at(111));
        assert_eq!(schedule.due(at(111), false), Some(at(112)));
        schedule.planned(at(112), Duration::ZERO, true);
        schedule.set_leaders(2, at(113));
        assert_eq!(schedule.due(at(113), false), None);
    }

    #[test]
    fn a_plan_with_nothing_to_write_is_not_made_again_for_a_lease_or_endpoint() {
        let mut schedule = AllocationSchedule::default();
        let now = Moment(Duration::from_secs(100));
        assert!(schedule.due(now, false).is_some(), "nothing is planned yet");
        schedule.planned(now, Duration::ZERO, true);
        schedule.changed(ChangeSet {
            vip_leases: true,
            endpoints: true,
            loss: true,
            peers: true,
            ..ChangeSet::default()
        });
        assert_eq!(schedule.due(now, false), None);
        for change in [
            ChangeSet { services: true, ..ChangeSet::default() },
            ChangeSet { vip_users: true, ..ChangeSet::default() },
        ] {
            schedule.planned(now, Duration::ZERO, true);
            schedule.changed(change);
            assert_eq!(schedule.due(now, false), Some(now));
        }
        schedule.planned(now, Duration::ZERO, false);
        assert_eq!(schedule.due(now, false), Some(now), "its writes may have been for another version of a Lease");
    }
}
