//! Test doubles: the BPF maps and the index journal in memory. The simulator and the fuzz targets get them through the
//! Cargo feature `test-doubles`.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    rc::Rc,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use announcer_ebpf::abi::{
    Addr, AffinityEntry, BloomFilter, ENDPOINT_PRESENT, EndpointEntry, FlowEntry, FlowKey, FlowTableKey, LinkEntry,
    MAX_ENDPOINTS, MAX_LINKS, MAX_NODES, NO_NODE, NodeEntry, PeerEntry, PeerKey, Runtime, SERVICE_SOURCE_RANGES,
    ServiceEntry, ServiceKey, SourceEntry, TableRef, Ticks, VipEntry, addr_bit, hash_addr, ticks_of_ms,
};
use announcer_ebpf::conntrack::Table;
use ipnet::IpNet;

use crate::map_sync::{Contents, EgressMaps, Error, JournalStorage, Store};

/// The contents of the maps, which persist across agent restarts.
#[derive(Debug, Default)]
pub struct MemoryMaps {
    pub filter: BloomFilter,
    pub runtime: Runtime,
    pub links: BTreeMap<u32, LinkEntry>,
    pub services: BTreeMap<ServiceKey, ServiceEntry>,
    pub vips: BTreeMap<Addr, (u32, VipEntry)>,
    pub nodes: BTreeMap<u32, NodeEntry>,
    pub peers: BTreeMap<PeerKey, PeerEntry>,
    pub sources: BTreeMap<IpNet, SourceEntry>,
    pub ranges: BTreeSet<(u32, IpNet)>,
    pub endpoints: BTreeMap<u32, EndpointEntry>,
    pub egress: EgressMaps,
    pub slots: Vec<u16>,
    /// The entries of the established and the half-open flow tables. Neither table has a size limit.
    pub flows: BTreeMap<FlowTableKey, (FlowEntry, Table)>,
    pub affinities: BTreeMap<FlowKey, AffinityEntry>,
    pub not_up_at: Ticks,
    pub shared_ports: BTreeMap<u32, Ticks>,
    pub udp_quotas: [announcer_ebpf::abi::Quota; 2],
    /// Number of writes that succeed before a single failure is injected.
    pub fails_after: Option<usize>,
    /// Whether all writes fail.
    pub is_failing: bool,
    /// See [`MemoryStore::checked`].
    is_checked: bool,
    max_slots: u32,
    vips_by_index: BTreeMap<u32, Addr>,
    /// The time at which writes happen, for the check of grace periods.
    pub now: Ticks,
    /// For each table slot, the last time at which a Service entry referred to it.
    named: BTreeMap<u32, Ticks>,
    pub writes: usize,
}

/// A shared handle to the maps in memory.
#[derive(Debug, Clone)]
pub struct MemoryStore(pub Rc<RefCell<MemoryMaps>>);

impl Default for MemoryStore {
    fn default() -> Self {
        Self(Rc::new(RefCell::new(MemoryMaps { max_slots: 1 << 20, ..MemoryMaps::default() })))
    }
}

impl MemoryStore {
    /// Returns maps with `max_slots` table slots that assert after every write that the datapath would see a consistent
    /// state. Each check visits all Maglev tables, which is too slow for the simulator.
    #[must_use]
    pub fn checked(max_slots: u32) -> Self {
        let slots = vec![0; max_slots as usize];
        Self(Rc::new(RefCell::new(MemoryMaps { slots, max_slots, is_checked: true, ..MemoryMaps::default() })))
    }

    fn write(&self, change: impl FnOnce(&mut MemoryMaps)) -> Result<(), Error> {
        let mut maps = self.0.borrow_mut();
        if maps.is_failing || maps.fails_after == Some(0) {
            maps.fails_after = None;
            return Err(Error::of_map("MEMORY", "injected failure"));
        }
        maps.fails_after = maps.fails_after.map(|left| left - 1);
        maps.writes += 1;
        change(&mut maps);
        if maps.is_checked {
            maps.check();
        }
        Ok(())
    }
}

