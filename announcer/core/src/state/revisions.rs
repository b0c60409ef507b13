//! Revision counters that let planners skip unchanged inputs.

use super::{ObjectName, SharedMap, service_versions::ServiceVersions};

/// Revision counters: one for each Service, and one for the rest of the cluster.
///
/// A Service's revision increases whenever the Service or its endpoints change. All `Revisions` compare as equal, so
/// that they do not affect comparisons of [`ClusterState`](super::ClusterState).
#[derive(Debug, Clone, Default)]
pub struct Revisions {
    last: u64,
    services: SharedMap<ObjectName, u64>,
    /// The inverse of `services`.
    by_revision: SharedMap<u64, ObjectName>,
    cluster: u64,
    /// See [`Self::without_failovers`].
    without_failovers: u64,
    pub versions: ServiceVersions,
}

impl PartialEq for Revisions {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Revisions {
    /// Returns a Service's revision. If the result is `None`, the Service is not tracked and must be treated as
    /// changed.
    #[must_use]
    pub fn of_service(&self, service: &ObjectName) -> Option<u64> {
        self.services.get(service).copied()
    }

    /// Returns the highest Service revision so far.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Returns the Services whose revision is higher than `last`.
    pub fn services_changed_since(&self, last: u64) -> impl Iterator<Item = &ObjectName> {
        self.by_revision.range(last + 1..).map(|(_, service)| service)
    }

    /// Returns the cluster revision, which increases on every change except those of endpoints, and of statuses and
    /// Leases that only record a result. If it is 0, changes are not tracked and the cluster must be treated as changed.
    #[must_use]
    pub fn cluster_revision(&self) -> u64 {
        self.cluster
    }

    /// Returns the cluster revision at the last change other than to a probe result or a VIP's leader. Admission depends
    /// on neither, so it need not delay a failover.
    pub(in crate::state) fn without_failovers(&self) -> u64 {
        self.without_failovers
    }

    /// Increments the cluster revision because a probe result or a VIP's leader has changed.
    pub(in crate::state) fn bump_for_failover(&mut self) {
        self.cluster += 1;
    }

    /// Increments the cluster revision. Call this for any change that an election or a forwarding plan depends on,
    /// other than an endpoint change.
    pub(in crate::state) fn bump_cluster(&mut self) {
        self.cluster += 1;
        self.without_failovers = self.cluster;
    }

    /// Assigns a new revision to a Service after it or its endpoints have changed.
    pub(in crate::state) fn bump_service(&mut self, service: &ObjectName) {
        self.last += 1;
        if let Some(previous) = self.services.insert(service.clone(), self.last) {
            self.by_revision.remove(&previous);
        }
        self.by_revision.insert(self.last, service.clone());
    }

    /// Stops tracking a deleted Service that has no endpoints left. Also increments the cluster revision, because
    /// [`Self::services_changed_since`] can no longer report that the Service changed.
    pub(in crate::state) fn remove_service(&mut self, service: &ObjectName) {
        if let Some(previous) = self.services.remove(service) {
            self.by_revision.remove(&previous);
        }
        self.bump_cluster();
    }
}
