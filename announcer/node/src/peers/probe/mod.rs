//! The failure detector, which probes other nodes' datapaths.
//!
//! A peer that stops replying has either failed, or this node has lost its own connection. The two cases look the same,
//! and an isolated node must not take over VIPs. So a lost probe counts against the peer only if a *witness* answered
//! on the same interface before and after it. A witness is another peer, a gateway, or the peer's own kernel.
//!
//! The datapath replies without involving any process, so a reply proves that its BPF programs, maps and interface
//! work. Heartbeats from the agent would not do: the datapath keeps forwarding while its agent restarts.
//!
//! For example, with the default timers, n2 loses power just after it has answered n1:
//!
//! 1. Within 50 ms, n1 sends its next probe. Call that time 0.
//! 2. At 20 ms, the probe counts as missed. n1 now probes n2 every 20 ms, and also n3, which is the witness.
//! 3. At 40 ms, n1 begins to probe n2's kernel with ARP, and the gateway too if no witness has answered.
//! 4. At 120 ms, the detection time, n1 sends the last probe that counts. 5 ms later, it declares n2 dead. That is
//!    125 to 175 ms after the failure.
//!
//! If n1's own switch port had stopped forwarding instead, no witness would have answered. At 250 ms, n2 would become
//! unknown, and its heartbeat Lease would decide.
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
//! The pure `detector` evaluates each `peer` from its `stream` of probes through each `interface`. Five other parts
//! share its `outbox`: `yield_requests` notifies former leaders of a failover, `path_check` finds out which paths to a
//! peer can carry forwarded packets, `gateway_check` whether the gateways answer, and `firewall_trial` and
//! `translation_probe` what a hypervisor does to packets between nodes.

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
