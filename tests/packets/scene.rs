//! The simulated LAN for the packet tests, in either IP family. The agent's own code writes it to the BPF maps.
//!
//! There are three nodes on interface slot [`LINK`]: index 0 is this node, and 1 and 2 are peers. There are also a
//! client, a VIP and local pods.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use announcer_ebpf::abi::{
    Addr, AffinityEntry, BloomFilter, ENDPOINT_PRESENT, ENDPOINT_READY, EarlierTable, EndpointEntry, Event, FlowEntry,
    FlowKey, FlowTableKey, FragmentEntry, FragmentKey, HALF_OPEN_WAYS, HalfOpenFlow, HalfOpenPlaces, LinkEntry,
    MAX_NODES, NO_NODE, NODE_HAS_PATH, NODE_SELF, NODE_UP, NodeEntry, PeerEntry, PeerKey, Runtime, ServiceEntry,
    ServiceKey, SourceEntry, SourceKind, TICK_SHIFT, TableRef, Ticks, VipEntry, addr_bit, hash_addr, mac_bit, map,
    ticks_of_ms,
};
use announcer_node::map_sync::{EgressMaps, Store};
use anyhow::{Context, Result};
use aya::Pod;
use aya::maps::{Array, HashMap, MapData};
use ipnet::IpNet;

use super::frames::{End, Mac, Packet};
use super::rig::{Rig, monotonic_ns};

/// Index of the test interface in the datapath's interface map. It is non-zero, so that tests fail if the datapath
/// omits the interface's offset when it computes a map index.
pub const LINK: u32 = 2;
/// The ifindex that `BPF_PROG_TEST_RUN` uses: the loopback interface.
const TEST_RUN_IFINDEX: u32 = 1;

pub const CLIENT_MAC: Mac = [0x02, 0xc1, 0x1e, 0x47, 0x00, 0x01];
pub const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 25, 150, 77);
pub const CLIENT_PORT: u16 = 40_123;

/// MACs of the nodes by index; 0 is this node.
pub const NODE_MACS: [Mac; 3] =
    [[0x02, 0x0d, 0xe0, 0, 0, 0x10], [0x02, 0x0d, 0xe0, 0, 0, 0x11], [0x02, 0x0d, 0xe0, 0, 0, 0x12]];
pub const NODE_ADDRS: [Ipv4Addr; 3] =
    [Ipv4Addr::new(10, 25, 150, 10), Ipv4Addr::new(10, 25, 150, 11), Ipv4Addr::new(10, 25, 150, 12)];
pub const OWN: Mac = NODE_MACS[0];

pub const VIP: Ipv4Addr = Ipv4Addr::new(10, 25, 150, 222);
pub const VIP_INDEX: u32 = 7;
/// A second VIP of this cluster.
pub const OTHER_VIP: Ipv4Addr = Ipv4Addr::new(10, 25, 150, 223);
pub const OTHER_VIP_INDEX: u32 = 8;
/// A LAN address that is not a VIP.
pub const STRANGER: Ipv4Addr = Ipv4Addr::new(10, 25, 150, 99);
pub const STRANGER_MAC: Mac = [0x02, 0x57, 0x4a, 0, 0, 0x99];

pub const PORT: u16 = 80;
pub const TCP: u8 = 6;
pub const UDP: u8 = 17;

/// IP addresses of the local pods. Pod `n` has endpoint index `n + 1` and listens on [`POD_PORT`].
pub const PODS: [Ipv4Addr; 3] =
    [Ipv4Addr::new(10, 244, 0, 21), Ipv4Addr::new(10, 244, 0, 22), Ipv4Addr::new(10, 244, 0, 23)];
pub const POD_PORT: u16 = 8_080;

/// The cluster's flow hash key, used by all table-driven packet tests.
pub const FLOW_KEY: [u64; 4] =
    [0x0123_4567_89ab_cdef, 0x0f1e_2d3c_4b5a_6978, 0xdead_beef_cafe_f00d, 0x5bd1_e995_9e37_79b1];

