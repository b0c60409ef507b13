//! Typed access to the datapath's maps.

use std::{
    collections::BTreeMap,
    fmt, io,
    os::fd::{AsFd, AsRawFd, BorrowedFd},
};

use announcer_ebpf::abi::{
    Addr, AffinityEntry, BloomFilter, EgressPod, EndpointEntry, Event, FlowEntry, FlowKey, FlowTableKey,
    HalfOpenPlaces, LinkEntry, NodeEntry, Outcome, PeerEntry, PeerKey, Quota, RangeKey, Runtime, ServiceEntry,
    ServiceKey, SourceEntry, Ticks, VipCounters, VipEntry, map,
};
use announcer_node::map_sync::{Contents, EgressMaps, Error as StoreError, Store};
use aya::{
    Ebpf, Pod,
    maps::{HashMap, LpmTrie, Map, MapData, MapError, PerCpuArray, RingBuf, lpm_trie::Key},
};
use ipnet::IpNet;
use ring::rand::SystemRandom;

use super::{
    Error, OBJECT, Pins, Sizes,
    load::load,
    mmap::{TablesInfo, TablesView, map_tables},
    retain::{HalfOpenTable, retain},
    tables::Tables,
    upgrade::describe,
};

/// The datapath's maps, opened from their pins or from a loaded object.
pub struct Maps {
    tables: Tables,
    info: TablesInfo,
    vip_counters: PerCpuArray<MapData, VipCounters>,
    outcomes: PerCpuArray<MapData, u64>,
    peers: HashMap<MapData, PeerKey, PeerEntry>,
    sources: LpmTrie<MapData, Addr, SourceEntry>,
    ranges: LpmTrie<MapData, RangeKey, u32>,
    egress_pods: HashMap<MapData, Addr, EgressPod>,
    node_ports: HashMap<MapData, u32, u32>,
    flows: MapData,
    half_open: HalfOpenTable,
    affinity: MapData,
    shared_ports: MapData,
    events: RingBuf<MapData>,
}

impl fmt::Debug for Maps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Maps").field("info", &self.info).finish_non_exhaustive()
    }
}

impl Maps {
    /// Opens the pinned maps, and creates and pins those that are missing.
    ///
    /// # Errors
    /// Fails if the pins are not on a BPF file system, a map cannot be created or opened, or a pinned map's layout
    /// differs from this version's.
    pub fn open(pins: &Pins, sizes: Sizes) -> Result<Self, Error> {
        if OBJECT.is_empty() {
            return Err(Error::NoObject);
        }
        pins.create()?;
        drop(load(pins, sizes, &[])?);
        describe(pins)?;
        Self::from_maps(&|name| MapData::from_pin(pins.map(name)))
    }

    /// Opens the maps of a loaded eBPF object by duplicating their file descriptors.
    ///
    /// # Errors
    /// Fails if a map is missing from the object or has a different layout.
    pub fn from_object(object: &Ebpf) -> Result<Self, Error> {
        Self::from_maps(&|name| {
            let map = object.map(name).ok_or(MapError::KeyNotFound)?;
            let (Map::Array(data)
            | Map::HashMap(data)
            | Map::LruHashMap(data)
            | Map::LpmTrie(data)
            | Map::PerCpuArray(data)
            | Map::RingBuf(data)) = map
            else {
                return Err(MapError::InvalidName { name: name.to_owned() });
            };
            MapData::from_fd(data.fd().as_fd().try_clone_to_owned()?)
        })
    }

