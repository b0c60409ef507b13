//! Stores EndpointSlices as they arrive, and expands them to the [`ServiceEndpoints`] of each Service.
//!
//! An EndpointSlice of 128 KiB can list two million pairs of address and port. Slices are expanded only for Services
//! that can have a VIP, and only within the [limits](crate::state::limits). For a Service beyond them, only the first
//! port of each slice is expanded. That shows which nodes run its pods, which is all that elections and BGP need.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::{Deserialize, Serialize};

use crate::state::{
    AllocationCause, ChangeSet, ClusterState, Endpoint, EndpointConditions, ObjectName, Protocol, Resolver,
    ServiceEndpoints, SharedMap, WatchUpdate,
    admission::is_admitted_last,
    limits::{Limit, Resource, Scope},
};

/// Length of a node name, in bytes, from which an endpoint counts twice, because each record has a copy of the name.
const LONG_NODE_NAME: usize = 64;

/// The contents of one EndpointSlice. Each endpoint serves all of the ports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SliceEndpoints {
    /// The Service that owns the slice, from the `kubernetes.io/service-name` label.
    pub service: ObjectName,
    pub ports: Vec<SlicePort>,
    pub endpoints: Vec<SliceEndpoint>,
}

/// One port of an EndpointSlice.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SlicePort {
    /// The name of the Service port.
    pub name: String,
    pub protocol: Protocol,
    /// The port on which the endpoints listen.
    pub port: u16,
}

/// One endpoint of an EndpointSlice. The fields have the same meaning as those of [`Endpoint`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SliceEndpoint {
    pub ip: IpAddr,
    pub node: Option<String>,
    pub pod: Option<Box<str>>,
    pub conditions: EndpointConditions,
}

impl SliceEndpoints {
    /// Builds the slice in which each address in `records` serves each port in `records`.
    #[must_use]
    pub fn of(service: ObjectName, records: Vec<Endpoint>) -> Self {
        let split = |Endpoint { port_name: name, protocol, ip, port, node, pod, ready, serving, terminating }| {
            let pod = pod.as_deref().map(Box::from);
            let conditions = EndpointConditions::new(Some(ready), Some(serving), Some(terminating));
            (SlicePort { name, protocol, port }, SliceEndpoint { ip, node, pod, conditions })
        };
        let (ports, endpoints): (BTreeSet<_>, BTreeSet<_>) = records.into_iter().map(split).unzip();
        Self { service, ports: ports.into_iter().collect(), endpoints: endpoints.into_iter().collect() }
    }

    /// Returns the slice's amount of [`Resource::Endpoints`].
    fn size(&self) -> usize {
        let weight = |endpoint: &SliceEndpoint| 1 + endpoint.node.as_ref().map_or(0, String::len) / LONG_NODE_NAME;
        self.ports.len().max(1) * self.endpoints.iter().map(weight).sum::<usize>()
    }
}

/// The amount of [`Resource::Endpoints`] that each Service and namespace uses. A Service keeps its share until its own
/// endpoints change, or the allocator refuses it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct EndpointUsage {
    services: SharedMap<ObjectName, usize>,
    namespaces: BTreeMap<String, usize>,
    /// The Services that do not fit, each with the amount that it needs and the limit that it exceeds.
    pub(in crate::state) refused: BTreeMap<ObjectName, (usize, Limit)>,
}

impl EndpointUsage {
    fn exceeded_by(&self, name: &ObjectName, size: usize) -> Option<Limit> {
        Resource::Endpoints.exceeded_by(size, self.namespaces.get(&name.namespace).copied().unwrap_or(0), 0)
    }

    fn contains(&self, name: &ObjectName) -> bool {
        self.services.contains_key(name) || self.refused.contains_key(name)
    }

