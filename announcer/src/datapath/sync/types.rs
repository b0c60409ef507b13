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
    /// Entries of the flow tables.
    pub flows: u32,
}

/// What one call of [`super::Datapath::apply`] did.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Applied {
    /// Number of map entries written or removed. 0: the maps were up to date.
    pub writes: usize,
    /// When to apply again even if the plan has not changed.
    pub recheck_at: Option<Moment>,
    /// What the datapath had no room for. Everything else was applied.
    pub refused: BTreeSet<Refusal>,
    /// Earlier tables that were dropped although flows needed them.
    pub dropped: Vec<DroppedTable>,
}

/// What the datapath has no room for. The text is for a Kubernetes Event.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Refusal {
    #[error("this node's datapath is full and leaves out {what}: it has room for {most} {of}; {remedy}")]
    Full { of: &'static str, most: u32, what: String, remedy: &'static str, service: Option<ObjectName> },
}

/// An earlier table that a full history had no room for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DroppedTable {
    pub frontend: Frontend,
    /// Known flows that needed the table.
    pub flows: u64,
}

/// What the programs counted since they were first loaded.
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

/// The flows in this node's flow table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FlowScan {
    /// Entries of the flow table. A flow that shares its client's port has two.
    pub flows: u64,
    /// Those of UDP.
    pub udp_flows: u64,
    /// Flows that are not established yet.
    pub half_open: u64,
    /// Clients that keep their pod by session affinity.
    pub affinities: usize,
    /// Those of UDP.
    pub udp_affinities: u64,
    /// With tunnels: most connections broke when another node took their VIP over.
    pub breaks_at_takeover: bool,
    /// Flows by frontend.
    pub by_frontend: BTreeMap<Frontend, u64>,
    /// There are more flows that are over than one scan removes.
    pub has_left_some: bool,
}
