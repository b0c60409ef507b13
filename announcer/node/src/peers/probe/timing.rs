//! Timers and thresholds of the failure detector.
//!
//! A node that crashes just after a reply is probed again after [`CLOSE_INTERVAL`], then every [`PROBE_TIMEOUT`]. It is
//! declared dead [`DEAD_AFTER`] after the first unanswered probe, which is 120 to 170 ms after the crash.

use std::time::Duration;

/// Time after which an unanswered probe counts as missed and the next one is sent. The round-trip time on a LAN is
/// under 1 ms.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(20);
/// Probe interval for responsive peers that this node monitors closely.
pub const CLOSE_INTERVAL: Duration = Duration::from_millis(50);
/// Probe interval for peers that are not closely monitored. A per-peer fraction of `RARE_SPREAD` is added as jitter.
pub const RARE_INTERVAL: Duration = Duration::from_secs(4);
pub const RARE_SPREAD: Duration = Duration::from_secs(2);
/// Minimum time without a reply before a peer is declared dead. It must also have missed `DEAD_MISSED` probes.
pub const DEAD_AFTER: Duration = Duration::from_millis(120);
pub const DEAD_MISSED: usize = 5;
/// Minimum number of missed probes before a peer is declared dead, counting only those sent while the local interface
/// was known to work.
pub const DEAD_WITNESSED: usize = 3;
/// Time after which the liveness of an unresponsive peer becomes unknown if the peer cannot be declared dead. Its
/// heartbeat Lease then determines whether it is alive.
pub const UNKNOWN_AFTER: Duration = Duration::from_millis(250);
/// Probe interval for a peer that stays unresponsive. The longer intervals apply after [`LONG_SILENCE`].
pub const SILENT_INTERVAL: Duration = Duration::from_millis(200);
pub const LONG_SILENT_INTERVAL: Duration = Duration::from_secs(1);
pub const RARE_LONG_SILENT_INTERVAL: Duration = Duration::from_secs(5);
pub const LONG_SILENCE: Duration = Duration::from_secs(60);
/// Maximum gap between two replies during which the interface counts as working.
pub const WITNESS_GAP: Duration = Duration::from_millis(60);

/// Number of missed datapath probes after which the peer's kernel is also probed with ARP or NDP.
pub const KERNEL_PROBE_AFTER: usize = 2;
/// ARP and NDP probe interval for an unresponsive peer and for the gateways. `SLOW_KERNEL_INTERVAL` applies once the
/// peer's probing phase is `Settled`.
pub const KERNEL_INTERVAL: Duration = Duration::from_millis(30);
pub const SLOW_KERNEL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the ARP and NDP sockets stay open after the last kernel probe.
pub const KERNEL_LISTEN: Duration = Duration::from_secs(5);
/// Number of missed ARP or NDP probes after which a peer's kernel counts as dead. Only probes sent while the local
/// interface was known to work count. `KERNEL_MISSED_AFTER_ANSWER` applies if the kernel has replied since the peer's
/// datapath stopped replying.
pub const KERNEL_MISSED: usize = 2;
pub const KERNEL_MISSED_AFTER_ANSWER: usize = 5;

/// Number of consecutive replies needed to declare a dead peer alive again. The number doubles each time the peer fails
/// again within [`FLAP_WINDOW`].
pub const RECOVERY_ANSWERS: u32 = 2;
pub const MAX_RECOVERY_ANSWERS: u32 = 64;
pub const FLAP_WINDOW: Duration = Duration::from_secs(10);
/// Time after which a routed peer's liveness reverts from dead to unknown, so that its heartbeat Lease determines it.
/// If the node is really down, the Lease has expired by then; if a new firewall merely blocks the probes, it has not.
pub const ROUTED_DEATH_LASTS: Duration = Duration::from_secs(40);
/// A peer's agent is considered down if it has not updated its datapath for this long.
pub const AGENT_ABSENT_AFTER: Duration = Duration::from_secs(30);
/// How long to keep the state of a peer that was removed from the probe targets, in case its link is only briefly down.
pub const FORGET_AFTER: Duration = Duration::from_secs(600);

/// Wakeup delay above which the prober is considered stalled. Shorter delays are normal on a busy node, and harmless
/// because received frames are processed before the timers.
pub const STALL_THRESHOLD: Duration = Duration::from_millis(10);
/// Debounce time for health changes. A failure is published immediately.
pub const DEBOUNCE: Duration = Duration::from_millis(10);

/// Maximum cluster size in which every node monitors all others closely.
pub const FULL_MESH_NODES: usize = 16;
/// Number of ring successors that each node monitors closely in clusters too large for a full mesh.
pub const SUCCESSORS: usize = 8;
/// Number of missed probes after which a peer is reported to other nodes as possibly failed.
pub const SUSPECT_AFTER: usize = 3;

/// Initial and maximum retransmission interval for yield requests. The interval doubles each time.
pub const YIELD_REQUEST_PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// Maximum number of yield requests sent per [`BURST`].
pub const BURST_FRAMES: usize = 50;
pub const BURST: Duration = Duration::from_millis(1);
