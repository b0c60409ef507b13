//! The trait through which the agent writes the BPF maps. Tests substitute a fake implementation.

use announcer_ebpf::abi::{
    Addr, AffinityEntry, BloomFilter, EndpointEntry, FlowEntry, FlowKey, FlowTableKey, LinkEntry, NodeEntry, PeerEntry,
    PeerKey, Quota, Runtime, ServiceEntry, ServiceKey, SourceEntry, Ticks, VipEntry,
};
use ipnet::IpNet;

use super::EgressMaps;

/// Why the BPF maps could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("map {map}: {source}")]
    Map { map: &'static str, source: Box<dyn std::error::Error + Send + Sync> },
    #[error("cannot add more {of}: the BPF map is full")]
    Full { of: &'static str },
}

impl Error {
    /// Wraps an error from accessing the named BPF map.
    pub fn of_map(map: &'static str, error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Map { map, source: error.into() }
    }
}

/// Write access to the datapath's maps. Each call takes effect immediately and atomically.
///
/// A BPF program may still be reading an entry that has been replaced, so the entry is reused only after a grace
/// period. The `now` argument is the start of that period.
pub trait Store {
    /// Reads the full contents of the maps, for example those left by an earlier run.
    ///
    /// # Errors
    /// Fails if a map cannot be read.
    fn contents(&self) -> Result<Contents, Error>;
    /// Overwrites the datapath's runtime settings. This also overwrites the flags, even if the datapath itself has set
    /// `RUNTIME_EXPIRED` in them.
    ///
    /// # Errors
    /// Fails if the map cannot be written. The other setters fail for the same reason.
    fn set_runtime(&mut self, runtime: &Runtime) -> Result<(), Error>;
    fn set_filter(&mut self, filter: &BloomFilter) -> Result<(), Error>;
    fn set_link(&mut self, slot: u32, link: &LinkEntry) -> Result<(), Error>;
    /// Inserts or replaces a Service's entry.
    ///
    /// # Errors
    /// Returns [`Error::Full`], without changing anything, if no entry is free. A retry may succeed a second later,
    /// when replaced entries are reclaimed.
    fn set_service(&mut self, entry: &ServiceEntry, now: Ticks) -> Result<(), Error>;
    /// Makes a Service's entry deny all clients. Needs no free entry and no system call, so it cannot fail.
    fn deny_all_clients(&mut self, key: &ServiceKey);
    fn remove_service(&mut self, key: &ServiceKey, now: Ticks) -> Result<(), Error>;
    /// Inserts a VIP, or updates the leadership, flags and election term of an existing VIP.
    ///
    /// # Errors
    /// Returns [`Error::Full`], without changing anything, if the VIP does not fit.
    fn set_vip(&mut self, index: u32, entry: &VipEntry) -> Result<(), Error>;
    /// Reads a VIP's current entry. It differs from what the agent last wrote if the datapath has since given up
    /// leadership of the VIP.
    fn vip(&self, index: u32) -> VipEntry;
    fn remove_vip(&mut self, addr: Addr) -> Result<(), Error>;
    fn clear_vip_counters(&mut self, index: u32) -> Result<(), Error>;
    fn set_node(&mut self, index: u32, entry: &NodeEntry) -> Result<(), Error>;
    /// Reads a node's current entry. It differs from the agent's last write if the datapath has applied a node state
    /// update from a peer.
    fn node(&self, index: u32) -> NodeEntry;
    fn set_peer(&mut self, key: &PeerKey, entry: &PeerEntry) -> Result<(), Error>;
    fn remove_peer(&mut self, key: &PeerKey) -> Result<(), Error>;
    fn set_source(&mut self, net: IpNet, entry: &SourceEntry) -> Result<(), Error>;
    fn remove_source(&mut self, net: IpNet) -> Result<(), Error>;
    /// Adds `net` to a source range group. No Service may use the group yet.
    fn add_range(&mut self, group: u32, net: IpNet) -> Result<(), Error>;
    fn remove_range(&mut self, group: u32, net: IpNet) -> Result<(), Error>;
    fn set_endpoint(&mut self, index: u32, entry: &EndpointEntry) -> Result<(), Error>;
    /// Replaces the contents of the `EGRESS_PODS` and `NODE_PORTS` maps, one entry at a time.
    fn set_egress(&mut self, egress: &EgressMaps) -> Result<(), Error>;
    /// Reads these two maps, with the budgets that the pods have left.
    fn egress(&self) -> Result<EgressMaps, Error>;
    /// Writes Maglev or endpoint table slots, starting at slot `base`, which must be a multiple of four.
    fn write_slots(&mut self, base: u32, slots: &[u16]);
    /// Maximum number of Service ports.
    fn max_services(&self) -> u32;
    /// Number of Service entries that are in use, or were replaced so recently that they are not free at `now`.
    fn used_services(&mut self, now: Ticks) -> u32;
    /// Reads a Maglev or endpoint table slot. Returns `None` if the index is out of bounds.
    fn slot(&self, slot: u32) -> Option<u16>;
    /// Removes the flow table entries for which `keep` returns false, unless the datapath changed them concurrently.
    /// Returns false if some removals were deferred to the next call.
    ///
    /// The last argument of `keep` is true for a half-open flow. Half-open flows are visited first, so a flow that
    /// becomes established during the scan may be visited twice.
    ///
    /// # Errors
    /// Fails if a map cannot be read or written.
    fn retain_flows(&self, keep: &mut dyn FnMut(&FlowTableKey, &FlowEntry, bool) -> bool) -> Result<bool, Error>;
    /// Removes the session affinity entries for which `keep` is false. Returns false if some removals were deferred to
    /// the next call.
    ///
    /// # Errors
    /// Fails if the map cannot be read or written.
    fn retain_affinities(&self, keep: &mut dyn FnMut(&FlowKey, &AffinityEntry) -> bool) -> Result<bool, Error>;
    /// Clears the `SHARED_PORTS` entries for which `keep` returns false. Each entry marks a client that uses the same
    /// source port for several flows.
    ///
    /// `keep` receives the entry's index and the time at which the entry was set.
    ///
    /// # Errors
    /// Fails if the map cannot be read or written.
    fn retain_shared_ports(&self, keep: &mut dyn FnMut(u32, Ticks) -> bool) -> Result<(), Error>;
    /// Returns the quota for UDP entries in one BPF map. `map` is a `QUOTA_*` constant that selects the map.
    fn udp_quota(&self, map: usize) -> Quota;
    fn set_udp_limit(&mut self, map: usize, limit: u64);
}

/// A copy of the maps' contents.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Contents {
    pub runtime: Runtime,
    pub filter: BloomFilter,
    pub links: Vec<LinkEntry>,
    pub services: Vec<ServiceEntry>,
    /// The VIP entries and their indices.
    pub vips: Vec<(u32, VipEntry)>,
    pub nodes: Vec<NodeEntry>,
    pub peers: Vec<(PeerKey, PeerEntry)>,
    pub sources: Vec<(IpNet, SourceEntry)>,
    /// The source ranges, each with the ID of its source range group.
    pub ranges: Vec<(u32, IpNet)>,
    pub endpoints: Vec<EndpointEntry>,
    pub egress: EgressMaps,
    /// Total number of slots available for Maglev and endpoint tables.
    pub slots: u32,
    /// The kernel's ID of the `TABLES` map, which uniquely identifies this set of maps until the node reboots.
    pub id: u32,
}
