//! Summarizes which version of each Service and its endpoints this agent has, and when it received that version.

use std::net::IpAddr;

use crate::stable_hash::{FNV_OFFSET_BASIS, finalise, fnv1a};
use crate::state::{Moment, ObjectName, Objects, SharedMap};

/// Hashes of the Services that can have a VIP, of their endpoints, and of the configuration. Agents with working
/// watches have the same ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Digests {
    pub services: u64,
    pub endpoints: u64,
    /// The hash of the Nodes, pools, policies and BGP objects. It may differ between versions of announcer.
    pub configuration: u64,
}

impl Digests {
    /// Adds the hashes of one Service, or removes them again.
    fn toggle(&mut self, part: Self) {
        self.services ^= part.services;
        self.endpoints ^= part.endpoints;
    }
}

/// The versions of the Services that can have a VIP.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ServiceVersions {
    /// Each Service's part of `digests`, and when its spec or endpoints last changed.
    by_service: SharedMap<ObjectName, (Digests, Option<Moment>)>,
    digests: Digests,
}

impl ServiceVersions {
    #[must_use]
    pub fn digests(&self) -> Digests {
        self.digests
    }

    /// Returns when the Service's spec or endpoints last changed, or `None` if they have not since the initial sync.
    #[must_use]
    pub fn changed_at(&self, service: &ObjectName) -> Option<Moment> {
        self.by_service.get(service)?.1
    }

    /// Returns the versions of `services`, without the digests.
    pub(in crate::state) fn only<'n>(&self, services: impl Iterator<Item = &'n ObjectName>) -> Self {
        Self { by_service: self.by_service.only(services), ..Self::default() }
    }

    /// Recomputes [`Digests::configuration`].
    pub(in crate::state) fn update_configuration(&mut self, objects: &Objects) {
        let Objects { nodes, pools, policies, bgp, .. } = objects;
        // Encoding plain data into memory cannot fail.
        let bytes = postcard::to_allocvec(&(nodes, pools, policies, bgp)).unwrap_or_default();
        self.digests.configuration = fnv1a(FNV_OFFSET_BASIS, &bytes);
    }

    /// Records the version that `objects` has of a Service. `changed_at` is `None` if that version is not a change.
    pub(in crate::state) fn update(&mut self, objects: &Objects, name: &ObjectName, changed_at: Option<Moment>) {
        let (old, old_changed_at) = self.by_service.remove(name).map(|old| *old).unwrap_or_default();
        self.digests.toggle(old);
        if let Some(new) = digests_of(objects, name) {
            self.digests.toggle(new);
            self.by_service.insert(name.clone(), (new, changed_at.or(old_changed_at)));
        }
    }
}

fn digests_of(objects: &Objects, name: &ObjectName) -> Option<Digests> {
    let service = objects.services.get(name).filter(|service| service.can_have_vip())?;
    let identity = fnv1a(FNV_OFFSET_BASIS, service.uid.as_bytes());
    let mut digests =
        Digests { services: finalise(fnv1a(identity, service.resource_version.as_bytes())), ..Digests::default() };
    for slice in objects.slices.by_service.get(name).into_iter().flat_map(|slices| slices.values()) {
        let mut hash = slice.ports.iter().fold(identity, |hash, port| fnv1a(hash, &port.port.to_be_bytes()));
        for endpoint in &slice.endpoints {
            hash = match endpoint.ip {
                IpAddr::V4(ip) => fnv1a(hash, &ip.octets()),
                IpAddr::V6(ip) => fnv1a(hash, &ip.octets()),
            };
            hash = fnv1a(hash, endpoint.node.as_deref().unwrap_or_default().as_bytes());
            hash = fnv1a(hash, &[endpoint.conditions.readiness(service) as u8]);
        }
        digests.endpoints = digests.endpoints.wrapping_add(finalise(hash));
    }
    Some(digests)
}

#[cfg(test)]
mod tests {
    use crate::state::{
        ClusterState, Endpoint, Kind, ObjectName, Protocol, Service, SliceEndpoints, StateEvent, WatchUpdate,
        fixtures::at,
    };

    fn name(name: &str) -> ObjectName {
        ObjectName { namespace: "default".to_owned(), name: name.to_owned() }
    }

    fn service(version: &str) -> Service {
        Service { load_balancer: true, resource_version: version.to_owned(), ..Service::default() }
    }

    fn watched(object: &str, service: Service) -> StateEvent {
        StateEvent::Services(WatchUpdate::Apply(name(object), service))
    }

    fn listed(service: Service) -> StateEvent {
        StateEvent::Services(WatchUpdate::Replace(vec![(name("web"), service)]))
    }

    fn pod(host: u8, ready: bool) -> StateEvent {
        let endpoint = Endpoint {
            port_name: String::new(),
            protocol: Protocol::Tcp,
            ip: [10, 244, 0, host].into(),
            port: 80,
            node: Some("n1".to_owned()),
            pod: Some("web".into()),
            ready,
            serving: ready,
            terminating: false,
        };
        StateEvent::EndpointSlices(WatchUpdate::Apply(name("web-1"), SliceEndpoints::of(name("web"), vec![endpoint])))
    }

    /// Applies one event per second.
    fn after(node: &str, events: impl IntoIterator<Item = StateEvent>) -> super::ServiceVersions {
        let mut state = ClusterState::new(node);
        state.objects.listed_kinds.extend(Kind::REQUIRED);
        events.into_iter().zip(1..).for_each(|(event, second)| _ = state.apply(event, at(second)));
        state.versions
    }

    #[test]
    fn digest_depends_on_objects_but_not_on_node_or_history() {
        let digest = after("n1", [watched("web", service("2")), pod(1, true)]).digests();
        let history = [pod(2, false), watched("deleted", service("1")), pod(1, true), listed(service("2"))];
        assert_eq!(after("n2", history).digests(), digest);
        for (version, endpoint) in [("3", pod(1, true)), ("2", pod(2, true)), ("2", pod(1, false))] {
            assert_ne!(after("n1", [watched("web", service(version)), endpoint]).digests(), digest);
        }
    }

    #[test]
    fn only_spec_and_endpoints_count_as_change() {
        let edited = Service { source_ranges: Some(Vec::new()), ..service("2") };
        for (event, second) in [
            (watched("web", service("2")), 1),
            (listed(service("2")), 1),
            (watched("web", edited.clone()), 2),
            (listed(edited), 2),
            (pod(1, true), 2),
        ] {
            assert_eq!(after("n1", [listed(service("1")), event]).changed_at(&name("web")), Some(at(second)));
        }
    }
}
