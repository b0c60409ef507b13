//! The settings of the driver.

use std::time::Duration;

use announcer_core::state::{Classless, ForwardingSettings};

/// The agent's settings that affect its decisions.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    pub node_name: String,
    /// How long a datapath keeps forwarding without its agent.
    pub datapath_timeout: Duration,
    /// How long a node must be silent before it is Suspect.
    pub detection_time: Duration,
    /// Whether duplicate address detection runs before a VIP is first announced.
    pub conflict_detection: bool,
    pub classless: Classless,
    /// Load balancer classes to serve in addition to [`CLASS`](announcer_core::names::CLASS).
    pub classes: Vec<String>,
    pub forwarding: ForwardingSettings,
    /// Whether traffic to nodes on the same L2 segment is tunnelled. `None` tunnels it only if a hypervisor firewall is
    /// detected.
    pub tunnels: Option<bool>,
    /// The UDP port for tunnelled packets and the peer protocol.
    pub tunnel_port: u16,
    /// Whether packets that match no Service are dropped instead of rejected.
    pub silent: bool,
    /// Whether replies to tunnelled packets are sent through the leader.
    pub reply_by_leader: bool,
    /// Whether the agent reads Cilium's pools, policies and BGP objects.
    pub reads_cilium_objects: bool,
    /// Whether the kernel can decapsulate IPv6 from an IPv4 tunnel.
    pub supports_ipv6_decap: bool,
    /// Capacity of the flow table.
    pub max_flows: u32,
}