/// The interface's MTU in bytes.
pub const MTU: u16 = 1_500;

/// The simulated LAN's addresses in one IP family.
#[derive(Debug)]
pub struct Lan {
    pub family: &'static str,
    pub client: IpAddr,
    pub vip: IpAddr,
    pub other_vip: IpAddr,
    pub stranger: IpAddr,
    pub nodes: [IpAddr; 3],
    pub pods: [IpAddr; 3],
    /// IP address of a pod on another node.
    pub remote_pod: IpAddr,
}

pub static V4: Lan = Lan {
    family: "IPv4",
    client: IpAddr::V4(CLIENT),
    vip: IpAddr::V4(VIP),
    other_vip: IpAddr::V4(OTHER_VIP),
    stranger: IpAddr::V4(STRANGER),
    nodes: [IpAddr::V4(NODE_ADDRS[0]), IpAddr::V4(NODE_ADDRS[1]), IpAddr::V4(NODE_ADDRS[2])],
    pods: [IpAddr::V4(PODS[0]), IpAddr::V4(PODS[1]), IpAddr::V4(PODS[2])],
    remote_pod: IpAddr::V4(Ipv4Addr::new(10, 244, 1, 5)),
};

/// Returns the address with host part `host` in the simulated LAN's IPv6 prefix, 2001:db8:25:150::/64.
const fn on_lan(host: u16) -> IpAddr {
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0x25, 0x150, 0, 0, 0, host))
}

const fn of_pod(node: u16, pod: u16) -> IpAddr {
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x244, 0, node, 0, 0, 0, pod))
}

pub static V6: Lan = Lan {
    family: "IPv6",
    client: on_lan(0x77),
    vip: on_lan(0x222),
    other_vip: on_lan(0x223),
    stranger: on_lan(0x99),
    nodes: [on_lan(0x10), on_lan(0x11), on_lan(0x12)],
    pods: [of_pod(0, 0x21), of_pod(0, 0x22), of_pod(0, 0x23)],
    remote_pod: of_pod(1, 5),
};

impl Lan {
    /// Returns the source MAC address, IP address and port of the client's packets.
    pub fn from(&self) -> End {
        (CLIENT_MAC, self.client, CLIENT_PORT)
    }

    /// Returns the destination of the client's packets: this node's MAC address, the VIP and the Service port.
    pub fn to(&self) -> End {
        (OWN, self.vip, PORT)
    }

    /// Returns the source MAC, IP and port of the client's packets after the leader, node 1, has forwarded them.
    pub fn via_leader(&self) -> End {
        (NODE_MACS[1], self.client, CLIENT_PORT)
    }

    /// Returns the source MAC address, IP address and port of a local pod's replies, as the egress program sees them.
    pub fn pod(&self, pod: usize) -> End {
        (OWN, self.pods[pod], POD_PORT)
    }

    /// Returns `packet` as it looks after DNAT from the VIP to the local pod `pod`.
    pub fn at_pod(&self, packet: Packet, pod: usize) -> Packet {
        packet.destination(self.pods[pod], POD_PORT)
    }

    /// Returns the Service's map key for `protocol`.
    pub fn service_key(&self, protocol: u8) -> ServiceKey {
        service_key(self.vip, PORT, protocol)
    }

    /// Returns the flow key for a client connection to the Service.
    pub fn flow_key(&self, client_port: u16, protocol: u8) -> FlowKey {
        FlowKey {
            client: self.client.into(),
            vip: self.vip.into(),
            client_port: client_port.to_be(),
            port: PORT.to_be(),
            protocol,
            _pad: [0; 3],
        }
    }

    /// Returns a flow entry for a client connection to a local pod.
    pub fn flow_entry(&self, pod: usize, client_port: u16) -> Result<FlowEntry> {
        Ok(FlowEntry {
            vip: self.vip.into(),
            port: PORT.to_be(),
            client_port: client_port.to_be(),
            port_at_pod: client_port.to_be(),
            endpoint: u16::try_from(pod + 1)?,
            generation: 1,
            seen: ago(0)?,
            vip_index: VIP_INDEX as u16,
            leader: NO_NODE,
            ..FlowEntry::default()
        })
    }
}

