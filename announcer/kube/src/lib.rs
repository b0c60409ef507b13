//! The Kubernetes side of announcer: the client, the custom resources, the watches, and the cluster view.
//!
//! The agent and the kubectl plugin share this crate, so it must not depend on anything that is specific to Linux.

pub mod client;
pub mod crd;
pub mod failover;
pub mod repair;
mod request_metrics;
pub mod traffic_rates;
mod transport;
pub mod view;
pub mod watch;

pub use request_metrics::RequestCounter;

/// The namespace in which the manifests install announcer.
pub const DEFAULT_NAMESPACE: &str = "announcer-system";
