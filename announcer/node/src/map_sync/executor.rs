//! Writes the maps in an order that is safe for packets, which may arrive between any two writes. An entry is written
//! after those that it refers to:
//!
//! 1. nodes and peers, sources, source ranges, new VIPs without leadership, endpoints and their bits in the Bloom filter;
//! 2. tables and slices in the arena, the index journal, Services' entries (each write updates a Service as a whole);
//! 3. leadership, and the bits that make new VIPs visible, then the pods with egress;
//! 4. the bits of removed VIPs, then the removal of Services, VIPs, endpoints and nodes, then the other stale bits;
//! 5. the reuse of removed indices, after a grace period.
//!
//! A pass visits only a batch of VIPs, and finishes each phase for all of them. [`MapSync`] keeps a copy of the maps,
//! so that it writes only the differences and need not read them back.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use announcer_core::{
    forwarding::{Forwarding, Frontend, table_history::MaglevTable, table_sync::OwnTables, whole_ip::egress_sources},
    state::Moment,
};
use announcer_ebpf::abi::{
    Addr, BloomFilter, CaptureFilter, MAX_VIPS, POLICY_BY_UDP, POLICY_DETOURS, POLICY_EGRESS, POLICY_OUTDATED,
    POLICY_REPLY_BY_LEADER, POLICY_SILENT, POLICY_TUNNEL_ALL_REPLIES, POLICY_TUNNEL_ALL_REQUESTS, POLICY_V6_IN_UDP,
    RUNTIME_CAPTURING, RUNTIME_EXPIRED, Runtime, TICK_SHIFT, Ticks, VipEntry, mac_bit,
};
use announcer_ebpf::{
    liveness::{PEER_STATES_AFTER, agent_silence},
    packet::bfd,
};
use tracing::warn;

use super::{
    Applied, CapacityError, SyncPass, adopt,
    demand::{Demand, set_bit},
    egress::EgressPods,
    endpoints::{self, Endpoints, egress_key},
    flow_key,
    flow_scan::LastScan,
    journal::{IndexJournal, JournalStorage, Names},
    leader_change::LeaderChange,
    links::Links,
    nodes::Nodes,
    reserve::Reserve,
    services::{self, ArenaAccess, ProgrammedService},
    source_ranges::Ranges,
    sources::Sources,
    table_arena::TableArena,
};
use crate::map_sync::{Contents, Error, IndexPool, Store};

/// Synchronizes the BPF maps with the forwarding plan, using a cached copy of their contents.
#[derive(Debug)]
pub struct MapSync<S> {
    pub(super) store: S,
    pub(super) journal: IndexJournal,
    pub(super) runtime: Runtime,
    pub(super) links: Links,
    /// The index and BPF map entry of each programmed VIP, by address.
    pub(super) vips: BTreeMap<Addr, (u32, VipEntry)>,
    pub(super) services: BTreeMap<Frontend, ProgrammedService>,
    pub(super) tables: OwnTables,
    pub(super) demand: Demand,
    service_reserve: Reserve,
    pub(super) arena: TableArena,
    pub(super) nodes: Nodes,
    pub(super) endpoints: Endpoints,
    pub(super) egress: EgressPods,
    ranges: Ranges,
    filter: BloomFilter,
    pub(super) vip_indices: IndexPool,
    sources: Sources,
    pub(super) id: u32,
    pub(super) last_scan: LastScan,
    pub(super) leader_change: LeaderChange,
    warned_of_key: bool,
    /// What did not fit when each VIP was last written.
    refused: BTreeSet<(IpAddr, CapacityError)>,
}

