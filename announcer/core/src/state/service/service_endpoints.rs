//! Merges the EndpointSlices of one Service.
//!
//! Ports that the same slices list share one set of endpoints. Time and memory therefore grow with the sum of ports and
//! endpoints, not with their product.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use crate::state::{
    Endpoint, ObjectName, Protocol,
    endpoint_slices::{SliceEndpoint, SliceEndpoints},
};

/// The endpoints of one Service. Read them with a [`Resolver`](crate::state::Resolver).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceEndpoints {
    /// The ports that have endpoints, sorted by name and protocol.
    ports: Vec<Port>,
    /// Each set is sorted by [`Member::identity`], and has no duplicates.
    pub(in crate::state) sets: Vec<Vec<Member>>,
    /// The endpoints of the slices without ports. Kubernetes lists a pod there if it has none of the named target
    /// ports.
    pub(in crate::state) portless: Vec<Member>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::state) struct Port {
    name: String,
    protocol: Protocol,
    /// An index into [`ServiceEndpoints::sets`].
    pub(in crate::state) set: usize,
    /// The port numbers on which the endpoints listen, sorted. A named `targetPort` can have several.
    pub(in crate::state) targets: Vec<u16>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::state) struct Member {
    pub(in crate::state) endpoint: SliceEndpoint,
    /// An index into the [`Port::targets`] of each port that uses the set.
    pub(in crate::state) target: usize,
}

impl Member {
    fn identity(&self) -> (IpAddr, usize) {
        (self.endpoint.ip, self.target)
    }
}

impl ServiceEndpoints {
    /// Merges the first `max_ports` ports of each slice.
    pub(in crate::state) fn merge<'s>(slices: impl IntoIterator<Item = &'s SliceEndpoints>, max_ports: usize) -> Self {
        let slices: Vec<_> = slices.into_iter().filter(|slice| !slice.endpoints.is_empty()).collect();
        let mut listings = BTreeMap::<(&str, Protocol), Vec<(u16, usize)>>::new();
        let mut portless = Vec::new();
        for (index, slice) in slices.iter().enumerate() {
            if slice.ports.is_empty() {
                portless.push((index, 0));
            }
            for port in slice.ports.iter().take(max_ports) {
                listings.entry((&port.name, port.protocol)).or_default().push((port.port, index));
            }
        }
        let portless = members(&slices, &portless);
        let mut merged = Self { ports: Vec::with_capacity(listings.len()), sets: Vec::with_capacity(1), portless };
        let mut set_of_sources = BTreeMap::new();
        for ((name, protocol), mut listing) in listings {
            listing.sort_unstable();
            let (mut targets, mut sources) = (Vec::new(), Vec::new());
            for (number, slice) in listing {
                if targets.last() != Some(&number) {
                    targets.push(number);
                }
                sources.push((slice, targets.len() - 1));
            }
            let set = *set_of_sources.entry(sources).or_insert_with_key(|sources| {
                merged.sets.push(members(&slices, sources));
                merged.sets.len() - 1
            });
            merged.ports.push(Port { name: name.to_owned(), protocol, set, targets });
        }
        merged
    }

    /// Returns the number of endpoints, counted once for each port.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ports.iter().map(|port| self.sets[port.set].len()).sum()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ports.is_empty() && self.portless.is_empty()
    }

    /// Returns the endpoints of all ports. An endpoint may occur more than once.
    pub fn all(&self) -> impl Iterator<Item = &SliceEndpoint> {
        self.sets.iter().flatten().map(|member| &member.endpoint)
    }

    pub(in crate::state) fn port(&self, name: &str, protocol: Protocol) -> Option<&Port> {
        let index = self.ports.binary_search_by(|port| (port.name.as_str(), port.protocol).cmp(&(name, protocol)));
        self.ports.get(index.ok()?)
    }

    /// Whether an endpoint of `earlier` is gone from one of its ports, has moved to another node, or has stopped being
    /// ready or serving.
    pub(in crate::state) fn has_lost_any_of(&self, earlier: &Self) -> bool {
        let mut compared = BTreeSet::new();
        for old in &earlier.ports {
            let Some(new) = self.port(&old.name, old.protocol) else { return true };
            if old.targets == new.targets && !compared.insert((old.set, new.set)) {
                continue;
            }
            for Member { endpoint, target } in &earlier.sets[old.set] {
                let Some(current) = self.find(new, endpoint.ip, old.targets[*target]) else { return true };
                if current.node != endpoint.node || current.conditions.is_worse_than(endpoint.conditions) {
                    return true;
                }
            }
        }
        false
    }

    fn find(&self, port: &Port, ip: IpAddr, number: u16) -> Option<&SliceEndpoint> {
        let target = port.targets.binary_search(&number).ok()?;
        let set = &self.sets[port.set];
        Some(&set[set.binary_search_by_key(&(ip, target), Member::identity).ok()?].endpoint)
    }
}

