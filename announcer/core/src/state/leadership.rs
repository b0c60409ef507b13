//! Tracks each VIP's leader, from its Lease or from a newer leadership claim that is not in the Lease yet.
//!
//! A claim consists of an election term and a node, and the highest term wins. If two claims have the same term, the
//! one in the Lease wins, because only one node can have written it. If neither is in the Lease, the node whose name
//! sorts first wins.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

use super::{AllocatorLease, ClusterState, Liveness, Moment, NodeAnnouncement, UnrecordedLeader, VipLease};

/// How long an [`UnrecordedLeader`] is kept even though the VIP Lease already records its claim, in case another node's
/// watch lags or the Lease is deleted and re-created.
const RECORDED_LEADER_KEPT_FOR: Duration = Duration::from_secs(60);
/// Minimum time for which a takeover counts as recent. It stops being recent at the first API server event after this
/// time.
const RECENT_TAKEOVER: Duration = Duration::from_secs(1);
/// Maximum time that a leader takes to send its leadership claim to the other agents.
const ANNOUNCED_WITHIN: Duration = Duration::from_secs(5);

impl ClusterState {
    /// Returns the VIP's leader and election term as known to this node, or `(None, 0)` if the VIP has never had a
    /// leader.
    #[must_use]
    pub fn leader(&self, vip: IpAddr) -> (Option<&str>, u64) {
        let (holder, term) = self.vip_leases.get(&vip).map_or((None, 0), |lease| (lease.holder.as_deref(), lease.term));
        match self.unrecorded_leaders.get(&vip) {
            Some(leader) if leader.term > term => {
                (Some(leader.node.as_str()).filter(|_| !leader.disowned).or(holder), leader.term)
            }
            _ => (holder, term),
        }
    }

    /// Records a leadership claim by `node` for `vip` with the given election term. Returns whether the leader changed.
    pub fn observe_claim(&mut self, vip: IpAddr, node: &str, term: u64, now: Moment) -> bool {
        let recorded_term = self.vip_leases.get(&vip).map_or(0, |lease| lease.term);
        let (leader, known_term) = self.leader(vip);
        let is_first_by_name = leader.is_none_or(|leader| node < leader);
        if term < known_term || term == known_term && (term == recorded_term || !is_first_by_name) {
            return false;
        }
        let is_new_leader = leader != Some(node);
        self.unrecorded_leaders
            .insert(vip, UnrecordedLeader { node: node.to_owned(), term, announced_at: now, disowned: false });
        if is_new_leader {
            self.mark_recent_takeover(vip, now);
        }
        is_new_leader
    }

    /// Records a leadership claim for `vip` that came from the datapath of `node`. Returns whether anything changed.
    ///
    /// A datapath steps down only for a higher election term. Suppose that two nodes claim the same term, this node
    /// wins the Lease, and the other agent fails before it notices. The other datapath would never step down, so this
    /// node claims the VIP again with the next term.
    pub(super) fn observe_datapath_claim(&mut self, vip: IpAddr, node: &str, term: u64, now: Moment) -> bool {
        let is_own = |lease: &VipLease| lease.term == term && lease.holder.as_ref() == Some(&self.node_name);
        if node == self.node_name || self.leader(vip).1 != term || !self.vip_leases.get(&vip).is_some_and(is_own) {
            return self.observe_claim(vip, node, term, now);
        }
        self.unrecorded_leaders.insert(
            vip,
            UnrecordedLeader {
                node: self.node_name.clone(),
                term: term.saturating_add(1),
                announced_at: now,
                disowned: false,
            },
        );
        true
    }

    /// Stores a new version of the VIP's Lease. Returns whether it differs from the previous version.
    pub(super) fn apply_vip_lease(&mut self, vip: IpAddr, lease: VipLease, now: Moment) -> bool {
        let leader_before = self.leader(vip).0.map(str::to_owned);
        let Some(old) = self.vip_leases.insert(vip, lease) else { return true };
        let Some(lease) = self.vip_leases.get(&vip) else { return true };
        let changed = old != *lease;
        // Agents never write such a change, so it is an external edit. Keep the leader, with a term above both.
        let is_external_edit =
            lease.term < old.term || lease.term == old.term && lease.holder.is_some() && lease.holder != old.holder;
        if let Some(node) = old.holder.filter(|_| is_external_edit) {
            let term = old.term.max(lease.term).saturating_add(1);
            if self.unrecorded_leaders.get(&vip).is_none_or(|leader| leader.term < term) {
                self.unrecorded_leaders
                    .insert(vip, UnrecordedLeader { node, term, announced_at: now, disowned: false });
            }
        }
        if self.leader(vip).0 != leader_before.as_deref() {
            self.mark_recent_takeover(vip, now);
        }
        changed
    }