    fn from_maps(open: &dyn Fn(&'static str) -> Result<MapData, MapError>) -> Result<Self, Error> {
        let named = |name| move |error| Error::of_map(name, error);
        let (memory, info) = map_tables(open)?;
        let mut tables = Tables::adopt(TablesView(memory), info.services);
        let half_open = open(map::HALF_OPEN).map_err(named(map::HALF_OPEN))?;
        let half_open = HalfOpenTable::new(half_open).map_err(|error| Error::of_map(map::HALF_OPEN, error))?;
        init_half_open_table(&mut tables, half_open.capacity())?;
        if tables.transmit_token() == 0 {
            tables.set_transmit_token(random_word()?);
        }
        Ok(Self {
            info,
            tables,
            vip_counters: open_map(map::VIP_COUNTERS, open)?,
            outcomes: open_map(map::OUTCOMES, open)?,
            peers: open_map(map::PEERS, open)?,
            sources: open_map(map::SOURCES, open)?,
            ranges: open_map(map::RANGES, open)?,
            egress_pods: open_map(map::EGRESS_PODS, open)?,
            node_ports: open_map(map::NODE_PORTS, open)?,
            flows: open(map::FLOWS).map_err(named(map::FLOWS))?,
            half_open,
            affinity: open(map::AFFINITY).map_err(named(map::AFFINITY))?,
            shared_ports: open(map::SHARED_PORTS).map_err(named(map::SHARED_PORTS))?,
            events: open_map(map::EVENTS, open)?,
        })
    }

    /// Returns the kernel's ID of the `TABLES` map, which identifies this set of maps; see [`Contents::id`].
    #[must_use]
    pub fn id(&self) -> u32 {
        self.info.id
    }

    /// The capacities of the flow table and of the table of half-open connections; 0 if unknown.
    #[must_use]
    pub fn max_flows(&self) -> [u32; 2] {
        [self.flows.info().map_or(0, |info| info.max_entries()), self.half_open.capacity()]
    }

    /// Returns [`TablesHeader::transmit_token`](announcer_ebpf::abi::TablesHeader::transmit_token).
    #[must_use]
    pub fn transmit_token(&self) -> u64 {
        self.tables.transmit_token()
    }

    /// The current runtime settings in the header of `TABLES`.
    #[must_use]
    pub fn runtime(&self) -> Runtime {
        self.tables.runtime()
    }

    /// Looks up a Service entry in the same way as the datapath.
    #[must_use]
    pub fn service(&self, key: &ServiceKey) -> Option<ServiceEntry> {
        self.tables.service(key)
    }

    /// Clears the Bloom filter of clients that have connected to a pod IP or node port instead of a VIP. Only for
    /// tests, because on a real node those connections may still be open.
    pub fn forget_direct_clients(&mut self) {
        self.tables.forget_direct_clients();
    }

    /// Sets the time at which a peer's liveness probe last reported this node as unhealthy. Only for tests; in
    /// production, the datapath maintains this timestamp.
    pub fn set_not_up_at(&mut self, at: Ticks) {
        self.tables.set_not_up_at(at);
    }

    /// Returns the number of packets that the datapath has handled with the given outcome (such as forwarded), summed
    /// over all CPUs.
    ///
    /// # Errors
    /// Fails if the map cannot be read.
    pub fn outcome(&self, outcome: Outcome) -> Result<u64, Error> {
        let by_cpu = self.outcomes.get(&(outcome as u32), 0).map_err(|error| Error::of_map(map::OUTCOMES, error))?;
        Ok(by_cpu.iter().sum())
    }

    /// Returns the number of packets for each datapath outcome (such as forwarded), summed over all CPUs.
    ///
    /// # Errors
    /// Fails if the map cannot be read.
    pub fn outcomes(&self) -> Result<Vec<(Outcome, u64)>, Error> {
        Outcome::ALL.iter().map(|outcome| Ok((*outcome, self.outcome(*outcome)?))).collect()
    }

    /// Returns a VIP's counters, summed over all CPUs.
    ///
    /// # Errors
    /// Fails if the map cannot be read.
    pub fn vip_counters(&self, index: u32) -> Result<VipCounters, Error> {
        let by_cpu = self.vip_counters.get(&index, 0).map_err(|error| Error::of_map(map::VIP_COUNTERS, error))?;
        Ok(by_cpu.iter().fold(VipCounters::default(), |sum, cpu| VipCounters {
            forwarded_packets: sum.forwarded_packets + cpu.forwarded_packets,
            forwarded_bytes: sum.forwarded_bytes + cpu.forwarded_bytes,
            delivered_packets: sum.delivered_packets + cpu.delivered_packets,
            delivered_bytes: sum.delivered_bytes + cpu.delivered_bytes,
            replied_packets: sum.replied_packets + cpu.replied_packets,
            replied_bytes: sum.replied_bytes + cpu.replied_bytes,
            answers: sum.answers.wrapping_add(cpu.answers),
            oversized: sum.oversized.wrapping_add(cpu.oversized),
            dropped: sum.dropped + cpu.dropped,
        }))
    }

    /// Reads the next event from the datapath's ring buffer. Returns `None` if no event is pending.
    pub fn next_event(&mut self) -> Option<Event> {
        let item = self.events.next()?;
        let bytes: &[u8] = &item;
        // SAFETY: `Event` is plain data, the length was checked, and the read is unaligned.
        (bytes.len() >= size_of::<Event>()).then(|| unsafe { bytes.as_ptr().cast::<Event>().read_unaligned() })
    }

    /// Returns a file descriptor that becomes readable when a datapath event is pending.
    #[must_use]
    pub fn events_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the ring buffer keeps its descriptor open as long as it lives, and `self` is borrowed.
        unsafe { BorrowedFd::borrow_raw(self.events.as_raw_fd()) }
    }
}

