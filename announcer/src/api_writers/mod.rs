//! Writes to the API server: Leases (heartbeats, leaders, address conflicts, the allocator), statuses and Events. Every
//! write may be interrupted and repeated.
//!
//! Writes run in their own tasks, so the agent's event loop never waits for them. It sees their results in its watches.

mod cilium_status;
mod conflict;
pub mod error;
mod events;
mod heartbeat;
mod holder;
pub mod ipam;
mod leases;
pub mod peer_secret;
mod status;

pub use self::{
    conflict::ConflictWriter,
    heartbeat::{HeartbeatStatus, delete_heartbeat, spawn_heartbeat, withdraw_heartbeat},
    holder::HolderWriter,
};

/// Field manager for the writes that each agent performs on behalf of its own node.
pub const FIELD_MANAGER: &str = "announcer-node";
