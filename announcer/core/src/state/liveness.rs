//! Heartbeat timeouts, and whether this node's own view of the cluster can be trusted. The state of each node is in
//! [`node_state`](super::node_state).
//!
//! A missing heartbeat indicates a node failure only while this node's API watch works. The agent verifies the watch by
//! receiving its own heartbeat through it. While that heartbeat is overdue, all heartbeat timeouts are paused, so a
//! node that loses the API server suspects no other node.

use std::time::Duration;

use super::{ClusterState, Heartbeat, Liveness, Mac, Moment, NodeReport, NodeState};

/// Interval at which each agent renews its heartbeat Lease.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// How long a heartbeat Lease can go without renewal before its node becomes Suspect. This applies to nodes that cannot
/// be probed.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(25);
/// How long the allocator can go without renewing its Lease before another node replaces it. The allocator normally
/// renews the Lease every 5 s.
const ALLOCATOR_TIMEOUT: Duration = Duration::from_secs(20);
/// While the current IP allocator is unresponsive, one more node becomes eligible to replace it each time this interval
/// elapses.
const ALLOCATOR_TURN: Duration = Duration::from_secs(10);
/// Maximum time for which a node considers itself isolated when no other node answers its probes. After that, it
/// assumes that a firewall drops the probes, and determines liveness from Leases only.
const MAX_CUT_OFF: Duration = Duration::from_secs(60);
/// How long this node considers its cluster state up to date after the watch delivers this node's own heartbeat. The
/// value allows for one heartbeat interval, jitter, and API server latency.
pub const VIEW_GRACE: Duration = Duration::from_secs(15);

impl ClusterState {
    /// Returns the time against which heartbeat timeouts are evaluated. This is normally `now`. While the cluster state
    /// is stale, it is the time at which the state became stale, which pauses the timeouts.
    #[must_use]
    pub fn judgement_time(&self, now: Moment) -> Moment {
        self.view_end().map_or(now, |end| now.min(end))
    }

    /// Whether `node` may be alive and able to announce VIPs, even if this node cannot reach it.
    ///
    /// This check prevents two partitioned nodes from declaring each other dead and repeatedly taking over each other's
    /// VIPs. If a majority of the nodes cannot reach `node`, they still take over its VIPs, because `node` may have
    /// failed since it was last known to be alive. The nodes in the minority then leave those VIPs to the majority.
    #[must_use]
    pub fn may_be_alive(&self, node: &str, now: Moment) -> bool {
        let is_not_stale = || self.has_recent_heartbeat(node, now) || !self.heartbeats.contains_key(node);
        let is_partitioned = |report: &NodeReport| report.reachability.partitioned_from.contains(node);
        self.is_alive(node, now)
            || self.alive_but_unreachable.contains(node) && is_not_stale() && !self.is_suspected_by_majority(node)
            || self.own_report.as_ref().is_some_and(is_partitioned)
    }

    /// Whether more than half of all nodes report that they cannot reach `node`.
    ///
    /// Only the reports of this node and of the agents connected to it are counted. As a result, at most one side of a
    /// network partition has a majority.
    fn is_suspected_by_majority(&self, node: &str) -> bool {
        let of_peers = self.heartbeats.keys().filter_map(|peer| Some(&self.announcement_of(peer)?.report));
        let reports = self.own_report.iter().chain(of_peers);
        2 * reports.filter(|report| report.reachability.suspects.contains(node)).count() > self.heartbeats.len()
    }

    /// Whether this node is isolated from the network, and therefore must not take over VIPs.
    ///
    /// This node considers itself isolated if all other nodes have stopped answering its probes, but at least one of
    /// them appears to be running: that node has not been declared dead and still renews its heartbeat Lease. This node
    /// stops considering itself isolated after `MAX_CUT_OFF`.
    #[must_use]
    pub fn is_cut_off(&self, now: Moment) -> bool {
        let is_beating =
            |node: &String| self.datapath_of(node).liveness == Liveness::Unknown && self.is_alive(node, now);
        self.silent_since.is_some_and(|since| now.since(since) < MAX_CUT_OFF)
            && self.silent_datapaths.iter().any(is_beating)
    }

    /// Returns the other nodes whose datapath answers probes but whose heartbeats do not reach the API server.
    pub fn nodes_without_heartbeat(&self, now: Moment) -> impl Iterator<Item = &String> {
        let others = self.heartbeats.keys().filter(|node| **node != self.node_name);
        let is_alive = |node: &&String| self.datapath_of(node).liveness == Liveness::Alive;
        others.filter(is_alive).filter(move |node| !self.has_recent_heartbeat(node, now))
    }