/// Returns a single-entry Maglev table that maps every flow to the node or endpoint with index `owner`.
pub fn one(owner: u32) -> TableRef {
    TableRef { base: owner, rows: 1 }
}

/// Returns a Service entry with backend node `owner` and the local endpoint table `local`.
pub fn served_by(owner: u32, local: TableRef) -> ServiceEntry {
    ServiceEntry { newest: one(owner), vip: VIP_INDEX, local_endpoints: local, ..ServiceEntry::default() }
}

/// Returns a Service entry with backend nodes `owners`, newest first, whose Maglev table last changed 10 s ago.
pub fn with_list(owners: &[u32], local: TableRef) -> Result<ServiceEntry> {
    let mut entry = served_by(owners[0], local);
    entry.table_added = ago(10_000)?;
    for (place, owner) in entry.earlier.iter_mut().zip(&owners[1..]) {
        // Within UDP's timeout.
        *place = EarlierTable { table: one(*owner), superseded: ago(30_000)? };
    }
    entry.earlier_len = u16::try_from(owners.len() - 1)?;
    Ok(entry)
}

pub fn service_key(vip: impl Into<IpAddr>, port: u16, protocol: u8) -> ServiceKey {
    ServiceKey { addr: vip.into().into(), port: port.to_be(), protocol, ..ServiceKey::default() }
}

/// Returns the time `ms` milliseconds ago, in ticks of the datapath's clock.
pub fn ago(ms: u64) -> Result<Ticks> {
    Ok(ticks()?.wrapping_sub(ticks_of_ms(ms)))
}

fn ticks() -> Result<Ticks> {
    Ok((monotonic_ns()? >> TICK_SHIFT) as Ticks)
}

/// Selects the half-open or the established flow table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Table {
    Half,
    Full,
}

impl Rig {
    /// Loads the datapath with the [simulated LAN](super::scene) and no VIPs.
    pub fn lan() -> Result<Self> {
        let mut rig = Self::load(LINK)?;
        rig.set_up()?;
        Ok(rig)
    }

    /// Clears the maps between tests, except for the counters. Reloading the BPF object would take 100 times as long.
    pub fn clear(&mut self) -> Result<()> {
        let now = ticks()?;
        for key in std::mem::take(&mut self.services) {
            self.maps.remove_service(&key, now)?;
        }
        for vip in std::mem::take(&mut self.vips) {
            self.maps.remove_vip(vip)?;
        }
        remove_all(self.map::<HashMap<_, PeerKey, PeerEntry>>(map::PEERS)?)?;
        while !self.maps.retain_flows(&mut |_, _, _| false)? {}
        remove_all(self.map::<HashMap<_, FlowKey, AffinityEntry>>(map::AFFINITY)?)?;
        remove_all(self.map::<HashMap<_, FragmentKey, FragmentEntry>>(map::FRAGMENTS)?)?;
        remove_all(self.map::<HashMap<_, FlowTableKey, Ticks>>(map::DIRECT_SENDERS)?)?;
        self.maps.set_egress(&EgressMaps::default())?;
        self.reset_reject_limit()?;
        self.maps.forget_direct_clients();
        for index in 0..=3 * PODS.len() as u32 {
            self.maps.set_endpoint(index, &EndpointEntry::default())?;
        }
        *self.filter = BloomFilter::default();
        self.write_filter()?;
        self.events();
        Ok(())
    }

