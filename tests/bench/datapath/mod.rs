//! `announcer-tests bench datapath`: per-packet cost, measured with `BPF_PROG_TEST_RUN`.
//!
//! The kernel runs a program a million times on one CPU and reports nanoseconds per packet. The baseline, control and
//! case programs run alternately, and the report shows the minimum and median. Apart from the labelled goals and Katran
//! results, all figures come from the same run.

mod cases;
mod measure;
mod report;

use anyhow::{Result, bail};
use clap::Args;

use super::{Output, cpu};
use crate::packets::rig;

/// Options of `bench datapath`.
#[derive(Debug, Args)]
pub struct Options {
    /// Number of runs per case.
    #[arg(long, default_value_t = 21, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Number of packets per run.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..))]
    repeat: u32,
    /// CPU to pin to. Defaults to the last allowed CPU.
    #[arg(long)]
    cpu: Option<usize>,
    /// Run only the cases whose name contains this text.
    #[arg(long)]
    filter: Option<String>,
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

/// Measures every case and prints the report.
///
/// # Errors
/// Fails if the BPF object cannot be read or loaded, or if a packet has an unexpected outcome.
pub(super) fn run(options: &Options) -> Result<()> {
    if let Some(why) = rig::unavailable() {
        bail!("cannot run the benchmark: {why}");
    }
    let object = crate::support::ebpf_object::with_feature("bench")?;
    let cpu = cpu::pin(options.cpu)?;
    let mut rows = Vec::new();
    for case in cases::all() {
        if options.filter.as_ref().is_none_or(|filter| case.name.contains(filter.as_str())) {
            eprintln!("measuring: {}", case.name);
            rows.push(measure::case(&object, &case, options.runs, options.repeat)?);
        }
    }
    let report = report::Report::new(cpu, options.runs, options.repeat, rows, report::programs(&object)?);
    match options.output {
        Output::Table => report.print(),
        Output::Json => println!("{}", serde_json::to_string_pretty(&report)?),
    }
    Ok(())
}
