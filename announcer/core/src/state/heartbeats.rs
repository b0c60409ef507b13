//! Applies changes to the nodes' heartbeat Leases.
//!
//! A deleted heartbeat Lease does not show that the node has left: an operator may have deleted it, and a running agent
//! re-creates it. The heartbeat therefore stays in the state until there is other evidence.

use std::{collections::BTreeSet, time::Duration};

use super::{
    ChangeSet, ClusterState, Heartbeat, Liveness, Mac, Moment, NodeReport,
    event::Delivery,
    liveness::HEARTBEAT_INTERVAL,
    liveness::{HEARTBEAT_TIMEOUT, VIEW_GRACE},
};

/// Minimum time for which a node is remembered after its heartbeat Lease was deleted and its datapath stopped answering
/// probes.
///
/// Once a node is forgotten, the connections that it served are reset. This time is therefore longer than the time for
/// which TCP retransmits before it gives up (924 s by default on Linux).
const DELETED_HEARTBEAT_KEPT_FOR: Duration = Duration::from_secs(1_000);

impl Heartbeat {
    /// Returns the first moment at which the heartbeat is older than [`HEARTBEAT_TIMEOUT`].
    pub(super) fn expiry(&self) -> Moment {
        Moment(self.observed.0 + HEARTBEAT_TIMEOUT + Duration::from_millis(1))
    }
}

impl ClusterState {
    pub(super) fn apply_heartbeat(
        &mut self,
        node: &str,
        (resource_version, renew_time, report): (String, String, NodeReport),
        delivery: Delivery,
        now: Moment,
    ) -> ChangeSet {
        let state_before = self.node_state(node, now);
        let had_recent_heartbeat = self.has_recent_heartbeat(node, now);
        if node == self.node_name && delivery == Delivery::List {
            self.inherit_former_addresses(&report);
        }
        let report = self.newest_report(node, report);
        let renewed = (delivery == Delivery::Watch).then_some(now);
        let Some(heartbeat) = self.heartbeats.get_mut(node) else {
            let new = Heartbeat {
                resource_version,
                renew_time,
                observed: now,
                renewed,
                renewed_before: None,
                is_only_listed: renewed.is_none(),
                first_seen: now,
                deleted_at: None,
                report,
            };
            self.heartbeats.insert(node.to_owned(), new);
            return ChangeSet { heartbeats: true, ..ChangeSet::default() };
        };
        let was_deleted = heartbeat.deleted_at.take().is_some();
        let heartbeats = was_deleted || heartbeat.report.is_relevant_change(&report);
        let mut change = ChangeSet { heartbeats, ..ChangeSet::default() };
        heartbeat.resource_version = resource_version;
        heartbeat.report = report;
        if heartbeat.renew_time == renew_time {
            return change;
        }
        heartbeat.renew_time = renew_time;
        // A list does not show when the Lease was renewed. It restarts the timeout, but makes no node Up.
        heartbeat.is_only_listed = renewed.is_none() && (heartbeat.is_only_listed || !had_recent_heartbeat);
        if heartbeat.renewed.is_some_and(|last| renewed.is_some() && now.since(last) >= HEARTBEAT_INTERVAL / 2) {
            heartbeat.renewed_before = heartbeat.renewed;
        }
        heartbeat.renewed = renewed.or(heartbeat.renewed.filter(|_| had_recent_heartbeat));
        change.heartbeats |= now.since(heartbeat.observed) > VIEW_GRACE;
        if node == self.node_name {
            change |= self.on_own_heartbeat(now);
        }
        if let Some(heartbeat) = self.heartbeats.get_mut(node) {
            heartbeat.observed = now;
        }
        change.heartbeats |= self.node_state(node, now) != state_before;
        change
    }

    /// Called when the watch delivers this node's own heartbeat, which proves that the watch works. Resumes the
    /// heartbeat timeouts of all nodes, and removes expired state.
    fn on_own_heartbeat(&mut self, now: Moment) -> ChangeSet {
        self.resume_view(now);
        self.prune_unrecorded_leaders(now);
        // Reconcile again, to expire former addresses and to check whether unreachable nodes still renew their Leases.
        let has_former_addresses = self.own_report.as_ref().is_some_and(|own| !own.former_addresses.is_empty());
        let heartbeats = has_former_addresses || !self.alive_but_unreachable.is_empty();
        let datapaths = &self.datapaths;
        self.alive_but_unreachable
            .retain(|node| datapaths.get(node).is_some_and(|datapath| datapath.liveness == Liveness::Dead));
        ChangeSet { heartbeats, ..ChangeSet::default() }
    }

    /// Marks the heartbeat of `node` as deleted. See [`Self::remove_departed_nodes`].
    pub(super) fn delete_heartbeat(&mut self, node: &str, now: Moment) -> ChangeSet {
        let Some(heartbeat) = self.heartbeats.get_mut(node).filter(|heartbeat| heartbeat.deleted_at.is_none()) else {
            return ChangeSet::default();
        };
        heartbeat.deleted_at = Some(now);
        ChangeSet { heartbeats: true, own_heartbeat_lost: node == self.node_name, ..ChangeSet::default() }
    }

    /// Removes each node that no longer runs announcer and whose heartbeat Lease was deleted.
    ///
    /// No timer is needed, because this function runs at least every 10 s, whenever this node receives its own
    /// heartbeat.
    pub(super) fn remove_departed_nodes(&mut self, now: Moment) -> ChangeSet {
        let all = self.heartbeats.iter();
        let departed: Vec<String> = all
            .filter(|(node, heartbeat)| self.has_departed(node, heartbeat, now))
            .map(|(node, _)| node.clone())
            .collect();
        for node in &departed {
            self.heartbeats.remove(node);
        }
        let is_lost = !departed.is_empty();
        ChangeSet { heartbeats: is_lost, loss: is_lost, ..ChangeSet::default() }
    }

    fn has_departed(&self, node: &str, heartbeat: &Heartbeat, now: Moment) -> bool {
        let Some(deleted_at) = heartbeat.deleted_at.filter(|_| node != self.node_name) else { return false };
        let is_renamed = || {
            let mut others = self.heartbeats.values().filter(|other| other.deleted_at.is_none());
            others.any(|other| !macs(&other.report).is_disjoint(&macs(&heartbeat.report)))
        };
        if self.is_node_deleted(node) || is_renamed() {
            return true;
        }
        if self.datapath_of(node).liveness == Liveness::Alive {
            return false;
        }
        let last_evidence = self.dead_since.get(node).map_or(deleted_at, |since| deleted_at.max(*since));
        // On an uninstall, the agent reports that it is leaving, and then `announcer cleanup` deletes the Lease.
        heartbeat.report.leaving || self.judgement_time(now).since(last_evidence) >= DELETED_HEARTBEAT_KEPT_FOR
    }
}

fn macs(report: &NodeReport) -> BTreeSet<Mac> {
    report.links.iter().map(|link| link.mac).filter(|mac| *mac != Mac::default()).collect()
}

#[cfg(test)]
mod tests;
