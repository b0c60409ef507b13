//! How the datapath attaches and handles packets, on different interfaces and network topologies.

pub(super) mod attach_modes;
pub(super) mod egress_chain;
pub(super) mod hypervisor_firewall;
pub(super) mod non_vip_traffic;
pub(super) mod offloads;
pub(super) mod path_mtu_and_icmp;
pub(super) mod routed_backends;
pub(super) mod second_interface;
pub(super) mod tampering;
pub(super) mod without_agents;