    /// Records a recent takeover of `vip` by another node, and marks that node as alive.
    fn mark_recent_takeover(&mut self, vip: IpAddr, now: Moment) {
        let Some(leader) = self.leader(vip).0.map(str::to_owned) else { return };
        if leader == self.node_name {
            return;
        }
        self.recent_takeovers.insert(vip, now);
        self.mark_alive(&leader);
    }

    /// Marks the holder of the allocator Lease as alive if it has just acquired the Lease.
    pub(super) fn mark_new_allocator_alive(&mut self, lease: &AllocatorLease) {
        if let (Some(old), Some(holder)) = (&self.ipam_lease, &lease.holder)
            && old.holder != lease.holder
            && *holder != self.node_name
        {
            self.mark_alive(holder);
        }
    }

    /// Records evidence that `node` is alive, even if this node cannot reach it.
    fn mark_alive(&mut self, node: &str) {
        let is_reachable = match self.datapath_of(node).liveness {
            Liveness::Alive => true,
            Liveness::Unknown => self.heartbeats.contains_key(node),
            Liveness::Dead => false,
        };
        if !is_reachable {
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
            self.unrecorded_leaders.insert(vip, UnrecordedLeader { node, term, announced_at: now, disowned: false });
        }
    }

    /// Marks leadership claims that the claiming node no longer sends to its peers. Returns whether this changes the
    /// leader of a VIP.
    ///
    /// If an agent is replaced before the Lease records its claim, the new agent knows only the Lease. Agents also stop
    /// sending a claim once the Lease records it, so this check requires a working Lease watch.
    pub(super) fn drop_disowned_claims(&mut self, now: Moment) -> bool {
        let sees_leases = self.judgement_time(now) == now;
        let is_disowned = |vip: &IpAddr, leader: &UnrecordedLeader| {
            let claims_vip = |announcement: &Arc<NodeAnnouncement>| {
                announcement.claims.get(vip).is_some_and(|term| *term >= leader.term)
            };
            leader.node != self.node_name
                && self.announcement_of(&leader.node).is_some_and(|announcement| !claims_vip(announcement))
        };
        let overdue =
            self.unrecorded_leaders.iter().filter(|(_, leader)| now.since(leader.announced_at) >= ANNOUNCED_WITHIN);
        let disowned: BTreeSet<IpAddr> =
            overdue.filter(|(vip, leader)| sees_leases && is_disowned(vip, leader)).map(|(vip, _)| *vip).collect();
        let mut changed = false;
        for (vip, leader) in &mut self.unrecorded_leaders {
            let is_lease_behind = self.vip_leases.get(vip).is_some_and(|lease| lease.term < leader.term);
            changed |= is_lease_behind && leader.disowned != disowned.contains(vip);
            leader.disowned = disowned.contains(vip);
        }
        changed
    }

