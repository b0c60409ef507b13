//! Objects that exist in the API server, but that cannot be decoded.
//!
//! Such an object never counts as deleted. Its last readable version stays in effect, and after a restart the snapshot
//! provides that version. Without one, the object is missing from the state, so the allocator must not conclude that
//! its IPs are unused.

use std::{collections::BTreeMap, fmt::Display};

use crate::state::{
    ChangeSet, ClusterState, Kind, Moment, ObjectName, Service, StateEvent,
    WatchUpdate::{Apply, Replace},
    snapshot::Snapshot,
};

/// The unreadable objects of one kind, by the text form of their keys in a [`WatchUpdate`](crate::state::WatchUpdate).
pub type UnreadableObjects = BTreeMap<String, UnreadableObject>;

/// An object that cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreadableObject {
    /// Names the object and the error.
    pub message: String,
    /// The object's name, if it is a Service that may have source ranges.
    pub restricted_service: Option<ObjectName>,
}

/// Replaces the unreadable objects of `kind`.
///
/// The unreadable version of a Service may exclude clients that the last readable one admits. A Service with source
/// ranges therefore gets a single invalid range, which admits no client in an allow list or in a deny list.
pub(in crate::state) fn apply(
    state: &mut ClusterState,
    kind: Kind,
    objects: UnreadableObjects,
    now: Moment,
) -> ChangeSet {
    let mut change = ChangeSet::NONE;
    for name in objects.values().filter_map(|object| object.restricted_service.as_ref()) {
        let Some(service) = state.objects.services.get(name) else { continue };
        let closed = Service {
            source_ranges: Some(Vec::new()),
            bad_source_ranges: vec!["unreadable".to_owned()],
            has_annotated_ranges: true,
            ..service.clone()
        };
        change |= state.apply_services(Apply(name.clone(), closed), now);
    }
    // The allocator may have kept IPs for an object that is now deleted.
    let before = state.objects.unreadable.remove(&kind).unwrap_or_default();
    change |= ChangeSet::OBJECT.when(before != objects);
    if !objects.is_empty() {
        state.objects.unreadable.insert(kind, objects);
    }
    change
}

/// If `event` is a list, adds the last readable version of each unreadable object.
pub(in crate::state) fn complete_list(state: &ClusterState, event: &mut StateEvent) {
    let Some(kind) = event.kind() else { return };
    let Some(unreadable) = state.objects.unreadable.get(&kind) else { return };
    let known = || last_known(state, kind).unwrap_or_default();
    let bgp = || known().bgp.unwrap_or_default();
    match event {
        StateEvent::Services(Replace(list)) => add(list, known().services, unreadable),
        StateEvent::EndpointSlices(Replace(list)) => add(list, known().slices, unreadable),
        StateEvent::Nodes(Replace(list)) => add(list, known().nodes, unreadable),
        StateEvent::Leases(Replace(list)) => add(list, known().leases, unreadable),
        StateEvent::Pools(Replace(list)) | StateEvent::CiliumPools(Replace(list)) => {
            add(list, known().pools, unreadable);
        }
        StateEvent::Policies(Replace(list)) | StateEvent::CiliumPolicies(Replace(list)) => {
            add(list, known().policies, unreadable);
        }
        StateEvent::BgpClusterConfigs(Replace(list)) | StateEvent::CiliumBgpClusterConfigs(Replace(list)) => {
            add(list, bgp().clusters, unreadable);
        }
        StateEvent::BgpPeerConfigs(Replace(list)) | StateEvent::CiliumBgpPeerConfigs(Replace(list)) => {
            add(list, bgp().peers, unreadable);
        }
        StateEvent::BgpAdvertisements(Replace(list)) | StateEvent::CiliumBgpAdvertisements(Replace(list)) => {
            add(list, bgp().advertisements, unreadable);
        }
        _ => {}
    }
}

/// Returns the newest snapshot that has the objects of `kind`.
fn last_known(state: &ClusterState, kind: Kind) -> Option<Snapshot> {
    if state.is_complete() && state.objects.listed_kinds.contains(&kind) {
        return Snapshot::of(state);
    }
    Snapshot::from_bytes(&state.objects.previous_snapshot)
}

fn add<K: Display + PartialEq, V>(
    list: &mut Vec<(K, V)>,
    known: impl IntoIterator<Item = (K, V)>,
    unreadable: &UnreadableObjects,
) {
    for (name, object) in known {
        if unreadable.contains_key(&name.to_string()) && list.iter().all(|(listed, _)| *listed != name) {
            list.push((name, object));
        }
    }
}
