//! Manages the map entries of this node's endpoints.
//!
//! A pod has a separate index for each Service and protocol, so removing it from one does not affect its flows in the
//! others. Each index has a generation counter, which invalidates old flows when the index is reused.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use announcer_core::{
    forwarding::{Backend, Frontend, whole_ip::EgressSource},
    state::{ObjectName, Protocol},
};
use announcer_ebpf::abi::{
    ANY_PORT, Addr, ENDPOINT_EGRESS, ENDPOINT_PRESENT, ENDPOINT_READY, ENDPOINT_SERVICE, EgressPod, EndpointEntry,
    MAX_ENDPOINTS, Ticks, hash_addr,
};

use super::{CapacityError, SyncPass, reserve::Reserve};
use crate::map_sync::{Contents, Error, IndexPool, Store};

/// The endpoints programmed in the maps.
#[derive(Debug)]
pub(super) struct Endpoints {
    index_of: BTreeMap<EndpointKey, u16>,
    indices: IndexPool,
    reserve: Reserve,
    entries: Vec<EndpointEntry>,
}

/// Identifies an endpoint by the pod's address and port, and by the hash of the Service name and protocol ([`tag`]).
pub(super) type EndpointKey = (SocketAddr, u16);

/// The desired endpoints. Each value holds whether the endpoint accepts new flows, and the name of its Service.
pub(super) type WantedEndpoints<'p> = BTreeMap<EndpointKey, (bool, &'p ObjectName)>;

/// Collects the endpoints of the `local` frontends, of the pods with `egress`, and of those `staying` after their egress
/// has ended. An endpoint that serves several ports of a Service accepts new flows if it does so on any port.
pub(super) fn wanted<'p>(
    local: &[(&Frontend, &'p Backend)],
    egress: &BTreeMap<IpAddr, EgressSource<'p>>,
    staying: &BTreeMap<Addr, EgressPod>,
) -> WantedEndpoints<'p> {
    // The name is needed only to allocate an entry, and these exist already.
    static NO_SERVICE: ObjectName = ObjectName { namespace: String::new(), name: String::new() };
    let mut wanted: WantedEndpoints<'_> =
        egress.iter().map(|(pod, source)| (egress_key(*pod, source.vip), (false, source.service))).collect();
    wanted.extend(staying.iter().map(|(pod, entry)| (egress_key(pod.ip(), entry.vip.ip()), (false, &NO_SERVICE))));
    for (frontend, backend) in local {
        let tag = tag(&backend.service, frontend);
        for (address, takes_new) in &backend.local {
            wanted.entry((*address, tag)).or_insert((false, &backend.service)).0 |= takes_new;
        }
    }
    wanted
}

/// Returns a hash of a Service's name and protocol. It is stored in the endpoint flags, so that a restarted agent can
/// match endpoints to Services.
///
/// Services whose hashes collide share endpoint entries. A Service's UDP hash always differs from its TCP hash, so that
/// the two protocols never share an entry. This is necessary because a pod that stops serving loses its UDP flows but
/// keeps its TCP connections.
pub(super) fn tag(service: &ObjectName, frontend: &Frontend) -> u16 {
    let bytes = service.namespace.bytes().chain([b'/']).chain(service.name.bytes());
    // FNV-1a.
    let hash = bytes.fold(0x811C_9DC5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    let hash = (hash ^ hash >> 16) as u16;
    let mask = if frontend.is_wildcard() { ENDPOINT_SERVICE & !ENDPOINT_EGRESS } else { ENDPOINT_SERVICE };
    (if frontend.protocol == Protocol::Udp { !hash } else { hash }) & mask
}

/// Returns the key of the endpoint that a pod's outgoing flows refer to. It depends on the VIP, so that these flows end
/// if the pod gets another source IP.
pub(super) fn egress_key(pod: IpAddr, vip: IpAddr) -> EndpointKey {
    let hash = (hash_addr(Addr::from(vip)) >> 16) as u16;
    (SocketAddr::new(pod, ANY_PORT), hash & ENDPOINT_SERVICE | ENDPOINT_EGRESS)
}

/// How the flows of an endpoint began.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FlowOrigin {
    DeclaredPort,
    PortRange,
    Pod,
}

impl Endpoints {
    /// Adopts the endpoint entries that a previous agent run left in the BPF maps. An unused index is free for reuse,
    /// but its generation counter is preserved.
    pub(super) fn adopt(contents: &Contents) -> Self {
        let mut entries = contents.endpoints.clone();
        entries.resize(MAX_ENDPOINTS as usize, EndpointEntry::default());
        let (indices, reserve) = (IndexPool::new(MAX_ENDPOINTS), Reserve::new(MAX_ENDPOINTS));
        let mut endpoints = Self { index_of: BTreeMap::new(), indices, reserve, entries };
        for (index, entry) in endpoints.entries.iter().enumerate() {
            if entry.flags & ENDPOINT_PRESENT != 0 {
                endpoints.indices.reserve(index as u32, 1);
                let address = SocketAddr::new(entry.addr.ip(), u16::from_be(entry.port));
                endpoints.index_of.insert((address, entry.flags & ENDPOINT_SERVICE), index as u16);
            }
        }
        endpoints
    }

