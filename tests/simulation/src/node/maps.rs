//! A node's BPF maps, in memory. They outlive the agent, like pinned maps.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use announcer_ebpf::{
    abi::{
        Addr, AffinityEntry, BloomFilter, EndpointEntry, FlowEntry, FlowKey, FlowTableKey, LinkEntry, MAX_LINKS,
        NO_NODE, NodeEntry, PeerEntry, PeerKey, Quota, Runtime, ServiceEntry, ServiceKey, SourceEntry, Ticks, VipEntry,
    },
    conntrack::Table,
    steering,
};
use announcer_node::map_sync::{Contents, Error, Store};
use ipnet::IpNet;

/// Number of slots in the array that holds all Maglev tables.
const SLOTS: u32 = 1 << 20;

#[derive(Debug, Default)]
pub(crate) struct Maps {
    pub(crate) runtime: Runtime,
    pub(crate) not_up_at: Ticks,
    filter: BloomFilter,
    links: [LinkEntry; MAX_LINKS as usize],
    pub(crate) services: BTreeMap<ServiceKey, ServiceEntry>,
    pub(crate) vips: BTreeMap<u32, VipEntry>,
    pub(crate) nodes: Vec<NodeEntry>,
    pub(crate) peers: BTreeMap<PeerKey, PeerEntry>,
    pub(crate) sources: BTreeMap<IpNet, SourceEntry>,
    pub(crate) endpoints: Vec<EndpointEntry>,
    slots: Vec<u16>,
    /// The entries of the established and the half-open flow tables. In the simulation, neither table has a size limit.
    pub(crate) flows: BTreeMap<FlowTableKey, (FlowEntry, Table)>,
    pub(crate) affinities: BTreeMap<FlowKey, AffinityEntry>,
}

impl Maps {
    pub(crate) fn vip_mut(&mut self, addr: Addr) -> Option<&mut VipEntry> {
        self.vips.values_mut().find(|entry| entry.addr == addr)
    }
}

impl steering::Maps for Maps {
    fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    fn not_up_at(&self) -> Ticks {
        self.not_up_at
    }

    fn slot(&self, index: u32) -> u16 {
        self.slots.get(index as usize).copied().unwrap_or(NO_NODE)
    }

    fn node(&self, index: u16) -> NodeEntry {
        self.nodes.get(usize::from(index)).copied().unwrap_or_default()
    }
}

/// A handle to a node's simulated BPF maps, which the datapath and the agent share.
#[derive(Debug, Clone, Default)]
pub(crate) struct PinnedMaps(pub(crate) Rc<RefCell<Maps>>);

impl PinnedMaps {
    #[expect(clippy::unnecessary_wraps, reason = "the result of every method of `Store`")]
    fn write<T>(&self, change: impl FnOnce(&mut Maps) -> T) -> Result<(), Error> {
        change(&mut self.0.borrow_mut());
        Ok(())
    }
}

/// Writes an element of a simulated BPF array map. The vector grows on demand, up to the highest index written.
fn set<T: Clone + Default>(array: &mut Vec<T>, index: u32, value: T) {
    array.resize(array.len().max(index as usize + 1), T::default());
    array[index as usize] = value;
}

impl Store for PinnedMaps {
    fn contents(&self) -> Result<Contents, Error> {
        let maps = self.0.borrow();
        Ok(Contents {
            runtime: maps.runtime,
            filter: maps.filter,
            links: maps.links.to_vec(),
            services: maps.services.values().copied().collect(),
            vips: maps.vips.iter().map(|(index, entry)| (*index, *entry)).collect(),
            nodes: maps.nodes.clone(),
            peers: maps.peers.iter().map(|(key, entry)| (*key, *entry)).collect(),
            sources: maps.sources.iter().map(|(net, entry)| (*net, *entry)).collect(),
            ranges: Vec::new(),
            endpoints: maps.endpoints.clone(),
            slots: SLOTS,
            id: 1,
        })
    }

    fn set_runtime(&mut self, runtime: &Runtime) -> Result<(), Error> {
        self.write(|maps| maps.runtime = *runtime)
    }

    fn set_filter(&mut self, filter: &BloomFilter) -> Result<(), Error> {
        self.write(|maps| maps.filter = *filter)
    }

