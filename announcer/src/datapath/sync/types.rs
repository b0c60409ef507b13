use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
};

use announcer_core::{
    forwarding::Frontend,
    state::{Moment, ObjectName},
};
use announcer_ebpf::abi::{Outcome, VipCounters};

/// The datapath's storage locations and map sizes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Pin directory on a BPF file system, used only by this agent. It is created if missing.
    pub bpffs: PathBuf,
    /// Directory of the index journal, the file that records which interface, node or Maglev table each index in the
    /// BPF maps refers to. The directory is created if it is missing.
    pub run_dir: PathBuf,
    pub node_name: String,
    /// Capacity of the flow table.
    pub flows: u32,
}

/// The result of one call to [`super::Datapath::apply`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Applied {
    /// Number of map entries written or removed. Zero means that the maps were already up to date.
    pub writes: usize,
    /// When to apply the forwarding plan again, even if it has not changed.
    pub recheck_at: Option<Moment>,
    /// Entries that did not fit in the datapath. Everything else was applied.
    pub refused: BTreeSet<Refusal>,
    /// Previous Maglev tables that were evicted while flows still depended on them.
    pub dropped: Vec<DroppedTable>,
}

/// An entry that did not fit in the datapath. The message is used in a Kubernetes Event.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Refusal {
    #[error("cannot program {what}: this node's datapath is full (limit: {most} {of}); {remedy}")]
    Full { of: &'static str, most: u32, what: String, remedy: &'static str, service: Option<ObjectName> },
}

/// An earlier Maglev table that was evicted from a full table history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DroppedTable {
    pub frontend: Frontend,
    /// Number of known flows that depended on the evicted table.
    pub flows: u64,
}

/// The datapath's counters since it was first loaded.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Counters {
    /// Packet counts per datapath outcome (the label of `announcer_packets_total`), in the order of [`Outcome::ALL`].
    pub outcomes: Vec<(Outcome, u64)>,
    pub vips: BTreeMap<IpAddr, VipCounters>,
    /// Number of Maglev table slots, as `[used, total]`.
    pub slots: [u32; 2],
    /// Number of distinct Maglev tables in use.
    pub tables: usize,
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
    pub breaks_at_takeover: bool,
    /// Number of flows per frontend.
    pub by_frontend: BTreeMap<Frontend, u64>,
    /// Whether expired entries remain because the scan reached its removal limit.
    pub has_backlog: bool,
}