    pub(super) fn index(&self, key: &EndpointKey) -> Option<u16> {
        self.index_of.get(key).copied()
    }

    /// Returns the index of each wanted endpoint, in order. One pass over both maps is much faster than a lookup for
    /// each endpoint.
    pub(super) fn indices_of(&self, wanted: &WantedEndpoints<'_>) -> Vec<Option<u16>> {
        let mut programmed = self.index_of.iter().peekable();
        let index = |key| {
            while programmed.next_if(|(other, _)| *other < key).is_some() {}
            programmed.next_if(|(other, _)| *other == key).map(|(_, index)| *index)
        };
        wanted.keys().map(index).collect()
    }

    /// Returns the programmed endpoints that are not wanted, with their indices.
    fn unwanted(&self, wanted: &WantedEndpoints<'_>) -> Vec<(EndpointKey, u16)> {
        let mut is_wanted = vec![false; self.entries.len()];
        self.indices_of(wanted).into_iter().flatten().for_each(|index| is_wanted[usize::from(index)] = true);
        let programmed = self.index_of.iter().map(|(key, index)| (*key, *index));
        programmed.filter(|(_, index)| !is_wanted[usize::from(*index)]).collect()
    }

    /// Frees the endpoint indices whose grace period has expired.
    pub(super) fn reclaim(&mut self, now: Ticks) {
        self.indices.reclaim(now);
        self.reserve.advance(now);
    }

    /// Whether the endpoint at `index` exists and has the given generation. If so, a flow entry that refers to this
    /// index and generation is still valid.
    pub(super) fn is_current(&self, index: u16, generation: u32) -> bool {
        self.entries
            .get(usize::from(index))
            .is_some_and(|entry| entry.generation == generation && entry.flags & ENDPOINT_PRESENT != 0)
    }

    /// Returns how the flows of the endpoint at `index` began.
    pub(super) fn origin(&self, index: u16) -> FlowOrigin {
        let entry = &self.entries[usize::from(index)];
        if entry.port != ANY_PORT || entry.addr.is_unspecified() {
            FlowOrigin::DeclaredPort
        } else if entry.is_egress() {
            FlowOrigin::Pod
        } else {
            FlowOrigin::PortRange
        }
    }

    /// Writes endpoints that are new or whose readiness has changed. Must be called before any Service refers to them.
    pub(super) fn write(
        &mut self,
        wanted: &WantedEndpoints<'_>,
        store: &mut impl Store,
        pass: &mut SyncPass,
    ) -> Result<(), Error> {
        let mut held = BTreeMap::<&str, usize>::new();
        if self.reserve.is_reached(self.indices.used() as usize + wanted.len()) {
            wanted.values().for_each(|(_, service)| *held.entry(&service.namespace).or_default() += 1);
        }
        let mut refused = BTreeSet::new();
        for ((key, (takes_new, service)), known) in wanted.iter().zip(self.indices_of(wanted)) {
            let (address, tag) = key;
            let flags = ENDPOINT_PRESENT | if *takes_new { ENDPOINT_READY } else { 0 } | tag;
            let take = || {
                let (namespace, used) = (service.namespace.as_str(), self.indices.used() as usize);
                let is_granted = self.reserve.grant(namespace, 1, used, held.get(namespace).copied().unwrap_or(0));
                is_granted.then(|| self.indices.take(1)).flatten().map(|index| index as u16)
            };
            let Some(index) = known.or_else(take) else {
                refused.insert(*service);
                continue;
            };
            let current = self.entries[usize::from(index)];
            let entry = if known.is_some() {
                EndpointEntry { flags, ..current }
            } else {
                let generation = current.generation.wrapping_add(1);
                let port = address.port().to_be();
                EndpointEntry { addr: address.ip().into(), port, flags, generation }
            };
            if entry != current {
                store.set_endpoint(index.into(), &entry)?;
                self.entries[usize::from(index)] = entry;
                pass.writes += 1;
            }
            if known.is_none() {
                self.index_of.insert(*key, index);
            }
        }
        for service in refused {
            pass.retry_soon();
            pass.refused.insert(CapacityError::Full {
                of: "endpoints",
                most: MAX_ENDPOINTS,
                what: format!("some endpoints of Service {service}"),
                remedy: "reduce the number of LoadBalancer Service endpoints on this node",
                service: Some(service.clone()),
            });
        }
        Ok(())
    }

    /// Invalidates endpoints that are not in the forwarding plan. Call this only once no Service refers to them.
    pub(super) fn remove(
        &mut self,
        wanted: &WantedEndpoints<'_>,
        store: &mut impl Store,
        pass: &mut SyncPass,
    ) -> Result<(), Error> {
        for (key, index) in self.unwanted(wanted) {
            let entry = EndpointEntry { flags: 0, ..self.entries[usize::from(index)] };
            store.set_endpoint(index.into(), &entry)?;
            self.entries[usize::from(index)] = entry;
            self.index_of.remove(&key);
            self.indices.retire(index.into(), 1, pass.ticks);
            pass.writes += 1;
        }
        Ok(())
    }
}
