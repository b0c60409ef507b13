//! Timers and thresholds of the failure detector.
//!
//! A node that crashes just after a reply is probed again after the close interval, then at every probe timeout. It is
//! declared dead when its probes have been lost for the detection time: by default, 125 to 175 ms after the crash.

use std::{ops::RangeInclusive, time::Duration};

use announcer_core::state::{
    Moment,
    timers::{HEARTBEAT_TIMEOUT, MAX_DETECTION_TIME},
};

/// The failure detector's timers that scale with the configured detection time. They affect only this node's own
/// probes, so nodes with different values interoperate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Minimum time from the first to the last lost probe before a peer is declared dead. A shorter outage is never
    /// reported as a failure.
    pub(super) detection_time: Duration,
    /// Time after which an unanswered probe counts as missed and the next one is sent; 20 ms by default. The round-trip
    /// time on a LAN is under 1 ms.
    pub(super) probe_timeout: Duration,
}

impl Timing {
    pub const DEFAULT_DETECTION_TIME: Duration = Duration::from_millis(120);
    /// The range of valid detection times.
    ///
    /// With a shorter time, scheduling delays would make healthy peers appear to have failed. With a longer time,
    /// probes would have little advantage over heartbeat Leases.
    pub const DETECTION_TIMES: RangeInclusive<Duration> = Duration::from_millis(100)..=MAX_DETECTION_TIME;
    /// Maximum probe timeout. It ensures that closely monitored peers are probed at least once per second, even with a
    /// long detection time.
    const MAX_PROBE_TIMEOUT: Duration = Duration::from_millis(400);

    /// Derives all timers from the detection time.
    #[must_use]
    pub fn new(detection_time: Duration) -> Self {
        debug_assert!(Self::DETECTION_TIMES.contains(&detection_time));
        let sixth = Duration::from_micros((detection_time.as_micros() as u64).div_ceil(6));
        Self { detection_time, probe_timeout: sixth.min(Self::MAX_PROBE_TIMEOUT) }
    }

    /// Probe interval for responsive peers that this node monitors closely; 50 ms by default.
    pub(super) fn close_interval(self) -> Duration {
        self.probe_timeout * 5 / 2
    }

    /// Returns the time from `at` to the next multiple of the close interval. All responsive peers are probed at these
    /// times, so that one wakeup serves them all.
    pub(super) fn until_next_round(self, at: Moment) -> Duration {
        let interval = self.close_interval();
        interval - Duration::from_nanos((at.0.as_nanos() % interval.as_nanos()) as u64)
    }

    /// Probe interval for a peer that stays unresponsive, until [`LONG_SILENCE`]; 200 ms by default.
    pub(super) fn silent_interval(self) -> Duration {
        (self.probe_timeout * 10).min(LONG_SILENT_INTERVAL)
    }

    /// Time to wait for a reply to the final probe before declaring a peer dead; 5 ms by default.
    pub(super) fn last_probe_timeout(self) -> Duration {
        self.probe_timeout / 4
    }

    /// Time after which an unresponsive peer's liveness becomes unknown, if nothing confirms that the local interface
    /// works; 250 ms by default.
    ///
    /// The peer's state is then derived from its heartbeat Lease.
    pub(super) fn unknown_after(self) -> Duration {
        self.detection_time + self.probe_timeout * 13 / 2
    }

    /// Silence that even heavy packet loss does not cause; 3 s by default.
    pub(super) fn max_silence_with_loss(self) -> Duration {
        (self.detection_time * 25).min(HEARTBEAT_TIMEOUT)
    }

    /// Maximum time between two probe replies for the local interface to count as having worked throughout; 60 ms by
    /// default.
    pub(super) fn witness_gap(self) -> Duration {
        self.probe_timeout * 3
    }

    /// ARP and NDP probe interval for a suspected peer and for the gateways; 30 ms by default.
    pub(super) fn kernel_interval(self) -> Duration {
        self.probe_timeout * 3 / 2
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self::new(Self::DEFAULT_DETECTION_TIME)
    }
}

/// Returns the earliest of the deadlines that are set.
pub(super) fn earliest(deadlines: impl IntoIterator<Item = Option<Moment>>) -> Option<Moment> {
    deadlines.into_iter().flatten().min()
}

