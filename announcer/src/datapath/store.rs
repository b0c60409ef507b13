//! The interface through which the agent writes the maps. Tests replace them by a fake.

use announcer_ebpf::abi::{
    Addr, AffinityEntry, BloomFilter, EndpointEntry, FlowEntry, FlowKey, FlowTableKey, LinkEntry, NodeEntry, PeerEntry,
    PeerKey, Quota, Runtime, ServiceEntry, ServiceKey, SourceEntry, Ticks, VipEntry,
};
use ipnet::IpNet;

use super::Error;

/// Writes to the datapath's maps. The programs see the change of each call at once, and never a part of it. `now`
/// starts the grace period of a replaced entry, which a program may still be reading.
pub trait Store {
    /// Reads all that the maps hold, for example from an earlier run.
    ///
    /// # Errors
    /// A map cannot be read.
    fn contents(&self) -> Result<Contents, Error>;
    /// Writes every field, also the flags, of which the programs set one.
    ///
    /// # Errors
    /// The map cannot be written. The same holds for all methods below.
    fn set_runtime(&mut self, runtime: &Runtime) -> Result<(), Error>;
    fn set_filter(&mut self, filter: &BloomFilter) -> Result<(), Error>;
    fn set_link(&mut self, slot: u32, link: &LinkEntry) -> Result<(), Error>;
    /// Replaces a Service's entry.
    ///
    /// # Errors
    /// [`Error::Full`]: nothing has changed. There may be room a second later, when replaced entries become free.
    fn set_service(&mut self, entry: &ServiceEntry, now: Ticks) -> Result<(), Error>;
    /// Makes a Service's entry admit no client. This needs no free entry and no system call, so it cannot fail.
    fn deny_all_clients(&mut self, key: &ServiceKey);
    fn remove_service(&mut self, key: &ServiceKey, now: Ticks) -> Result<(), Error>;
    /// Writes a new VIP, or the leadership, flags and term of an existing one.
    ///
    /// # Errors
    /// [`Error::Full`]: nothing has changed.
    fn set_vip(&mut self, index: u32, entry: &VipEntry) -> Result<(), Error>;
    /// A VIP's current entry. The programs may have given up its leadership.
    fn vip(&self, index: u32) -> VipEntry;
    fn remove_vip(&mut self, addr: Addr) -> Result<(), Error>;
    fn clear_vip_counters(&mut self, index: u32) -> Result<(), Error>;
    fn set_node(&mut self, index: u32, entry: &NodeEntry) -> Result<(), Error>;
    fn set_peer(&mut self, key: &PeerKey, entry: &PeerEntry) -> Result<(), Error>;
    fn remove_peer(&mut self, key: &PeerKey) -> Result<(), Error>;
    fn set_source(&mut self, net: IpNet, entry: &SourceEntry) -> Result<(), Error>;
    fn remove_source(&mut self, net: IpNet) -> Result<(), Error>;
    /// Allows clients in `net` to reach the Services of a group.
    fn add_range(&mut self, group: u32, net: IpNet) -> Result<(), Error>;
    fn remove_range(&mut self, group: u32, net: IpNet) -> Result<(), Error>;
    fn set_endpoint(&mut self, index: u32, entry: &EndpointEntry) -> Result<(), Error>;
    /// Writes slots of Maglev and endpoint tables from `base` on, which must be a multiple of four.
    fn write_slots(&mut self, base: u32, slots: &[u16]);
    /// How many ports of Services there is room for.
    fn max_services(&self) -> u32;
    /// A slot of the tables; None beyond the last.
    fn slot(&self, slot: u32) -> Option<u16>;
    /// Removes the flows for which `keep` is false, unless a program has changed them meanwhile. `keep` gets every entry; its last
    /// argument is true for a half-open flow. Those come first, and one that is established meanwhile may come twice. Returns false if so
    /// many are to be removed that some are left for the next call.
    ///
    /// # Errors
    /// A map cannot be read or written.
    fn retain_flows(&self, keep: &mut dyn FnMut(&FlowTableKey, &FlowEntry, bool) -> bool) -> Result<bool, Error>;
    /// The same for the endpoints that clients keep by session affinity.
    ///
    /// # Errors
    /// As above.
    fn retain_affinities(&self, keep: &mut dyn FnMut(&FlowKey, &AffinityEntry) -> bool) -> Result<bool, Error>;
    /// The same for the marks of clients that share ports. `keep` gets the index of each, and when it was set.
    ///
    /// # Errors
    /// As above.
    fn retain_shared_ports(&self, keep: &mut dyn FnMut(u32, Ticks) -> bool) -> Result<(), Error>;
    /// What UDP may add to a map, one of `QUOTA_*`.
    fn udp_quota(&self, map: usize) -> Quota;
    fn set_udp_limit(&mut self, map: usize, limit: u64);
}

/// What the maps hold.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Contents {
    pub runtime: Runtime,
    pub filter: BloomFilter,
    pub links: Vec<LinkEntry>,
    pub services: Vec<ServiceEntry>,
    /// With their indices.
    pub vips: Vec<(u32, VipEntry)>,
    pub nodes: Vec<NodeEntry>,
    pub peers: Vec<(PeerKey, PeerEntry)>,
    pub sources: Vec<(IpNet, SourceEntry)>,
    /// With their groups.
    pub ranges: Vec<(u32, IpNet)>,
    pub endpoints: Vec<EndpointEntry>,
    /// Number of slots for tables.
    pub slots: u32,
    /// Identifies this set of maps: the kernel's ID of one of them, which is unique until the node reboots.
    pub id: u32,
}