impl<S: Store> MapSync<S> {
    /// Adopts the existing contents of the BPF maps. The index journal in `journal` records which interface, node or
    /// Maglev table each index refers to.
    ///
    /// # Errors
    /// Fails if a map cannot be read.
    pub fn open(store: S, journal: impl JournalStorage + 'static) -> Result<Self, Error> {
        let contents = store.contents()?;
        let names = Names::read(&journal, contents.id);
        if names.is_none() && !contents.services.is_empty() {
            warn!(
                "the run directory has no record of which node each BPF map index refers to; identifying nodes by \
                 the hashes of their names instead. Existing connections are not affected"
            );
        }
        let names = names.unwrap_or_default();
        let nodes = Nodes::adopt(&contents, &names.nodes);
        let mut arena = TableArena::new(contents.slots);
        let services = adopt::services(&contents, &names, &nodes, &mut arena, &store);
        let (mut tables, mut ranges) = (OwnTables::default(), Ranges::adopt(&contents));
        for (frontend, service) in &services {
            tables.insert(*frontend, &service.history, &service.flows);
            ranges.in_use.add(service.entry.range_group());
        }
        let mut vip_indices = IndexPool::new(MAX_VIPS);
        // Index 0 is never used.
        vip_indices.reserve(0, 1);
        contents.vips.iter().for_each(|(index, _)| _ = vip_indices.reserve(*index, 1));
        let Contents { filter, runtime, vips, id, .. } = &contents;
        Ok(Self {
            journal: IndexJournal::create(journal, *id, &names),
            // An earlier run may have exited during a packet capture.
            runtime: Runtime { flags: runtime.flags & !RUNTIME_CAPTURING, ..*runtime },
            links: Links::adopt(&contents, &names.links),
            vips: vips.iter().map(|(index, entry)| (entry.addr, (*index, *entry))).collect(),
            services,
            tables,
            demand: Demand::default(),
            service_reserve: Reserve::new(store.max_services()),
            arena,
            nodes,
            endpoints: Endpoints::adopt(&contents),
            egress: EgressPods::adopt(contents.egress.clone()),
            ranges,
            filter: *filter,
            vip_indices,
            sources: Sources::adopt(&contents),
            id: *id,
            last_scan: LastScan::default(),
            leader_change: LeaderChange::default(),
            warned_of_key: false,
            refused: BTreeSet::new(),
            store,
        })
    }

    /// Updates the BPF maps to match the whole forwarding plan, whatever they contain.
    ///
    /// # Errors
    /// Fails if a map cannot be written. The next call resumes where this one stopped.
    pub fn apply(&mut self, plan: &Forwarding, now: Moment, ticks: Ticks) -> Result<Applied, Error> {
        let frontends = plan.services.keys().chain(self.services.keys()).map(|frontend| frontend.vip);
        let vips = plan.vips.keys().chain(&self.demand.vips).copied().chain(self.vips.keys().map(|addr| addr.ip()));
        self.apply_vips(plan, &vips.chain(frontends).collect(), now, ticks)
    }

    /// Updates the entries of `vips`, and those that belong to no VIP. The plan's other VIPs must be unchanged since
    /// they were last written.
    ///
    /// # Errors
    /// Fails if a map cannot be written. The next call must be to [`Self::apply`].
    pub fn apply_vips(
        &mut self,
        plan: &Forwarding,
        vips: &BTreeSet<IpAddr>,
        now: Moment,
        ticks: Ticks,
    ) -> Result<Applied, Error> {
        let mut refused_vips = std::mem::take(&mut self.refused);
        refused_vips.retain(|(vip, _)| !vips.contains(vip));
        let mut pass = SyncPass { vips, now, ticks, applied: Applied::default(), refused_vips };
        let groups_before = self.range_groups(&pass);
        let written = self.write(plan, &mut pass);
        services::fail_closed(&mut self.services, plan, &self.ranges, &mut self.store, &mut pass);
        let groups = self.range_groups(&pass);
        self.ranges.in_use.replace(groups_before, groups);
        self.refused = pass.refused_vips;
        written?;
        self.ranges.remove(ticks);
        pass.applied.refused.extend(self.refused.iter().map(|(_, error)| error.clone()));
        Ok(pass.applied)
    }

    fn range_groups(&self, pass: &SyncPass<'_>) -> Vec<u32> {
        pass.frontends(&self.services).map(|(_, service)| service.entry.range_group()).collect()
    }

