//! In-memory fake maps that check after every write that the datapath would see a consistent state.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    rc::Rc,
};

use announcer_ebpf::abi::{
    Addr, AffinityEntry, BloomFilter, ENDPOINT_PRESENT, EndpointEntry, FlowEntry, FlowKey, FlowTableKey, LinkEntry,
    MAX_ENDPOINTS, MAX_LINKS, MAX_NODES, NO_NODE, NodeEntry, PeerEntry, PeerKey, Runtime, SERVICE_SOURCE_RANGES,
    ServiceEntry, ServiceKey, SourceEntry, TableRef, Ticks, VipEntry, addr_bit, hash_addr, ticks_of_ms,
};
use ipnet::IpNet;

use crate::map_sync::{Contents, Error, Store};

/// The fake kernel's map contents, which persist across agent restarts.
#[derive(Debug, Default)]
pub(super) struct Kernel {
    pub(super) filter: BloomFilter,
    pub(super) runtime: Runtime,
    pub(super) links: BTreeMap<u32, LinkEntry>,
    pub(super) services: BTreeMap<ServiceKey, ServiceEntry>,
    pub(super) vips: BTreeMap<Addr, (u32, VipEntry)>,
    pub(super) nodes: BTreeMap<u32, NodeEntry>,
    pub(super) peers: BTreeMap<PeerKey, PeerEntry>,
    pub(super) sources: BTreeMap<IpNet, SourceEntry>,
    pub(super) ranges: BTreeSet<(u32, IpNet)>,
    pub(super) endpoints: BTreeMap<u32, EndpointEntry>,
    pub(super) slots: Vec<u16>,
    pub(super) flows: Vec<(FlowTableKey, FlowEntry)>,
    pub(super) half_open: Vec<(FlowTableKey, FlowEntry)>,
    pub(super) affinities: Vec<(FlowKey, AffinityEntry)>,
    pub(super) shared_ports: BTreeMap<u32, Ticks>,
    pub(super) udp_quotas: [announcer_ebpf::abi::Quota; 2],
    /// Number of writes that succeed before a single failure is injected.
    pub(super) fails_after: Option<usize>,
    pub(super) now: Ticks,
    /// For each table slot, the last time at which a Service entry referred to it.
    named: BTreeMap<u32, Ticks>,
    pub(super) writes: usize,
}

/// A shared handle to the fake maps.
#[derive(Debug, Clone)]
pub(super) struct Fake(pub(super) Rc<RefCell<Kernel>>);

impl Fake {
    pub(super) fn new(slots: usize) -> Self {
        Self(Rc::new(RefCell::new(Kernel { slots: vec![0; slots], ..Kernel::default() })))
    }

    fn write(&self, change: impl FnOnce(&mut Kernel)) -> Result<(), Error> {
        let mut kernel = self.0.borrow_mut();
        if kernel.fails_after == Some(0) {
            kernel.fails_after = None;
            return Err(Error::of_map("FAKE", "injected failure"));
        }
        kernel.fails_after = kernel.fails_after.map(|left| left - 1);
        kernel.writes += 1;
        change(&mut kernel);
        kernel.check();
        Ok(())
    }
}

impl Kernel {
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
                !restricted || self.ranges.iter().any(|(of, _)| *of == group),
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
            }
        }
        for entry in self.services.values() {
            for slot in Self::named_slots(entry) {
                self.named.insert(slot, self.now);
            }
        }
    }

    pub(super) fn sees(&self, vip: IpAddr) -> bool {
        let bit = addr_bit(hash_addr(vip.into()));
        self.filter.vips[(bit / 64) as usize] >> (bit % 64) & 1 == 1
    }
}

impl Store for Fake {
    fn contents(&self) -> Result<Contents, Error> {
        let kernel = self.0.borrow();
        let all = |size: u32| 0..size;
        Ok(Contents {
            filter: kernel.filter,
            runtime: kernel.runtime,
            links: all(MAX_LINKS).map(|slot| kernel.links.get(&slot).copied().unwrap_or_default()).collect(),
            services: kernel.services.values().copied().collect(),
            vips: kernel.vips.values().copied().collect(),
            nodes: all(MAX_LINKS * MAX_NODES).map(|at| kernel.nodes.get(&at).copied().unwrap_or_default()).collect(),
            peers: kernel.peers.iter().map(|(key, entry)| (*key, *entry)).collect(),
            sources: kernel.sources.iter().map(|(net, entry)| (*net, *entry)).collect(),
            ranges: kernel.ranges.iter().copied().collect(),
            endpoints: all(MAX_ENDPOINTS).map(|at| kernel.endpoints.get(&at).copied().unwrap_or_default()).collect(),
            slots: kernel.slots.len() as u32,
            id: 1,
        })
    }

    fn set_filter(&mut self, filter: &BloomFilter) -> Result<(), Error> {
        self.write(|kernel| kernel.filter = *filter)
    }

