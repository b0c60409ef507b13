//! The backend node's part of a request: find or create the flow, and translate the VIP to a pod.

pub(super) mod direct_request;
pub(super) mod flow_table;
pub(super) mod half_open;
pub(super) mod known_flow;
pub(super) mod new_flow;
pub(super) mod rewrite;
pub(super) mod select_endpoint;