/// Probe interval for peers that are not closely monitored. A per-peer fraction of `RARE_SPREAD` is added as jitter.
pub(super) const RARE_INTERVAL: Duration = Duration::from_secs(4);
pub(super) const RARE_SPREAD: Duration = Duration::from_secs(2);
/// Pause between the rounds that verify the paths to a peer, for each [`FULL_MESH_NODES`] peers that need them.
pub(super) const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum number of missed probes before a peer is declared dead.
pub(super) const DEAD_MISSED: usize = 5;
/// Minimum number of missed probes before a peer is declared dead, counting only those sent while the local interface
/// was known to work.
pub(super) const DEAD_WITNESSED: usize = 3;
/// Minimum time without a reply before a peer behind a router is declared dead, if its liveness is unknown. The
/// round-trip time to such a peer may exceed the detection time.
pub(super) const MAX_ROUTED_RTT: Duration = Duration::from_secs(1);
/// Probe interval for a peer that has been unresponsive for [`LONG_SILENCE`]. If the peer is not closely monitored,
/// `RARE_LONG_SILENT_INTERVAL` is used instead.
pub(super) const LONG_SILENT_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const RARE_LONG_SILENT_INTERVAL: Duration = Duration::from_secs(5);
pub(super) const LONG_SILENCE: Duration = Duration::from_secs(60);

/// Number of missed datapath probes after which the peer's kernel is also probed with ARP or NDP.
pub(super) const KERNEL_PROBE_AFTER: usize = 2;
/// Interval between ARP or NDP probes to an unresponsive peer once it has been declared dead or its liveness has become
/// unknown.
pub(super) const SLOW_KERNEL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the ARP and NDP sockets stay open after the last kernel probe.
pub(super) const KERNEL_LISTEN: Duration = Duration::from_secs(5);
/// Number of missed ARP or NDP probes after which a peer's kernel is considered unresponsive. A probe counts only if it
/// was sent while the local interface was known to work.
pub(super) const KERNEL_MISSED: usize = 8;

/// Number of consecutive replies needed to declare a dead peer alive again. The number doubles each time the peer fails
/// again within [`FLAP_WINDOW`].
pub(super) const RECOVERY_ANSWERS: u32 = 2;
pub(super) const MAX_RECOVERY_ANSWERS: u32 = 64;
pub(super) const FLAP_WINDOW: Duration = Duration::from_secs(10);
/// Probe interval for a dead peer that has started to reply.
pub(super) const RECOVERY_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which node states are resent to a datapath whose agent is not running. They are resent even if
/// unchanged, because the datapath does not acknowledge them.
pub(super) const STATES_INTERVAL: Duration = Duration::from_secs(1);
/// How long to keep the state of a peer that was removed from the probe targets, in case its link is only briefly down.
pub(super) const FORGET_AFTER: Duration = Duration::from_secs(600);

/// Wakeup delay above which the failure detector's thread is considered stalled. Shorter delays are normal on a busy
/// node, and harmless because received frames are processed before the timers.
pub(super) const STALL_THRESHOLD: Duration = Duration::from_millis(10);
/// Debounce time for reporting peer health changes to the agent. A peer failure is reported immediately.
pub(super) const DEBOUNCE: Duration = Duration::from_millis(10);

/// Maximum cluster size in which every node probes all other nodes at the short interval.
pub(super) const FULL_MESH_NODES: usize = 16;
/// Number of peers that each node probes at the short interval in clusters too large for a full mesh. They are the
/// node's successors on a hash ring.
pub(super) const SUCCESSORS: usize = 8;
/// Number of missed probes after which a peer is reported to other nodes as possibly failed.
pub(super) const PROBE_HINT_AFTER: usize = 3;

/// Initial and maximum retransmission interval for yield requests, which make a VIP's previous leader stop announcing
/// the VIP. The interval doubles after each retransmission.
pub(super) const YIELD_REQUEST_PAUSE: Duration = Duration::from_millis(20);
pub(super) const MAX_YIELD_REQUEST_PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of yield requests to send in each [`BURST`] interval. A yield request makes a VIP's previous leader
/// stop announcing the VIP.
pub(super) const BURST_FRAMES: usize = 50;
pub(super) const BURST: Duration = Duration::from_millis(1);
