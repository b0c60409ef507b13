//! Detects a watch that has stalled without an error, as behind a proxy whose API server has failed.
//!
//! Agents exchange one digest each of their Services, their endpoints and their configuration. A difference does not
//! prove which agent is outdated, but a new list does. The times apply to each digest while it does not change, and
//! grow above 40 nodes.
//!
//! | State | Begins | Effect |
//! | --- | --- | --- |
//! | may be outdated | At least half of the agents have had a newer digest for 0.5 s. | The node preempts no leader. |
//! | listing | That has lasted for 2 s, or any other difference for 10 s. Each further list waits twice as long. | All watches restart. |
//! | outdated | The node may be outdated, and the list has not arrived after 2 s. | The node is Stale and impaired. |
//!
//! A difference in the configuration makes no node outdated: the node still forwards to the right pods, and the agents'
//! versions or settings may be the cause.

use std::{collections::BTreeMap, time::Duration};

use announcer_core::state::{ClusterState, Kind, Moment, service_versions::Digests};

/// Minimum interval at which a new digest is sent to the peers, and its share for each node of a large cluster.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_PER_NODE: Duration = Duration::from_millis(25);
/// Maximum number of times that the delay before a list doubles.
const MAX_DOUBLINGS: u32 = 8;
/// How long the problem stays listed after a new list has ended the difference.
const REPORTED_FOR: Duration = Duration::from_secs(30);

/// How this agent's digest compares with those of its peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Agreement {
    Unanimous,
    /// Some peers differ, but they are few, or their digests are older.
    Majority,
    Minority,
}

/// What the monitor has concluded. Each change needs a reconcile.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct WatchHealth {
    pub(super) may_be_outdated: bool,
    pub(super) is_outdated: bool,
    /// Whether a recent list has contained changes that the watches had missed.
    pub(super) was_stalled: bool,
}