/// Builds one set. Each of `sources` is an index into `slices`, and the [`Member::target`] of that slice's endpoints.
fn members(slices: &[&SliceEndpoints], sources: &[(usize, usize)]) -> Vec<Member> {
    let mut members = Vec::new();
    for &(slice, target) in sources {
        members.extend(slices[slice].endpoints.iter().map(|endpoint| Member { endpoint: endpoint.clone(), target }));
    }
    // An endpoint may briefly be in two slices. Keep the healthier entry.
    members.sort_unstable_by(|a, b| {
        a.identity()
            .cmp(&b.identity())
            .then_with(|| a.endpoint.conditions.rank().cmp(&b.endpoint.conditions.rank()))
            .then_with(|| a.cmp(b))
    });
    members.dedup_by_key(|member| member.identity());
    members.shrink_to_fit();
    members
}

impl FromIterator<Endpoint> for ServiceEndpoints {
    fn from_iter<I: IntoIterator<Item = Endpoint>>(records: I) -> Self {
        let unnamed = ObjectName { namespace: String::new(), name: String::new() };
        let slices: Vec<_> = records.into_iter().map(|one| SliceEndpoints::of(unnamed.clone(), vec![one])).collect();
        Self::merge(&slices, usize::MAX)
    }
}

impl From<Vec<Endpoint>> for ServiceEndpoints {
    fn from(records: Vec<Endpoint>) -> Self {
        Self::from_iter(records)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::state::{EndpointConditions, endpoint_slices::SlicePort};

    /// Whether each combination of port name, IP and target port is ready.
    type Expanded = BTreeMap<(String, IpAddr, u16), bool>;

    fn conditions(is_ready: bool) -> EndpointConditions {
        EndpointConditions::new(Some(is_ready), None, None)
    }

    fn slice(ports: Vec<(u16, u16)>, endpoints: Vec<(u8, bool)>) -> SliceEndpoints {
        let ports =
            ports.into_iter().map(|(name, port)| SlicePort { name: name.to_string(), protocol: Protocol::Tcp, port });
        let endpoints = endpoints.into_iter().map(|(host, is_ready)| SliceEndpoint {
            ip: [10, 0, 0, host].into(),
            node: None,
            pod: None,
            conditions: conditions(is_ready),
        });
        let service = ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() };
        SliceEndpoints { service, ports: ports.collect(), endpoints: endpoints.collect() }
    }

    fn any_slices() -> impl Strategy<Value = Vec<SliceEndpoints>> {
        let parts = (vec((0..3_u16, 80..82_u16), 0..4), vec((0..3_u8, any::<bool>()), 0..4));
        vec(parts.prop_map(|(ports, endpoints)| slice(ports, endpoints)), 0..3)
    }

    fn expand(slices: &[SliceEndpoints]) -> Expanded {
        let mut all = Expanded::new();
        for slice in slices {
            for port in &slice.ports {
                for one in &slice.endpoints {
                    *all.entry((port.name.clone(), one.ip, port.port)).or_default() |=
                        one.conditions == conditions(true);
                }
            }
        }
        all
    }

    #[test]
    fn endpoints_are_stored_once_for_all_ports() {
        let large = slice((1..=2_000).map(|port| (port, port)).collect(), (0..16).map(|host| (host, true)).collect());
        let merged = ServiceEndpoints::merge([&large], usize::MAX);
        assert_eq!((merged.len(), merged.all().count()), (32_000, 16));
    }

    proptest! {
        #[test]
        fn merged_slices_equal_their_expansion(kept in any_slices(), removed in any_slices(), added in any_slices()) {
            let (old, new) = ([kept.clone(), removed].concat(), [added, kept].concat());
            let (merged, expected) = (ServiceEndpoints::merge(&new, usize::MAX), expand(&new));
            prop_assert_eq!(merged.len(), expected.len());
            for ((name, ip, number), is_ready) in &expected {
                let found = merged.find(merged.port(name, Protocol::Tcp).unwrap(), *ip, *number).unwrap();
                prop_assert_eq!(found.conditions, conditions(*is_ready));
            }
            let is_loss = expand(&old).iter().any(|(key, was_ready)| expected.get(key) < Some(was_ready));
            prop_assert_eq!(merged.has_lost_any_of(&ServiceEndpoints::merge(&old, usize::MAX)), is_loss);
        }
    }
}
