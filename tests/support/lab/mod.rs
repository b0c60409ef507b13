//! A simulated LAN in one kernel: network namespaces for nodes, pods and clients, joined by a bridge.
//!
//! The name of every resource contains the lab's run ID, so that the [`reaper`] can find and remove it. Several labs
//! can run concurrently with the same addresses.

mod addresses;
pub mod capture;
pub mod cgroups;
pub mod foreign;
mod guard;
pub mod kernel;
mod links;
pub mod logs;
mod machines;
mod namespace;
pub mod ndp;
mod network;
mod nginx;
mod ping;
mod pod;
mod process;
mod programs;
pub mod reaper;
mod router;
mod run_id;
pub mod sampler;
pub mod traffic;
pub mod vital;
mod vpn;
pub mod wire;
mod xdp_pass;

pub use guard::guard;
pub use namespace::Namespace;
pub(crate) use namespace::ip_batch;
pub use network::{Lab, NODE_SYSCTLS, Node, Shape, mount_bpffs};
pub use nginx::Nginx;
pub use ping::ping;
pub use pod::{POD_PORT, Pod};
pub use process::Process;
pub use programs::Programs;
pub use router::{FAR_CLIENT, Far, ROUTER};
pub use run_id::RunId;
pub use vpn::{RoadWarrior, Vpn};

pub use self::addresses::{
    API_SERVER, GATEWAY, GATEWAY_V6, LAN, PREFIX, PREFIX_V6, client_address, lan_v6, node_address, node_mac,
    pod_address, pod_v6,
};
