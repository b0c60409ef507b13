//! Measures a benchmark case, along with the baseline and control programs that determine the measurement overhead.

use announcer_ebpf::abi::Outcome;
use announcer_ebpf::bench;
use anyhow::{Context, Result, bail, ensure};
use aya::EbpfLoader;
use aya::maps::Array;
use aya::programs::{Program, SchedClassifier, TestRun, TestRunOptions, Xdp};
use serde::Serialize;

use super::cases::{Case, establish_all};
use crate::packets::rig::{Hook, LINK_GLOBAL, Rig};
use crate::packets::scene::LINK;

/// Minimum and median time per packet across all runs of one BPF program, in whole nanoseconds.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Figure {
    pub min: u64,
    pub median: u64,
}

/// The result of one benchmark case.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    pub name: &'static str,
    #[serde(skip)]
    pub hook: Hook,
    /// Time per packet of the baseline program, which returns a verdict without processing the packet.
    pub floor: Figure,
    /// Time per packet of the control program, which only restores the test frame to its original contents.
    pub control: Figure,
    /// Time per packet of the program under test, including the time to restore the test frame.
    pub case: Figure,
    /// Median nanoseconds per packet, excluding the benchmark's overhead of restoring the test frame after each packet.
    pub net: u64,
    /// Target for the maximum time per packet, in nanoseconds. The target is defined for a reference machine on which
    /// `XDP_PASS` takes [`super::report::REFERENCE_FLOOR`] nanoseconds.
    pub goal: Option<u64>,
    /// The result of the Katran load balancer for the equivalent case, measured separately.
    pub katran: Option<&'static str>,
}

/// Runs the baseline, control and case programs alternately `runs` times, after one warm-up run of each.
pub(super) fn case(object: &[u8], case: &Case, runs: u32, repeat: u32) -> Result<Row> {
    let mut rig = load(object, case.vary, case.lan.vip.is_ipv6())?;
    rig.lan = case.lan;
    rig.set_up()?;
    (case.arrange)(&mut rig).with_context(|| format!("cannot set up case {:?}", case.name))?;
    let mut frame = (case.frame)(case.lan);
    // Pad the frame, as Ethernet does.
    frame.resize(frame.len().next_multiple_of(8).max(bench::HEAD_BYTES), 0);
    put_back(&mut rig, &frame)?;
    let programs = match case.hook {
        Hook::Egress => [bench::program::EGRESS_FLOOR, bench::program::EGRESS_CONTROL, bench::program::EGRESS],
        _ => [announcer_ebpf::abi::program::PASS, bench::program::XDP_CONTROL, bench::program::XDP],
    };
    if case.vary == bench::KNOWN {
        // Flows collide in the half-open table, so establishing all of them takes several rounds.
        for _ in 0..8 {
            test_run(&rig, programs[2], &frame, 8 * bench::KNOWN_FLOWS)?;
            establish_all(&mut rig)?;
        }
    }
    let mut times: [Vec<u64>; 3] = Default::default();
    for counted in 0..=runs {
        for (program, times) in programs.iter().zip(&mut times) {
            let before = rig.outcome(case.outcome)?;
            let nanos = test_run(&rig, program, &frame, repeat)?;
            if *program == programs[2] {
                check(&rig, case, rig.outcome(case.outcome)? - before, repeat)?;
            }
            if counted > 0 {
                times.push(nanos);
            }
        }
    }
    let [floor, control, measured] = times.map(figure);
    let net = measured.median.saturating_sub(control.median.saturating_sub(floor.median));
    Ok(Row {
        name: case.name,
        hook: case.hook,
        floor,
        control,
        case: measured,
        net,
        goal: case.goal,
        katran: case.katran,
    })
}

/// Loads the BPF object with production map sizes.
pub(super) fn load(object: &[u8], vary: u32, v6: bool) -> Result<Rig> {
    let v6 = u32::from(v6);
    let mut loader = EbpfLoader::new();
    loader.override_global(bench::VARY, &vary, true);
    loader.override_global(bench::IPV6, &v6, true);
    loader.override_global(LINK_GLOBAL, &LINK, true);
    let mut rig = Rig::load_with(loader, object)?;
    for name in [announcer_ebpf::abi::program::PASS, bench::program::XDP, bench::program::XDP_CONTROL] {
        let program: &mut Xdp =
            rig.bpf.program_mut(name).with_context(|| format!("program {name} not found"))?.try_into()?;
        program.load().with_context(|| format!("loading {name}"))?;
    }
    for name in [bench::program::EGRESS, bench::program::EGRESS_CONTROL, bench::program::EGRESS_FLOOR] {
        let program = rig.bpf.program_mut(name).with_context(|| format!("program {name} not found"))?;
        let program: &mut SchedClassifier = program.try_into()?;
        program.load().with_context(|| format!("loading {name}"))?;
    }
    Ok(rig)
}

fn put_back(rig: &mut Rig, frame: &[u8]) -> Result<()> {
    let (mut head, mut rest) = ([0; 8], [0; 3]);
    for (word, bytes) in head.iter_mut().chain(&mut rest).zip(frame.as_chunks::<8>().0) {
        *word = u64::from_ne_bytes(*bytes);
    }
    let value = bench::BenchFrame { head, rest, counter: 0, _pad: 0 };
    Ok(rig.map::<Array<_, bench::BenchFrame>>(bench::MAP)?.set(0, value, 0)?)
}

/// Runs the BPF program `name` on `frame` `repeat` times, and returns the mean nanoseconds per packet.
fn test_run(rig: &Rig, name: &str, frame: &[u8], repeat: u32) -> Result<u64> {
    let options = TestRunOptions { data_in: Some(frame), repeat, ..TestRunOptions::new() };
    let result = match rig.bpf.program(name) {
        Some(Program::Xdp(program)) => program.test_run(options),
        Some(Program::SchedClassifier(program)) => program.test_run(options),
        _ => bail!("program {name} not found in the BPF object"),
    };
    let result = result.with_context(|| format!("test run of {name}"))?;
    Ok(u64::try_from(result.duration.as_nanos())?)
}

/// Checks that every packet of the run incremented the expected datapath outcome counter.
fn check(rig: &Rig, case: &Case, had: u64, repeat: u32) -> Result<()> {
    let expected = if case.vary == bench::PAIRS { repeat / 2 } else { repeat };
    // Every run starts with the same frame, whose flow may already be in the table.
    ensure!(
        had == u64::from(expected) || case.vary != bench::SAME && had + 1 == u64::from(expected),
        "{:?}: {had} of {expected} packets had outcome {}; all counters: {:?}",
        case.name,
        case.outcome.name(),
        rig.outcomes()?.iter().map(|(outcome, count)| (Outcome::name(*outcome), *count)).collect::<Vec<_>>()
    );
    Ok(())
}

fn figure(mut times: Vec<u64>) -> Figure {
    times.sort_unstable();
    Figure { min: times[0], median: times[times.len() / 2] }
}