impl MemoryMaps {
    fn tables(entry: &ServiceEntry) -> impl Iterator<Item = TableRef> {
        let earlier = entry.earlier.into_iter().take(entry.earlier_len.into());
        std::iter::once(entry.newest).chain(earlier.map(|earlier| earlier.table))
    }

    fn named_slots(entry: &ServiceEntry) -> impl Iterator<Item = u32> {
        let tables = Self::tables(entry).map(|table| (table, table.slots_with_fallbacks()));
        let tables = tables.chain([(entry.local_endpoints, entry.local_endpoints.rows)]);
        tables.filter(|(table, _)| table.rows > 1).flat_map(|(table, slots)| table.base..table.base + slots)
    }

    /// Asserts that no Service entry has a dangling reference.
    fn check(&mut self) {
        let present = |node: u16| {
            (0..MAX_LINKS).any(|link| {
                let entry = self.nodes.get(&(link * MAX_NODES + u32::from(node)));
                entry.is_some_and(|entry| entry.rank != 0)
            })
        };
        for (key, entry) in &self.services {
            assert!(
                self.vips.get(&key.addr).is_some_and(|(index, _)| *index == entry.vip),
                "{key:?} refers to a missing VIP"
            );
            let group = entry.range_group();
            let restricted = entry.flags & SERVICE_SOURCE_RANGES != 0 && group != 0;
            assert!(
                !restricted
                    || self.ranges.range((group, IpNet::default())..).next().is_some_and(|(of, _)| *of == group),
                "{key:?} refers to missing source ranges"
            );
            let newest = entry.newest;
            let owners = match newest.rows {
                0 => Vec::new(),
                1 => vec![newest.base as u16],
                rows => self.slots[newest.base as usize..(newest.base + rows) as usize].to_vec(),
            };
            for owner in owners {
                assert!(owner != NO_NODE && present(owner), "{key:?} refers to missing node {owner}");
            }
            let local = match entry.local_endpoints.rows {
                0 => Vec::new(),
                1 => vec![entry.local_endpoints.base as u16],
                rows => self.slots[entry.local_endpoints.base as usize..(entry.local_endpoints.base + rows) as usize]
                    .to_vec(),
            };
            for endpoint in local {
                let entry = self.endpoints.get(&endpoint.into()).copied().unwrap_or_default();
                assert!(entry.flags & ENDPOINT_PRESENT != 0, "{key:?} refers to missing endpoint {endpoint}");
                let bit = addr_bit(hash_addr(entry.addr));
                let has_bit = self.filter.endpoints[(bit / 64) as usize] >> (bit % 64) & 1 == 1;
                assert!(has_bit, "{key:?} selects endpoint {endpoint}, whose replies would not be translated");
            }
        }
        for entry in self.services.values() {
            for slot in Self::named_slots(entry) {
                self.named.insert(slot, self.now);
            }
        }
    }

    /// Returns a VIP's entry, for the changes that the datapath makes.
    pub fn vip_mut(&mut self, addr: Addr) -> Option<&mut VipEntry> {
        self.vips.get_mut(&addr).map(|(_, entry)| entry)
    }

    /// Returns the elements of an array map with `len` elements. Unchecked maps omit the unused ones at the end.
    fn array<T: Copy + Default>(&self, written: &BTreeMap<u32, T>, len: u32) -> Vec<T> {
        let len = if self.is_checked { len } else { written.last_key_value().map_or(0, |(last, _)| last + 1) };
        (0..len).map(|index| written.get(&index).copied().unwrap_or_default()).collect()
    }

    /// Whether the Bloom filter matches `vip`.
    #[must_use]
    pub fn sees(&self, vip: IpAddr) -> bool {
        let bit = addr_bit(hash_addr(vip.into()));
        self.filter.vips[(bit / 64) as usize] >> (bit % 64) & 1 == 1
    }
}