    fn write(&mut self, plan: &Forwarding, pass: &mut SyncPass<'_>) -> Result<(), Error> {
        let ticks = pass.ticks;
        let slots = self.links.slots();
        self.arena.reclaim(ticks);
        self.endpoints.reclaim(ticks);
        self.vip_indices.reclaim(ticks);
        pass.vips.iter().for_each(|vip| self.demand.update(plan, *vip, &mut self.endpoints.released));
        self.nodes.assign(plan, &mut self.journal, pass);
        self.journal.flush();
        pass.applied.writes += self.links.update(plan, &mut self.store)?;
        let egress = egress_sources(&self.demand.wildcards(plan));
        let staying = self.egress.plan_removals(&egress, pass);
        self.set_runtime(plan, !egress.is_empty() || !staying.is_empty(), pass)?;
        self.nodes.write(plan, &slots, &mut self.store, pass)?;
        self.sources.write(plan, &self.nodes, &mut self.store, pass)?;
        if self.runtime.flow_hash_key == [0; 4] {
            // Without the key, this node would choose other rows than its peers. The cluster's UID, from which the key
            // is derived, comes with the first list of namespaces.
            return Ok(());
        }
        let with_egress =
            egress.iter().map(|(pod, source)| (egress_key(*pod, source.vip), (source.vip, source.service)));
        let ending = staying.iter().map(|(pod, entry)| egress_key(pod.ip(), entry.vip.ip()));
        let egress_keys = with_egress.clone().map(|(key, _)| key).chain(ending).collect();
        self.demand.set_egress(egress_keys, &mut self.endpoints.released);
        let mut endpoints =
            endpoints::of_frontends(pass.frontends(&plan.services).map(|(frontend, backend)| (frontend, &**backend)));
        // A change of one VIP can move a pod's egress to another.
        endpoints.extend(with_egress);
        self.ranges.reclaim(&mut self.store, pass)?;
        self.ranges.write(plan, &mut self.store, pass)?;
        self.add_vips(plan, pass)?;
        self.endpoints.write(&endpoints, &self.demand, &mut self.store, pass)?;
        let exact = self.with_peers(self.demand.filter());
        // A pod may reply as soon as a Service's entry selects it. Without its bit, the reply would keep the pod's IP.
        self.set_filter(BloomFilter { vips: self.filter.vips, ..union(&self.filter, &exact) }, pass)?;
        let vips = &self.vips;
        let access = ArenaAccess {
            nodes: &self.nodes,
            endpoints: &self.endpoints,
            arena: &mut self.arena,
            journal: &mut self.journal,
            store: &mut self.store,
            ranges: &self.ranges,
            vips: &|addr| vips.get(&addr).map(|(index, _)| *index),
        };
        services::write(&mut self.services, &mut self.tables, plan, access, &mut self.service_reserve, pass)?;
        self.write_leadership(plan, &slots, pass)?;

        self.set_filter(union(&self.filter, &exact), pass)?;
        self.write_egress(&egress, staying, pass)?;
        self.set_filter(BloomFilter { vips: exact.vips, ..self.filter }, pass)?;
        services::remove(&mut self.services, &mut self.tables, plan, &mut self.arena, &mut self.store, pass)?;
        self.remove_vips(plan, pass)?;
        self.endpoints.remove(&self.demand, &mut self.store, pass)?;
        self.release_nodes(plan, ticks);
        self.nodes.remove(plan, &slots, &mut self.store, pass)?;
        self.sources.remove(plan, &mut self.store, pass)?;
        // The MACs of departed peers have only just been removed.
        self.set_filter(self.with_peers(exact), pass)?;
        self.rewrite_journal();
        Ok(())
    }

