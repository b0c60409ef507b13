//! Manages the Service entries in the maps. Each entry holds a Maglev table history, local endpoints and flags, and is
//! updated atomically.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use announcer_core::{
    forwarding::{
        Backend, Forwarding, Frontend,
        next_tables::{CurrentTables, NextTables},
        table_history::{FlowCounts, History},
        table_sync::OwnTables,
        whole_ip::WholeIpPlan,
    },
    state::{ObjectName, Protocol},
};
use announcer_ebpf::abi::{
    Addr, SERVICE_AFFINITY, SERVICE_EGRESS, SERVICE_LOCAL_PROXY, SERVICE_NO_ENDPOINTS, SERVICE_PASSTHROUGH,
    SERVICE_SHARED_AFFINITY, SERVICE_SOURCE_RANGES, SERVICE_WILDCARD, ServiceEntry, ServiceKey, Ticks,
};

use super::{
    CapacityError, DroppedTable, SyncPass,
    endpoints::{self, Endpoints},
    journal::IndexJournal,
    nodes::Nodes,
    reserve::Reserve,
    service_tables::{held_slots, place_history, place_local},
    source_ranges::Ranges,
    table_arena::TableArena,
};
use crate::map_sync::{Error, Store};

/// A Service's entry in the map, and the inputs it was built from.
#[derive(Debug, Clone, Default)]
pub(super) struct ProgrammedService {
    pub(super) entry: ServiceEntry,
    pub(super) history: History,
    /// The endpoint indices stored in the endpoint table that `entry.local_endpoints` refers to.
    local: Vec<u16>,
    pub(super) flows: FlowCounts,
    /// The Service port's desired state, from which the entry was built. `None` if part of that state did not fit in
    /// the BPF maps.
    backend: Option<Arc<Backend>>,
}

/// A Service entry that is ready to be written to the BPF map. It owns a reference to each of its Maglev tables, and
/// its endpoint table if that is new, so it must end in [`Self::commit`] or [`Self::discard`].
#[must_use]
struct StagedService<'p> {
    frontend: Frontend,
    name: &'p ObjectName,
    service: ProgrammedService,
}

/// The desired state of one Service entry.
#[derive(Clone, Copy)]
struct Wanted<'a> {
    plan: &'a Forwarding,
    frontend: &'a Frontend,
    /// The index of the VIP.
    vip: u32,
    backend: &'a Arc<Backend>,
    /// The number of arena slots that the Service's namespace holds, or 0 while the arena has plenty of room.
    held_slots: usize,
}

/// The state needed to build Service entries and allocate slots for their Maglev tables.
pub(super) struct ArenaAccess<'a, S> {
    pub(super) nodes: &'a Nodes,
    pub(super) endpoints: &'a Endpoints,
    pub(super) ranges: &'a Ranges,
    pub(super) arena: &'a mut TableArena,
    pub(super) journal: &'a mut IndexJournal,
    pub(super) store: &'a mut S,
    /// Returns the index of a VIP.
    pub(super) vips: &'a dyn Fn(Addr) -> Option<u32>,
}

/// Converts a frontend (VIP, protocol and port) to its Service map key.
pub(super) fn key(frontend: &Frontend) -> ServiceKey {
    ServiceKey {
        addr: frontend.vip.into(),
        port: frontend.port.to_be(),
        protocol: frontend.protocol.number(),
        ..ServiceKey::default()
    }
}

/// Converts a Service map key to its frontend (VIP, protocol and port).
pub(super) fn frontend(key: &ServiceKey) -> Frontend {
    let protocol = match key.protocol {
        6 => Protocol::Tcp,
        17 => Protocol::Udp,
        _ => Protocol::Sctp,
    };
    Frontend { vip: key.addr.ip(), protocol, port: u16::from_be(key.port) }
}