impl Store for MemoryStore {
    fn contents(&self) -> Result<Contents, Error> {
        let maps = self.0.borrow();
        Ok(Contents {
            filter: maps.filter,
            runtime: maps.runtime,
            links: maps.array(&maps.links, MAX_LINKS),
            services: maps.services.values().copied().collect(),
            vips: maps.vips.values().copied().collect(),
            nodes: maps.array(&maps.nodes, MAX_LINKS * MAX_NODES),
            peers: maps.peers.iter().map(|(key, entry)| (*key, *entry)).collect(),
            sources: maps.sources.iter().map(|(net, entry)| (*net, *entry)).collect(),
            ranges: maps.ranges.iter().copied().collect(),
            endpoints: maps.array(&maps.endpoints, MAX_ENDPOINTS),
            egress: maps.egress.clone(),
            slots: maps.max_slots,
            id: 1,
        })
    }

    fn set_filter(&mut self, filter: &BloomFilter) -> Result<(), Error> {
        self.write(|maps| maps.filter = *filter)
    }

    fn set_runtime(&mut self, runtime: &Runtime) -> Result<(), Error> {
        self.write(|maps| maps.runtime = *runtime)
    }

    fn set_link(&mut self, slot: u32, link: &LinkEntry) -> Result<(), Error> {
        self.write(|maps| _ = maps.links.insert(slot, *link))
    }

    fn set_service(&mut self, entry: &ServiceEntry, _now: Ticks) -> Result<(), Error> {
        self.write(|maps| _ = maps.services.insert(entry.key, *entry))
    }

    fn deny_all_clients(&mut self, key: &ServiceKey) {
        self.0.borrow_mut().services.entry(*key).and_modify(|entry| *entry = entry.denying_all_clients());
    }

    fn remove_service(&mut self, key: &ServiceKey, _now: Ticks) -> Result<(), Error> {
        self.write(|maps| _ = maps.services.remove(key))
    }

    fn set_vip(&mut self, index: u32, entry: &VipEntry) -> Result<(), Error> {
        self.write(|maps| {
            assert!(index != 0, "entry 0 is never used");
            maps.vips_by_index.insert(index, entry.addr);
            let previous = maps.vips.insert(entry.addr, (index, *entry));
            assert!(previous.is_none_or(|(previous, _)| previous == index), "a VIP keeps its index");
        })
    }

    fn vip(&self, index: u32) -> VipEntry {
        let maps = self.0.borrow();
        maps.vips_by_index.get(&index).and_then(|addr| maps.vips.get(addr)).map(|(_, entry)| *entry).unwrap_or_default()
    }

    fn remove_vip(&mut self, addr: Addr) -> Result<(), Error> {
        self.write(|maps| {
            assert!(maps.services.keys().all(|key| key.addr != addr), "a VIP's Services must be removed first");
            maps.vips.remove(&addr);
            maps.vips_by_index.retain(|_, other| *other != addr);
        })
    }

    fn clear_vip_counters(&mut self, _index: u32) -> Result<(), Error> {
        Ok(())
    }

    fn set_node(&mut self, position: u32, entry: &NodeEntry) -> Result<(), Error> {
        self.write(|maps| _ = maps.nodes.insert(position, *entry))
    }

    fn node(&self, position: u32) -> NodeEntry {
        self.0.borrow().nodes.get(&position).copied().unwrap_or_default()
    }

    fn set_peer(&mut self, key: &PeerKey, entry: &PeerEntry) -> Result<(), Error> {
        self.write(|maps| _ = maps.peers.insert(*key, *entry))
    }

    fn remove_peer(&mut self, key: &PeerKey) -> Result<(), Error> {
        self.write(|maps| _ = maps.peers.remove(key))
    }

    fn set_source(&mut self, net: IpNet, entry: &SourceEntry) -> Result<(), Error> {
        self.write(|maps| _ = maps.sources.insert(net, *entry))
    }

    fn remove_source(&mut self, net: IpNet) -> Result<(), Error> {
        self.write(|maps| _ = maps.sources.remove(&net))
    }

    fn add_range(&mut self, group: u32, net: IpNet) -> Result<(), Error> {
        self.write(|maps| {
            let named = maps.services.values().any(|entry| entry.range_group() == group && group != 0);
            assert!(!named, "group {group} was modified while in use");
            maps.ranges.insert((group, net));
        })
    }

