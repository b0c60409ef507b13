//! Manages the map entries of this node's endpoints.
//!
//! A pod has a separate index for each Service and protocol, so removing it from one does not affect its flows in the
//! others. Each index has a generation counter, which invalidates old flows when the index is reused.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use announcer_core::{
    forwarding::{Backend, Frontend},
    state::{ObjectName, Protocol},
};
use announcer_ebpf::abi::{
    ANY_PORT, Addr, ENDPOINT_EGRESS, ENDPOINT_PRESENT, ENDPOINT_READY, ENDPOINT_SERVICE, EndpointEntry, MAX_ENDPOINTS,
    Ticks, hash_addr,
};

use super::{CapacityError, SyncPass, demand::Demand, reserve::Reserve};
use crate::map_sync::{Contents, Error, IndexPool, Store};

/// The endpoints programmed in the maps.
#[derive(Debug)]
pub(super) struct Endpoints {
    index_of: BTreeMap<EndpointKey, u16>,
    indices: IndexPool,
    reserve: Reserve,
    entries: Vec<EndpointEntry>,
    /// The endpoints that may no longer be needed, because they were adopted or have lost a reference.
    pub(super) released: BTreeSet<EndpointKey>,
}

/// Identifies an endpoint by the pod's address and port, and by the hash of the Service name and protocol ([`tag`]).
pub(super) type EndpointKey = (SocketAddr, u16);

/// The endpoints that a pass must allocate if they are missing, each with a VIP and a Service that need it.
pub(super) type WantedEndpoints<'p> = BTreeMap<EndpointKey, (IpAddr, &'p ObjectName)>;

/// Returns the endpoints of `frontends`.
pub(super) fn of_frontends<'p>(frontends: impl Iterator<Item = (&'p Frontend, &'p Backend)>) -> WantedEndpoints<'p> {
    let mut wanted = WantedEndpoints::new();
    for (frontend, backend) in frontends {
        let tag = tag(&backend.service, frontend);
        wanted.extend(backend.local.keys().map(|address| ((*address, tag), (frontend.vip, &backend.service))));
    }
    wanted
}

/// Returns the number of local endpoints in each namespace. To bound the memory, it counts only up to `limit`.
fn count_by_namespace(demand: &Demand, limit: usize) -> BTreeMap<&str, usize> {
    let mut keys_by_namespace = BTreeMap::<&str, BTreeSet<EndpointKey>>::new();
    for (frontend, backend) in demand.local() {
        let keys = keys_by_namespace.entry(&backend.service.namespace).or_default();
        let tag = tag(&backend.service, frontend);
        for address in backend.local.keys() {
            if keys.len() == limit {
                break;
            }
            keys.insert((*address, tag));
        }
    }
    keys_by_namespace.into_iter().map(|(namespace, keys)| (namespace, keys.len())).collect()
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
        let mut endpoints = Self { index_of: BTreeMap::new(), indices, reserve, entries, released: BTreeSet::new() };
        for (index, entry) in endpoints.entries.iter().enumerate() {
            if entry.flags & ENDPOINT_PRESENT != 0 {
                endpoints.indices.reserve(index as u32, 1);
                let address = SocketAddr::new(entry.addr.ip(), u16::from_be(entry.port));
                endpoints.index_of.insert((address, entry.flags & ENDPOINT_SERVICE), index as u16);
            }
        }
        endpoints.released = endpoints.index_of.keys().copied().collect();
        endpoints
    }

    pub(super) fn index(&self, key: &EndpointKey) -> Option<u16> {
        self.index_of.get(key).copied()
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

    /// Writes the `wanted` endpoints that are new, and the readiness of those and of the released ones. Must be called
    /// before any Service refers to them.
    pub(super) fn write(
        &mut self,
        wanted: &WantedEndpoints<'_>,
        demand: &Demand,
        store: &mut impl Store,
        pass: &mut SyncPass<'_>,
    ) -> Result<(), Error> {
        let is_nearly_full = self.reserve.is_reached(self.indices.used() as usize + wanted.len());
        let held = if is_nearly_full { count_by_namespace(demand, self.reserve.max_held()) } else { BTreeMap::new() };
        // A pass can replace all endpoints, so copy only the keys that other VIPs still need.
        let is_shared = |key: &&EndpointKey| !wanted.contains_key(key) && demand.readiness(key).is_some();
        let shared: Vec<EndpointKey> = self.released.iter().filter(is_shared).copied().collect();
        for &key @ (address, tag) in wanted.keys().chain(&shared) {
            let Some(is_ready) = demand.readiness(&key) else { continue };
            let flags = ENDPOINT_PRESENT | if is_ready { ENDPOINT_READY } else { 0 } | tag;
            if let Some(index) = self.index(&key) {
                self.set(index, EndpointEntry { flags, ..self.entries[usize::from(index)] }, store, pass)?;
                continue;
            }
            let Some((vip, service)) = wanted.get(&key) else { continue };
            let Some(index) = self.allocate(&service.namespace, &held) else {
                pass.refuse(*vip, refusal(service));
                continue;
            };
            let generation = self.entries[usize::from(index)].generation.wrapping_add(1);
            let entry = EndpointEntry { addr: address.ip().into(), port: address.port().to_be(), flags, generation };
            self.set(index, entry, store, pass)?;
            self.index_of.insert(key, index);
        }
        Ok(())
    }

    /// Returns a free index. `held` is the number of endpoints in each namespace, or empty while there is plenty of
    /// room.
    fn allocate(&mut self, namespace: &str, held: &BTreeMap<&str, usize>) -> Option<u16> {
        if !self.reserve.grant(namespace, 1, self.indices.used() as usize, held.get(namespace).copied().unwrap_or(0)) {
            return None;
        }
        self.indices.take(1).map(|index| index as u16)
    }

    fn set(
        &mut self,
        index: u16,
        entry: EndpointEntry,
        store: &mut impl Store,
        pass: &mut SyncPass<'_>,
    ) -> Result<(), Error> {
        if entry != self.entries[usize::from(index)] {
            store.set_endpoint(index.into(), &entry)?;
            self.entries[usize::from(index)] = entry;
            pass.writes += 1;
        }
        Ok(())
    }

    /// Invalidates the released endpoints that are no longer in demand. Call this only once no Service refers to them.
    pub(super) fn remove(
        &mut self,
        demand: &Demand,
        store: &mut impl Store,
        pass: &mut SyncPass<'_>,
    ) -> Result<(), Error> {
        while let Some(key) = self.released.first().copied() {
            if let Some(index) = self.index(&key).filter(|_| demand.readiness(&key).is_none()) {
                self.set(index, EndpointEntry { flags: 0, ..self.entries[usize::from(index)] }, store, pass)?;
                self.index_of.remove(&key);
                self.indices.retire(index.into(), 1, pass.ticks);
            }
            self.released.remove(&key);
        }
        Ok(())
    }
}

fn refusal(service: &ObjectName) -> CapacityError {
    CapacityError::Full {
        of: "endpoints",
        most: MAX_ENDPOINTS,
        what: format!("some endpoints of Service {service}"),
        remedy: "reduce the number of LoadBalancer Service endpoints on this node",
        service: Some(service.clone()),
    }
}