/// Updates the Service entries of the pass's VIPs. Writes the Maglev and endpoint tables first, then the
/// index journal, then the entries. [`remove`] deletes obsolete entries.
pub(super) fn write<S: Store>(
    services: &mut BTreeMap<Frontend, ProgrammedService>,
    published: &mut OwnTables,
    plan: &Forwarding,
    mut access: ArenaAccess<'_, S>,
    reserve: &mut Reserve,
    pass: &mut SyncPass<'_>,
) -> Result<(), Error> {
    let mut staged = Vec::new();
    let held = if access.arena.is_nearly_full() { held_slots(services, plan) } else { BTreeMap::new() };
    for (frontend, backend) in pass.frontends(&plan.services) {
        let current = services.get_mut(frontend);
        let tables = current.as_deref().map(|current| current.tables(backend));
        let Some(tables) = plan.next_tables(frontend, backend, tables, pass.now, pass.ticks) else { continue };
        let Some(vip) = (access.vips)(frontend.vip.into()) else { continue };
        let held_slots = held.get(backend.service.namespace.as_str()).copied().unwrap_or(0);
        let wanted = Wanted { plan, frontend, vip, backend, held_slots };
        let next = stage(current.as_deref(), wanted, tables, &mut access, pass);
        match current {
            Some(current) if current.entry == next.service.entry && current.history == next.service.history => {
                current.backend.clone_from(&next.service.backend);
                next.discard(Some(current), access.arena, pass.ticks);
            }
            _ => staged.push(next),
        }
    }
    access.journal.flush();
    let limit = ("Service ports", access.store.max_services(), "reduce the number of Service ports");
    let mut result = Ok(());
    reserve.advance(pass.ticks);
    for next in staged {
        let current = services.get(&next.frontend);
        if result.is_err() {
            next.discard(current, access.arena, pass.ticks);
            continue;
        }
        let is_in_map = current.is_some_and(|current| current.entry == next.service.entry);
        let written = if is_in_map { Ok(()) } else { next.write(access.store, reserve, pass) };
        let Err(error) = written else {
            published.insert(next.frontend, &next.service.history, &next.service.flows);
            next.commit(services, access.arena, pass.ticks);
            continue;
        };
        match error {
            Error::Full { .. } => refuse(limit, next.frontend.vip, next.name, pass),
            Error::Map { .. } => result = Err(error),
        }
        next.discard(current, access.arena, pass.ticks);
    }
    result
}

impl StagedService<'_> {
    /// Writes the entry to the BPF map. Fails with [`Error::Full`] if the map has no room for the Service's namespace.
    fn write(&self, store: &mut impl Store, reserve: &mut Reserve, pass: &mut SyncPass<'_>) -> Result<(), Error> {
        let used = store.used_services(pass.ticks) as usize;
        let is_granted = reserve.grant(&self.name.namespace, 1, used, 0);
        if !is_granted {
            return Err(Error::Full { of: "Services" });
        }
        store.set_service(&self.service.entry, pass.ticks)?;
        pass.writes += 1;
        Ok(())
    }

    /// Records the entry as programmed, and releases the tables of the entry that it replaces.
    fn commit(self, services: &mut BTreeMap<Frontend, ProgrammedService>, arena: &mut TableArena, now: Ticks) {
        let Some(replaced) = services.insert(self.frontend, self.service) else { return };
        release(&replaced, services.get(&self.frontend), arena, now);
    }

    /// Releases the entry's tables. The `current` entry stays programmed.
    fn discard(self, current: Option<&ProgrammedService>, arena: &mut TableArena, now: Ticks) {
        release(&self.service, current, arena, now);
    }
}

/// Makes a Service entry deny all clients if it could not be updated and still allows a client that the forwarding plan
/// excludes. Source ranges therefore fail closed, even those of a Service that is no longer admitted.
pub(super) fn fail_closed(
    services: &mut BTreeMap<Frontend, ProgrammedService>,
    plan: &Forwarding,
    ranges: &Ranges,
    store: &mut impl Store,
    pass: &mut SyncPass<'_>,
) {
    for vip in pass.vips {
        for (frontend, service) in services.range_mut(Frontend::all_of(*vip)) {
            let is_safe = |backend: &Arc<Backend>| {
                backend.ranges.as_ref().is_none_or(|wanted| ranges.admits_only(&service.entry, wanted))
            };
            if !plan.services.get(frontend).is_some_and(is_safe) {
                store.deny_all_clients(&service.entry.key);
                (service.entry, service.backend) = (service.entry.denying_all_clients(), None);
                pass.writes += 1;
            }
        }
    }
}

