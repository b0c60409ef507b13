//! Counters, the clock and the datapath timeout.

use announcer_ebpf::abi::{Outcome, OutcomeSet, RUNTIME_EXPIRED, TICK_SHIFT, Ticks, VipCounters};

use super::{debug_log, lookup::tables};
use crate::{
    kernel::{self, Context, Skb, Tables, read_once, write_once},
    maps::{OUTCOMES, VIP_COUNTERS},
};

/// The outcomes that the per-VIP counters count as drops, which include those that send a TCP reset or an ICMP error.
const DROPS: OutcomeSet = OutcomeSet::DROPS.union(OutcomeSet::of(&[
    Outcome::RejectedReset,
    Outcome::RejectedUnreachable,
    Outcome::RejectedTooBig,
    Outcome::RejectedFragmentable,
]));
const OVERSIZED: OutcomeSet = OutcomeSet::of(&[Outcome::RejectedFragmentable, Outcome::DropTooBig]);
const FORWARDS: OutcomeSet = OutcomeSet::of(&[Outcome::Forwarded, Outcome::Tunnelled]);

/// Increments this CPU's counter for an outcome and returns the new value.
#[inline(always)]
pub(super) fn count(outcome: Outcome) -> u64 {
    debug_log::record_outcome(outcome);
    let Some(counter) = OUTCOMES.get(outcome.index()) else { return 1 };
    counter.update(|packets| packets + 1);
    counter.get()
}

/// Updates this CPU's counters of a VIP.
#[inline(always)]
fn count_vip(index: u32, change: impl FnOnce(&mut VipCounters)) {
    let Some(cell) = VIP_COUNTERS.get(index) else { return };
    let mut counters = cell.get();
    change(&mut counters);
    cell.set(counters);
}

/// Updates a VIP's delivered, forwarded or dropped counters, according to a packet's outcome on the slow path.
#[inline(always)]
pub(super) fn count_outcome(index: u32, outcome: Outcome, bytes: u32) {
    if OutcomeSet::DELIVERIES.contains(outcome) {
        count_delivered(index, bytes.into());
    } else if FORWARDS.contains(outcome) {
        count_forwarded(index, bytes.into());
    } else if DROPS.contains(outcome) {
        count_vip(index, |counters| {
            counters.dropped += 1;
            counters.oversized = counters.oversized.wrapping_add(OVERSIZED.contains(outcome).into());
        });
    }
}

/// Counts a frame of `bytes` bytes that this node has delivered to a pod.
#[inline(always)]
pub(super) fn count_delivered(index: u32, bytes: u64) {
    count_vip(index, |counters| {
        counters.delivered_packets += 1;
        counters.delivered_bytes += bytes;
    });
}

/// Counts a frame of `bytes` bytes that this node has forwarded to a backend node.
#[inline(always)]
pub(super) fn count_forwarded(index: u32, bytes: u64) {
    count_vip(index, |counters| {
        counters.forwarded_packets += 1;
        counters.forwarded_bytes += bytes;
    });
}

/// Counts a dropped packet of a VIP.
#[inline(always)]
pub(super) fn count_dropped(index: u32) {
    count_vip(index, |counters| counters.dropped += 1);
}

/// Counts an ARP or NDP request that this node has answered.
#[inline(always)]
pub(super) fn count_answer(index: u32) {
    count_vip(index, |counters| counters.answers = counters.answers.wrapping_add(1));
}

/// Counts a pod's reply, or each segment of a GSO packet.
#[inline(always)]
pub(super) fn count_replied(index: u32, skb: Skb) {
    let (bytes, segments) = (skb.len(), skb.gso_segs());
    count_vip(index, |counters| {
        counters.replied_packets += u64::from(if segments == 0 { 1 } else { segments });
        counters.replied_bytes += u64::from(bytes);
    });
}

/// Returns the current time, or `None` if the agent has been absent for longer than the datapath may keep forwarding
/// without it (the datapath timeout).
///
/// In that case, the function also sets [`RUNTIME_EXPIRED`], so that code paths that do not read the clock stop
/// forwarding as well.
#[inline(always)]
pub(super) fn now() -> Option<Ticks> {
    now_by(tables()?)
}

/// Returns the current time like [`now`], but saves a map lookup for callers that already have the tables.
///
/// The kernel's coarse clock changes only once per jiffy. The datapath therefore reads it once per jiffy and caches the
/// result for all CPUs. Reading jiffies is cheap, because the kernel inlines that helper.
#[inline(always)]
pub(super) fn now_by(tables: Tables) -> Option<Ticks> {
    // Jiffy and time share one word, so a delayed CPU writes a consistent stale pair, and the next packet reads the
    // time again.
    let (jiffies, clock) = (kernel::jiffies(), read_once(&*tables.clock()));
    let mut ticks = clock as Ticks;
    if (clock >> 32) as u32 != jiffies as u32 || ticks == 0 {
        let now = kernel::coarse_time_ns();
        ticks = (now >> TICK_SHIFT) as Ticks;
        write_once(&mut *tables.clock(), jiffies << 32 | u64::from(ticks));
        // The agent extends the deadline before it clears the flag.
        if now >= read_once(&tables.runtime().deadline) {
            write_once(&mut *tables.runtime_flags(), RUNTIME_EXPIRED);
        }
    }
    (tables.runtime().flags & RUNTIME_EXPIRED == 0).then_some(ticks)
}
