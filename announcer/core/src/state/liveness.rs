//! Node liveness.
//!
//! A node is alive if its datapath answers this node's probes. For a node that cannot be probed, liveness depends on
//! the time since this agent last saw its heartbeat Lease change, measured on the local monotonic clock.
//!
//! Missing heartbeats are evidence only while this node's watch works. It verifies that through its own heartbeat,
//! which returns from the API server on the same watch. While that heartbeat is overdue, the liveness clock is paused,
//! so a node that loses the API server declares no other node dead.

use std::time::Duration;

use super::{ClusterState, Liveness, Mac, Moment};

/// Time between two heartbeats of a node.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// A node whose heartbeat Lease has not changed for longer than this is dead.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(25);
/// An allocator that has not renewed its Lease for this long is replaced. It renews it every 5 s.
const ALLOCATOR_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval after which one more node may replace an unresponsive allocator.
const ALLOCATOR_TURN: Duration = Duration::from_secs(10);
/// Maximum time that a node considers itself isolated. If no datapath answers for longer, a firewall is assumed to drop
/// the probes, and only Leases determine liveness.
const MAX_CUT_OFF: Duration = Duration::from_secs(60);
/// How long this node trusts its view after seeing its own heartbeat. Covers one interval, jitter, and API server
/// latency.
pub const VIEW_GRACE: Duration = Duration::from_secs(15);

impl ClusterState {
    /// Returns the time at which other nodes' heartbeats are evaluated: `now`, or the time at which this node's view
    /// went stale.
    #[must_use]
    pub fn judgement_time(&self, now: Moment) -> Moment {
        self.view_end().map_or(now, |end| now.min(end))
    }

    /// Whether the datapath of `node` is alive. This does not imply that the node is eligible as a leader.
    #[must_use]
    pub fn is_alive(&self, node: &str, now: Moment) -> bool {
        match self.datapath_of(node).liveness {
            Liveness::Alive => self.heartbeats.contains_key(node),
            Liveness::Dead => false,
            Liveness::Unknown => self.has_recent_heartbeat(node, now),
        }
    }

    /// Whether `node` may be alive and able to announce VIPs, even if this node cannot reach it.
    ///
    /// If two partitioned nodes declared each other dead, each would keep taking over the other's VIPs.
    #[must_use]
    pub fn may_be_alive(&self, node: &str, now: Moment) -> bool {
        let is_not_stale = || self.has_recent_heartbeat(node, now) || !self.heartbeats.contains_key(node);
        self.is_alive(node, now) || self.alive_but_unreachable.contains(node) && is_not_stale()
    }

    /// Whether this node is isolated, and so must not take over VIPs that clients could not reach here.
    ///
    /// A node is isolated if no datapath answers it any more, although at least one of those nodes is not known to be
    /// dead and still sends heartbeats. The state ends after [`MAX_CUT_OFF`].
    #[must_use]
    pub fn is_cut_off(&self, now: Moment) -> bool {
        let is_beating = |node: &String| {
            self.datapath_of(node).liveness == Liveness::Unknown && self.has_recent_heartbeat(node, now)
        };
        self.silent_since.is_some_and(|since| now.since(since) < MAX_CUT_OFF)
            && self.silent_datapaths.iter().any(is_beating)
    }

    /// Returns the other nodes whose datapath answers probes but whose heartbeats do not reach the API server.
    pub fn nodes_without_heartbeat(&self, now: Moment) -> impl Iterator<Item = &String> {
        let others = self.heartbeats.keys().filter(|node| **node != self.node_name);
        let is_alive = |node: &&String| self.datapath_of(node).liveness == Liveness::Alive;
        others.filter(is_alive).filter(move |node| !self.has_recent_heartbeat(node, now))
    }

    /// Returns this machine's previous node names: nodes without recent heartbeats that reported one of its MAC
    /// addresses.
    pub fn former_names(&self, now: Moment) -> impl Iterator<Item = &String> {
        let is_own = |mac: Mac| mac != Mac::default() && self.links.values().any(|link| link.mac == mac);
        let others = self.heartbeats.iter().filter(|(node, _)| **node != self.node_name);
        let former = others.filter(move |(_, heartbeat)| heartbeat.report.links.iter().any(|link| is_own(link.mac)));
        former.map(|(node, _)| node).filter(move |node| !self.has_recent_heartbeat(node, now))
    }

