//! The failure detector, which probes other nodes' datapaths. The datapath replies without involving any process, so a
//! reply proves that its BPF programs, maps and interface work. A node failure is detected in 120 to 170 ms.
//!
//! Missing replies alone prove nothing. A peer is declared dead only if its kernel does not answer either, and a
//! witness (another peer or a gateway that answers) shows that the local interface works. Without a witness, this node
//! may be the isolated one. If the kernel answers, the datapath is detached or the LAN filters its frames. In both
//! cases the peer's liveness is unknown, and its heartbeat Lease decides. The kernel is probed with ARP or Neighbor
//! Solicitations; if the local interface has no address of that family, an unresponsive datapath and a witness suffice.
//!
//! A peer on another segment is probed over UDP if both nodes have IPv4 addresses. Its kernel is not probed, and only
//! other routed peers are witnesses. If its round-trip time exceeds the probe timeout, its Lease decides.
//!
//! All decisions are made in the pure `detector`, which evaluates each `peer` from its `pending` probes on each
//! interface (`segment`). `yield_requests` notifies former leaders of a takeover.

mod detector;
mod firewall_trial;
pub mod frames;
pub mod kernel_probe;
mod outbox;
mod peer;
mod pending;
#[cfg(test)]
mod scale_tests;
mod segment;
#[cfg(test)]
mod simulation;
mod target_plan;
mod targets;
pub mod timing;
#[cfg(test)]
mod verdict_tests;
mod watch_ring;
mod yield_requests;

pub use self::{
    detector::FailureDetector,
    outbox::Outgoing,
    targets::{OwnPort, PeerAddress, ProbeTargets, Takeover},
};