    /// Writes the simulated LAN's nodes, pod CIDRs and interface to the BPF maps, and allows the datapath to forward
    /// for ten minutes without an agent.
    pub fn set_up(&mut self) -> Result<()> {
        let now = monotonic_ns()?;
        let runtime = Runtime {
            flow_hash_key: FLOW_KEY,
            deadline: now + 600_000_000_000,
            disturbed_at: ago(60_000)?,
            // A fixed value, so that the same flows are evicted in every run.
            half_open: HalfOpenPlaces { key: FLOW_KEY, ..self.maps.runtime().half_open },
            ..Runtime::default()
        };
        self.runtime(runtime)?;
        self.stamp()?;
        self.maps.set_not_up_at(ago(60_000)?);
        self.link(0)?;
        for index in 0..3 {
            let own = if index == 0 { NODE_SELF } else { 0 };
            self.node(index, NODE_HAS_PATH | NODE_UP | own)?;
        }
        for index in 1..3_u16 {
            let mac = NODE_MACS[usize::from(index)];
            let [a, b, c, d, e, f] = mac;
            let bit = mac_bit(u64::from_le_bytes([a, b, c, d, e, f, 0, 0]));
            self.filter.peers[(bit / 64) as usize] |= 1 << (bit % 64);
            let key = PeerKey { mac, link: u16::try_from(LINK)? };
            self.maps.set_peer(&key, &PeerEntry { node: index, _pad: 0 })?;
        }
        self.write_filter()?;
        for lan in [&V4, &V6] {
            for (node, address) in (0..).zip(lan.nodes) {
                // Node 2 is on this segment. Some rows place node 1 behind a router.
                let kind = if node == 2 { SourceKind::Neighbour } else { SourceKind::Node };
                self.maps.set_source(address.into(), &SourceEntry { kind: kind as u16, node })?;
            }
        }
        for range in ["10.244.0.0/16", "fd00:244::/48"] {
            let pods = SourceEntry { kind: SourceKind::Pod as u16, node: NO_NODE };
            self.maps.set_source(range.parse::<IpNet>()?, &pods)?;
        }
        Ok(())
    }

    /// Writes the local interface's BPF map entry with these `LINK_*` flags.
    pub fn link(&mut self, flags: u32) -> Result<()> {
        let entry = LinkEntry {
            mac: OWN,
            mtu: MTU,
            ifindex: TEST_RUN_IFINDEX,
            flags,
            v4: V4.nodes[0].into(),
            v6: V6.nodes[0].into(),
            ..LinkEntry::default()
        };
        Ok(self.maps.set_link(LINK, &entry)?)
    }

    /// Adds a second interface, without a gateway, to the datapath's interface map at the index after [`LINK`].
    pub fn other_link(&mut self) -> Result<()> {
        let entry = LinkEntry { mac: OWN, mtu: MTU, ifindex: 4, ..LinkEntry::default() };
        Ok(self.maps.set_link(LINK + 1, &entry)?)
    }

    /// Moves the `PEERS` entry for the MAC address of node `index` to a second interface, the one after [`LINK`].
    pub fn move_peer(&mut self, index: u16) -> Result<()> {
        let (mac, link) = (NODE_MACS[usize::from(index)], u16::try_from(LINK)?);
        self.maps.remove_peer(&PeerKey { mac, link })?;
        Ok(self.maps.set_peer(&PeerKey { mac, link: link + 1 }, &PeerEntry { node: index, _pad: 0 })?)
    }

    pub fn runtime(&mut self, runtime: Runtime) -> Result<()> {
        Ok(self.maps.set_runtime(&runtime)?)
    }

    pub fn read_runtime(&mut self) -> Result<Runtime> {
        Ok(self.maps.runtime())
    }

    /// Sets the `POLICY_*` flags in the datapath's runtime configuration.
    pub fn policy(&mut self, policy: u64) -> Result<()> {
        let runtime = self.maps.runtime();
        self.runtime(Runtime { policy, ..runtime })
    }

    /// Writes the BPF map entry of node `index` with these `NODE_*` flags.
    pub fn node(&mut self, index: u32, flags: u16) -> Result<()> {
        let addr = self.lan.nodes[index as usize].into();
        self.node_entry(index, NodeEntry { mac: NODE_MACS[index as usize], flags, addr, ..NodeEntry::default() })
    }

    /// Writes the BPF map entry for node `index`, including its position in the order in which nodes are searched for a
    /// flow. Node 1 comes before this node, and all other nodes come after this node.
    pub fn node_entry(&mut self, index: u32, entry: NodeEntry) -> Result<()> {
        let rank = if index == 1 { 1 } else { u64::from(index) + 2 };
        Ok(self.maps.set_node(LINK * MAX_NODES + index, &NodeEntry { rank, ..entry })?)
    }