    /// Removes old leadership claims that have since been recorded in their Leases.
    pub(super) fn prune_unrecorded_leaders(&mut self, now: Moment) {
        let vip_leases = &self.vip_leases;
        self.unrecorded_leaders.retain(|vip, leader| {
            now.since(leader.announced_at) < RECORDED_LEADER_KEPT_FOR
                || vip_leases.get(vip).is_some_and(|lease| lease.term < leader.term)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{DatapathHealth, Heartbeat, Peer, Peering, VipLease};

    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    fn at(seconds: u64) -> Moment {
        Moment(Duration::from_secs(seconds))
    }

    fn state(holder: &str, term: u64) -> ClusterState {
        let mut state = ClusterState::new("n1");
        state.vip_leases.insert(VIP, VipLease { holder: Some(holder.to_owned()), term, ..VipLease::default() });
        state
    }

    #[test]
    fn higher_term_wins_and_lease_breaks_ties() {
        let mut state = state("n1", 3);
        assert!(!state.observe_claim(VIP, "n2", 3, at(0)));
        assert_eq!(state.leader(VIP), (Some("n1"), 3));
        assert!(state.observe_claim(VIP, "n3", 4, at(0)));
        assert!(state.observe_claim(VIP, "n2", 4, at(0)), "the first node by name wins, regardless of arrival order");
        assert!(!state.observe_claim(VIP, "n3", 4, at(0)));
        assert_eq!(state.leader(VIP), (Some("n2"), 4));
        state.vip_leases.insert(VIP, VipLease { holder: Some("n3".to_owned()), term: 4, ..VipLease::default() });
        assert_eq!(state.leader(VIP), (Some("n3"), 4));
    }

    #[test]
    fn leader_learned_from_claim_is_kept_until_vip_lease_records_it() {
        let mut state = state("n1", 3);
        state.observe_claim(VIP, "n2", 4, at(0));
        state.prune_unrecorded_leaders(at(3_600));
        assert_eq!(state.leader(VIP), (Some("n2"), 4));
        state.vip_leases.insert(VIP, VipLease { holder: Some("n2".to_owned()), term: 4, ..VipLease::default() });
        state.prune_unrecorded_leaders(at(59));
        assert!(!state.unrecorded_leaders.is_empty());
        state.prune_unrecorded_leaders(at(60));
        assert!(state.unrecorded_leaders.is_empty());
    }

    #[test]
    fn recreated_lease_keeps_its_leader() {
        let mut state = state("n2", 7);
        state.keep_leader_of_deleted_lease(VIP, at(0));
        state.vip_leases.insert(VIP, VipLease::default());
        assert_eq!(state.leader(VIP), (Some("n2"), 7));
    }

    #[test]
    fn external_lease_edit_does_not_change_leader() {
        for (holder, term) in [(Some("n9"), 7), (Some("n9"), 0), (None, 0), (Some("n2"), 3)] {
            let mut state = state("n2", 7);
            let edited = VipLease { holder: holder.map(str::to_owned), term, ..VipLease::default() };
            state.apply_vip_lease(VIP, edited, at(0));
            assert_eq!(state.leader(VIP), (Some("n2"), 8), "{holder:?} {term}");
        }
        let mut state = state("n2", 7);
        state.apply_vip_lease(VIP, VipLease { term: 7, ..VipLease::default() }, at(0));
        assert_eq!(state.leader(VIP), (None, 7), "this is how a node releases a VIP");
    }

    #[test]
    fn recent_takeover_expires_on_first_api_event_after_one_second() {
        let mut state = state("n2", 7);
        state.observe_claim(VIP, "n3", 8, at(10));
        assert!(!state.expire_recent_takeovers(at(10)) && state.recent_takeovers.contains_key(&VIP));
        assert!(state.expire_recent_takeovers(at(3_600)) && state.recent_takeovers.is_empty());
        state.observe_claim(VIP, "n1", 9, at(3_600));
        assert!(state.recent_takeovers.is_empty(), "this node knows why it claimed");
    }

    #[test]
    fn leadership_claim_keeps_unreachable_node_eligible() {
        let mut state = state("n1", 7);
        state.heartbeats.insert("n2".to_owned(), Heartbeat::default());
        state
            .datapaths
            .insert("n2".to_owned(), DatapathHealth { liveness: Liveness::Dead, ..DatapathHealth::default() });
        assert!(!state.may_be_alive("n2", at(0)));
        state.observe_claim(VIP, "n2", 8, at(0));
        assert!(
            state.may_be_alive("n2", at(0)) && !state.is_alive("n2", at(0)),
            "it may lead, but this node's tables give it no rows"
        );
    }

    #[test]
    fn lease_holder_raises_term_when_other_datapath_claims_same_term() {
        let mut winner = state("n1", 7);
        assert!(winner.observe_datapath_claim(VIP, "n2", 7, at(0)));
        assert_eq!(winner.leader(VIP), (Some("n1"), 8));
        let mut loser = state("n2", 7);
        assert!(!loser.observe_datapath_claim(VIP, "n2", 7, at(0)));
        assert_eq!(loser.leader(VIP), (Some("n2"), 7));
    }

    #[test]
    fn leadership_reverts_to_lease_holder_when_claim_is_dropped() {
        let mut state = state("n1", 7);
        state.observe_claim(VIP, "n2", 8, at(0));
        let peering = |claims: &[(IpAddr, u64)]| {
            let claims = claims.iter().copied().collect();
            let announcement = NodeAnnouncement { claims, ..NodeAnnouncement::default() };
            let peer = Peer { agent: Liveness::Alive, announcement: Some(Arc::new(announcement)), ..Peer::default() };
            Peering { error: None, peers: [("n2".to_owned(), peer)].into() }
        };
        state.apply_peers(peering(&[(VIP, 8)]), at(60));
        assert_eq!(state.leader(VIP), (Some("n2"), 8));
        assert!(state.apply_peers(peering(&[]), at(61)).vip_leases);
        assert_eq!(state.leader(VIP), (Some("n1"), 8));
    }
}
