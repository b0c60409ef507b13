//! Timers and thresholds of the failure detector.
//!
//! A node that crashes just after a reply is probed again after [`CLOSE_INTERVAL`], then every [`PROBE_TIMEOUT`]. It is
//! declared dead [`DEAD_AFTER`] after the first unanswered probe, which is 120 to 170 ms after the crash.

use std::time::Duration;

/// A probe without an answer counts as missed after this time, and the next one follows. A LAN answers within 1 ms.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(20);
/// Probe interval for responsive peers that this node monitors closely.
pub(super) const CLOSE_INTERVAL: Duration = Duration::from_millis(50);
/// Probe interval for peers that are not closely monitored. A per-peer fraction of `RARE_SPREAD` is added as jitter.
pub(super) const RARE_INTERVAL: Duration = Duration::from_secs(4);
pub(super) const RARE_SPREAD: Duration = Duration::from_secs(2);
/// Minimum time without a reply before a peer is declared dead. It must also have missed `DEAD_MISSED` probes.
pub(super) const DEAD_AFTER: Duration = Duration::from_millis(120);
pub(super) const DEAD_MISSED: usize = 5;
/// Minimum number of missed probes that were sent while the interface was known to work.
pub(super) const DEAD_WITNESSED: usize = 3;
/// Time after which an unresponsive peer that cannot be declared dead becomes unknown, so that its heartbeat Lease
/// decides.
pub(super) const UNKNOWN_AFTER: Duration = Duration::from_millis(250);
/// Probe interval for a peer that stays unresponsive. The longer intervals apply after [`LONG_SILENCE`].
pub(super) const SILENT_INTERVAL: Duration = Duration::from_millis(200);
pub(super) const LONG_SILENT_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const RARE_LONG_SILENT_INTERVAL: Duration = Duration::from_secs(5);
pub(super) const LONG_SILENCE: Duration = Duration::from_secs(60);
/// Maximum gap between two replies during which the interface counts as working.
pub(super) const WITNESS_GAP: Duration = Duration::from_millis(60);

/// A peer's kernel is probed too once the peer has missed this many probes.
pub(super) const KERNEL_PROBE_AFTER: usize = 2;
/// Probe interval for an unresponsive peer's kernel and for the gateways. The slow interval applies once the verdict is
/// settled.
pub(super) const KERNEL_INTERVAL: Duration = Duration::from_millis(30);
pub(super) const SLOW_KERNEL_INTERVAL: Duration = Duration::from_secs(1);
/// The sockets for answers of kernels stay open for this long after the last probe.
pub(super) const KERNEL_LISTEN: Duration = Duration::from_secs(5);
/// Number of missed probes, sent while the interface was known to work, after which a kernel counts as dead. More are
/// required if it has answered since the datapath stopped.
pub(super) const KERNEL_MISSED: usize = 2;
pub(super) const KERNEL_MISSED_AFTER_ANSWER: usize = 5;

/// A dead peer is alive again after this many answers in a row. The number doubles each time that the peer dies again
/// within [`FLAP_WINDOW`].
pub(super) const RECOVERY_ANSWERS: u32 = 2;
pub(super) const MAX_RECOVERY_ANSWERS: u32 = 64;
pub(super) const FLAP_WINDOW: Duration = Duration::from_secs(10);
/// Time after which a dead routed peer is left to its heartbeat Lease, which has expired by then if the node is really
/// down. Its datapath may be unreachable for another reason, such as a new firewall.
pub(super) const ROUTED_DEATH_LASTS: Duration = Duration::from_secs(40);
/// A peer's agent that has not updated its datapath for this long is absent.
pub(super) const AGENT_ABSENT_AFTER: Duration = Duration::from_secs(30);
/// A peer that is no longer in the targets is forgotten after this time: its link may be down only for a moment.
pub(super) const FORGET_AFTER: Duration = Duration::from_secs(600);

/// If this prober wakes up later than planned by more than this, it was stalled. Smaller delays are usual on a busy
/// machine. They do no harm, as all frames that have arrived are handled first.
pub(super) const STALL_THRESHOLD: Duration = Duration::from_millis(10);
/// Debounce time for health changes. A failure is published immediately.
pub(super) const DEBOUNCE: Duration = Duration::from_millis(10);

/// In a cluster of up to this many nodes, each node watches all others closely.
pub(super) const FULL_MESH_NODES: usize = 16;
/// In a larger cluster, each node watches this many others closely.
pub(super) const SUCCESSORS: usize = 8;
/// Number of missed probes after which a suspect is reported to other nodes.
pub(super) const SUSPECT_AFTER: usize = 3;

/// Initial and maximum retransmission interval for yield requests. The interval doubles each time.
pub(super) const YIELD_REQUEST_PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// Maximum number of yield requests sent per [`BURST`].
pub(super) const BURST_FRAMES: usize = 50;
pub(super) const BURST: Duration = Duration::from_millis(1);
