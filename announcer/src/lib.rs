//! The agent library. ARCHITECTURE.md describes the modules. The decision logic is in the `announcer-core` crate.

pub mod agent;
pub mod api_writers;
mod bgp;
pub mod commands;
pub mod config;
pub mod datapath;
pub mod dhcp;
pub mod health_check_node_port;
pub mod l2;
pub mod links;
pub mod nat;
pub mod observe;
pub mod peers;
mod proxy_health;
#[cfg(test)]
mod reference;
mod saved_file;