    fn write_filter(&mut self) -> Result<()> {
        Ok(self.maps.set_filter(&self.filter)?)
    }

    /// Sets an address's Bloom filter bit without adding a VIP entry, which simulates a false positive.
    pub fn filter_vip(&mut self, vip: impl Into<IpAddr>) -> Result<()> {
        let bit = addr_bit(hash_addr(vip.into().into()));
        self.filter.vips[(bit / 64) as usize] |= 1 << (bit % 64);
        self.write_filter()
    }

    /// Writes a VIP's BPF map entry. If `lead` is set, this node announces the VIP on [`LINK`].
    pub fn vip(&mut self, vip: impl Into<IpAddr>, index: u32, lead: bool, flags: u32) -> Result<()> {
        self.vip_led_on(vip, index, u32::from(lead) << LINK, flags)
    }

    /// Writes the BPF map entry of a VIP that this node announces on the interfaces in bit mask `lead`.
    pub fn vip_led_on(&mut self, vip: impl Into<IpAddr>, index: u32, lead: u32, flags: u32) -> Result<()> {
        let vip = vip.into();
        let addr = Addr::from(vip);
        self.vips.insert(addr);
        self.maps.set_vip(index, &VipEntry { addr, leader_links: lead, flags, term: 1, link: 0, is_taken: 0 })?;
        self.filter_vip(vip)
    }

    /// Writes the VIP's BPF map entry with this node as its leader.
    pub fn led(&mut self) -> Result<()> {
        self.vip(self.lan.vip, VIP_INDEX, true, 0)
    }

    /// Writes the VIP's BPF map entry with another node as its leader.
    pub fn led_elsewhere(&mut self) -> Result<()> {
        self.vip(self.lan.vip, VIP_INDEX, false, 0)
    }

    pub fn service(&mut self, key: ServiceKey, entry: ServiceEntry) -> Result<()> {
        self.services.insert(key);
        Ok(self.maps.set_service(&ServiceEntry { key, ..entry }, ticks()?)?)
    }

    /// Writes `entry` to the `SERVICES` map for the VIP's TCP and UDP ports.
    pub fn services(&mut self, entry: ServiceEntry) -> Result<()> {
        self.service(self.lan.service_key(TCP), entry)?;
        self.service(self.lan.service_key(UDP), entry)
    }

    /// Writes the BPF map entry of endpoint `index`, which refers to the local pod `pod` and has these `ENDPOINT_*`
    /// flags.
    pub fn endpoint(&mut self, index: u32, pod: usize, flags: u16, generation: u32) -> Result<()> {
        let addr = Addr::from(self.lan.pods[pod]);
        let bit = addr_bit(hash_addr(addr));
        self.filter.endpoints[(bit / 64) as usize] |= 1 << (bit % 64);
        self.write_filter()?;
        Ok(self.maps.set_endpoint(index, &EndpointEntry { addr, port: POD_PORT.to_be(), flags, generation })?)
    }

    /// Writes three local pods at endpoint indices 1 to 3, generation 1, and makes this node the VIP's leader.
    pub fn pods(&mut self) -> Result<()> {
        self.led()?;
        (0..PODS.len()).try_for_each(|pod| self.endpoint(pod as u32 + 1, pod, READY, 1))
    }

    /// Writes a Maglev table with the entries `owners` to the `SLOTS` map at index `base`, a multiple of four.
    pub fn table(&mut self, base: u32, owners: &[u16]) -> Result<TableRef> {
        self.maps.write_slots(base, owners);
        Ok(TableRef { base, rows: u32::try_from(owners.len())? })
    }

