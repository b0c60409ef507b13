//! Handles client packets on the backend node: finds or creates the flow entry, and translates the destination from the
//! VIP to a pod.
//!
//! Only [`syn_fast_path`] is a fast path. [`known_flow`], [`select_endpoint`] and [`rewrite`] are steps of the slow path.

pub(super) mod direct_request;
pub(super) mod direct_sender;
pub(super) mod flow_table;
pub(super) mod half_open;
pub(super) mod known_flow;
pub(super) mod local_proxy;
pub(super) mod rewrite;
pub(super) mod select_endpoint;
pub(super) mod syn_fast_path;
