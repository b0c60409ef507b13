//! Table and JSON output of the datapath benchmark.

use announcer_ebpf::abi::program;
use announcer_ebpf::bench::SAME;
use anyhow::{Context, Result};
use aya::programs::{SchedClassifier, Xdp};
use serde::Serialize;

use super::measure::{self, Row};
use crate::packets::rig::Hook;

/// The results and the machine they were measured on.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    kernel: String,
    processor: String,
    cpu: usize,
    jit: bool,
    runs: u32,
    repeat: u32,
    /// Cost of XDP_PASS in this run, in nanoseconds.
    floor: u64,
    rows: Vec<Row>,
    programs: Vec<Size>,
}

/// Cost of XDP_PASS on the reference machine for which the per-packet targets are defined, in nanoseconds.
pub(super) const REFERENCE_FLOOR: u64 = 15;

const NOTES: &str = "floor: a program that only returns a verdict (XDP_PASS, TC_ACT_OK), measured in the same run.\nrestore: \
     floor plus restoring the frame, because a test run feeds a program its own output.\nmeasured: the datapath \
     plus restoring the frame. net: measured - (restore - floor), using medians.\nKatran: the equivalent case, \
     measured separately with the same method on a machine where XDP_PASS takes 6 ns\n(2.3 GHz Xeon, kernel 6.18). \
     Includes 2-3 ns for its wrapper.\ngoal: the target maximum for net on a machine where XDP_PASS takes 15 ns.";

/// Verifier and JIT statistics of a program.
#[derive(Debug, Serialize)]
pub(super) struct Size {
    name: &'static str,
    /// Number of instructions that the verifier processed, across all paths.
    verified_instructions: Option<u32>,
    translated_bytes: Option<u32>,
    jited_bytes: u32,
}

/// Loads the production BPF programs and returns their sizes.
pub(super) fn programs(object: &[u8]) -> Result<Vec<Size>> {
    let mut rig = measure::load(object, SAME, false)?;
    let frags: &mut Xdp =
        rig.bpf.program_mut(program::XDP_FRAGS).context("multi-buffer XDP program not found")?.try_into()?;
    frags.load()?;
    let mut sizes = Vec::new();
    for name in [program::XDP, program::XDP_FRAGS, program::EGRESS] {
        let loaded = rig.bpf.program(name).with_context(|| format!("program {name} not found"))?;
        let info = match name {
            program::EGRESS => <&SchedClassifier>::try_from(loaded)?.info()?,
            _ => <&Xdp>::try_from(loaded)?.info()?,
        };
        sizes.push(Size {
            name,
            verified_instructions: info.verified_instruction_count(),
            translated_bytes: info.size_translated(),
            jited_bytes: info.size_jitted(),
        });
    }
    Ok(sizes)
}

impl Report {
    pub(super) fn new(cpu: usize, runs: u32, repeat: u32, rows: Vec<Row>, programs: Vec<Size>) -> Self {
        let line = |path: &str| std::fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let processor = line("/proc/cpuinfo")
            .lines()
            .find_map(|line| line.strip_prefix("model name")?.split_once(": ").map(|(_, name)| name.to_owned()))
            .unwrap_or_else(|| "unknown processor".to_owned());
        Self {
            kernel: line("/proc/sys/kernel/osrelease"),
            processor,
            cpu,
            // 2 means enabled with debug output. The file may be missing if the JIT is always on.
            jit: line("/proc/sys/net/core/bpf_jit_enable") != "0",
            runs,
            repeat,
            floor: floor(&rows),
            rows,
            programs,
        }
    }

    /// Converts a target time from the reference machine to this machine, in proportion to the cost of `XDP_PASS` on
    /// each.
    fn goal_here(&self, goal: u64) -> u64 {
        (goal * self.floor + REFERENCE_FLOOR / 2) / REFERENCE_FLOOR
    }

    pub(super) fn print(&self) {
        println!(
            "Nanoseconds per packet (BPF_PROG_TEST_RUN), {} packets per run, {} runs, minimum/median.",
            grouped(self.repeat),
            self.runs
        );
        println!(
            "{}, CPU {}, kernel {}, JIT {}.",
            self.processor,
            self.cpu,
            self.kernel,
            if self.jit { "on" } else { "OFF" }
        );
        println!();
        println!(
            "{:<38} {:>7} {:>7} {:>9} {:>4} {:>5} {:>10} {:>4}  Katran",
            "case", "floor", "restore", "measured", "net", "goal", "goal here", "met"
        );
        for row in &self.rows {
            let pair = |figure: measure::Figure| format!("{}/{}", figure.min, figure.median);
            let goal_here = row.goal.map(|goal| self.goal_here(goal));
            let or_none = |goal: Option<u64>| goal.map_or_else(|| "-".to_owned(), |goal| goal.to_string());
            println!(
                "{:<38} {:>7} {:>7} {:>9} {:>4} {:>5} {:>10} {:>4}  {}",
                row.name,
                pair(row.floor),
                pair(row.control),
                pair(row.case),
                row.net,
                or_none(row.goal),
                or_none(goal_here),
                goal_here.map_or("-", |goal| if row.net <= goal { "yes" } else { "NO" }),
                row.katran.unwrap_or("-")
            );
        }
        println!();
        println!(
            "{NOTES}\ngoal here: goal scaled by {0}/{REFERENCE_FLOOR}, because XDP_PASS took {0} ns in this run. \
             The scaling is approximate.\n",
            self.floor
        );
        for size in &self.programs {
            let number = |value: Option<u32>| value.map_or_else(|| "?".to_owned(), grouped);
            println!(
                "{:<18} {} instructions verified, {} bytes translated, {} bytes JITed",
                size.name,
                number(size.verified_instructions),
                number(size.translated_bytes),
                grouped(size.jited_bytes)
            );
        }
    }
}

/// Returns the median cost of XDP_PASS across all cases, in nanoseconds.
fn floor(rows: &[Row]) -> u64 {
    let mut floors: Vec<u64> = rows.iter().filter(|row| row.hook == Hook::Xdp).map(|row| row.floor.median).collect();
    floors.sort_unstable();
    floors.get(floors.len() / 2).copied().unwrap_or(REFERENCE_FLOOR)
}

/// Formats a number with thousands separators.
pub(super) fn grouped(number: u32) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    #[test]
    fn numbers_are_formatted_with_thousands_separators() {
        assert_eq!(super::grouped(7), "7");
        assert_eq!(super::grouped(1_000), "1,000");
        assert_eq!(super::grouped(1_234_567), "1,234,567");
    }
}
