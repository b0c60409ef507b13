//! CPU pinning and CPU time accounting.

use std::time::Duration;

use anyhow::{Context, Result};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::time::{ClockId, clock_getcpuclockid};
use nix::unistd::Pid;

/// Pins this thread to `cpu`, or to the last allowed CPU, and returns the CPU number.
pub(super) fn pin(cpu: Option<usize>) -> Result<usize> {
    let this = Pid::from_raw(0);
    let allowed = sched_getaffinity(this)?;
    let last = (0..CpuSet::count()).rev().find(|cpu| allowed.is_set(*cpu).unwrap_or(false));
    let cpu = cpu.or(last).context("the CPU affinity mask is empty")?;
    let mut one = CpuSet::new();
    one.set(cpu)?;
    sched_setaffinity(this, &one).with_context(|| format!("cannot pin to CPU {cpu}; select another with --cpu"))?;
    Ok(cpu)
}

/// Returns the CPU time of all threads of a process. This includes softirq work done while they ran, such as forwarding
/// packets through other lab namespaces.
pub(super) fn time_of(process: u32) -> Result<Duration> {
    let clock = clock_getcpuclockid(Pid::from_raw(i32::try_from(process)?))
        .with_context(|| format!("cannot get the CPU clock of process {process}"))?;
    Ok(clock.now()?.into())
}

/// Returns the CPU time of a process's first thread. In an agent, that thread runs the event loop.
pub(super) fn time_of_main_thread(process: u32) -> Result<Duration> {
    let path = format!("/proc/{process}/task/{process}/schedstat");
    let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    Ok(Duration::from_nanos(text.split(' ').next().unwrap_or_default().parse()?))
}

/// Returns the CPU time of the calling thread.
pub(super) fn time_here() -> Result<Duration> {
    Ok(ClockId::CLOCK_THREAD_CPUTIME_ID.now()?.into())
}

/// Returns the PID of the CPU's ksoftirqd thread, which processes packets under sustained load.
pub(super) fn ksoftirqd(cpu: usize) -> Result<u32> {
    let name = format!("ksoftirqd/{cpu}");
    let processes = std::fs::read_dir("/proc")?.flatten();
    let mut numbers = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let is_it = |process: &u32| {
        std::fs::read_to_string(format!("/proc/{process}/comm")).is_ok_and(|found| found.trim() == name)
    };
    numbers.find(is_it).with_context(|| format!("kernel thread {name} not found"))
}
