//! A real API server for the lab: etcd and kube-apiserver in the LAN namespace, with RBAC and the project's manifests.

mod binaries;
mod client;
mod files;
mod flannel;
mod gate;
mod keys;
pub mod objects;
mod proxy;
mod server;

pub use binaries::Binaries;
pub use client::{Api, Kind};
pub(crate) use flannel::POD_CIDRS;
pub use flannel::masquerade;
pub use gate::{ApiFault, Gate};
pub use keys::token;
pub use proxy::{KubeProxy, Rules};
pub use server::{Components, ControlPlane, Etcd};
