//! The agent's writes to the Kubernetes API. The client, the custom resources and the watches are in `announcer-kube`.

pub mod write;

pub use announcer_kube::{RequestCounter, client, crd, watch};