/// Initializes the hash key and the index mask for the table of half-open connections, which has `places` slots.
///
/// The key is generated randomly, and is kept for the lifetime of the BPF maps.
fn init_half_open_table(tables: &mut Tables, places: u32) -> Result<(), Error> {
    let runtime = tables.runtime();
    let HalfOpenPlaces { mut key, .. } = runtime.half_open;
    if key == [0; 4] {
        key = [random_word()?, random_word()?, random_word()?, random_word()?];
    }
    let half_open = HalfOpenPlaces { key, mask: (1 << places.max(1).ilog2()) - 1, ..HalfOpenPlaces::default() };
    if half_open != runtime.half_open {
        tables.set_runtime(&Runtime { half_open, ..runtime });
    }
    Ok(())
}

fn random_word() -> Result<u64, Error> {
    let random = ring::rand::generate(&SystemRandom::new()).map_err(|_| Error::of_map(map::TABLES, NoRandomNumbers))?;
    Ok(u64::from_ne_bytes(random.expose()))
}

#[derive(Debug, thiserror::Error)]
#[error("cannot get random bytes from the kernel")]
struct NoRandomNumbers;

/// Returns the kernel's ID of the pinned `TABLES` map.
///
/// # Errors
/// Returns [`Error::File`] with `NotFound` if the map is not pinned.
pub fn pinned_id(pins: &Pins) -> Result<u32, Error> {
    let path = pins.map(map::TABLES);
    if let Err(source) = std::fs::symlink_metadata(&path) {
        return Err(Error::File { path, source });
    }
    let info = MapData::from_pin(path).and_then(|pinned| pinned.info());
    info.map(|info| info.id()).map_err(|error| Error::of_map(map::TABLES, error))
}

