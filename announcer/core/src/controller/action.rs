//! The side effects that the controller requests from its driver (the agent or the simulator).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use crate::{
    address_conflict::{AddressQuery, ConflictRecord},
    forwarding::table_sync::NodeTables,
    ipam::ObjectEvent,
    state::NodeState,
};

/// A set of local interface names for each VIP.
pub type VipLinks = BTreeMap<IpAddr, BTreeSet<String>>;

/// A side effect that the controller requests from the agent. An action that sets a desired state replaces the previous
/// action of its kind.
#[derive(Debug, Clone)]
pub enum Action {
    /// Write the agent's heartbeat timestamp to the datapath. `is_disturbed` records that this node may have missed
    /// cluster changes, so that its Maglev tables may be outdated.
    RenewStamp { is_disturbed: bool },
    /// Log that another node's health state has changed, and update the metric. `from` is `None` if the node had no
    /// known state before.
    ReportNodeState { node: String, from: Option<NodeState>, to: NodeState },
    /// Restart the datapath hold timer, which limits how long the datapath keeps forwarding without its agent.
    RestartHoldTimer,
    /// Scan the flow table, then call [`Controller::on_flows_scanned`](super::Controller::on_flows_scanned).
    ScanFlows,
    /// Save a [snapshot](crate::state::snapshot) of the cluster state in the run directory.
    SaveSnapshot,
    /// Send this node's Maglev table histories to the peers.
    PublishTables(Arc<NodeTables>),
    /// Set the VIPs that this node announces with gratuitous ARP or unsolicited Neighbor Advertisements.
    Announce(VipLinks),
    /// Restart the initial burst of gratuitous ARP or Neighbor Advertisements for these VIPs.
    Reannounce(VipLinks),
    /// Defend these VIPs against a conflicting host with one gratuitous ARP or Neighbor Advertisement (RFC 5227 section
    /// 2.4).
    Defend(VipLinks),
    /// Set the VIPs whose gratuitous ARP or Neighbor Advertisement is repeated every few seconds, because a former
    /// leader's datapath may still answer for them.
    RepeatAnnouncements(BTreeSet<IpAddr>),
    /// Send duplicate address detection probes, each on the given interfaces.
    ProbeAddresses(Vec<(AddressQuery, BTreeSet<String>)>),
    /// Set the pending updates of the VIP Leases' conflict annotations.
    RecordConflicts(BTreeMap<IpAddr, ConflictRecord>),
    /// Set the pending updates of the holders of VIP Leases and of the allocator's Lease.
    WriteHolders(Vec<HolderWrite>),
    /// Publish a Kubernetes Event.
    PublishEvent(ObjectEvent),
}

/// The desired holder of a Lease.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HolderWrite {
    /// Name of the Lease.
    pub lease: String,
    /// The new holder, or `None` to release the Lease.
    pub holder: Option<String>,
    pub term: u64,
    /// The resource version on which the decision is based; the write fails if the Lease has changed. `None` creates
    /// the Lease, which is needed only for the allocator's Lease.
    pub resource_version: Option<String>,
    /// Whether another node relies on the Lease to learn the new holder. Urgent writes are sent concurrently.
    pub is_urgent: bool,
}