    /// Whether none of the datapaths selected by `counts` answers this node's probes, although one of those nodes sends
    /// heartbeats.
    #[must_use]
    pub fn reaches_no_datapath(&self, now: Moment, counts: impl Fn(&str) -> bool) -> bool {
        let mut datapaths = self.datapaths.iter().filter(|(node, _)| counts(node));
        // A node that has just failed still has a recent heartbeat.
        self.silent_since.is_none_or(|since| now.since(since) > HEARTBEAT_TIMEOUT + HEARTBEAT_INTERVAL)
            && datapaths.clone().all(|(_, datapath)| datapath.liveness != Liveness::Alive)
            && datapaths
                .any(|(node, datapath)| datapath.liveness == Liveness::Unknown && self.has_recent_heartbeat(node, now))
    }

    /// Whether `node` has sent a heartbeat recently. The first sight of its Lease counts as one.
    fn has_recent_heartbeat(&self, node: &str, now: Moment) -> bool {
        let judged_at = self.judgement_time(now);
        self.heartbeats.get(node).is_some_and(|heartbeat| judged_at.since(heartbeat.observed) <= HEARTBEAT_TIMEOUT)
    }

    /// Returns how many nodes, in rank order, may take over as the allocator: 0 while it renews its Lease, 1 after the
    /// timeout, and then more, in case the first successors cannot write either.
    #[must_use]
    pub fn allocator_turns(&self, now: Moment) -> usize {
        let lease = self.ipam_lease.as_ref().filter(|lease| lease.renew_time.is_some());
        // The holder continues until another node has taken over.
        if lease.is_none_or(|lease| lease.holder.as_ref() == Some(&self.node_name)) {
            return 0;
        }
        let silence = self.judgement_time(now).since(self.allocator_renewed);
        let Some(overdue) = silence.checked_sub(ALLOCATOR_TIMEOUT) else { return 0 };
        1 + (overdue.as_secs() / ALLOCATOR_TURN.as_secs()) as usize
    }

    /// When the next node will be dead unless it sends a heartbeat. The caller must check again then, since a missing
    /// heartbeat causes no event.
    ///
    /// None: no deadline is pending, or this node does not see its own heartbeats, whose return will cause an event.
    #[must_use]
    pub fn next_liveness_deadline(&self, now: Moment) -> Option<Moment> {
        let judged_at = self.judgement_time(now);
        let end_of_cut_off = self.silent_since.map(|since| Moment(since.0 + MAX_CUT_OFF));
        // From then on this node respects every leader that is alive.
        let view_end = self.view_end().map(|end| Moment(end.0 + Duration::from_millis(1)));
        self.heartbeats
            .iter()
            .filter(|(node, _)| self.datapath_of(node).liveness == Liveness::Unknown)
            .map(|(_, heartbeat)| heartbeat)
            .filter(|heartbeat| judged_at.since(heartbeat.observed) <= HEARTBEAT_TIMEOUT)
            .map(|heartbeat| Moment(heartbeat.observed.0 + HEARTBEAT_TIMEOUT + Duration::from_millis(1)))
            .chain(end_of_cut_off)
            .chain(view_end)
            .filter(|deadline| *deadline > now)
            .min()
    }

    /// Returns when this node's view goes stale, based on the last of its own heartbeats that it saw.
    fn view_end(&self) -> Option<Moment> {
        self.heartbeats.get(&self.node_name).map(|own| Moment(own.observed.0 + VIEW_GRACE))
    }

    /// Resumes liveness evaluation after this node has seen its own heartbeat at `now`. If the view was stale, nodes
    /// that were alive get a full timeout for their next heartbeat, and dead nodes stay dead.
    pub(super) fn resume_view(&mut self, now: Moment) {
        let Some(end) = self.view_end().filter(|end| *end < now) else { return };
        self.allocator_renewed = now;
        for (node, heartbeat) in &mut self.heartbeats {
            let was_alive = end.since(heartbeat.observed) <= HEARTBEAT_TIMEOUT;
            if was_alive || *node == self.node_name {
                heartbeat.observed = now;
            } else {
                heartbeat.observed = Moment(heartbeat.observed.0 + now.since(end));
            }
        }
    }
}
