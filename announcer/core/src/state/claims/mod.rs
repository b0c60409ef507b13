//! Tracks each VIP's leader, from its Lease or from a newer leadership claim that is not in the Lease yet.
//!
//! A node that takes over a VIP cannot wait for the API server, which may be slow or down. It sends a claim directly to
//! the other agents, and updates the Lease afterwards. Claims and Leases therefore arrive in any order.
//!
//! A claim consists of an election term and a node, and the highest term wins. If two claims have the same term, the
//! one in the Lease wins, because only one node can have written it. If neither is in the Lease, the node whose name
//! sorts first wins.
//!
//! A claim ends only by a higher term or by a release, which is a Lease without a holder. A restarted agent has
//! forgotten its unrecorded claims, so the other agents relay them.

use std::{collections::BTreeMap, net::IpAddr};

use super::{
    Claim, Membership, Moment, Objects, VipLease,
    timers::{RECORDED_LEADER_KEPT_FOR, WATCH_LATENCY},
};

/// A leader and its term. The default stands for a VIP that has never had a leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Leadership<'a> {
    /// `None` if there has been no leader yet, or the last one has released the VIP.
    pub node: Option<&'a str>,
    pub term: u64,
}

impl Claim {
    fn leadership(&self) -> Leadership<'_> {
        Leadership { node: Some(&self.node), term: self.term }
    }
}

/// What this node knows of each VIP's leadership in addition to the VIP's Lease.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Claims {
    /// VIP leaders learned from leadership claims that may not be recorded in the VIP's Lease yet.
    unrecorded: BTreeMap<IpAddr, Claim>,
    /// For each VIP whose leader gave up leadership, the election term in which it did so. Leadership claims with this
    /// term or a lower one are ignored.
    released_terms: BTreeMap<IpAddr, u64>,
    /// VIPs that another node recently took over, each with the time of the first API server event since. The event
    /// that caused the failover may not have reached this node yet, because its watches resume one by one.
    recent_failovers: BTreeMap<IpAddr, Option<Moment>>,
}

impl Claims {
    /// Returns what is known about `vip`, and about no other VIP.
    pub(super) fn only(&self, vip: IpAddr) -> Self {
        fn entry<V: Clone>(map: &BTreeMap<IpAddr, V>, vip: IpAddr) -> BTreeMap<IpAddr, V> {
            map.get(&vip).map(|value| (vip, value.clone())).into_iter().collect()
        }
        Self {
            unrecorded: entry(&self.unrecorded, vip),
            released_terms: entry(&self.released_terms, vip),
            recent_failovers: entry(&self.recent_failovers, vip),
        }
    }

    /// Returns the claims that may not be recorded in a Lease yet, including superseded ones.
    pub(crate) fn unrecorded(&self) -> &BTreeMap<IpAddr, Claim> {
        &self.unrecorded
    }

    /// Whether another node has just taken over `vip`, possibly because of an event that has not reached this node yet.
    pub(crate) fn has_recent_failover(&self, vip: IpAddr) -> bool {
        self.recent_failovers.contains_key(&vip)
    }

    /// Returns the VIP's leader and election term as known to this node.
    #[must_use]
    pub(super) fn leader<'s>(&'s self, objects: &'s Objects, vip: IpAddr) -> Leadership<'s> {
        let mut newest = Leadership::default();
        if let Some(lease) = objects.served_vip_lease(vip) {
            newest = Leadership { node: lease.holder.as_deref(), term: lease.term };
        }
        if let Some(claim) = self.unrecorded.get(&vip)
            && claim.term > newest.term
        {
            newest = claim.leadership();
        }
        match self.released_terms.get(&vip) {
            Some(&term) if term >= newest.term => Leadership { node: None, term },
            _ => newest,
        }
    }

    /// Returns the VIP leadership claims that have been neither superseded by another claim nor released by the leader.
    pub(super) fn current(&self, objects: &Objects) -> impl Iterator<Item = (IpAddr, &Claim)> {
        let all = self.unrecorded.iter().map(|(vip, claim)| (*vip, claim));
        all.filter(|(vip, claim)| self.leader(objects, *vip) == claim.leadership())
    }