impl WatchHealth {
    /// Returns the message of the problem `WatchStalled`, if the node has it.
    pub(super) fn problem(self) -> Option<&'static str> {
        if self.is_outdated {
            Some(
                "agent has other Services or endpoints than its peers and cannot list them, so VIPs and new \
                 connections avoid its node; check the node's connection to the API server",
            )
        } else {
            self.was_stalled.then_some(
                "a watch missed changes of Services or endpoints, so the agent has listed them again; if this \
                 recurs, check the API servers and any proxy in front of them",
            )
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct WatchMonitor {
    pub(super) health: WatchHealth,
    services: Comparison,
    endpoints: Comparison,
    configuration: Comparison,
    /// The digests that the peers have, and when they were sent.
    published: Option<(Digests, Moment)>,
    pub(super) next_check: Option<Moment>,
}

impl WatchMonitor {
    /// Compares the digests, and returns whether the watches must restart now.
    pub(super) fn update(&mut self, state: &ClusterState, now: Moment) -> bool {
        let lacks_services = self.services.update(state, |digests| digests.services, now);
        let lacks_endpoints = self.endpoints.update(state, |digests| digests.endpoints, now);
        let lacks_configuration = self.configuration.update(state, |digests| digests.configuration, now);
        let both = [&self.services, &self.endpoints];
        self.health = WatchHealth {
            may_be_outdated: both.iter().any(|one| one.health.may_be_outdated)
                || self.configuration.health.may_be_outdated,
            is_outdated: both.iter().any(|one| one.health.is_outdated),
            was_stalled: both.iter().any(|one| one.health.was_stalled),
        };
        let is_waiting = both.iter().any(|one| one.differs_since.is_some())
            || self.published_digests() != Some(state.versions.digests());
        self.next_check = is_waiting.then(|| now + interval(state) / 4);
        lacks_services || lacks_endpoints || lacks_configuration
    }

    /// Handles a list of the objects of one kind, after which this agent has `digests`.
    pub(super) fn on_listed(&mut self, kind: Kind, digests: Digests, now: Moment) {
        match kind {
            Kind::Services => self.services.on_listed(digests.services, now),
            Kind::EndpointSlices => self.endpoints.on_listed(digests.endpoints, now),
            Kind::Nodes => self.configuration.on_listed(digests.configuration, now),
            _ => {}
        }
    }

    /// Returns whether new [digests](Self::published_digests) are due to be sent to the peers.
    pub(super) fn take_due_digests(&mut self, state: &ClusterState, now: Moment) -> bool {
        let digests = state.versions.digests();
        let is_due = self.published.is_none_or(|(old, at)| old != digests && now.since(at) >= interval(state));
        if is_due {
            self.published = Some((digests, now));
        }
        is_due
    }

    pub(super) fn published_digests(&self) -> Option<Digests> {
        self.published.map(|(digests, _)| digests)
    }
}

/// The comparison of one watch's digest. Each watch has its own, so that changes on one cannot hide a stall of the
/// other.
#[derive(Debug, Default)]
struct Comparison {
    health: WatchHealth,
    digest: u64,
    changed_at: Moment,
    /// Each peer's digest, and when this agent first received it.
    peers: BTreeMap<String, (u64, Moment)>,
    /// The start of the current difference, or the last change of `digest` or list since then.
    differs_since: Option<Moment>,
    /// Number of lists that were requested during the current difference.
    lists: u32,
    /// When the pending list was requested, and the digest at that time.
    requested: Option<(Moment, u64)>,
    /// The last time at which this agent was not in the minority.
    in_majority_at: Moment,
    stalled_at: Option<Moment>,
}

impl Comparison {
    /// Compares the digest that `select` returns, and returns whether a list is due.
    fn update(&mut self, state: &ClusterState, select: fn(Digests) -> u64, now: Moment) -> bool {
        let (digest, interval) = (select(state.versions.digests()), interval(state));
        if self.peers.len() >= state.membership.heartbeats().len() {
            self.peers.retain(|node, _| state.membership.contains(node));
        }
        let (mut same, mut older, mut newer) = (1, 0, 0);
        for node in state.membership.heartbeats().keys() {
            let Some(update) = state.membership.node_update_of(node) else { continue };
            let Some(other) = update.digests.map(select) else { continue };
            let received_at = self.receive(node, other, now);
            // A peer that knows that it is outdated is no reason to list, and no reason to stop waiting for a list.
            if update.report.is_outdated && self.requested.is_none() {
                continue;
            }
            if other == digest {
                same += 1;
            } else if self.changed_at.since(received_at) > interval / 2 {
                older += 1;
            } else {
                newer += 1;
            }
        }
        let agreement = match older + newer {
            0 => Agreement::Unanimous,
            _ if newer < same => Agreement::Majority,
            _ => Agreement::Minority,
        };
        self.compare(digest, agreement, interval, now)
    }

    /// Records a peer's digest, and returns when it first arrived.
    fn receive(&mut self, node: &str, digest: u64, now: Moment) -> Moment {
        if let Some((_, received_at)) = self.peers.get(node).filter(|(known, _)| *known == digest) {
            return *received_at;
        }
        self.peers.insert(node.to_owned(), (digest, now));
        now
    }

    fn compare(&mut self, digest: u64, agreement: Agreement, interval: Duration, now: Moment) -> bool {
        let has_changed = std::mem::replace(&mut self.digest, digest) != digest;
        if has_changed {
            self.changed_at = now;
        }
        if agreement == Agreement::Unanimous {
            (self.differs_since, self.lists) = (None, 0);
        } else if has_changed || self.differs_since.is_none() {
            self.differs_since = Some(now);
        }
        if agreement != Agreement::Minority {
            self.in_majority_at = now;
        }
        let differs_for = self.differs_since.map_or(Duration::ZERO, |since| now.since(since));
        let is_confirmed = self.lists > 0 && self.requested.is_none();
        // After a change, the peers may wait for a whole interval before they send their digests.
        let is_quiet = now.since(self.changed_at) >= 2 * interval;
        let may_be_outdated =
            agreement == Agreement::Minority && differs_for >= interval / 2 && is_quiet && !is_confirmed;
        self.health = WatchHealth {
            may_be_outdated,
            is_outdated: may_be_outdated
                && self.requested.is_some_and(|(at, _)| now.since(at.max(self.in_majority_at)) >= 2 * interval),
            was_stalled: self.stalled_at.is_some_and(|at| now.since(at) < REPORTED_FOR),
        };
        let intervals: u32 = if agreement == Agreement::Minority { 2 } else { 10 };
        if self.requested.is_some() || differs_for < interval * (intervals << self.lists.min(MAX_DOUBLINGS)) {
            return false;
        }
        self.requested = Some((now, digest));
        self.lists += 1;
        true
    }

    fn on_listed(&mut self, digest: u64, now: Moment) {
        if self.requested.take().is_some_and(|(_, before)| before != digest) {
            self.stalled_at = Some(now);
        }
        self.differs_since = None;
    }
}

fn interval(state: &ClusterState) -> Duration {
    MIN_INTERVAL.max(INTERVAL_PER_NODE * state.membership.heartbeats().len() as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Moment {
        Moment(Duration::from_secs(second))
    }

    /// Returns the seconds of the first two minutes at which the agent lists. Each list arrives immediately.
    fn list_times(agreement: Agreement, digest_at: fn(u64) -> u64) -> Vec<u64> {
        let (mut monitor, mut times) = (Comparison::default(), Vec::new());
        for second in 0..120 {
            if monitor.compare(digest_at(second), agreement, MIN_INTERVAL, at(second)) {
                monitor.on_listed(digest_at(second), at(second));
                times.push(second);
            }
            assert!(!monitor.health.is_outdated && !monitor.health.was_stalled);
        }
        times
    }

    #[test]
    fn lasting_difference_causes_lists_with_exponential_backoff() {
        assert_eq!(list_times(Agreement::Minority, |_| 1), [2, 7, 16, 33, 66]);
        assert_eq!(list_times(Agreement::Majority, |_| 1), [10, 31, 72]);
        assert!(list_times(Agreement::Unanimous, |_| 1).is_empty());
    }

    #[test]
    fn watch_that_keeps_delivering_changes_is_not_restarted() {
        assert!(list_times(Agreement::Minority, |second| second).is_empty());
    }

    #[test]
    fn node_is_outdated_until_its_list_arrives() {
        let mut monitor = Comparison::default();
        for second in 0..10 {
            assert_eq!(monitor.compare(1, Agreement::Minority, MIN_INTERVAL, at(second)), second == 2);
            assert_eq!((monitor.health.may_be_outdated, monitor.health.is_outdated), (second >= 2, second >= 4));
        }
        monitor.on_listed(2, at(10));
        monitor.compare(2, Agreement::Unanimous, MIN_INTERVAL, at(10));
        assert_eq!(monitor.health, WatchHealth { was_stalled: true, ..WatchHealth::default() });
        monitor.compare(2, Agreement::Unanimous, MIN_INTERVAL, at(40));
        assert_eq!(monitor.health, WatchHealth::default());
    }
}
