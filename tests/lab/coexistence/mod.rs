//! Other software on the same nodes, such as kube-proxy and Cilium, and migration from other load balancers.

pub(super) mod cilium_gateway;
pub(super) mod cilium_objects;
pub(super) mod cilium_xdp;
pub(super) mod kube_proxy;
pub(super) mod migrate;
pub(super) mod mode_changes;