    fn set_runtime(&mut self, plan: &Forwarding, has_egress: bool, pass: &mut SyncPass<'_>) -> Result<(), Error> {
        let mut runtime = self.runtime;
        if let Some(uid) = &plan.cluster_uid {
            let key = flow_key(uid);
            if runtime.flow_hash_key == [0; 4] {
                runtime.flow_hash_key = key;
            } else if runtime.flow_hash_key != key && !self.warned_of_key {
                self.warned_of_key = true;
                warn!(
                    uid,
                    "the BPF maps on this node were created for a different cluster; keeping their flow hash key so \
                     that existing connections survive. If this node has moved between clusters, run `announcer \
                     cleanup` on it"
                );
            }
        }
        let own_index = plan.nodes.iter().find(|(_, node)| node.me).and_then(|(name, _)| self.nodes.index(name));
        runtime.own_node = own_index.map_or(runtime.own_node, u32::from);
        let has_relay = plan.nodes.values().any(|node| node.relays_replies);
        runtime.policy = if plan.silent { POLICY_SILENT } else { 0 }
            | if plan.reply_by_leader { POLICY_REPLY_BY_LEADER } else { 0 }
            | if has_egress { POLICY_EGRESS } else { 0 }
            | if plan.is_outdated { POLICY_OUTDATED } else { 0 }
            | if plan.uses_tunnels || has_relay { POLICY_BY_UDP } else { 0 }
            | if has_relay { POLICY_TUNNEL_ALL_REPLIES } else { 0 }
            | if plan.tunnels_all_requests { POLICY_TUNNEL_ALL_REQUESTS } else { 0 }
            | if plan.nodes.values().all(|node| node.detours.is_empty()) { 0 } else { POLICY_DETOURS }
            | if plan.nodes.values().all(|node| node.supports_ipv6_decap) { POLICY_V6_IN_UDP } else { 0 };
        runtime.tunnel_port = u64::from(plan.tunnel_port.to_be());
        if let Some(routers) = &plan.bfd_routers {
            runtime.bfd_port = if routers.is_empty() { 0 } else { u64::from(bfd::PORT.to_be()) };
        }
        if runtime != self.runtime {
            self.store.set_runtime(&runtime)?;
            self.runtime = runtime;
            pass.writes += 1;
        }
        Ok(())
    }

    /// Returns the time until which the datapath keeps forwarding without its agent (the end of the datapath timeout),
    /// in CLOCK_MONOTONIC nanoseconds. Returns 0 if it was never set.
    pub fn deadline(&self) -> u64 {
        self.runtime.deadline
    }

    /// Returns the time elapsed since the agent last wrote its liveness timestamp to the BPF maps, or
    /// [`Duration::MAX`] if it never has. `now` is in CLOCK_MONOTONIC.
    #[must_use]
    pub fn agent_silence(&self, now: Duration) -> Duration {
        match self.runtime.agent_heartbeat {
            0 => Duration::MAX,
            stamp => now.saturating_sub(Duration::from_nanos(stamp)),
        }
    }

    /// Sets the time until which the datapath keeps forwarding without its agent (the end of the datapath timeout), in
    /// CLOCK_MONOTONIC nanoseconds.
    ///
    /// # Errors
    /// Fails if the map cannot be written.
    pub fn restart_datapath_timeout(&mut self, deadline: u64) -> Result<(), Error> {
        let runtime = Runtime { deadline, flags: self.runtime.flags & !RUNTIME_EXPIRED, ..self.runtime };
        self.store.set_runtime(&runtime)?;
        self.runtime = runtime;
        Ok(())
    }

    /// Makes the datapath capture packets that match `filter`. `None` stops the capture.
    ///
    /// # Errors
    /// Fails if the map cannot be written.
    pub fn set_capture(&mut self, filter: Option<CaptureFilter>) -> Result<(), Error> {
        let capturing = if filter.is_some() { RUNTIME_CAPTURING } else { 0 };
        let flags = self.runtime.flags & !RUNTIME_CAPTURING | capturing;
        let runtime = Runtime { flags, capture: filter.unwrap_or_default(), ..self.runtime };
        self.store.set_runtime(&runtime)?;
        self.runtime = runtime;
        Ok(())
    }

