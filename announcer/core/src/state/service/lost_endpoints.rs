//! Remembers which Services lost their last endpoints with a failed or drained node. Their EndpointSlices look like
//! those of a Service that was scaled to zero. Only health reads this.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::{Membership, Moment, ObjectName, Objects, ServiceEndpoints};

/// The Services without endpoints, by the node that had their last ones and is still out of service.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LostEndpoints(BTreeMap<String, BTreeSet<ObjectName>>);

impl LostEndpoints {
    /// Maximum number of losses in a node's report.
    const MAX_REPORTED: usize = 32;

    /// Returns the losses that fit in a node's report. Only the allocator reports those with nodes that still exist, so
    /// that a drain does not change every report.
    #[must_use]
    pub fn for_report(&self, objects: &Objects, is_allocator: bool) -> Self {
        let nodes = self.0.iter().filter(|(node, _)| is_allocator || objects.is_node_deleted(node));
        let all = nodes.flat_map(|(node, services)| services.iter().map(move |service| (node, service)));
        let mut reported = Self::default();
        for (node, service) in all.take(Self::MAX_REPORTED) {
            reported.0.entry(node.clone()).or_default().insert(service.clone());
        }
        reported
    }

    /// Adopts the losses in the nodes' reports that still apply, which may predate this process.
    pub(in crate::state) fn restore(&mut self, objects: &Objects, membership: &Membership, now: Moment) {
        for (node, services) in
            membership.heartbeats().values().flat_map(|heartbeat| &heartbeat.report.lost_endpoints.0)
        {
            let empty = services.iter().filter(|service| objects.endpoint_addresses(service).next().is_none());
            self.0.entry(node.clone()).or_default().extend(empty.cloned());
        }
        self.prune_services(objects);
        self.prune_nodes(objects, membership, now);
    }

    /// Returns a node with which `service` lost its last endpoints.
    pub(crate) fn node_of(&self, service: &ObjectName) -> Option<&str> {
        self.0.iter().find(|(_, services)| services.contains(service)).map(|(node, _)| node.as_str())
    }

    /// Handles a change to the EndpointSlices of `service`. [`Objects::endpoints`] must still have the old endpoints.
    pub(in crate::state) fn on_slices_changed(
        &mut self,
        objects: &Objects,
        membership: &Membership,
        service: &ObjectName,
        now: Moment,
    ) {
        let mut slices = objects.slices.by_service.get(service).into_iter().flat_map(BTreeMap::values);
        if slices.any(|slice| !slice.endpoints.is_empty()) {
            for services in self.0.values_mut() {
                services.remove(service);
            }
            return;
        }
        let last = objects.endpoints.get(service).into_iter().flat_map(ServiceEndpoints::all);
        for node in last.filter_map(|endpoint| endpoint.node.as_ref()) {
            if is_out_of_service(objects, membership, node, now) {
                self.0.entry(node.clone()).or_default().insert(service.clone());
            }
        }
    }

    /// Forgets the nodes that can run pods again.
    pub(in crate::state) fn prune_nodes(&mut self, objects: &Objects, membership: &Membership, now: Moment) {
        self.0.retain(|node, services| !services.is_empty() && is_out_of_service(objects, membership, node, now));
    }

    /// Forgets the Services that were deleted.
    pub(in crate::state) fn prune_services(&mut self, objects: &Objects) {
        for services in self.0.values_mut() {
            services.retain(|service| objects.services.contains_key(service));
        }
    }
}

/// Whether `node` is deleted, NotReady, cordoned or unreachable.
pub(crate) fn is_out_of_service(objects: &Objects, membership: &Membership, node: &str, now: Moment) -> bool {
    objects.is_node_deleted(node)
        || objects.nodes.get(node).is_some_and(|object| !object.ready || object.unschedulable)
        || (membership.contains(node) && !membership.is_alive(node, now))
}