    /// Returns the other nodes' leadership claims that this agent must relay to its peers.
    ///
    /// A claim is relayed only if the VIP Lease does not record it yet and the claiming node might not deliver it to
    /// all peers. That is the case if the claim is missing from that node's own messages, or if a network partition
    /// separates that node from some peers.
    pub(super) fn relayed(
        &self,
        objects: &Objects,
        membership: &Membership,
        own_name: &str,
    ) -> BTreeMap<IpAddr, (String, u64)> {
        let mut relayed = BTreeMap::new();
        for (vip, claim) in self.current(objects) {
            if claim.node == own_name || objects.served_vip_lease(vip).is_none_or(|lease| lease.term >= claim.term) {
                continue;
            }
            if let Some(sent) = membership.node_update_of(&claim.node)
                && sent.report.reachability.partitioned_from.is_empty()
                && sent.claims.get(&vip).is_some_and(|term| *term >= claim.term)
            {
                continue;
            }
            relayed.insert(vip, (claim.node.clone(), claim.term));
        }
        relayed
    }

    /// Records a claim if it wins against the current one, and returns whether it does.
    pub(super) fn adopt(&mut self, objects: &Objects, vip: IpAddr, node: &str, term: u64, now: Moment) -> bool {
        let recorded_term = objects.served_vip_lease(vip).map_or(0, |lease| lease.term);
        let known = self.leader(objects, vip);
        let wins_tie = term > recorded_term && known.node.is_some_and(|leader| node < leader);
        if term < known.term || term == known.term && !wins_tie {
            return false;
        }
        self.insert(vip, node, term, now);
        true
    }

    /// Ends the recent failovers that are old enough, and returns their VIPs. Called on each API server event.
    pub(super) fn expire_recent_failovers(&mut self, now: Moment) -> Vec<IpAddr> {
        let is_old = |_: &IpAddr, first_event: &mut Option<Moment>| {
            let since = *first_event.get_or_insert(now);
            now.since(since) >= WATCH_LATENCY
        };
        self.recent_failovers.extract_if(.., is_old).map(|(vip, _)| vip).collect()
    }

    /// Remembers the leader of a VIP whose Lease was deleted, so that the leader does not change if the Lease is
    /// re-created.
    pub(super) fn keep_leader_of_deleted_lease(&mut self, objects: &Objects, vip: IpAddr, now: Moment) {
        if let Leadership { node: Some(node), term } = self.leader(objects, vip) {
            let node = node.to_owned();
            self.unrecorded.insert(vip, Claim { node, term, received_at: now });
        }
    }

    /// Removes leadership records that are no longer needed: old claims that the VIP Leases now record, and entries in
    /// `released_terms` that a later election term has superseded.
    pub(super) fn prune(&mut self, objects: &Objects, now: Moment) {
        let leases = &objects.vip_leases;
        let deleted = &objects.deleted_vip_leases;
        self.unrecorded.retain(|vip, claim| {
            now.since(claim.received_at) < RECORDED_LEADER_KEPT_FOR
                || deleted.contains_key(vip)
                || leases.get(vip).is_some_and(|lease| lease.term < claim.term)
        });
        self.released_terms.retain(|vip, term| {
            deleted.contains_key(vip)
                || self.unrecorded.contains_key(vip)
                || leases.get(vip).is_some_and(|lease| lease.term <= *term)
        });
    }

    /// Records that another node has taken over `vip`.
    pub(super) fn on_failover(&mut self, vip: IpAddr) {
        self.recent_failovers.insert(vip, None);
    }

    /// Handles the replacement of the VIP's Lease `old` with `new`.
    pub(super) fn on_lease_changed(&mut self, vip: IpAddr, old: Option<&VipLease>, new: &VipLease, now: Moment) {
        if new.holder.is_none() && new.term > 0 {
            let released = self.released_terms.entry(vip).or_default();
            *released = new.term.max(*released);
        }
        let Some(old) = old else { return };
        let Some(node) = &old.holder else { return };
        // Agents never lower the term, or change the leader within a term. After such an external edit or a stale list,
        // keep the leader, with a term above that in the Lease.
        let is_regression =
            new.term < old.term || new.term == old.term && new.holder.is_some() && new.holder != old.holder;
        let is_released = self.released_terms.get(&vip).is_some_and(|released| *released >= old.term);
        if !is_regression || is_released {
            return;
        }
        let term = old.term.max(new.term.saturating_add(1));
        // The former Lease takes precedence over a claim with the same term.
        if self.unrecorded.get(&vip).is_none_or(|claim| claim.term < term || claim.term == old.term) {
            self.insert(vip, node, term, now);
        }
    }

    pub(super) fn insert(&mut self, vip: IpAddr, node: &str, term: u64, now: Moment) {
        self.unrecorded.insert(vip, Claim { node: node.to_owned(), term, received_at: now });
    }
}

#[cfg(test)]
mod tests;
