use super::{Addr, plain};

/// Maximum number of pod IPs with egress on one node (the capacity of the `EGRESS_PODS` map).
pub const MAX_EGRESS_PODS: u32 = 1_024;
/// Capacity of the `NODE_PORTS` map. Kubernetes has 2,768 node ports by default, each in two IP families.
pub const MAX_NODE_PORTS: u32 = 8_192;
/// Capacity of the `DIRECT_SENDERS` map.
pub const MAX_DIRECT_SENDERS: u32 = 4_096;
/// Maximum number of subnets in [`EgressPod::other_subnets`].
pub const MAX_OTHER_SUBNETS: usize = 8;

/// Returns the key of the `NODE_PORTS` map for `port`, which is in network byte order, in the IP family of `addr`.
#[inline(always)]
#[must_use]
pub const fn node_port_key(addr: Addr, port: u16) -> u32 {
    (addr.is_v4() as u32) << 16 | port as u32
}

/// An IP prefix. If all bytes are zero, it contains no address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Subnet {
    pub network: Addr,
    pub netmask: Addr,
}

impl Subnet {
    /// Returns whether `addr`, which must have the subnet's IP family, is in the subnet.
    #[inline(always)]
    #[must_use]
    pub const fn contains(&self, addr: Addr) -> bool {
        addr.high & self.netmask.high == self.network.high
            && addr.low & self.netmask.low == self.network.low
            && !self.network.is_unspecified()
    }
}

/// Value of the `EGRESS_PODS` map: how a local pod's outgoing flows begin. Fields that [`super::FlowEntry`] also has
/// are copied to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct EgressPod {
    /// The source IP of the flows.
    pub vip: Addr,
    /// Number of flow table entries that the pod may still add. The datapath counts down, and the agent sets the value
    /// again after each scan of the flow table.
    pub budget: i64,
    /// Index of the pod's endpoint with [`super::ENDPOINT_EGRESS`].
    pub endpoint: u16,
    pub vip_index: u16,
    /// Slot of the interface in the VIP's subnet, plus 1. 0 if there is none.
    pub link: u16,
    pub _pad: u16,
    /// The node's connected subnets that do not contain the VIP. Packets to them open no flow.
    pub other_subnets: [Subnet; MAX_OTHER_SUBNETS],
}

plain!(Subnet = 32, EgressPod = 288);
