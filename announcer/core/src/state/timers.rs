//! The timers of a failover. Each comment says what the timer measures, and then which fault it prevents. The
//! assertions at the end state how the timers depend on each other.
//!
//! A leader that loses power is replaced after the detection time alone. No timer in this module delays that,
//! unless something else goes wrong too, or the VIP is in passthrough mode.
//!
//! Three groups of timers are elsewhere:
//!
//! - The failure detector derives its probe intervals from the detection time.
//! - The driver's `watch_monitor` derives its intervals from the number of nodes.
//! - The datapath cannot import this crate. It has its own timers for a search and for yielding a VIP.

use std::time::Duration;

use announcer_ebpf::abi::{AGENT_TIMEOUT, MAX_AGENT_SILENCE, ticks_of_ms};

// Probes, and the agent's heartbeat in the datapath.

/// Maximum value of `--failure-detection-time`, the time for which a node's probes must be lost before it is Suspect.
///
/// With a much longer time, the node's Lease would expire before the probes had a verdict.
pub const MAX_DETECTION_TIME: Duration = Duration::from_secs(10);
/// How long an agent can go without writing its heartbeat to the datapath before it is unresponsive.
///
/// Its peers then stop waiting for it to take over VIPs. They also send the node states directly to its datapath, which
/// would otherwise keep forwarding to nodes that have failed.
pub const AGENT_UNRESPONSIVE_AFTER: Duration = Duration::from_millis(1_500);
/// How long an agent can go without writing its heartbeat to the datapath before it is absent.
///
/// A restart or an upgrade is shorter, and moves no VIP. After this time, the node's endpoints are likely to be wrong.
pub const AGENT_ABSENT_AFTER: Duration = Duration::from_secs(30);
/// Extra time before a peer's agent is probed, after two of its periodic messages in a row have failed to arrive.
///
/// An agent that is only late would otherwise be probed by all of its peers.
pub const AGENT_PROBE_MARGIN: Duration = Duration::from_millis(500);
/// How long a probed agent has to answer before it is no longer connected. The probe is retransmitted meanwhile.
///
/// One lost datagram would otherwise keep a working agent from taking over VIPs.
pub const AGENT_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for which the event loop sleeps, and therefore writes no heartbeat to the datapath.
///
/// An idle agent would otherwise look unresponsive.
pub const MAX_IDLE: Duration = Duration::from_secs(1);
/// The gap between two of its own heartbeats after which a running agent is disturbed.
///
/// Its peers may have overwritten the node states in its maps, and it would otherwise not notice.
pub const STALLED_AFTER: Duration = MAX_IDLE.saturating_add(Duration::from_millis(400));
/// The gap since its predecessor's last heartbeat after which a new agent is disturbed.
///
/// Its peers may have sent this node's new flows to other nodes, and it would otherwise not search for them there.
pub const LONG_ABSENCE: Duration = Duration::from_secs(25);
/// Maximum time for which a node is isolated. After that, it determines liveness from Leases only.
///
/// A firewall that starts to drop all probes would otherwise prevent failovers forever.
pub(crate) const MAX_ISOLATION: Duration = Duration::from_secs(60);
/// How long no peer and no gateway must answer before a node acts as the sole survivor.
///
/// Every node would otherwise announce VIPs during a short outage of the switch.
pub(crate) const SOLE_SURVIVOR_DELAY: Duration = Duration::from_secs(3);

// Heartbeat Leases.

/// Interval at which each agent renews its heartbeat Lease.
///
/// A shorter interval would load the API server, because every agent receives every renewal.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// How long a heartbeat Lease can go without renewal before its node becomes Suspect.
///
/// A node that cannot be probed would otherwise keep its VIPs after it has failed.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(25);
/// How long this node's view is current after the watch has delivered this node's own heartbeat. The value allows for
/// one heartbeat interval, jitter, and API server latency.
///
/// A node whose watch stalls would otherwise see all Leases expire, and take over all VIPs.
pub const VIEW_GRACE: Duration = Duration::from_secs(15);
/// Maximum time that a working watch is assumed to take to deliver a change.
///
/// A Lease renewal that arrives this soon after a node fell silent may have been in flight when the node failed, and
/// would delay the failover by 25 s. A node that preempted a new leader this soon may not have received the cause of
/// the failover yet, and would revert it.
pub(crate) const WATCH_LATENCY: Duration = Duration::from_secs(1);
/// How long a node must be Suspect before it is Down, provided that its Node object is not Ready.
///
/// A short outage would otherwise reset the connections to the node's pods.
pub const DOWN_AFTER: Duration = Duration::from_secs(60);
/// Minimum time for which a node is remembered after its heartbeat Lease was deleted and its datapath stopped answering
/// probes.
///
/// Once a node is forgotten, the connections that it served are reset. This time is therefore longer than the time for
/// which TCP retransmits before it gives up (924 s by default on Linux).
pub(crate) const DELETED_HEARTBEAT_KEPT_FOR: Duration = Duration::from_secs(1_000);

// VIP leaders.

