//! The answers of the control socket, which `announcer status|vips|services` print. Users rely on the names of the JSON
//! fields: do not change them.

use std::net::{IpAddr, SocketAddr};

use announcer_core::{
    cluster_problems::ClusterProblem,
    state::{AttachMode, ConflictingHost, Liveness, Mac},
};
use serde::{Deserialize, Serialize};

/// Answer for `announcer status`: this node's agent and what it knows of the others.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    pub node: String,
    pub version: String,
    /// Version of the layout of the datapath's maps.
    #[serde(default)]
    pub layout: u32,
    pub pid: u32,
    /// Release of the node's kernel.
    #[serde(default)]
    pub kernel: String,
    pub uptime_seconds: u64,
    /// The API server has listed every kind once.
    pub complete: bool,
    /// The maps hold a plan that is based on these lists.
    pub programmed: bool,
    /// What the agent waits for, and what is wrong.
    pub problems: Vec<String>,
    /// What is wrong in the whole cluster, worst first.
    #[serde(default)]
    pub cluster_problems: Vec<ClusterProblem>,
    /// Why this agent does not talk to its peers. None: it does.
    pub peers_trouble: Option<String>,
    /// Packets reach other nodes of this segment through tunnels, because of firewalls at nodes' ports.
    #[serde(default)]
    pub tunnels: bool,
    /// What these firewalls refuse. None: nothing, as far as is known.
    #[serde(default)]
    pub refused_between_nodes: Option<String>,
    /// This node has neighbours, and could not try whether such firewalls are there.
    #[serde(default)]
    pub firewalls_untried: bool,
    pub links: Vec<LinkStatus>,
    pub nodes: Vec<NodeStatus>,
    /// The node that assigns addresses to Services.
    pub allocator: Option<String>,
    pub vips: usize,
    /// VIPs that this node leads.
    pub vips_led: usize,
    pub services: usize,
    pub endpoints: usize,
    pub maps: Vec<MapStatus>,
    /// This node's BGP sessions.
    #[serde(default)]
    pub bgp: Vec<BgpSessionStatus>,
    /// Whether a router watches this node by BFD. None: that is not enabled, or there is no session.
    #[serde(default)]
    pub bfd: Option<bool>,
}

/// A BGP session that this node is to have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BgpSessionStatus {
    /// `object/instance/peer`.
    pub name: String,
    /// How many routes the router knows from this node. None: there is no session.
    pub routes: Option<usize>,
    /// Why there is none, and what to do about it.
    pub error: Option<String>,
}

/// A link on which announcer's programs run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LinkStatus {
    pub name: String,
    pub mac: Mac,
    pub mtu: u32,
    pub up: bool,
    /// None: the programs are not attached.
    pub mode: Option<AttachMode>,
    /// The tc hook beside XDP. It handles frames whose checksum is not complete yet.
    #[serde(default)]
    pub beside: Option<AttachMode>,
    /// Name and ID of another owner's XDP program, because of which announcer uses tc.
    #[serde(default)]
    pub occupant: Option<String>,
    pub addresses: Vec<String>,
}

/// A node that runs announcer, by its heartbeat and by its answers to this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    pub name: String,
    /// Its datapath works, by its answers to this node or by its heartbeat.
    pub alive: bool,
    /// It reports that its datapath takes traffic.
    pub ready: bool,
    pub leaving: bool,
    pub version: String,
    /// Whether its agent answers this one. This node's own agent is alive.
    pub agent: Liveness,
    /// Whether its BPF programs answer this node's probes.
    pub data_path: Liveness,
    /// Its BPF programs report that their agent has been away for long.
    #[serde(default)]
    pub agent_absent: bool,
    /// Its table histories have differed from this node's for a while.
    pub tables_out_of_sync: bool,
}

/// How full a map is. `FLOWS` is the flow table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MapStatus {
    pub name: String,
    pub used: u64,
    pub capacity: u64,
}

/// Part of the answer for `announcer vips`: one address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VipStatus {
    pub address: IpAddr,
    /// None: no node may lead; `reason` says why.
    pub leader: Option<String>,
    pub term: u64,
    pub reason: String,
    /// Links on which this node's programs answer ARP and NDP for it now. Empty: another node leads, or none.
    pub announced_on: Vec<String>,
    /// Another host that uses the address.
    #[serde(default)]
    pub conflict: Option<ConflictingHost>,
    /// `namespace/name` of the Services that have it.
    pub services: Vec<String>,
    /// Nodes that have a BGP session with a router that is told of it.
    #[serde(default)]
    pub routed_by: Vec<String>,
}

/// Part of the answer for `announcer services`: one Service that announcer serves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceStatus {
    pub namespace: String,
    pub name: String,
    pub addresses: Vec<IpAddr>,
    pub path: PathStatus,
    pub ports: Vec<PortStatus>,
    pub conditions: Vec<ConditionStatus>,
}

/// Who forwards a Service's traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PathStatus {
    pub kind: PathKind,
    /// Why, in plain words. Empty for the usual path.
    pub why: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PathKind {
    /// announcer's programs.
    Datapath,
    /// The node's kernel (kube-proxy, Cilium).
    Kernel,
    /// Nobody: it has no address yet.
    None,
}

/// One (address, port, protocol) of a Service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PortStatus {
    pub address: IpAddr,
    pub port: u16,
    pub protocol: String,
    pub nodes: Vec<NodeWeight>,
    /// Endpoints on this node.
    pub local: Vec<SocketAddr>,
    /// Number of Maglev tables in its history, including the newest.
    pub tables: usize,
    /// Flows of pods on this node, counted every few seconds.
    pub flows: u64,
}

/// A backend node. Its weight, the number of its ready endpoints, is its share of new flows.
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
