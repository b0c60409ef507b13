//! Leader election, failure detection, and the traffic while agents, interfaces and nodes fail.

pub(super) mod agent_restarts;
pub(super) mod client_load;
pub(super) mod connection_survival;
pub(super) mod eligible_nodes;
pub(super) mod failure_detector;
pub(super) mod http3;
pub(super) mod interface_faults;
pub(super) mod node_boot;
pub(super) mod node_failure;
pub(super) mod peer_protocol;
