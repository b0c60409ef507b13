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

/// Where the datapath is stored, and how large it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Directory on a bpffs, for this agent alone. Created if it is missing.
    pub bpffs: PathBuf,
    /// Directory of the index journal. Created if it is missing.
    pub run_dir: PathBuf,
    pub node_name: String,
    /// Capacity of the flow table.
    pub flows: u32,
}

/// The result of one call to [`super::Datapath::apply`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Applied {
    /// Number of map entries written or removed. 0: the maps were up to date.
    pub writes: usize,
    /// When to apply again even if the plan has not changed.
    pub recheck_at: Option<Moment>,
    /// Entries that did not fit in the datapath. Everything else was applied.
    pub refused: BTreeSet<Refusal>,
    /// Earlier tables that were dropped although flows needed them.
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
    /// Known flows that needed the table.
    pub flows: u64,
}

/// The datapath's counters since it was first loaded.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Counters {
    /// In the order of [`Outcome::ALL`].
    pub outcomes: Vec<(Outcome, u64)>,
    pub vips: BTreeMap<IpAddr, VipCounters>,
    /// Slots of the table arena: in use, and in total.
    pub slots: [u32; 2],
    /// Distinct tables in use.
    pub tables: usize,
}

/// The result of a scan of this node's flow table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FlowScan {
    /// Entries of the flow table. A flow that shares its client's port has two.
    pub flows: u64,
    /// Number of UDP entries in the flow table.
    pub udp_flows: u64,
    /// Flows that are not established yet.
    pub half_open: u64,
    /// Number of session affinity entries.
    pub affinities: usize,
    /// Number of session affinity entries for UDP.
    pub udp_affinities: u64,
    /// With UDP tunnels: whether most connections broke in the last failover.
    pub breaks_at_takeover: bool,
    /// Flows by frontend.
    pub by_frontend: BTreeMap<Frontend, u64>,
    /// Whether expired entries remain because the scan reached its removal limit.
    pub has_backlog: bool,
}