type Open<'a> = &'a dyn Fn(&'static str) -> Result<MapData, MapError>;

fn open_map<V: TryFrom<Map, Error = MapError>>(name: &'static str, open: Open<'_>) -> Result<V, Error> {
    let map = open(name).and_then(Map::from_map_data).and_then(V::try_from);
    map.map_err(|error| Error::of_map(name, error))
}

fn collect<T>(name: &'static str, items: impl Iterator<Item = Result<T, MapError>>) -> Result<Vec<T>, StoreError> {
    items.collect::<Result<_, _>>().map_err(|error| StoreError::of_map(name, error))
}

/// Converts the result of a map deletion, ignoring "not found" errors.
fn check_removed(name: &'static str, result: Result<(), MapError>) -> Result<(), StoreError> {
    match result {
        Err(MapError::KeyNotFound | MapError::ElementNotFound) => Ok(()),
        Err(error) if super::error::os_error(&error) == Some(libc::ENOENT) => Ok(()),
        other => other.map_err(|error| StoreError::of_map(name, error)),
    }
}

fn check(name: &'static str, result: Result<(), MapError>) -> Result<(), StoreError> {
    result.map_err(|error| StoreError::of_map(name, error))
}

/// Makes a hash map hold exactly the `wanted` entries.
fn replace_entries<K: Pod + Ord, V: Pod>(
    name: &'static str,
    map: &mut HashMap<MapData, K, V>,
    wanted: &BTreeMap<K, V>,
) -> Result<(), StoreError> {
    for key in collect(name, map.keys())?.iter().filter(|key| !wanted.contains_key(key)) {
        check_removed(name, map.remove(key))?;
    }
    wanted.iter().try_for_each(|(key, value)| check(name, map.insert(key, value, 0)))
}

fn in_map(name: &'static str) -> impl Fn(io::Error) -> StoreError {
    move |error| StoreError::of_map(name, error)
}

impl Store for Maps {
    fn contents(&self) -> Result<Contents, StoreError> {
        let (services, vips) = self.tables.entries();
        Ok(Contents {
            runtime: self.tables.runtime(),
            filter: self.tables.filter(),
            links: self.tables.links(),
            services,
            vips,
            nodes: self.tables.nodes(),
            peers: collect(map::PEERS, self.peers.iter())?,
            sources: collect(map::SOURCES, self.sources.iter())?
                .into_iter()
                .filter_map(|(key, entry)| Some((net(key.data(), key.prefix_len())?, entry)))
                .collect(),
            ranges: collect(map::RANGES, self.ranges.iter())?
                .into_iter()
                .filter_map(|(key, _)| {
                    let RangeKey { group, addr: [a, b, c, d] } = key.data();
                    let join = |low: u32, high: u32| u64::from(low) | u64::from(high) << 32;
                    let addr = Addr { high: join(a, b), low: join(c, d) };
                    Some((group, net(addr, key.prefix_len().checked_sub(GROUP_BITS)?)?))
                })
                .collect(),
            endpoints: self.tables.endpoints(),
            egress: self.egress()?,
            slots: self.info.slots,
            id: self.info.id,
        })
    }

    fn set_runtime(&mut self, runtime: &Runtime) -> Result<(), StoreError> {
        self.tables.set_runtime(runtime);
        Ok(())
    }

    fn set_filter(&mut self, filter: &BloomFilter) -> Result<(), StoreError> {
        self.tables.set_filter(filter);
        Ok(())
    }

    fn set_link(&mut self, slot: u32, link: &LinkEntry) -> Result<(), StoreError> {
        self.tables.set_link(slot, link);
        Ok(())
    }

    fn set_service(&mut self, entry: &ServiceEntry, now: Ticks) -> Result<(), StoreError> {
        self.tables.set_service(entry, now).map_err(|_| StoreError::Full { of: "Services" })
    }

    fn deny_all_clients(&mut self, key: &ServiceKey) {
        self.tables.deny_all_clients(key);
    }

    fn remove_service(&mut self, key: &ServiceKey, now: Ticks) -> Result<(), StoreError> {
        self.tables.remove_service(key, now);
        Ok(())
    }

    fn set_vip(&mut self, index: u32, entry: &VipEntry) -> Result<(), StoreError> {
        self.tables.set_vip(index, entry).map_err(|_| StoreError::Full { of: "VIPs" })
    }

    fn vip(&self, index: u32) -> VipEntry {
        self.tables.vip(index)
    }

    fn remove_vip(&mut self, addr: Addr) -> Result<(), StoreError> {
        self.tables.remove_vip(addr);
        Ok(())
    }

    fn clear_vip_counters(&mut self, index: u32) -> Result<(), StoreError> {
        let name = map::VIP_COUNTERS;
        let cpus = self.vip_counters.get(&index, 0).map_err(|error| StoreError::of_map(name, error))?.len();
        let zeros = aya::maps::PerCpuValues::try_from(vec![VipCounters::default(); cpus])
            .map_err(|error| StoreError::of_map(name, error))?;
        check(name, self.vip_counters.set(index, zeros, 0))
    }

    fn set_node(&mut self, index: u32, entry: &NodeEntry) -> Result<(), StoreError> {
        self.tables.set_node(index, entry);
        Ok(())
    }

    fn node(&self, index: u32) -> NodeEntry {
        self.tables.node(index)
    }

    fn set_peer(&mut self, key: &PeerKey, entry: &PeerEntry) -> Result<(), StoreError> {
        check(map::PEERS, self.peers.insert(key, entry, 0))
    }

    fn remove_peer(&mut self, key: &PeerKey) -> Result<(), StoreError> {
        check_removed(map::PEERS, self.peers.remove(key))
    }

    fn set_source(&mut self, net: IpNet, entry: &SourceEntry) -> Result<(), StoreError> {
        check(map::SOURCES, self.sources.insert(&source_key(net), entry, 0))
    }

    fn remove_source(&mut self, net: IpNet) -> Result<(), StoreError> {
        check_removed(map::SOURCES, self.sources.remove(&source_key(net)))
    }

    fn add_range(&mut self, group: u32, net: IpNet) -> Result<(), StoreError> {
        check(map::RANGES, self.ranges.insert(&range_key(group, net), 0, 0))
    }

    fn remove_range(&mut self, group: u32, net: IpNet) -> Result<(), StoreError> {
        check_removed(map::RANGES, self.ranges.remove(&range_key(group, net)))
    }

    fn set_endpoint(&mut self, index: u32, entry: &EndpointEntry) -> Result<(), StoreError> {
        self.tables.set_endpoint(index, entry);
        Ok(())
    }

    fn set_egress(&mut self, egress: &EgressMaps) -> Result<(), StoreError> {
        replace_entries(map::NODE_PORTS, &mut self.node_ports, &egress.node_ports)?;
        replace_entries(map::EGRESS_PODS, &mut self.egress_pods, &egress.pods)
    }

    fn egress(&self) -> Result<EgressMaps, StoreError> {
        Ok(EgressMaps {
            pods: collect(map::EGRESS_PODS, self.egress_pods.iter())?.into_iter().collect(),
            node_ports: collect(map::NODE_PORTS, self.node_ports.iter())?.into_iter().collect(),
        })
    }

    fn write_slots(&mut self, base: u32, slots: &[u16]) {
        self.tables.write_slots(base, slots);
    }

    fn used_services(&mut self, now: Ticks) -> u32 {
        self.tables.used_services(now)
    }

    fn max_services(&self) -> u32 {
        // One entry is never used.
        self.info.services - 1
    }

    fn slot(&self, slot: u32) -> Option<u16> {
        self.tables.slot(slot)
    }

    fn retain_flows(&self, keep: &mut dyn FnMut(&FlowTableKey, &FlowEntry, bool) -> bool) -> Result<bool, StoreError> {
        // The datapath may move a flow from `HALF_OPEN` to `FLOWS` at any time, so scanning in the opposite order would
        // miss flows. Expired half-open flows that remain need no further pass, because new flows overwrite them.
        self.half_open.retain(|slot| keep(&slot.key(), &slot.flow, true)).map_err(in_map(map::HALF_OPEN))?;
        retain(&self.flows, |key, entry| keep(key, entry, false)).map_err(in_map(map::FLOWS))
    }

    fn retain_affinities(&self, keep: &mut dyn FnMut(&FlowKey, &AffinityEntry) -> bool) -> Result<bool, StoreError> {
        retain(&self.affinity, keep).map_err(in_map(map::AFFINITY))
    }

    fn retain_shared_ports(&self, keep: &mut dyn FnMut(u32, Ticks) -> bool) -> Result<(), StoreError> {
        let retained = retain(&self.shared_ports, |at: &u32, set: &Ticks| *set == 0 || keep(*at, *set));
        retained.map(drop).map_err(in_map(map::SHARED_PORTS))
    }

    fn udp_quota(&self, map: usize) -> Quota {
        self.tables.udp_quota(map)
    }

    fn set_udp_limit(&mut self, map: usize, limit: u64) {
        self.tables.set_udp_limit(map, limit);
    }
}

/// Length in bits of the ID that precedes the address in a `RANGES` key. The ID identifies a group of source ranges.
const GROUP_BITS: u32 = 32;
/// Length in bits of the IPv4-mapped prefix in an [`Addr`].
const MAPPED_BITS: u32 = 96;

/// Returns a network's prefix length in the 128-bit [`Addr`] form, where IPv4 is IPv4-mapped.
fn bits(net: IpNet) -> u32 {
    u32::from(net.prefix_len()) + if net.addr().is_ipv4() { MAPPED_BITS } else { 0 }
}

fn net(addr: Addr, bits: u32) -> Option<IpNet> {
    let bits = if addr.is_v4() { bits.checked_sub(MAPPED_BITS)? } else { bits };
    IpNet::new(addr.ip(), u8::try_from(bits).ok()?).ok()
}

fn source_key(net: IpNet) -> Key<Addr> {
    Key::new(bits(net), net.network().into())
}

fn range_key(group: u32, net: IpNet) -> Key<RangeKey> {
    Key::new(GROUP_BITS + bits(net), RangeKey::new(group, net.network().into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_and_ipv6_prefixes_round_trip_through_lpm_trie_keys() {
        for text in ["10.0.0.0/8", "192.0.2.7/32", "0.0.0.0/0", "2001:db8::/32", "::/0", "2001:db8::1/128"] {
            let given: IpNet = text.parse().unwrap();
            let key = source_key(given);
            assert_eq!(net(key.data(), key.prefix_len()), Some(given));
        }
    }
}