    /// Writes the agent's liveness timestamp, `now_ns` in CLOCK_MONOTONIC, to the BPF maps. The datapath reports the
    /// age of this timestamp to peers.
    ///
    /// While the timestamp is overdue, the datapath accepts node states from peers. If that was the case, this call
    /// replaces them with the node states that this agent last wrote.
    ///
    /// `is_disturbed` means that the agent was unable to reach its peers at some point since the last call, and so may
    /// have missed changes. For a while afterwards, the datapath does not rely on a missing flow entry as proof that a
    /// flow does not exist; see [`announcer_ebpf::steering`].
    ///
    /// # Errors
    /// Fails if the map cannot be written.
    pub fn write_agent_heartbeat(&mut self, now_ns: u64, is_disturbed: bool) -> Result<(), Error> {
        let now = (now_ns >> TICK_SHIFT) as Ticks;
        let disturbed_at = if is_disturbed { now } else { self.runtime.disturbed_at };
        let runtime = Runtime { agent_heartbeat: now_ns, disturbed_at, ..self.runtime };
        self.store.set_runtime(&runtime)?;
        if agent_silence(&self.runtime, now) >= PEER_STATES_AFTER {
            self.nodes.restore(&mut self.store)?;
        }
        self.runtime = runtime;
        Ok(())
    }

    /// Sets the keys that authenticate frames exchanged with other nodes' datapaths. An all-zero key is unused.
    ///
    /// # Errors
    /// Fails if the map cannot be written.
    pub fn set_peer_keys(&mut self, peer_keys: [[u64; 2]; 2]) -> Result<(), Error> {
        let runtime = Runtime { peer_keys, ..self.runtime };
        self.store.set_runtime(&runtime)?;
        self.runtime = runtime;
        Ok(())
    }

    /// Replaces the peers in `filter` with those in the BPF maps.
    fn with_peers(&self, mut filter: BloomFilter) -> BloomFilter {
        filter.peers.fill(0);
        self.nodes.peer_macs().for_each(|[a, b, c, d, e, f]| {
            set_bit(&mut filter.peers, mac_bit(u64::from_le_bytes([a, b, c, d, e, f, 0, 0])));
        });
        filter
    }

    fn set_filter(&mut self, filter: BloomFilter, pass: &mut SyncPass<'_>) -> Result<(), Error> {
        if self.filter != filter {
            self.store.set_filter(&filter)?;
            self.filter = filter;
            pass.writes += 1;
        }
        Ok(())
    }

    /// Frees the indices of removed nodes, unless a Maglev table still refers to them. If there is a Maglev table whose
    /// nodes are unknown, no index is freed.
    fn release_nodes(&mut self, plan: &Forwarding, now: Ticks) {
        let (arena, services) = (&self.arena, &self.services);
        self.nodes.release(plan, now, || {
            let mut in_use = arena.nodes()?;
            let tables = services.values().flat_map(|service| service.history.tables());
            in_use.extend(tables.filter(|table| table.rows() == 1).filter_map(MaglevTable::nodes).flatten().cloned());
            Some(in_use)
        });
    }

    /// Compacts the index journal, or tries to restore it after a failed write.
    fn rewrite_journal(&mut self) {
        if !self.journal.needs_rewrite(self.arena.len()) {
            return;
        }
        let tables = self.arena.tables().filter_map(|(at, table)| match table {
            MaglevTable::Computed { weights, rows } => Some((at.base, (*rows, weights.clone()))),
            MaglevTable::Adopted(_) => None,
        });
        let names = Names {
            links: self.links.names(),
            nodes: self.nodes.named().map(|(index, name)| (index, name.to_string())).collect(),
            tables: tables.collect(),
        };
        self.journal.rewrite(self.id, &names);
    }
}

fn union(a: &BloomFilter, b: &BloomFilter) -> BloomFilter {
    let mut union = *a;
    union.vips.iter_mut().zip(&b.vips).for_each(|(to, from)| *to |= from);
    union.endpoints.iter_mut().zip(&b.endpoints).for_each(|(to, from)| *to |= from);
    union.peers.iter_mut().zip(&b.peers).for_each(|(to, from)| *to |= from);
    union
}