    /// Replaces a Service's amount. `None` removes the Service.
    fn set(&mut self, name: &ObjectName, size: Option<usize>) {
        self.refused.remove(name);
        if let (Some(old), Some(used)) = (self.services.remove(name), self.namespaces.get_mut(&name.namespace)) {
            *used -= *old;
            if *used == 0 {
                self.namespaces.remove(&name.namespace);
            }
        }
        let Some(size) = size else { return };
        if let Some(limit) = self.exceeded_by(name, size) {
            self.refused.insert(name.clone(), (size, limit));
        } else {
            self.services.insert(name.clone(), size);
            if size > 0 {
                *self.namespaces.entry(name.namespace.clone()).or_default() += size;
            }
        }
    }
}

/// The EndpointSlices of all Services, as the watch delivered them.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct EndpointSlices {
    /// The EndpointSlices of each Service, by the slice's name.
    pub by_service: SharedMap<ObjectName, BTreeMap<String, SliceEndpoints>>,
    /// Maps each EndpointSlice to its Service. This is needed because a delete event names only the slice, and because
    /// a slice's Service label may change.
    pub(in crate::state) service_of_slice: SharedMap<ObjectName, ObjectName>,
    pub(in crate::state) usage: EndpointUsage,
}

impl EndpointSlices {
    /// Applies an update on the node `own_name`, and returns the Services whose slices changed.
    pub(in crate::state) fn apply(
        &mut self,
        update: WatchUpdate<ObjectName, SliceEndpoints>,
        own_name: &str,
    ) -> Vec<ObjectName> {
        let mut services = BTreeSet::new();
        match update {
            WatchUpdate::Replace(list) => {
                let before = std::mem::take(&mut self.by_service);
                self.service_of_slice.clear();
                list.into_iter().for_each(|(name, slice)| self.insert(name, slice, own_name));
                let after = &self.by_service;
                let names = before.keys().chain(after.keys());
                services.extend(names.filter(|name| before.get(name) != after.get(name)).cloned());
            }
            WatchUpdate::Apply(name, slice) => {
                let (old, service) = (self.remove(&name), slice.service.clone());
                self.insert(name.clone(), slice, own_name);
                if old.as_ref() != self.by_service.get(&service).and_then(|all| all.get(&name.name)) {
                    services.extend(old.map(|old| old.service).into_iter().chain([service]));
                }
            }
            WatchUpdate::Delete(name) => services.extend(self.remove(&name).map(|old| old.service)),
        }
        services.into_iter().collect()
    }

    fn insert(&mut self, name: ObjectName, mut slice: SliceEndpoints, own_name: &str) {
        for endpoint in &mut slice.endpoints {
            if !own_name.is_empty() && endpoint.node.as_deref() != Some(own_name) {
                endpoint.pod = None;
            }
        }
        self.service_of_slice.insert(name.clone(), slice.service.clone());
        self.by_service.get_or_default(slice.service.clone()).insert(name.name, slice);
    }

    fn remove(&mut self, name: &ObjectName) -> Option<SliceEndpoints> {
        let service = self.service_of_slice.remove(name)?;
        let slices = self.by_service.get_mut(&service)?;
        let removed = slices.remove(&name.name);
        if slices.is_empty() {
            self.by_service.remove(&service);
        }
        removed
    }
}

/// Expands or discards the endpoints of those of `services` that were created, deleted or changed their type.
pub(in crate::state) fn follow_service_types(state: &mut ClusterState, mut services: Vec<ObjectName>) -> ChangeSet {
    services.retain(|name| slices_to_expand(state, name).is_some() != state.objects.slices.usage.contains(name));
    expand_all(state, services)
}

/// Returns a Service's slices, if it has any and can have a VIP.
fn slices_to_expand<'s>(state: &'s ClusterState, name: &ObjectName) -> Option<&'s BTreeMap<String, SliceEndpoints>> {
    state.objects.services.get(name).filter(|service| service.can_have_vip())?;
    state.objects.slices.by_service.get(name)
}

