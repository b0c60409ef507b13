//! The side effects that the driver requests from its platform.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use announcer_core::{
    address_conflict::ConflictRecord,
    bgp::BgpPlan,
    forwarding::table_sync::NodeTables,
    health_check_node_port::HealthCheck,
    ipam::{IpamPlan, ObjectEvent},
    state::{Kind, Mac, Moment, NodeReport, NodeState, NodeUpdate, prefixes::PrefixFilter},
};

use super::{AllocationRun, NatPlan, NewLeadership};
use crate::{
    announcements::{LinkDevice, VipOnLink},
    peers::{PeerAddresses, probe::ProbeTargets},
};

/// The network device for each pair of a VIP and a local interface.
pub type VipDevices = BTreeMap<VipOnLink, LinkDevice>;

/// An operation that the platform carries out. If an action sets a desired state, it replaces the state set by the
/// previous action of the same variant.
#[derive(Debug)]
pub enum Action {
    /// Log that another node's health state has changed, and update the metric. `from` is `None` if the node had no
    /// known state before.
    ReportNodeState { node: String, from: Option<NodeState>, to: NodeState },
    /// List all objects again, and watch them on new connections.
    RestartWatches,
    /// List the objects of one kind other than Leases again, and watch them on a new connection.
    RestartWatch(Kind),
    /// Save a [snapshot](announcer_core::state::snapshot) of the cluster state in the run directory.
    SaveSnapshot,
    /// Save a snapshot and wait until it is written, because the agent is about to exit.
    SaveFinalSnapshot,
    /// Send the current and previous Maglev tables of this node's Services to the other agents.
    PublishTables(Arc<NodeTables>),
    /// Set the VIPs that this node announces with gratuitous ARP or unsolicited Neighbor Advertisements.
    /// `solicited` lists those for which it must receive Neighbor Solicitations.
    Announce { announced: VipDevices, solicited: VipDevices },
    /// Restart the initial burst of gratuitous ARP or Neighbor Advertisements for these VIPs.
    Reannounce(BTreeSet<VipOnLink>),
    /// Defend these VIPs against a conflicting host with one gratuitous ARP or Neighbor Advertisement (RFC 5227 section
    /// 2.4).
    Defend(BTreeSet<VipOnLink>),
    /// Set the VIPs whose gratuitous ARP or Neighbor Advertisement is repeated every few seconds, because a former
    /// leader's datapath may still answer for them.
    RepeatAnnouncements(BTreeSet<IpAddr>),
    /// Send duplicate address detection probes, each on the given interfaces.
    ProbeAddresses(Vec<AddressProbe>),
    /// Set the address conflicts that must be recorded in, or cleared from, the annotations of the VIP Leases.
    RecordConflicts(BTreeMap<IpAddr, ConflictRecord>),
    /// Set the changes of holder that must be written to the VIP Leases and to the IP allocator's Lease.
    WriteHolders(Vec<HolderWrite>),
    /// Forget which changes of holder have completed, so that the next [`Self::WriteHolders`] repeats them.
    ForgetHolderWrites,
    /// Publish a Kubernetes Event.
    PublishEvent(ObjectEvent),
    /// Publish the Events and update the metrics for a VIP whose leader this node has just become.
    ReportLeadership(NewLeadership),
    /// Set the addresses of the other agents.
    SetPeerAddresses(PeerAddresses),
    /// Set the failure detector's targets.
    SetProbeTargets(Box<ProbeTargets>),
    /// Send this node's report and claims to the other agents.
    PublishToPeers(Box<NodeUpdate>),
    /// Set the contents of this node's heartbeat Lease. `times_lost` counts the deletions of the Lease; an increase
    /// requires an immediate write.
    WriteHeartbeatLease { report: Box<NodeReport>, times_lost: u64 },
    /// Delete the heartbeat Lease of the node with this name.
    DeleteHeartbeatLease(String),
    /// Withdraw the BGP routes that are not in this plan, without advertising new ones.
    WithdrawRoutes(Arc<BgpPlan>),
    /// Open and close BGP sessions, and advertise the routes of this plan.
    AdvertiseRoutes(Arc<BgpPlan>),
    /// Send Router Solicitations on the interfaces with these indexes, and accept the prefixes that `filter` allows.
    SolicitRouters { filter: PrefixFilter, links: Vec<u32> },
    /// Set the responses of the health check node ports.
    ServeHealthChecks { ports: Arc<BTreeMap<u16, HealthCheck>>, is_healthy: bool },
    /// Set the nftables rules.
    SetNatRules(Box<NatPlan>),
    /// Compute this run, possibly on another thread, and return it in [`Input::Allocated`](super::Input::Allocated).
    Allocate(Box<AllocationRun>),
    /// Set the allocator's pending API writes and DHCP requests. The plan reflects the state at `planned_at`.
    WriteAllocation { plan: Box<IpamPlan>, planned_at: Moment },
    /// Discard the allocator's pending writes and any run in progress, because another node is the allocator.
    StopAllocating,
    /// Record that a stage of a reconcile has just ended, and how long it took.
    RecordDuration(Stage, Duration),
}

/// A timed part of a reconcile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The election, the forwarding plan and the BGP plan.
    Plan,
    /// The map sync. `writes` is the number of changed entries, or `None` if a write has failed.
    WriteMaps { writes: Option<usize> },
    /// The whole reconcile.
    Total,
}

/// A request to check whether another host uses a VIP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressProbe {
    pub vip: IpAddr,
    /// The interfaces on which to send the probe.
    pub links: VipDevices,
    /// Destination MAC address for a unicast probe. If `None`, the probe is broadcast (ARP) or multicast (NDP).
    pub host: Option<Mac>,
    /// How long to wait for a reply, measured from the first probe. If no host replies within this time, the address is
    /// considered free.
    pub timeout: Duration,
}

/// The desired holder of a Lease.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HolderWrite {
    /// Name of the Lease.
    pub lease: String,
    /// The new holder, or `None` to release the Lease.
    pub holder: Option<String>,
    pub term: u64,
    /// The resource version of the Lease on which the decision is based. The write fails if the Lease has changed since
    /// then.
    ///
    /// If `None`, the Lease is created. This happens only for the IP allocator's Lease.
    pub resource_version: Option<String>,
    /// Whether some node may learn of the new holder only from the Lease, and not directly from this agent. Urgent
    /// writes are sent to the API server concurrently.
    pub is_urgent: bool,
}