/// How long a peer must be unreachable before this node lists it in its heartbeat report.
///
/// Each short outage would otherwise make every node update its Lease.
pub(crate) const REPORT_DELAY: Duration = Duration::from_secs(1);
/// How long a peer must be unreachable from this node, but reachable from a third node, before this node reports a
/// partition.
///
/// The nodes report a failure at slightly different times, which would otherwise look like a partition.
pub(crate) const PARTITION_DELAY: Duration = Duration::from_millis(1_750);
/// How long a fault of the leader must last before another node takes over a passthrough VIP.
///
/// The failover resets all of the VIP's connections, although they would survive a short outage.
pub(crate) const PASSTHROUGH_FAILOVER_DELAY: Duration = Duration::from_secs(3);
/// Delay before a VIP moves to a node that hosts one of its pods. The delay restarts whenever the VIP's leader or the
/// set of those nodes changes.
///
/// The VIP would otherwise move at each step of a rollout.
pub(crate) const RELOCATION_DELAY: Duration = Duration::from_secs(30);
/// How long the first candidate has to take over a VIP. Each further candidate has twice as long as the previous one.
///
/// Nodes that disagree about the first candidate would otherwise wait for each other forever.
pub(crate) const FIRST_TURN: Duration = Duration::from_secs(1);
/// Interval at which a node may take over the same VIP in the long run, unless its leader has just failed.
///
/// Two nodes that disagree would otherwise take the VIP from each other as fast as their claims travel.
pub(crate) const FAILOVER_TOKEN_INTERVAL: Duration = Duration::from_secs(10);
/// How long a claim is kept even if the VIP Lease already records it.
///
/// The claim would otherwise be lost if another node's watch lags, or if the Lease is deleted and re-created.
pub(crate) const RECORDED_LEADER_KEPT_FOR: Duration = Duration::from_secs(60);
/// Maximum time for which an agent that leaves waits for other nodes to take over its VIPs.
///
/// Without a successor, it would otherwise be killed at the end of its pod's termination grace period.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(7);

// Gratuitous ARP and unsolicited Neighbor Advertisements around a failover.

/// How long a leader that was disconnected does not announce its passthrough VIPs. A new leader's claim reaches it
/// within this time.
///
/// The announcement would attract the new leader's connections, and kube-proxy or Cilium would reset them.
pub const ANNOUNCEMENT_HOLD: Duration = Duration::from_secs(3);
/// Minimum interval between the bursts of announcements with which a leader corrects those of another node.
///
/// Two leaders would otherwise flood the network with corrections of each other.
pub const CORRECTION_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between announcements of a VIP whose former leader cannot be asked to yield, because there is no peer key.
///
/// That node's datapath would otherwise answer for the VIP again, 10 s after the last announcement.
pub const KEYLESS_REPEAT_INTERVAL: Duration = Duration::from_secs(3);

// The allocator.

/// Interval at which the allocator renews its Lease.
///
/// Probes cannot show that the allocator has lost the API server.
pub const ALLOCATOR_RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// How long the allocator can go without renewing its Lease before another node replaces it.
///
/// No Service would otherwise get an IP while the allocator cannot write to the API server.
pub(crate) const ALLOCATOR_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval at which one more node becomes eligible to replace an allocator that has timed out.
///
/// The first candidates may be unable to write to the API server too.
pub(crate) const ALLOCATOR_TURN: Duration = Duration::from_secs(10);

const _: () = {
    // Probes detect a failure before the heartbeat Lease does.
    assert!(MAX_DETECTION_TIME.as_millis() < HEARTBEAT_TIMEOUT.as_millis());
    // An agent notices each absence of its own to which its peers may have reacted.
    assert!(STALLED_AFTER.as_millis() < AGENT_UNRESPONSIVE_AFTER.as_millis());
    assert!(LONG_ABSENCE.as_millis() < AGENT_ABSENT_AFTER.as_millis());
    // An agent stops taking over VIPs before its node loses them.
    assert!(AGENT_UNRESPONSIVE_AFTER.as_millis() < AGENT_ABSENT_AFTER.as_millis());
    // An isolated node stays passive until the Leases can show whether its peers have failed.
    assert!(HEARTBEAT_TIMEOUT.as_millis() < MAX_ISOLATION.as_millis());
    // The datapath judges its own agent as the peers do.
    assert!(ticks_of_ms(AGENT_UNRESPONSIVE_AFTER.as_millis() as u64) == MAX_AGENT_SILENCE);
    assert!(ticks_of_ms(LONG_ABSENCE.as_millis() as u64) == AGENT_TIMEOUT);
    // One lost renewal makes no node Suspect, and replaces no allocator.
    assert!(2 * HEARTBEAT_INTERVAL.as_millis() < HEARTBEAT_TIMEOUT.as_millis());
    assert!(2 * ALLOCATOR_RENEW_INTERVAL.as_millis() < ALLOCATOR_TIMEOUT.as_millis());
    // The view stays current between two heartbeats.
    assert!(HEARTBEAT_INTERVAL.as_millis() < VIEW_GRACE.as_millis());
    // A stalled watch pauses the timeouts before a Lease that was renewed on time expires.
    assert!(HEARTBEAT_INTERVAL.as_millis() + VIEW_GRACE.as_millis() <= HEARTBEAT_TIMEOUT.as_millis());
    assert!(ALLOCATOR_RENEW_INTERVAL.as_millis() + VIEW_GRACE.as_millis() <= ALLOCATOR_TIMEOUT.as_millis());
    // A node whose probes are filtered can renew its Lease twice before it would be Down.
    assert!(WATCH_LATENCY.as_millis() + 2 * HEARTBEAT_INTERVAL.as_millis() < DOWN_AFTER.as_millis());
    // All nodes report a failed peer before any of them takes the failure for a partition.
    assert!(REPORT_DELAY.as_millis() < PARTITION_DELAY.as_millis());
    // The time to report a partition counts towards the delay of a passthrough VIP, which ends while the leader is
    // still Suspect.
    assert!(PARTITION_DELAY.as_millis() <= PASSTHROUGH_FAILOVER_DELAY.as_millis());
    assert!(PASSTHROUGH_FAILOVER_DELAY.as_millis() < DOWN_AFTER.as_millis());
};