    /// Returns the node names that this machine had before it was renamed. These are the nodes that have no recent
    /// heartbeat and that reported one of this machine's MAC addresses.
    pub fn former_names(&self, now: Moment) -> impl Iterator<Item = &String> {
        let is_own = |mac: Mac| mac != Mac::default() && self.links.values().any(|link| link.mac == mac);
        let others = self.heartbeats.iter().filter(|(node, _)| **node != self.node_name);
        let former = others.filter(move |(_, heartbeat)| heartbeat.report.links.iter().any(|link| is_own(link.mac)));
        former.map(|(node, _)| node).filter(move |node| !self.has_recent_heartbeat(node, now))
    }

    /// Whether no datapath answers this node's probes, although at least one of the probed nodes still sends
    /// heartbeats. Only nodes for which `counts` returns true are considered.
    #[must_use]
    pub fn reaches_no_datapath(&self, now: Moment, counts: impl Fn(&str) -> bool) -> bool {
        let mut datapaths = self.datapaths.iter().filter(|(node, _)| counts(node));
        // A node that has just failed still has a recent heartbeat.
        self.silent_since.is_none_or(|since| now.since(since) > HEARTBEAT_TIMEOUT + HEARTBEAT_INTERVAL)
            && datapaths.clone().all(|(_, datapath)| datapath.liveness != Liveness::Alive)
            && datapaths.any(|(node, _)| self.node_state(node, now).is_some_and(NodeState::is_responding))
    }

    /// Whether `node` has a heartbeat that has not timed out yet.
    pub(super) fn has_recent_heartbeat(&self, node: &str, now: Moment) -> bool {
        self.heartbeats.get(node).is_some_and(|heartbeat| self.judgement_time(now) < heartbeat.expiry())
    }

    /// Returns how many candidate nodes, in order of preference, may take over as the IP allocator.
    ///
    /// The result is 0 as long as the current allocator renews its Lease. It becomes 1 when that Lease times out. It
    /// then increases over time, in case the first candidates cannot write to the API server either.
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

    /// Returns the next time at which a timeout changes the state of a node, or changes whether this node is isolated.
    /// The caller must rerun the leader election at that time.
    ///
    /// Returns `None` if no timeout is pending, or if timeouts are paused because the watch is not delivering this
    /// node's own heartbeats.
    #[must_use]
    pub fn next_liveness_deadline(&self, now: Moment) -> Option<Moment> {
        let end_of_cut_off = self.silent_since.map(|since| Moment(since.0 + MAX_CUT_OFF));
        // The election must also rerun when the cluster state would become stale. If it is stale then, this node stops
        // preempting live leaders. Otherwise, later timeouts start to apply.
        let view_end = self.view_end().map(|end| Moment(end.0 + Duration::from_millis(1)));
        let of_nodes = self.heartbeats.keys().flat_map(|node| self.state_deadlines(node));
        let unreachable = self.alive_but_unreachable.iter().filter_map(|node| self.heartbeats.get(node));
        let of_nodes = of_nodes.chain(unreachable.map(Heartbeat::expiry));
        of_nodes.chain(end_of_cut_off).chain(view_end).filter(|deadline| *deadline > now).min()
    }

    /// Whether the cluster state counts as up to date until `at`. If it does, a timeout that expires at that time can
    /// be trusted, because it was not caused by a stalled watch.
    pub(super) fn is_view_current_at(&self, at: Moment) -> bool {
        self.judgement_time(at) == at
    }

    /// Returns the time at which the cluster state becomes stale, unless the watch delivers another of this node's
    /// heartbeats.
    fn view_end(&self) -> Option<Moment> {
        self.heartbeats.get(&self.node_name).map(|own| Moment(own.observed.0 + VIEW_GRACE))
    }

    /// Resumes heartbeat timeouts after the watch has delivered this node's own heartbeat at `now`.
    ///
    /// If the cluster state was stale, the timeout restarts for each node that was alive when the state became stale.
    /// Nodes whose heartbeat had already timed out remain timed out.
    pub(super) fn resume_view(&mut self, now: Moment) {
        let Some(end) = self.view_end().filter(|end| *end < now) else { return };
        self.allocator_renewed = now;
        for (node, heartbeat) in &mut self.heartbeats {
            let was_alive = end < heartbeat.expiry();
            if was_alive || *node == self.node_name {
                heartbeat.observed = now;
            } else {
                heartbeat.observed = Moment(heartbeat.observed.0 + now.since(end));
            }
        }
    }
}
