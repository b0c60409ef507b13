//! Benchmarks: `cargo xtask bench datapath|lab|scale|services|failover|routes|ipam|explain|idle`.
//!
//! Every figure reported as measured comes from the same run.

mod cpu;
mod datapath;
mod explain;
mod failover;
mod idle;
mod ipam;
mod lab;
mod routes;
mod scale;
mod services;

use anyhow::{Context, Result};
use clap::{Subcommand, ValueEnum};

/// Subcommands of `announcer-tests bench`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Measure the datapath's cost per packet.
    Datapath(datapath::Options),
    /// Compare end-to-end forwarding with kube-proxy and with a static route.
    Lab(lab::Options),
    /// Measure time and memory for 10,000 ports with 100,000 endpoints.
    Scale(scale::Options),
    /// Measure the CPU time for a new Service, and the failover time, with up to 3,000 Services.
    Services(services::Options),
    /// Measure outages when agents, nodes, links and pods fail.
    Failover(failover::Options),
    /// Measure outages behind a BGP router when nodes, agents or the BGP daemon fail.
    Routes(routes::Options),
    /// Measure the time and API writes needed to allocate IPs to 10,000 Services.
    Ipam(ipam::Options),
    /// Measure the time that `explain` takes for a healthy Service.
    Explain,
    /// Measure the CPU time, wakeups and memory of idle agents.
    Idle(idle::Options),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    Table,
    Json,
}

/// Runs a benchmark and prints its results.
///
/// # Errors
/// Fails if the build or setup fails, or if the system under test misbehaves.
pub fn run(command: &Command) -> Result<()> {
    match command {
        Command::Datapath(options) => datapath::run(options),
        Command::Lab(options) => lab::run(options),
        Command::Scale(options) => scale::run(options),
        Command::Services(options) => services::run(options),
        Command::Failover(options) => failover::run(options),
        Command::Routes(options) => routes::run(options),
        Command::Ipam(options) => ipam::run(options),
        Command::Explain => explain::run(),
        Command::Idle(options) => idle::run(options),
    }
}

/// Returns the median, using the lower middle value for an even count.
fn median<T: PartialOrd + Copy>(values: &[T]) -> Option<T> {
    let mut values = values.to_vec();
    values.sort_by(|a, b| a.partial_cmp(b).unwrap_or(std::cmp::Ordering::Equal));
    values.get(values.len().saturating_sub(1) / 2).copied()
}

/// Returns the resident anonymous memory of a process, and the resident part of its executable and libraries, in MiB.
/// `RssFile` would also count the BPF maps that the process has mapped.
fn resident_mib(pid: u32) -> Result<(f64, f64)> {
    let anonymous_kib = field(&format!("/proc/{pid}/status"), "RssAnon:")?;
    let (mut is_file, mut file_kib) = (false, 0);
    for line in std::fs::read_to_string(format!("/proc/{pid}/smaps"))?.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["Rss:", kib, _] if is_file => file_kib += kib.parse::<u64>()?,
            ["Anonymous:", kib, _] if is_file => file_kib -= kib.parse::<u64>()?,
            [range, ..] if !range.ends_with(':') => is_file = line.contains(" /"),
            _ => {}
        }
    }
    Ok((anonymous_kib as f64 / 1_024.0, file_kib as f64 / 1_024.0))
}

/// Reads a numeric field from a file of name-value lines.
fn field(path: &str, name: &str) -> Result<u64> {
    let text = std::fs::read_to_string(path).with_context(|| path.to_owned())?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
    Ok(value.with_context(|| format!("{path} has no field {name}"))?.parse()?)
}
