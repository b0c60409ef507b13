//! Tracks the VIP Leases, which determine the VIPs that the nodes serve.
//!
//! A deleted VIP Lease does not mean that the address was released: operators delete Leases to force a failover, and
//! the allocator then re-creates them. The last version of the Lease therefore keeps applying to the Services that
//! still use the address. Only the allocator treats the Lease as missing.

use std::{net::IpAddr, sync::Arc, time::Duration};

use super::{ChangeSet, ClusterState, Moment, ObjectName, VipLease};
use crate::names;

/// Maximum time that a healthy IP allocator needs to re-create a deleted VIP Lease.
const RECREATED_WITHIN: Duration = Duration::from_secs(10);

/// The last known version of a deleted VIP Lease. It lists only the Services that still use the address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedVipLease {
    pub lease: VipLease,
    /// When this agent first saw the IP allocator renew its own Lease after the VIP Lease was deleted. The renewal
    /// shows that the allocator is running and can re-create the VIP Lease.
    pub allocator_seen_at: Option<Moment>,
}

impl ClusterState {
    /// Returns the Lease of every VIP that the nodes serve, in address order. A deleted Lease is included as long as a
    /// Service still uses its VIP.
    pub fn served_vip_leases(&self) -> impl Iterator<Item = (&IpAddr, &VipLease)> + Clone {
        let deleted = self.deleted_vip_leases.iter().map(|(vip, deleted)| (vip, &deleted.lease));
        let mut all: Vec<_> = self.vip_leases.iter().chain(deleted).collect();
        all.sort_by_key(|(vip, _)| **vip);
        all.into_iter()
    }

    /// Returns the Lease of `vip`, or its last known version if it was deleted while the VIP is still in use. Returns
    /// `None` if the nodes do not serve `vip`.
    #[must_use]
    pub fn served_vip_lease(&self, vip: IpAddr) -> Option<&VipLease> {
        self.vip_leases.get(&vip).or_else(|| Some(&self.deleted_vip_leases.get(&vip)?.lease))
    }

    /// Handles the deletion of a VIP's Lease. The last version of the Lease stays in effect until
    /// [`Self::prune_deleted_vip_leases`] removes it.
    pub(super) fn delete_vip_lease(&mut self, vip: IpAddr, now: Moment) -> ChangeSet {
        self.keep_leader_of_deleted_lease(vip, now);
        let Some(lease) = self.vip_leases.remove(&vip).map(Arc::unwrap_or_clone) else { return ChangeSet::default() };
        self.deleted_vip_leases.insert(vip, DeletedVipLease { lease, allocator_seen_at: None });
        ChangeSet { vip_leases: true, vip_users: true, ..ChangeSet::default() }
    }

    /// Stops serving `vip`, because the allocator has marked its Lease as released.
    pub(super) fn release_vip(&mut self, vip: IpAddr, lease: VipLease, now: Moment) -> ChangeSet {
        let mut change = self.delete_vip_lease(vip, now);
        change.loss = self.deleted_vip_leases.remove(&vip).is_some();
        change.vip_leases |= change.loss;
        change.vip_users |= self.freed_addresses.get(&vip) != Some(&lease);
        self.freed_addresses.insert(vip, lease);
        change
    }

    /// Records that the IP allocator has renewed or acquired its own Lease. This shows that it is running and can
    /// re-create VIP Leases.
    pub(super) fn on_allocator_renewed(&mut self, now: Moment) {
        self.allocator_renewed = now;
        for deleted in self.deleted_vip_leases.values_mut() {
            deleted.allocator_seen_at.get_or_insert(now);
        }
    }

    /// Updates the retained copies of deleted VIP Leases: removes the Services that no longer use the VIP, and discards
    /// a copy once it has no Services left.
    pub(super) fn prune_deleted_vip_leases(&mut self) -> ChangeSet {
        let mut is_lost = false;
        for (vip, mut deleted) in std::mem::take(&mut self.deleted_vip_leases) {
            let count = deleted.lease.services.len();
            let is_overdue =
                deleted.allocator_seen_at.is_some_and(|at| self.allocator_renewed.since(at) >= RECREATED_WITHIN);
            deleted.lease.services.retain(|name| self.still_uses(name, vip, is_overdue));
            is_lost |= deleted.lease.services.len() < count.max(1);
            if !deleted.lease.services.is_empty() {
                self.deleted_vip_leases.insert(vip, deleted);
            }
        }
        ChangeSet { vip_leases: is_lost, loss: is_lost, ..ChangeSet::default() }
    }

    /// Whether the Service `name` still uses `vip` and is still managed by announcer. `is_overdue` is true if the
    /// allocator is running but has not re-created the deleted VIP Lease in time.
    fn still_uses(&self, name: &ObjectName, vip: IpAddr, is_overdue: bool) -> bool {
        let Some(service) = self.services.get(name).filter(|service| !service.deleting) else { return false };
        // The allocator removes its condition from a Service that it no longer manages.
        let is_managed =
            service.load_balancer && service.conditions.iter().any(|condition| condition.kind == names::CONDITION_IPAM);
        // The allocator does not write to a Service when it releases an externalIP, so there is no other sign of that.
        is_managed && service.ingress.iter().any(|ingress| ingress.ip == vip)
            || !is_overdue && service.external_ips.contains(&vip)
    }
}

#[cfg(test)]
mod tests;