/// Releases the Maglev tables of the Service entry `unused`. Also releases its endpoint table, unless the entry `kept`
/// uses the same table.
fn release(unused: &ProgrammedService, kept: Option<&ProgrammedService>, arena: &mut TableArena, now: Ticks) {
    unused.history.tables().for_each(|table| arena.release(table, now));
    if kept.is_none_or(|kept| kept.entry.local_endpoints != unused.entry.local_endpoints) {
        arena.retire_slice(unused.entry.local_endpoints, now);
    }
}

/// Builds a Service's next entry, and allocates or references its tables.
fn stage<'p, S: Store>(
    current: Option<&ProgrammedService>,
    Wanted { plan, frontend, vip, backend, held_slots }: Wanted<'p>,
    tables: NextTables,
    access: &mut ArenaAccess<'_, S>,
    pass: &mut SyncPass<'_>,
) -> StagedService<'p> {
    let group = backend.ranges.as_ref().map_or(Some(0), |set| access.ranges.group(set));
    // If the new source range group is missing, the entry keeps the old one where that is safe. Otherwise, it gets
    // group 0, which admits no client.
    let ranges = group.unwrap_or_else(|| match (current, &backend.ranges) {
        (Some(current), Some(set)) if access.ranges.admits_only(&current.entry, set) => current.entry.source_ranges,
        _ => 0,
    });
    let mut next = ProgrammedService { history: tables.history, ..current.cloned().unwrap_or_default() };
    let mut complete = group.is_some();
    if let Some(at) = tables.recheck_at {
        pass.recheck_vip_at(frontend.vip, at);
    }
    if tables.changed || current.is_none() {
        let ((newest, earlier_len, earlier), fits) =
            place_history(&mut next.history, (plan, backend), held_slots, access);
        if !fits {
            complete = false;
            arena_full(frontend.vip, backend, access, pass);
            // A table that could not be added is no reason to write the entry again.
            let unchanged = current.filter(|current| current.history.newest == next.history.newest);
            next.history.added = unchanged.map_or(next.history.added, |current| current.history.added);
        }
        next.entry = ServiceEntry { newest, earlier_len, earlier, table_added: next.history.added, ..next.entry };
        pass.dropped.extend(tables.lost_flows.map(|flows| DroppedTable { frontend: *frontend, flows }));
    } else {
        for table in next.history.tables() {
            // The table is stored already, so this only adds a reference, and needs no room.
            let _placed = access.arena.place(table, access.nodes, access.store, access.journal);
        }
    }
    if tables.changed {
        next.flows.forget_outdated(&next.history);
    }
    let mut local = local_indices(backend, frontend, access.endpoints);
    if local != next.local {
        let count = local.len();
        next.entry.local_endpoints = place_local(&mut local, &backend.service.namespace, access);
        if local.len() < count {
            arena_full(frontend.vip, backend, access, pass);
        }
        next.local = local;
    }
    complete &= next.local.len() == backend.local.values().filter(|takes_new| **takes_new).count();
    if !complete {
        // The refusal of a shared endpoint names only one of its VIPs.
        pass.retry(frontend.vip);
    }
    let flag = |set: bool, flag: u16| if set { flag } else { 0 };
    next.entry.key = key(frontend);
    next.entry.vip = vip;
    next.entry.affinity_timeout = backend.affinity_ticks();
    next.entry.source_ranges = ranges;
    next.entry.displaced_flows = tables.displaced_flows;
    next.entry.node_port = backend.node_port.unwrap_or(0).to_be();
    next.entry.flags = flag(backend.affinity.is_some(), SERVICE_AFFINITY)
        | flag(!backend.has_endpoints, SERVICE_NO_ENDPOINTS)
        | flag(backend.passthrough.is_some(), SERVICE_PASSTHROUGH)
        | flag(backend.is_local_proxy(frontend), SERVICE_LOCAL_PROXY)
        | flag(backend.ranges.is_some(), SERVICE_SOURCE_RANGES);
    (next.entry.pod_nodes, next.entry.port_ranges) = Default::default();
    if let Some(whole) = &backend.whole_ip {
        add_whole_ip(&mut next.entry, frontend, whole, access.nodes);
    }
    next.backend = complete.then(|| Arc::clone(backend));
    StagedService { frontend: *frontend, name: &backend.service, service: next }
}