    /// Returns a flow's entry from `table`, if it has one. The client must not use the same source port for another
    /// flow.
    pub fn flow(&mut self, table: Table, flow: FlowKey) -> Result<Option<FlowEntry>> {
        let key = FlowTableKey::of_port(flow.client, flow.client_port, flow.protocol);
        let entry = match table {
            Table::Half => self.half_open(&key)?.map(|(_, place)| place.flow),
            Table::Full => found(self.flows()?.get(&key, 0))?,
        };
        Ok(entry.filter(|entry| (entry.vip, entry.port) == (flow.vip, flow.port)))
    }

    /// Overwrites the entry of an existing flow.
    pub fn set_flow(&mut self, table: Table, flow: FlowKey, entry: FlowEntry) -> Result<()> {
        let key = FlowTableKey::of_port(flow.client, flow.client_port, flow.protocol);
        if table == Table::Full {
            return Ok(self.flows()?.insert(key, entry, 0)?);
        }
        let (at, _) = self.half_open(&key)?.context("the flow is not half-open")?;
        let place = HalfOpenFlow::new(&key, self.maps.runtime().half_open.hash(&key), &entry);
        Ok(self.map::<Array<_, HalfOpenFlow>>(map::HALF_OPEN)?.set(at, place, 0)?)
    }

    pub fn remove_flow(&mut self, flow: FlowKey) -> Result<()> {
        let key = FlowTableKey::of_port(flow.client, flow.client_port, flow.protocol);
        Ok(self.flows()?.remove(&key)?)
    }

    fn flows(&mut self) -> Result<HashMap<&mut MapData, FlowTableKey, FlowEntry>> {
        self.map(map::FLOWS)
    }

    /// Looks up `key` in the half-open flow table, and returns the entry's array index and the entry.
    fn half_open(&mut self, key: &FlowTableKey) -> Result<Option<(u32, HalfOpenFlow)>> {
        let places = self.maps.runtime().half_open;
        let hash = places.hash(key);
        let map: Array<_, HalfOpenFlow> = self.map(map::HALF_OPEN)?;
        for at in places.first(hash)..places.first(hash) + HALF_OPEN_WAYS {
            let place = map.get(&at, 0)?;
            if place.is_of(key, hash) {
                return Ok(Some((at, place)));
            }
        }
        Ok(None)
    }

    /// Moves the timestamp of the client's session affinity entry `ms` milliseconds into the past.
    pub fn age_affinity(&mut self, ms: u64) -> Result<()> {
        let key = self.lan.flow_key(0, TCP);
        let mut affinities: HashMap<_, FlowKey, AffinityEntry> = self.map(map::AFFINITY)?;
        let entry = affinities.get(&key, 0)?;
        Ok(affinities.insert(key, AffinityEntry { seen: ago(ms)?, ..entry }, 0)?)
    }

    /// Sets the timestamp of every entry in the fragment table to `ms` milliseconds ago.
    pub fn age_fragments(&mut self, ms: u64) -> Result<()> {
        let mut fragments: HashMap<_, FragmentKey, FragmentEntry> = self.map(map::FRAGMENTS)?;
        let all = fragments.iter().collect::<std::result::Result<Vec<_>, _>>()?;
        for (key, entry) in all {
            fragments.insert(key, FragmentEntry { seen: ago(ms)?, ..entry }, 0)?;
        }
        Ok(())
    }

    /// Returns the events that the datapath has written to the ring buffer since the last call.
    pub fn events(&mut self) -> Vec<Event> {
        std::iter::from_fn(|| self.maps.next_event()).collect()
    }
}

/// Endpoint flags of a ready pod.
pub const READY: u16 = ENDPOINT_READY | ENDPOINT_PRESENT;
/// Endpoint flags of a terminating pod.
pub const TERMINATING: u16 = ENDPOINT_PRESENT;

fn remove_all<K: Pod, V: Pod>(mut map: HashMap<&mut MapData, K, V>) -> Result<()> {
    let keys = map.keys().collect::<std::result::Result<Vec<_>, _>>()?;
    for key in keys {
        map.remove(&key)?;
    }
    Ok(())
}

fn found<T>(result: std::result::Result<T, aya::maps::MapError>) -> Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(aya::maps::MapError::KeyNotFound) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
