//! Tracks each VIP's leader, from its Lease or from a newer leadership claim that is not in the Lease yet.
//!
//! A claim consists of an election term and a node, and the highest term wins. If two claims have the same term, the
//! one in the Lease wins, because only one node can have written it. If neither is in the Lease, the node whose name
//! sorts first wins.
//!
//! A claim ends only by a higher term or by a release, which is a Lease without a holder. A restarted agent has
//! forgotten its unrecorded claims, so the other agents relay them.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use super::{
    AllocatorLease, ClusterState, Moment, NodeAnnouncement, NodeReport, UnrecordedLeader, VipLease, event::Delivery,
};

/// How long an [`UnrecordedLeader`] is kept even if the VIP Lease already records the same leadership claim.
///
/// The entry is still needed if another node's watch lags, or if the Lease is deleted and re-created.
const RECORDED_LEADER_KEPT_FOR: Duration = Duration::from_secs(60);
/// Minimum time for which another node's takeover of a VIP stays in `recent_takeovers`. The entry is removed at the
/// first API server event after this time.
const RECENT_TAKEOVER: Duration = Duration::from_secs(1);

impl ClusterState {
    /// Returns the VIP's leader and election term as known to this node, or `(None, 0)` if the VIP has never had a
    /// leader.
    #[must_use]
    pub fn leader(&self, vip: IpAddr) -> (Option<&str>, u64) {
        let recorded = self.served_vip_lease(vip).map_or((None, 0), |lease| (lease.holder.as_deref(), lease.term));
        let claim = self.unrecorded_leaders.get(&vip).filter(|leader| leader.term > recorded.1);
        let (leader, term) = claim.map_or(recorded, |leader| (Some(leader.node.as_str()), leader.term));
        match self.released_terms.get(&vip) {
            Some(released) if *released >= term => (None, *released),
            _ => (leader, term),
        }
    }

    /// Builds the state message that this agent sends to the other agents.
    ///
    /// The message contains this node's report, its own VIP leadership claims, and the claims that it relays for other
    /// nodes.
    #[must_use]
    pub fn announcement(&self, report: &NodeReport) -> NodeAnnouncement {
        let own = self.current_claims().filter(|(_, leader)| leader.node == self.node_name);
        NodeAnnouncement {
            report: report.clone(),
            claims: own.map(|(vip, leader)| (vip, leader.term)).collect(),
            relayed_claims: self.relayed_claims(),
        }
    }

    /// Returns the other nodes' leadership claims that this agent must relay to its peers.
    ///
    /// A claim is relayed only if the VIP Lease does not record it yet and the claiming node might not deliver it to
    /// all peers. That is the case if the claim is missing from that node's own messages, or if a network partition
    /// separates that node from some peers.
    pub(super) fn relayed_claims(&self) -> BTreeMap<IpAddr, (String, u64)> {
        let is_relayed = |(vip, leader): &(IpAddr, &UnrecordedLeader)| {
            let announced = self
                .announcement_of(&leader.node)
                .filter(|announcement| announcement.report.reachability.partitioned_from.is_empty())
                .and_then(|announcement| announcement.claims.get(vip));
            leader.node != self.node_name
                && self.served_vip_lease(*vip).is_some_and(|lease| lease.term < leader.term)
                && announced.is_none_or(|term| *term < leader.term)
        };
        self.current_claims()
            .filter(is_relayed)
            .map(|(vip, leader)| (vip, (leader.node.clone(), leader.term)))
            .collect()
    }

    /// Returns the VIP leadership claims that have been neither superseded by another claim nor released by the leader.
    fn current_claims(&self) -> impl Iterator<Item = (IpAddr, &UnrecordedLeader)> {
        let all = self.unrecorded_leaders.iter().map(|(vip, leader)| (*vip, leader));
        all.filter(|(vip, leader)| self.leader(*vip) == (Some(leader.node.as_str()), leader.term))
    }

    /// Records a leadership claim that `node` has just sent for `vip`. Returns whether the leader or the term changed.
    pub fn observe_claim(&mut self, vip: IpAddr, node: &str, term: u64, now: Moment) -> bool {
        let was_leader = self.leader(vip).0 == Some(node);
        let is_adopted = self.adopt_claim(vip, node, term, now);
        if is_adopted && !was_leader {
            self.mark_alive(node, now);
        }
        is_adopted
    }

    /// Records a leadership claim without marking `node` as alive, because the claim may be old. Returns whether the
    /// leader or the election term changed.
    pub(super) fn adopt_claim(&mut self, vip: IpAddr, node: &str, term: u64, now: Moment) -> bool {
        let recorded_term = self.served_vip_lease(vip).map_or(0, |lease| lease.term);
        let (leader, known_term) = self.leader(vip);
        let wins_tie = term > recorded_term && leader.is_some_and(|leader| node < leader);
        if term < known_term || term == known_term && !wins_tie {
            return false;
        }
        if leader != Some(node) && node != self.node_name {
            self.recent_takeovers.insert(vip, now);
        }
        self.unrecorded_leaders.insert(vip, UnrecordedLeader { node: node.to_owned(), term, announced_at: now });
        true
    }

