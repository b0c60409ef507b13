//! Responses of the control socket, printed by `announcer status|vips|services`. Scripts depend on the JSON field
//! names.

use std::net::{IpAddr, SocketAddr};

use announcer_core::{
    hook_selection::AttachReason,
    problem::Problem,
    state::{AttachMode, Condition, ConflictingHost, ForwardingMode, ForwardingSettings, Liveness, Mac, NodeState},
};
use serde::{Deserialize, Serialize};

/// Response for `announcer status`: the state of this node's agent and its view of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    pub node: String,
    pub version: String,
    /// Version of the BPF map layout.
    #[serde(default)]
    pub layout: u32,
    pub pid: u32,
    /// The node's kernel release, as in `uname -r`.
    #[serde(default)]
    pub kernel: String,
    pub uptime_seconds: u64,
    /// Whether the initial sync with the API server has completed.
    pub complete: bool,
    /// Whether the BPF maps have been programmed since the initial sync.
    pub programmed: bool,
    /// All problems of this node, errors first.
    pub problems: Vec<Problem>,
    /// Problems of the whole cluster, errors first.
    #[serde(default)]
    pub cluster_problems: Vec<Problem>,
    /// Number of problems omitted from `cluster_problems`.
    #[serde(default)]
    pub omitted_cluster_problems: usize,
    /// Number of Services with each health verdict.
    #[serde(default)]
    pub services_by_health: std::collections::BTreeMap<announcer_core::health::Verdict, usize>,
    /// Why this agent cannot communicate with its peers, or `None` if it can.
    pub peering_error: Option<String>,
    /// Whether traffic to other nodes on the same L2 segment is tunnelled, usually because of a hypervisor firewall.
    #[serde(default)]
    pub tunnels: bool,
    /// Description of the traffic that hypervisor firewalls drop between nodes, or `None` if no drops were detected.
    #[serde(default)]
    pub refused_between_nodes: Option<String>,
    /// Whether hypervisor firewall detection is still pending. False if there are no other nodes on this L2 segment.
    #[serde(default)]
    pub firewall_detection_pending: bool,
    pub links: Vec<LinkStatus>,
    pub nodes: Vec<NodeStatus>,
    /// The node whose agent currently allocates IPs to Services.
    pub allocator: Option<String>,
    pub vips: usize,
    /// Number of VIPs for which this node is the leader.
    pub vips_led: usize,
    pub services: usize,
    /// The default forwarding mode, and whether it is enforced.
    #[serde(default)]
    pub forwarding: ForwardingSettings,
    /// Number of Services that are in passthrough mode.
    #[serde(default)]
    pub passthrough_services: usize,
    pub endpoints: usize,
    pub maps: Vec<MapStatus>,
    /// This node's BGP sessions.
    #[serde(default)]
    pub bgp: Vec<BgpSessionStatus>,
    /// Whether a router monitors this node with BFD. `None` if BFD is disabled or no BGP session is established.
    #[serde(default)]
    pub bfd: Option<bool>,
}

impl Status {
    /// Whether `status --node --check` succeeds: the node has no problems other than advisory ones.
    #[must_use]
    pub fn passes_node_check(&self) -> bool {
        self.problems.iter().all(|problem| problem.kind.is_advisory())
    }
}

/// A BGP session configured for this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BgpSessionStatus {
    /// Session name, in the form `BGPClusterConfig/instance/peer`.
    pub name: String,
    /// Number of prefixes advertised to the peer, or `None` if the session is down.
    pub routes: Option<usize>,
    /// Why the session is down, and how to fix it.
    pub error: Option<String>,
}

/// The status of a network interface that announcer uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LinkStatus {
    pub name: String,
    pub mac: Mac,
    pub mtu: u32,
    pub up: bool,
    /// The attach mode, or `None` if the datapath is not attached.
    pub mode: Option<AttachMode>,
    /// How the tc ingress program is attached, if it runs in addition to XDP. In that case, it handles the frames whose
    /// checksum is incomplete because of checksum offload.
    #[serde(default)]
    pub secondary_mode: Option<AttachMode>,
    /// Why the interface has this attach mode.
    #[serde(default)]
    pub attach_reason: Option<AttachReason>,
    /// The reason as text, with the kernel's error or the restrictions that the mode puts on the interface.
    #[serde(default)]
    pub attach_detail: Option<String>,
    /// Name and ID of another application's XDP program on this interface.
    #[serde(default)]
    pub occupant: Option<String>,
    pub addresses: Vec<String>,
}