    fn set_runtime(&mut self, runtime: &Runtime) -> Result<(), Error> {
        self.write(|kernel| kernel.runtime = *runtime)
    }

    fn set_link(&mut self, slot: u32, link: &LinkEntry) -> Result<(), Error> {
        self.write(|kernel| _ = kernel.links.insert(slot, *link))
    }

    fn set_service(&mut self, entry: &ServiceEntry, _now: Ticks) -> Result<(), Error> {
        self.write(|kernel| _ = kernel.services.insert(entry.key, *entry))
    }

    fn deny_all_clients(&mut self, key: &ServiceKey) {
        self.0.borrow_mut().services.entry(*key).and_modify(|entry| *entry = entry.denying_all_clients());
    }

    fn remove_service(&mut self, key: &ServiceKey, _now: Ticks) -> Result<(), Error> {
        self.write(|kernel| _ = kernel.services.remove(key))
    }

    fn set_vip(&mut self, index: u32, entry: &VipEntry) -> Result<(), Error> {
        self.write(|kernel| {
            assert!(index != 0, "entry 0 is never used");
            let previous = kernel.vips.insert(entry.addr, (index, *entry));
            assert!(previous.is_none_or(|(previous, _)| previous == index), "a VIP keeps its index");
        })
    }

    fn vip(&self, index: u32) -> VipEntry {
        let kernel = self.0.borrow();
        kernel.vips.values().find(|(at, _)| *at == index).map(|(_, entry)| *entry).unwrap_or_default()
    }

    fn remove_vip(&mut self, addr: Addr) -> Result<(), Error> {
        self.write(|kernel| {
            assert!(kernel.services.keys().all(|key| key.addr != addr), "a VIP's Services must be removed first");
            kernel.vips.remove(&addr);
        })
    }

    fn clear_vip_counters(&mut self, _index: u32) -> Result<(), Error> {
        Ok(())
    }

    fn set_node(&mut self, position: u32, entry: &NodeEntry) -> Result<(), Error> {
        self.write(|kernel| _ = kernel.nodes.insert(position, *entry))
    }

    fn node(&self, position: u32) -> NodeEntry {
        self.0.borrow().nodes.get(&position).copied().unwrap_or_default()
    }

    fn set_peer(&mut self, key: &PeerKey, entry: &PeerEntry) -> Result<(), Error> {
        self.write(|kernel| _ = kernel.peers.insert(*key, *entry))
    }

    fn remove_peer(&mut self, key: &PeerKey) -> Result<(), Error> {
        self.write(|kernel| _ = kernel.peers.remove(key))
    }

    fn set_source(&mut self, net: IpNet, entry: &SourceEntry) -> Result<(), Error> {
        self.write(|kernel| _ = kernel.sources.insert(net, *entry))
    }

    fn remove_source(&mut self, net: IpNet) -> Result<(), Error> {
        self.write(|kernel| _ = kernel.sources.remove(&net))
    }

    fn add_range(&mut self, group: u32, net: IpNet) -> Result<(), Error> {
        self.write(|kernel| {
            let named = kernel.services.values().any(|entry| entry.range_group() == group && group != 0);
            assert!(!named, "group {group} was modified while in use");
            kernel.ranges.insert((group, net));
        })
    }

    fn remove_range(&mut self, group: u32, net: IpNet) -> Result<(), Error> {
        self.write(|kernel| _ = kernel.ranges.remove(&(group, net)))
    }

    fn set_endpoint(&mut self, index: u32, entry: &EndpointEntry) -> Result<(), Error> {
        self.write(|kernel| {
            let previous = kernel.endpoints.insert(index, *entry).unwrap_or_default();
            let same_tenant = (previous.addr, previous.port) == (entry.addr, entry.port);
            assert!(same_tenant && previous.generation == entry.generation || previous.generation < entry.generation);
        })
    }

    fn write_slots(&mut self, base: u32, slots: &[u16]) {
        let mut kernel = self.0.borrow_mut();
        for (slot, value) in (base..).zip(slots) {
            let named = kernel.services.values().flat_map(Kernel::named_slots).any(|named| named == slot);
            assert!(!named, "slot {slot} is in use");
            if let Some(since) = kernel.named.get(&slot) {
                assert!(kernel.now.wrapping_sub(*since) >= ticks_of_ms(1_000), "slot {slot} may still be read");
            }
            kernel.slots[slot as usize] = *value;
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
        let (mut half_open, mut flows) = (self.0.borrow().half_open.clone(), self.0.borrow().flows.clone());
        half_open.retain(|(key, entry)| keep(key, entry, true));
        flows.retain(|(key, entry)| keep(key, entry, false));
        self.0.borrow_mut().half_open = half_open;
        self.0.borrow_mut().flows = flows;
        Ok(true)
    }

    fn retain_affinities(&self, keep: &mut dyn FnMut(&FlowKey, &AffinityEntry) -> bool) -> Result<bool, Error> {
        self.0.borrow_mut().affinities.retain(|(key, entry)| keep(key, entry));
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
