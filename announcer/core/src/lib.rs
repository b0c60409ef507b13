//! announcer's decision logic, as pure functions on plain data.
//!
//! The input is an agent's view of the cluster ([`state`]). From it, this crate computes each Service's addresses
//! ([`ipam`]), each VIP's leader ([`election`]), the contents of the datapath's maps ([`forwarding`]), and the routes
//! to advertise ([`bgp`]). [`plan`] combines the last three for each VIP. The crate `announcer-node` decides when that
//! runs, and applies the result.
//!
//! Imports go one way: `ipam`, `status`, `health`, `plan`, `bgp`, `forwarding`, `election`, `state`. A test enforces
//! the order.
//!
//! The crate has no clock, I/O or randomness; time is an argument. The same state gives the same plan on every node, so
//! nodes agree without coordination. It does not depend on tokio, kube or aya.

#![forbid(unsafe_code)]

pub mod address_conflict;
mod api_writes;
pub mod bgp;
pub mod dhcp;
pub mod election;
pub mod explain;
pub mod forwarding;
pub mod health;
pub mod health_check_node_port;
pub mod hook_selection;
pub mod ipam;
pub mod names;
pub mod plan;
pub mod problem;
pub mod stable_hash;
pub mod state;
mod status;
pub mod status_reason;

#[cfg(test)]
mod import_order;