/// A node that runs announcer, as seen through its heartbeat and this node's probes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    pub name: String,
    /// The node's state, as seen by this agent. `None` until the state can be determined from a probe or a Lease
    /// renewal.
    pub state: Option<NodeState>,
    /// Whether the node reports that its datapath is ready for traffic.
    pub ready: bool,
    pub leaving: bool,
    pub version: String,
    /// The liveness of the node's agent, as seen by this agent. The local node is always reported as alive.
    pub agent: Liveness,
    /// Whether the node's datapath answers this node's probes.
    pub data_path: Liveness,
    /// Whether the node's datapath reports that its agent is not running.
    #[serde(default)]
    pub agent_absent: bool,
    /// Whether the node's Maglev tables have differed from this node's for at least 10 s.
    pub tables_out_of_sync: bool,
}

/// Usage and capacity of a BPF map, such as the flow table (`flows`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MapStatus {
    pub name: String,
    pub used: u64,
    pub capacity: u64,
}

/// One VIP in the response for `announcer vips`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VipStatus {
    pub address: IpAddr,
    /// `passthrough` if any port on the VIP is in that mode.
    #[serde(default)]
    pub mode: ForwardingMode,
    /// The node that announces the VIP, or `None` if no node does. `reason` explains why.
    pub leader: Option<String>,
    pub term: u64,
    pub reason: String,
    /// Interfaces on which this node answers ARP or NDP for the VIP. Empty if this node is not the leader.
    pub announced_on: Vec<String>,
    /// Another host on the network that also uses the VIP, if an address conflict was detected.
    #[serde(default)]
    pub conflict: Option<ConflictingHost>,
    /// `namespace/name` of each Service that uses the VIP.
    pub services: Vec<String>,
    /// Nodes that advertise the VIP over an established BGP session.
    #[serde(default)]
    pub routed_by: Vec<String>,
}

/// One Service in the response for `announcer services`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceStatus {
    pub namespace: String,
    pub name: String,
    pub addresses: Vec<IpAddr>,
    pub forwarding: ForwardingStatus,
    pub ports: Vec<PortStatus>,
    pub conditions: Vec<ConditionStatus>,
}

/// The component that forwards a Service's traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ForwardingStatus {
    pub mode: ServiceMode,
    /// Human-readable explanation of why the Service has this forwarding mode. Empty if announcer's
    /// datapath forwards all ports.
    pub why: String,
    /// Whether it is expected that kube-proxy or Cilium forwards this Service instead of the datapath. If true, the
    /// agent issues no warning about it.
    #[serde(default)]
    pub by_design: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServiceMode {
    /// announcer's BPF datapath.
    Dsr,
    /// kube-proxy or Cilium.
    Passthrough,
    /// Not forwarded, because the Service has no IP yet.
    None,
}

impl std::fmt::Display for ServiceMode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Dsr => "dsr",
            Self::Passthrough => "passthrough",
            Self::None => "none",
        })
    }
}

/// The status of one Service frontend (IP address, port and protocol).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PortStatus {
    pub address: IpAddr,
    pub port: u16,
    pub protocol: String,
    pub nodes: Vec<NodeWeight>,
    /// Endpoints on this node.
    pub local: Vec<SocketAddr>,
    /// Number of Maglev tables kept for this port: the current table, and earlier tables that existing flows still
    /// need.
    pub tables: usize,
    /// Number of flows to pods on this node, updated every few seconds.
    pub flows: u64,
}

/// A backend node and its weight. The weight is the node's number of ready endpoints, and determines its share of new
/// flows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeWeight {
    pub name: String,
    pub weight: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConditionStatus {
    #[serde(rename = "type")]
    pub kind: String,
    pub status: bool,
    pub reason: String,
    pub message: String,
}

impl From<&Condition> for ConditionStatus {
    fn from(condition: &Condition) -> Self {
        let Condition { kind, status, reason, message, .. } = condition.clone();
        Self { kind, status, reason, message }
    }
}
