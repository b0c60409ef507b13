//! Counters, the clock and the hold time.

use announcer_ebpf::abi::{Outcome, RUNTIME_EXPIRED, Runtime, TICK_SHIFT, TablesHeader, Ticks, Verdict, VipCounters};
use aya_ebpf::helpers::{bpf_jiffies64, bpf_ktime_get_coarse_ns};

use super::debug_log;
use crate::maps::{OUTCOMES, TABLES, VIP_COUNTERS};

const DROPS: u64 = Outcome::set_of(Verdict::Drop);
/// The outcomes that send a TCP reset or an ICMP error. The per-VIP counters count them as drops.
const REFUSALS: u64 = 1 << Outcome::RejectedReset as u64
    | 1 << Outcome::RejectedUnreachable as u64
    | 1 << Outcome::RejectedTooBig as u64
    | 1 << Outcome::RejectedFragmentable as u64;
const OVERSIZED: u64 = 1 << Outcome::RejectedFragmentable as u64 | 1 << Outcome::DropTooBig as u64;
const DELIVERIES: u64 = 1 << Outcome::DeliveredKnown as u64
    | 1 << Outcome::DeliveredNew as u64
    | 1 << Outcome::DeliveredUnknown as u64
    | 1 << Outcome::DeliveredFragment as u64
    | 1 << Outcome::DeliveredError as u64;
const FORWARDS: u64 = 1 << Outcome::Forwarded as u64 | 1 << Outcome::Tunnelled as u64;

/// Increments this CPU's counter for an outcome and returns the new value.
#[inline(always)]
pub(super) fn count(outcome: u32) -> u64 {
    debug_log::record_outcome(outcome);
    let Some(counter) = OUTCOMES.get_ptr_mut(outcome) else { return 1 };
    // SAFETY: this CPU's map value; programs of one hook do not interrupt each other.
    unsafe {
        *counter += 1;
        *counter
    }
}

/// Updates this CPU's counters of a VIP.
#[inline(always)]
pub(super) fn count_vip(index: u32, change: impl FnOnce(&mut VipCounters)) {
    if let Some(counters) = VIP_COUNTERS.get_ptr_mut(index) {
        // SAFETY: this CPU's map value; programs on one hook do not preempt each other.
        change(unsafe { &mut *counters });
    }
}

/// Updates a VIP's delivered, forwarded or dropped counters, according to a packet's outcome on the slow path.
#[inline(always)]
pub(super) fn count_outcome(index: u32, outcome: u32, bytes: u32) {
    let bit = 1_u64 << (outcome & 63);
    count_vip(index, |counters| {
        if DELIVERIES & bit != 0 {
            counters.delivered_packets += 1;
            counters.delivered_bytes += u64::from(bytes);
        } else if FORWARDS & bit != 0 {
            counters.forwarded_packets += 1;
            counters.forwarded_bytes += u64::from(bytes);
        } else if (DROPS | REFUSALS) & bit != 0 {
            counters.dropped += 1;
            counters.oversized = counters.oversized.wrapping_add((OVERSIZED >> (outcome & 63)) as u32 & 1);
        }
    });
}

/// Returns the current time, or `None` if the agent has been absent for longer than the datapath may keep forwarding
/// without it (the hold time).
///
/// In that case, the function also sets [`RUNTIME_EXPIRED`], so that code paths that do not read the clock stop
/// forwarding as well.
#[inline(always)]
pub(super) fn now() -> Option<Ticks> {
    now_by(TABLES.get_ptr(0)?.cast())
}

/// Returns the current time like [`now`], but saves a map lookup for callers that already have the tables' header.
///
/// The kernel's coarse clock changes only once per jiffy. The datapath therefore reads it once per jiffy and caches the
/// result for all CPUs. Reading jiffies is cheap, because the kernel inlines that helper.
#[inline(always)]
pub(super) fn now_by(tables_header: *const TablesHeader) -> Option<Ticks> {
    let runtime: *mut Runtime = tables_header.cast_mut().cast();
    // SAFETY: the tables begin with `Runtime`, and the helpers only read clocks. Jiffy and time share one word, so a
    // delayed CPU writes a consistent stale pair and the next packet reads the time again. The agent extends the
    // deadline before it clears the flag.
    unsafe {
        let (jiffies, clock) = (bpf_jiffies64(), (*runtime).clock);
        let mut ticks = clock as Ticks;
        if (clock >> 32) as u32 != jiffies as u32 || ticks == 0 {
            let now = bpf_ktime_get_coarse_ns();
            ticks = (now >> TICK_SHIFT) as Ticks;
            (*runtime).clock = jiffies << 32 | u64::from(ticks);
            if now >= (*runtime).deadline {
                (*runtime).flags = RUNTIME_EXPIRED;
            }
        }
        ((*runtime).flags & RUNTIME_EXPIRED == 0).then_some(ticks)
    }
}

const _: () = assert!(core::mem::offset_of!(TablesHeader, runtime) == 0);