    fn remove_range(&mut self, group: u32, net: IpNet) -> Result<(), Error> {
        self.write(|maps| _ = maps.ranges.remove(&(group, net)))
    }

    fn set_endpoint(&mut self, index: u32, entry: &EndpointEntry) -> Result<(), Error> {
        self.write(|maps| {
            let previous = maps.endpoints.insert(index, *entry).unwrap_or_default();
            let same_tenant = (previous.addr, previous.port) == (entry.addr, entry.port);
            assert!(same_tenant && previous.generation == entry.generation || previous.generation < entry.generation);
        })
    }

    fn set_egress(&mut self, egress: &EgressMaps) -> Result<(), Error> {
        self.write(|maps| maps.egress.clone_from(egress))
    }

    fn egress(&self) -> Result<EgressMaps, Error> {
        Ok(self.0.borrow().egress.clone())
    }

    fn write_slots(&mut self, base: u32, slots: &[u16]) {
        let mut maps = self.0.borrow_mut();
        let end = base as usize + slots.len();
        assert!(end <= maps.max_slots as usize, "slot {end} is out of bounds");
        if maps.slots.len() < end {
            maps.slots.resize(end, 0);
        }
        for (slot, value) in (base..).zip(slots) {
            let named =
                maps.is_checked && maps.services.values().flat_map(MemoryMaps::named_slots).any(|named| named == slot);
            assert!(!named, "slot {slot} is in use");
            if let Some(since) = maps.named.get(&slot) {
                assert!(maps.now.wrapping_sub(*since) >= ticks_of_ms(1_000), "slot {slot} may still be read");
            }
            maps.slots[slot as usize] = *value;
        }
    }

    fn used_services(&mut self, _now: Ticks) -> u32 {
        self.0.borrow().services.len() as u32
    }

    fn max_services(&self) -> u32 {
        1_000
    }

    fn slot(&self, slot: u32) -> Option<u16> {
        self.0.borrow().slots.get(slot as usize).copied()
    }

    fn retain_flows(&self, keep: &mut dyn FnMut(&FlowTableKey, &FlowEntry, bool) -> bool) -> Result<bool, Error> {
        // `keep` reads the other maps.
        let mut flows = std::mem::take(&mut self.0.borrow_mut().flows);
        for visited in [Table::HalfOpen, Table::Flows] {
            flows.retain(|key, (entry, table)| *table != visited || keep(key, entry, visited == Table::HalfOpen));
        }
        self.0.borrow_mut().flows = flows;
        Ok(true)
    }

    fn retain_affinities(&self, keep: &mut dyn FnMut(&FlowKey, &AffinityEntry) -> bool) -> Result<bool, Error> {
        let mut affinities = std::mem::take(&mut self.0.borrow_mut().affinities);
        affinities.retain(|key, entry| keep(key, entry));
        self.0.borrow_mut().affinities = affinities;
        Ok(true)
    }

    fn retain_shared_ports(&self, keep: &mut dyn FnMut(u32, Ticks) -> bool) -> Result<(), Error> {
        self.0.borrow_mut().shared_ports.retain(|at, set| keep(*at, *set));
        Ok(())
    }

    fn udp_quota(&self, map: usize) -> announcer_ebpf::abi::Quota {
        self.0.borrow().udp_quotas[map]
    }

    fn set_udp_limit(&mut self, map: usize, limit: u64) {
        self.0.borrow_mut().udp_quotas[map].limit = limit;
    }
}

/// An index journal in memory, for simulations. Clones share their contents, so a clone survives an agent restart.
#[derive(Debug, Clone, Default)]
pub struct MemoryJournal(Arc<Mutex<Vec<u8>>>);

impl MemoryJournal {
    fn bytes(&self) -> MutexGuard<'_, Vec<u8>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl JournalStorage for MemoryJournal {
    fn boot_id(&self) -> String {
        String::new()
    }

    fn read(&self) -> Vec<u8> {
        self.bytes().clone()
    }

    fn replace(&mut self, lines: &[u8]) {
        *self.bytes() = lines.to_vec();
    }

    fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        self.bytes().extend(lines);
        Ok(())
    }
}
