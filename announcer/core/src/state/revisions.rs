//! Revision counters that let planners skip unchanged inputs.

use std::collections::BTreeMap;

use super::ObjectName;

/// Revision numbers of Services, and one for the rest of the cluster.
///
/// A Service gets a new number whenever it or one of its endpoints changes. [`ClusterState`](super::ClusterState)
/// ignores them when it is compared: all `Revisions` are equal.
#[derive(Debug, Clone, Default)]
pub struct Revisions {
    last: u64,
    services: BTreeMap<ObjectName, u64>,
    cluster: u64,
}

impl PartialEq for Revisions {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Revisions {
    /// The revision of a Service. None if its changes are not counted: treat it as changed.
    #[must_use]
    pub fn of_service(&self, service: &ObjectName) -> Option<u64> {
        self.services.get(service).copied()
    }

    /// The highest revision of any Service so far.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Services with a revision above `last`.
    pub fn services_changed_since(&self, last: u64) -> impl Iterator<Item = &ObjectName> {
        self.services.iter().filter(move |(_, revision)| **revision > last).map(|(service, _)| service)
    }

    /// Changes with everything but endpoints. 0 if changes are not counted: treat the cluster as changed.
    #[must_use]
    pub fn cluster_revision(&self) -> u64 {
        self.cluster
    }

    /// Records a change of something other than endpoints.
    pub(in crate::state) fn bump_cluster(&mut self) {
        self.cluster += 1;
    }

    /// Records a change of a Service or of its endpoints.
    pub(in crate::state) fn bump_service(&mut self, service: &ObjectName) {
        self.last += 1;
        self.services.insert(service.clone(), self.last);
    }

    /// Forgets a Service that is gone together with its endpoints. This counts as a change of the cluster, because
    /// [`Self::services_changed_since`] can no longer report the Service.
    pub(in crate::state) fn remove_service(&mut self, service: &ObjectName) {
        self.services.remove(service);
        self.bump_cluster();
    }
}
