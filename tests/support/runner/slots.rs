//! Decides how many cases run concurrently.
//!
//! Two cases per CPU usually keep the machine busy, and more would make them miss their deadlines. However, many long
//! cases wait for minutes until a timer expires. A long run therefore has a spare slot for each CPU, which a case
//! gets only after the running cases have left the CPUs partly idle.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::Context;

/// Memory in KiB to reserve for one lab with an API server and three agents. Four labs together were measured at less
/// than 5 GB.
const LAB_KIB: usize = 1_500_000;
/// Period over which the CPU utilization is measured. It is longer than the pauses in a cluster's start.
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(5);
/// CPU utilization, from 0 to 1, below which a case may start in a spare slot.
const MAX_UTILIZATION: f64 = 0.75;
/// The unit of the times in `/proc/stat` (1/`USER_HZ` in proc(5)).
const TICK_MILLIS: u64 = 10;

/// The runner's job slots. A case occupies one, or two if it has VMs or kubelets.
pub(super) struct Slots {
    processors: usize,
    /// Number of slots that are always available.
    regular: usize,
    /// Number of slots, including the spare ones.
    total: usize,
    /// The start of the current measurement period.
    period_start: Option<CpuSample>,
    /// Whether the utilization in the last period was below [`MAX_UTILIZATION`], and no case has started since.
    has_idle_time: bool,
}

impl Slots {
    /// Returns exactly `jobs` slots if that is given, and otherwise as many as this machine's CPUs and memory allow.
    pub(super) fn new(jobs: Option<usize>, is_long: bool) -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let max_labs = available_memory_kib().map_or(1, |kib| kib / LAB_KIB);
        let regular = jobs.unwrap_or((2 * processors).min(max_labs));
        let total = if is_long && jobs.is_none() { (3 * processors).min(max_labs) } else { regular };
        Self { processors, regular, total, period_start: None, has_idle_time: false }
    }

    /// Returns the number of slots that may be occupied after the next case has started.
    pub(super) fn limit(&self) -> usize {
        if self.has_idle_time { self.total } else { self.regular }
    }

    /// Discards the measurement, which does not include the load of the case that has just started.
    pub(super) fn record_start(&mut self) {
        self.period_start = None;
        self.has_idle_time = false;
    }

    /// Updates the CPU utilization if `sample` completes a measurement period.
    pub(super) fn record_sample(&mut self, sample: CpuSample) {
        let start = *self.period_start.get_or_insert(sample);
        let elapsed = sample.at - start.at;
        if elapsed < MEASUREMENT_PERIOD {
            return;
        }
        // In a container, the host's idle time includes CPUs that the cases cannot use, so measure the busy time.
        let busy_processors = sample.busy.saturating_sub(start.busy).div_duration_f64(elapsed);
        self.has_idle_time = busy_processors < MAX_UTILIZATION * self.processors as f64;
        self.period_start = Some(sample);
    }
}

/// The time that all CPUs together have been busy since the machine booted.
#[derive(Clone, Copy)]
pub(super) struct CpuSample {
    at: Instant,
    busy: Duration,
}

impl CpuSample {
    pub(super) fn read() -> anyhow::Result<Self> {
        let stat = fs::read_to_string("/proc/stat").context("reading /proc/stat")?;
        Ok(Self { at: Instant::now(), busy: busy_time(&stat).context("/proc/stat has no CPU times")? })
    }
}

fn busy_time(stat: &str) -> Option<Duration> {
    let fields = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace();
    let ticks: Vec<u64> = fields.map(|field| field.parse().ok()).collect::<Option<_>>()?;
    let [user, nice, system, _idle, _iowait, irq, softirq, steal, ..] = ticks[..] else { return None };
    Some(Duration::from_millis((user + nice + system + irq + softirq + steal) * TICK_MILLIS))
}

fn available_memory_kib() -> Option<usize> {
    let memory = fs::read_to_string("/proc/meminfo").ok()?;
    let available = memory.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    available.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spare_slot_requires_idle_period_since_last_start() {
        let boot = Instant::now();
        let sample = |at_secs, busy_secs| CpuSample {
            at: boot + Duration::from_secs(at_secs),
            busy: Duration::from_secs(busy_secs),
        };
        let mut slots = Slots { processors: 2, regular: 4, total: 6, period_start: None, has_idle_time: false };
        slots.record_sample(sample(0, 0));
        slots.record_sample(sample(10, 19));
        assert_eq!(slots.limit(), 4, "both CPUs were busy");
        slots.record_sample(sample(20, 29));
        assert_eq!(slots.limit(), 6, "one CPU was idle");
        slots.record_start();
        slots.record_sample(sample(30, 29));
        slots.record_sample(sample(31, 29));
        assert_eq!(slots.limit(), 4, "the new case has not been measured for a whole period");
    }

    #[test]
    fn default_run_and_explicit_job_count_have_no_spare_slots() {
        for slots in [Slots::new(None, false), Slots::new(Some(1), true)] {
            assert_eq!(slots.total, slots.regular);
        }
    }

    #[test]
    fn busy_time_excludes_idle_time_and_iowait() {
        // The last two fields are guest times, which the user times already include.
        assert_eq!(busy_time("cpu  1 2 4 1000 2000 8 16 32 1 2\ncpu0 1 1 1\n"), Some(Duration::from_millis(630)));
        assert_eq!(busy_time("cpu  1 2\n"), None);
    }
}