    /// Records a leadership claim for `vip` that came from the datapath of `node`. Returns whether anything changed.
    ///
    /// If this node holds the VIP Lease with the same election term, it claims the VIP again with the next term. This
    /// situation arises if two nodes claim the same term, this node wins the Lease, and the other node's agent fails
    /// before it learns the result. A datapath steps down only for a higher term, so the other node's datapath would
    /// otherwise keep announcing the VIP.
    pub(super) fn observe_datapath_claim(&mut self, vip: IpAddr, node: &str, term: u64, now: Moment) -> bool {
        let is_own = |lease: &VipLease| lease.term == term && lease.holder.as_ref() == Some(&self.node_name);
        if node == self.node_name || self.leader(vip).1 != term || !self.vip_leases.get(&vip).is_some_and(is_own) {
            return self.observe_claim(vip, node, term, now);
        }
        self.unrecorded_leaders.insert(
            vip,
            UnrecordedLeader { node: self.node_name.clone(), term: term.saturating_add(1), announced_at: now },
        );
        true
    }

    /// Stores a new version of the VIP's Lease. Returns whether it differs from the previous version.
    pub(super) fn apply_vip_lease(&mut self, vip: IpAddr, lease: VipLease, delivery: Delivery, now: Moment) -> bool {
        let leader_before = self.leader(vip).0.map(str::to_owned);
        self.deleted_vip_leases.remove(&vip);
        if lease.holder.is_none() && lease.term > 0 {
            let released = self.released_terms.entry(vip).or_default();
            *released = lease.term.max(*released);
        }
        let Some(old) = self.vip_leases.insert(vip, lease.clone()) else { return true };
        // Agents never lower the term, or change the holder within a term. After such an external edit or a stale list,
        // keep the leader, with a term above that in the Lease.
        let is_regression =
            lease.term < old.term || lease.term == old.term && lease.holder.is_some() && lease.holder != old.holder;
        let is_released = self.released_terms.get(&vip).is_some_and(|released| *released >= old.term);
        if let Some(node) = old.holder.clone().filter(|_| is_regression && !is_released) {
            let term = old.term.max(lease.term.saturating_add(1));
            // The former Lease takes precedence over a claim with the same term.
            if self.unrecorded_leaders.get(&vip).is_none_or(|leader| leader.term < term || leader.term == old.term) {
                self.unrecorded_leaders.insert(vip, UnrecordedLeader { node, term, announced_at: now });
            }
        }
        let leader = self.leader(vip).0.map(str::to_owned);
        if let Some(leader) =
            leader.filter(|leader| Some(leader) != leader_before.as_ref() && *leader != self.node_name)
        {
            self.recent_takeovers.insert(vip, now);
            // A watch that resumes after an outage delivers old updates.
            if delivery == Delivery::Watch && self.is_view_current_at(now) {
                self.mark_alive(&leader, now);
            }
        }
        *old != lease
    }

    /// Marks the holder of the allocator Lease as alive if it has just acquired the Lease.
    pub(super) fn mark_new_allocator_alive(&mut self, lease: &AllocatorLease, now: Moment) {
        if let (Some(old), Some(holder)) = (&self.ipam_lease, &lease.holder)
            && old.holder != lease.holder
        {
            self.mark_alive(holder, now);
        }
    }

    /// Records evidence that `node` is alive, even if this node cannot reach it.
    fn mark_alive(&mut self, node: &str, now: Moment) {
        if node != self.node_name && !self.is_alive(node, now) {
            self.alive_but_unreachable.insert(node.to_owned());
        }
    }

    /// Expires old entries from the list of recent takeovers, and returns whether there were any. Called on each API
    /// server event.
    pub(super) fn expire_recent_takeovers(&mut self, now: Moment) -> bool {
        let before = self.recent_takeovers.len();
        self.recent_takeovers.retain(|_, since| now.since(*since) < RECENT_TAKEOVER);
        self.recent_takeovers.len() < before
    }

    /// Remembers the leader of a VIP whose Lease was deleted, so that the leader does not change if the Lease is
    /// re-created.
    pub(super) fn keep_leader_of_deleted_lease(&mut self, vip: IpAddr, now: Moment) {
        if let (Some(node), term) = self.leader(vip) {
            let node = node.to_owned();
            self.unrecorded_leaders.insert(vip, UnrecordedLeader { node, term, announced_at: now });
        }
    }

    /// Removes leadership records that are no longer needed: old claims that the VIP Leases now record, and entries in
    /// `released_terms` that a later election term has superseded.
    pub(super) fn prune_unrecorded_leaders(&mut self, now: Moment) {
        let (leases, deleted) = (&self.vip_leases, &self.deleted_vip_leases);
        self.unrecorded_leaders.retain(|vip, leader| {
            now.since(leader.announced_at) < RECORDED_LEADER_KEPT_FOR
                || deleted.contains_key(vip)
                || leases.get(vip).is_some_and(|lease| lease.term < leader.term)
        });
        self.released_terms.retain(|vip, term| {
            deleted.contains_key(vip)
                || self.unrecorded_leaders.contains_key(vip)
                || leases.get(vip).is_some_and(|lease| lease.term <= *term)
        });
    }
}

#[cfg(test)]
mod tests;