/// Sets the flags and fields of an entry whose VIP has port ranges or egress.
fn add_whole_ip(entry: &mut ServiceEntry, frontend: &Frontend, whole: &WholeIpPlan, nodes: &Nodes) {
    for (field, index) in entry.pod_nodes.iter_mut().zip(whole.pod_nodes.iter().filter_map(|node| nodes.index(node))) {
        *field = index + 1;
    }
    if whole.shares_affinity {
        entry.flags |= SERVICE_SHARED_AFFINITY;
    }
    // A declared port needs the flag only with affinity. Without flags, it keeps the fast path.
    if whole.egress.is_some() && (frontend.is_wildcard() || entry.affinity_timeout != 0) {
        entry.flags |= SERVICE_EGRESS;
    }
    if frontend.is_wildcard() {
        entry.flags |= SERVICE_WILDCARD;
        for (field, range) in entry.port_ranges.iter_mut().zip(whole.ranges.of(frontend.protocol)) {
            *field = [*range.start(), *range.end()];
        }
    }
}

/// Returns the indices of the local endpoints that accept new flows, sorted by address.
fn local_indices(backend: &Backend, frontend: &Frontend, endpoints: &Endpoints) -> Vec<u16> {
    let tag = endpoints::tag(&backend.service, frontend);
    let takes_new = backend.local.iter().filter(|(_, takes_new)| **takes_new);
    takes_new.filter_map(|(address, _)| endpoints.index(&(*address, tag))).collect()
}

fn arena_full<S: Store>(vip: IpAddr, backend: &Backend, access: &ArenaAccess<'_, S>, pass: &mut SyncPass<'_>) {
    let [_, most] = access.arena.slots();
    let remedy = "new connections may all go to one node or pod; use a node with more memory, or fewer Services";
    refuse(("Maglev table rows", most, remedy), vip, &backend.service, pass);
}

/// A capacity limit for use in error messages, as (resource name, capacity, suggested remedy).
type Limit = (&'static str, u32, &'static str);

/// Reports that a Service is not fully programmed, and retries once replaced entries are free again.
fn refuse((of, most, remedy): Limit, vip: IpAddr, service: &ObjectName, pass: &mut SyncPass<'_>) {
    let what = format!("Service {service}");
    pass.refuse(vip, CapacityError::Full { of, most, what, remedy, service: Some(service.clone()) });
}

/// Removes those Service entries of the pass's VIPs that are not in the forwarding plan.
pub(super) fn remove(
    services: &mut BTreeMap<Frontend, ProgrammedService>,
    published: &mut OwnTables,
    plan: &Forwarding,
    arena: &mut TableArena,
    store: &mut impl Store,
    pass: &mut SyncPass<'_>,
) -> Result<(), Error> {
    let gone = pass.frontends(services).filter(|(frontend, _)| !plan.services.contains_key(frontend));
    let gone: Vec<(Frontend, ServiceKey)> = gone.map(|(frontend, service)| (*frontend, service.entry.key)).collect();
    for (frontend, key) in gone {
        store.remove_service(&key, pass.ticks)?;
        pass.writes += 1;
        published.remove(frontend);
        if let Some(removed) = services.remove(&frontend) {
            release(&removed, None, arena, pass.ticks);
        }
    }
    Ok(())
}

impl ProgrammedService {
    /// Returns the programmed tables. `wanted` is the frontend's backend in the plan.
    fn tables(&self, wanted: &Arc<Backend>) -> CurrentTables<'_> {
        CurrentTables {
            history: &self.history,
            flows: &self.flows,
            is_written: self.backend.as_ref().is_some_and(|written| Arc::ptr_eq(written, wanted)),
            has_affinity: self.entry.flags & SERVICE_AFFINITY != 0,
            displaced_flows: self.entry.displaced_flows,
        }
    }

    /// Wraps a Service entry that a previous agent run left in the map.
    pub(super) fn adopted(entry: ServiceEntry, history: History, local: Vec<u16>) -> Self {
        // The displaced flows may be on this node, and only the first flow table scan can tell.
        let flows = FlowCounts { displaced: entry.displaced_flows.into(), ..FlowCounts::default() };
        Self { entry, history, local, flows, backend: None }
    }
}
