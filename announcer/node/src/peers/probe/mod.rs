//! The failure detector, which probes other nodes' datapaths. The datapath replies without involving any process, so a
//! reply proves that its BPF programs, maps and interface work. By default, a failure is detected in 125 to 175 ms.
//!
//! Missing replies alone prove nothing, because this node may be the isolated one. A *witness* (another peer, a gateway
//! or the peer's own kernel that answers) must show that the local interface works.
//!
//! | From | To | When |
//! | --- | --- | --- |
//! | Unknown | Alive | The datapath replies. |
//! | Unknown, Alive | Dead | Probes are lost for the detection time, with a witness. |
//! | Alive | Unknown | Probes are lost for longer, without a witness; or there is no path to the peer. |
//! | Dead | Alive | The datapath replies twice in a row, or more often after flapping. |
//! | Dead | Unknown | A routed peer replies, but later than the probe timeout. |
//!
//! A node that loses frames itself (`loss`) waits 3 s by default before it declares a peer dead, and needs only one
//! reply to declare it alive.
//!
//! The kernel of a silent peer is probed with ARP or Neighbor Solicitations. If it answers, either the datapath is
//! detached or the LAN filters its frames. The verdict then has the flag `may_be_filtered`, and the peer's heartbeat
//! Lease decides. The flag is also set if the kernel cannot be probed.
//!
//! A peer on another segment is probed over UDP if both nodes share an IP family. Its kernel is not probed, and only
//! other routed peers are witnesses. If its round-trip time exceeds the probe timeout, its Lease decides.
//!
//! The detector also informs other datapaths. Probes to a peer that is not alive carry the flag `NOT_UP`, and a
//! datapath whose agent is not running receives the state of every node.
//!
//! All decisions are made in the pure `detector`, which evaluates each `peer` from the `pending` probes in its `stream`
//! through each `interface`. `yield_requests` notifies former leaders of a failover, and `path_check` finds
//! out which of several paths to a peer work.

mod detector;
mod firewall_trial;
pub mod frames;
mod gateway_check;
mod interface;
pub mod kernel_probe;
mod loss;
mod outbox;
mod path_check;
mod peer;
mod pending;
#[cfg(test)]
mod simulation;
mod stream;
mod target_plan;
mod targets;
#[cfg(test)]
mod tests;
mod timing;
mod translation_probe;
mod watch_ring;
mod yield_requests;

pub use self::{
    detector::FailureDetector,
    outbox::Outgoing,
    targets::{Failover, InterfaceId, OwnPort, PeerAddress, ProbeTargets},
    timing::Timing,
};
