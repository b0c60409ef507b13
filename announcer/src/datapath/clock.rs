//! The datapath's clock: CLOCK_MONOTONIC, which BPF programs read with `bpf_ktime_get_ns` or its coarse variant.

use std::time::Duration;

use announcer_ebpf::abi::{TICK_SHIFT, Ticks};

/// The current time of CLOCK_MONOTONIC.
#[must_use]
pub fn monotonic() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer refers to a live timespec. The call fails only for an unknown clock.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut time) };
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32)
}

/// Returns the current CLOCK_MONOTONIC time in ticks, the datapath's time unit of about 16.8 ms.
#[must_use]
pub fn ticks() -> Ticks {
    ticks_at(monotonic())
}

/// Converts a CLOCK_MONOTONIC time to ticks, the datapath's time unit of about 16.8 ms.
#[must_use]
pub fn ticks_at(time: Duration) -> Ticks {
    (time.as_nanos() >> TICK_SHIFT) as Ticks
}
