use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use announcer_core::{
    forwarding::Frontend,
    health::handshakes::Sample,
    state::{Moment, ObjectName},
};

/// The result of one call to [`super::MapSync::apply`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Applied {
    /// Number of map entries written or removed. Zero means that the maps were already up to date.
    pub writes: usize,
    /// When to apply the forwarding plan again, even if it has not changed.
    pub recheck_at: Option<Moment>,
    /// The VIPs that such a pass must include, each with the time at which it is due.
    pub vip_deadlines: Vec<(IpAddr, Moment)>,
    /// The entries of all VIPs that are missing because a BPF map is full. The rest of the forwarding plan was applied.
    pub refused: BTreeSet<CapacityError>,
    /// Previous Maglev tables that were evicted while flows still depended on them.
    pub dropped: Vec<DroppedTable>,
}

/// The error for an entry that could not be programmed because a BPF map is full. Its message is used in a Kubernetes
/// Event.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum CapacityError {
    #[error("cannot program {what}: the BPF map on this node is full (limit: {most} {of}); {remedy}")]
    Full { of: &'static str, most: u32, what: String, remedy: &'static str, service: Option<ObjectName> },
}

/// A previous Maglev table that was evicted because the Service's table history was full.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DroppedTable {
    pub frontend: Frontend,
    /// Number of known flows that depended on the evicted table.
    pub flows: u64,
}

/// The result of a scan of this node's flow table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FlowScan {
    /// Number of flow table entries. A flow that shares its source port with another flow has two entries.
    pub flows: u64,
    /// Number of UDP entries in the flow table.
    pub udp_flows: u64,
    /// Number of half-open flows.
    pub half_open: u64,
    /// Number of session affinity entries.
    pub affinities: usize,
    /// Number of session affinity entries for UDP.
    pub udp_affinities: u64,
    /// Whether the last failover broke the majority of connections. Detected only when UDP tunnels are in use.
    pub breaks_at_failover: bool,
    /// The client and the frontend of the latest handshake that a pod has answered, but that has not completed.
    pub stalled_handshake: Option<(std::net::SocketAddr, std::net::SocketAddr)>,
    /// Number of flows per frontend.
    pub by_frontend: BTreeMap<Frontend, u64>,
    /// The recent TCP connections of each frontend that has any.
    pub handshakes: BTreeMap<Frontend, Sample>,
    /// The VIPs with another number of flows on a previous Maglev table or a fallback node than in the last scan.
    pub recounted_vips: BTreeSet<IpAddr>,
    /// Whether expired entries remain because the scan reached its removal limit.
    pub has_backlog: bool,
}
