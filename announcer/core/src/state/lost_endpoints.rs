//! Remembers which Services lost their last endpoints with a failed or drained node. Their EndpointSlices look like
//! those of a Service that was scaled to zero. Only health reads this.

use std::collections::{BTreeMap, BTreeSet};

use super::{Membership, Moment, ObjectName, Objects, ServiceEndpoints};

/// The Services without endpoints, by the node that had their last ones and is still out of service.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LostEndpoints(BTreeMap<String, BTreeSet<ObjectName>>);

impl LostEndpoints {
    /// Maximum number of losses in a node's report.
    const MAX_REPORTED: usize = 32;

    /// Returns the losses that fit in a node's report.
    #[must_use]
    pub fn for_report(&self) -> Self {
        let all = self.0.iter().flat_map(|(node, services)| services.iter().map(move |service| (node, service)));
        let mut reported = Self::default();
        for (node, service) in all.take(Self::MAX_REPORTED) {
            reported.0.entry(node.clone()).or_default().insert(service.clone());
        }
        reported
    }

    /// Returns a node with which `service` lost its last endpoints.
    pub(crate) fn node_of(&self, service: &ObjectName) -> Option<&str> {
        self.0.iter().find(|(_, services)| services.contains(service)).map(|(node, _)| node.as_str())
    }

    /// Handles a change to the EndpointSlices of `service`. [`Objects::endpoints`] must still have the old endpoints.
    pub(super) fn on_slices_changed(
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

    /// Forgets the nodes that can run pods again, or were deleted.
    pub(super) fn prune_nodes(&mut self, objects: &Objects, membership: &Membership, now: Moment) {
        self.0.retain(|node, services| !services.is_empty() && is_out_of_service(objects, membership, node, now));
    }

    /// Forgets the Services that were deleted.
    pub(super) fn prune_services(&mut self, objects: &Objects) {
        for services in self.0.values_mut() {
            services.retain(|service| objects.services.contains_key(service));
        }
    }
}

/// Whether `node` is NotReady, cordoned or unreachable. A deleted node is not: it never returns, so nothing would end
/// the loss of a Service that has since been scaled to zero.
pub(crate) fn is_out_of_service(objects: &Objects, membership: &Membership, node: &str, now: Moment) -> bool {
    let is_unreachable = membership.contains(node) && !membership.is_alive(node, now);
    objects.nodes.get(node).is_some_and(|object| !object.ready || object.unschedulable || is_unreachable)
}