/// Recomputes the endpoints of `services`, and of the Services that gain or lose their room as a result.
pub(in crate::state) fn expand_all(state: &mut ClusterState, mut services: Vec<ObjectName>) -> ChangeSet {
    let mut change = ChangeSet::NONE;
    // After a restart, the Services that were admitted before come first.
    services.sort_by_cached_key(|name| {
        state.objects.services.get(name).map(|one| (one.has_limit_condition(), one.created))
    });
    for service in &services {
        change |= expand(state, service);
    }
    let usage = &state.objects.slices.usage;
    let fitting = usage.refused.iter().filter(|(name, (size, _))| usage.exceeded_by(name, *size).is_none());
    for service in fitting.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        change |= expand(state, &service);
    }
    for (waiting, yielding) in refusals_contradicting_allocator(state) {
        yielding.iter().for_each(|service| state.objects.slices.usage.set(service, None));
        for service in std::iter::once(&waiting).chain(&yielding) {
            change |= expand(state, service);
        }
    }
    change | state.objects.derive_api_endpoints()
}

/// Returns each Service that fits only if the Services that are [admitted last](is_admitted_last) give up
/// their endpoints, together with those Services.
///
/// Which Service exceeds a namespace's limit depends on the order of events, which can differ between nodes.
fn refusals_contradicting_allocator(state: &ClusterState) -> Vec<(ObjectName, Vec<ObjectName>)> {
    let usage = &state.objects.slices.usage;
    let is_last =
        |name: &ObjectName| state.objects.services.get(name).is_some_and(|service| is_admitted_last(state, service));
    let waiting = usage.refused.iter().filter(|(name, (_, limit))| limit.scope != Scope::Service && !is_last(name));
    let with_yielding = |(name, (size, _)): (&ObjectName, &(usize, Limit))| {
        let first = ObjectName { namespace: name.namespace.clone(), name: String::new() };
        let admitted = usage.services.range(first..).take_while(|(other, _)| other.namespace == name.namespace);
        let (yielding, kept): (Vec<_>, Vec<_>) = admitted.partition(|(other, _)| is_last(other));
        let used = kept.into_iter().map(|(_, size)| size).sum();
        let fits = Resource::Endpoints.exceeded_by(*size, used, 0).is_none();
        fits.then(|| (name.clone(), yielding.into_iter().map(|(other, _)| other.clone()).collect()))
    };
    waiting.filter_map(with_yielding).collect()
}

/// Recomputes one Service's entry in [`crate::state::Objects::endpoints`].
fn expand(state: &mut ClusterState, service: &ObjectName) -> ChangeSet {
    let exceeded = |state: &ClusterState| state.objects.slices.usage.refused.get(service).map(|(_, limit)| *limit);
    let size = slices_to_expand(state, service).map(|slices| slices.values().map(SliceEndpoints::size).sum());
    let (exceeded_before, was_passed_through) = (exceeded(state), is_passed_through(state, service));
    state.objects.slices.usage.set(service, size);
    let max_ports = if exceeded(state).is_some() { 1 } else { usize::MAX };
    let after = slices_to_expand(state, service)
        .map(|slices| ServiceEndpoints::merge(slices.values(), max_ports))
        .unwrap_or_default();
    let before = state.objects.endpoints.remove(service).unwrap_or_default();
    // The pod IPs of all Services matter, because the datapath recognizes traffic from pods by them.
    let mut change = ChangeSet::ENDPOINTS.when(*before != after || size.is_none() || exceeded(state).is_some())
        | ChangeSet::SPEC.when(exceeded(state) != exceeded_before)
        | ChangeSet::LOSS.when(after.has_lost_any_of(&before));
    if !after.is_empty() {
        state.objects.endpoints.insert(service.clone(), after);
    }
    if is_passed_through(state, service) != was_passed_through {
        // The Service's `ipMode` and conditions depend on its mode.
        change.allocation.get_or_insert(AllocationCause::Input);
    }
    if change != ChangeSet::NONE {
        state.pending.services.insert(service.clone());
    }
    change
}

fn is_passed_through(state: &ClusterState, service: &ObjectName) -> bool {
    state.objects.named_service(service).is_some_and(|named| Resolver::new(state).is_passed_through(named))
}