    fn set_link(&mut self, slot: u32, link: &LinkEntry) -> Result<(), Error> {
        self.write(|maps| maps.links[slot as usize] = *link)
    }

    fn set_service(&mut self, entry: &ServiceEntry, _: Ticks) -> Result<(), Error> {
        self.write(|maps| maps.services.insert(entry.key, *entry))
    }

    fn deny_all_clients(&mut self, _: &ServiceKey) {
        unreachable!("no simulated Service has source ranges")
    }

    fn remove_service(&mut self, key: &ServiceKey, _: Ticks) -> Result<(), Error> {
        self.write(|maps| maps.services.remove(key))
    }

    fn set_vip(&mut self, index: u32, entry: &VipEntry) -> Result<(), Error> {
        self.write(|maps| maps.vips.insert(index, *entry))
    }

    fn vip(&self, index: u32) -> VipEntry {
        self.0.borrow().vips.get(&index).copied().unwrap_or_default()
    }

    fn remove_vip(&mut self, addr: Addr) -> Result<(), Error> {
        self.write(|maps| maps.vips.retain(|_, entry| entry.addr != addr))
    }

    fn clear_vip_counters(&mut self, _: u32) -> Result<(), Error> {
        Ok(())
    }

    fn set_node(&mut self, index: u32, entry: &NodeEntry) -> Result<(), Error> {
        self.write(|maps| set(&mut maps.nodes, index, *entry))
    }

    fn node(&self, index: u32) -> NodeEntry {
        self.0.borrow().nodes.get(index as usize).copied().unwrap_or_default()
    }

    fn set_peer(&mut self, key: &PeerKey, entry: &PeerEntry) -> Result<(), Error> {
        self.write(|maps| maps.peers.insert(*key, *entry))
    }

    fn remove_peer(&mut self, key: &PeerKey) -> Result<(), Error> {
        self.write(|maps| maps.peers.remove(key))
    }

    fn set_source(&mut self, net: IpNet, entry: &SourceEntry) -> Result<(), Error> {
        self.write(|maps| maps.sources.insert(net, *entry))
    }

    fn remove_source(&mut self, net: IpNet) -> Result<(), Error> {
        self.write(|maps| maps.sources.remove(&net))
    }

    fn add_range(&mut self, _: u32, _: IpNet) -> Result<(), Error> {
        unreachable!("no simulated Service has source ranges")
    }

    fn remove_range(&mut self, _: u32, _: IpNet) -> Result<(), Error> {
        unreachable!("no simulated Service has source ranges")
    }

    fn set_endpoint(&mut self, index: u32, entry: &EndpointEntry) -> Result<(), Error> {
        self.write(|maps| set(&mut maps.endpoints, index, *entry))
    }

    fn write_slots(&mut self, base: u32, slots: &[u16]) {
        let arena = &mut self.0.borrow_mut().slots;
        (base..).zip(slots).for_each(|(index, slot)| set(arena, index, *slot));
    }

    fn used_services(&mut self, _now: Ticks) -> u32 {
        self.0.borrow().services.len() as u32
    }

    fn max_services(&self) -> u32 {
        1_024
    }

    fn slot(&self, slot: u32) -> Option<u16> {
        self.0.borrow().slots.get(slot as usize).copied()
    }

    fn retain_flows(&self, keep: &mut dyn FnMut(&FlowTableKey, &FlowEntry, bool) -> bool) -> Result<bool, Error> {
        // `keep` reads the other maps.
        let mut flows = std::mem::take(&mut self.0.borrow_mut().flows);
        flows.retain(|key, (entry, table)| keep(key, entry, *table == Table::HalfOpen));
        self.write(|maps| maps.flows = flows).map(|()| true)
    }

    fn retain_affinities(&self, keep: &mut dyn FnMut(&FlowKey, &AffinityEntry) -> bool) -> Result<bool, Error> {
        let mut affinities = std::mem::take(&mut self.0.borrow_mut().affinities);
        affinities.retain(|key, entry| keep(key, entry));
        self.write(|maps| maps.affinities = affinities).map(|()| true)
    }

    fn retain_shared_ports(&self, _: &mut dyn FnMut(u32, Ticks) -> bool) -> Result<(), Error> {
        Ok(())
    }

    fn udp_quota(&self, _: usize) -> Quota {
        Quota::default()
    }

    fn set_udp_limit(&mut self, _: usize, _: u64) {}
}
