//! Chaos tests: overlapping faults are injected into a cluster of real agents while clients send TCP and UDP traffic,
//! with and without session affinity.
//!
//! A round runs a `Schedule` of faults in the lab, records a history, and checks the history with oracles, which are
//! pure functions. A seed determines the schedule, but not the timing of the agents, so reproducing a failure may take
//! several attempts.
//!
//! The node controller is not modelled, because faults are shorter than its 50 s grace period. Nodes stay Ready and
//! never become Down, and the pods of an unreachable node stay in their EndpointSlices.

mod clients;
mod generate;
mod history;
mod observe;
mod oracle;
mod recorder;
mod regressions;
mod round;
mod uplink;

use std::{fs, time::Duration};

use announcer_schedule::Schedule;
use anyhow::{bail, ensure};
use k8s_openapi::jiff::SignedDuration;

use crate::support::{
    cluster::NATIVE_XDP,
    runner::{Case, Scope, Suite},
};

type AgentFlags = &'static [&'static str];

const DEFAULT_SEED: u64 = 1;
const DEFAULT_DURATION: Duration = Duration::from_secs(25);
/// Time that a test case may take in addition to the length of its fault schedule. It covers creating the cluster and
/// recovering after the last fault.
const OVERHEAD: Duration = Duration::from_secs(240);
/// Maximum number of violations to print. The runner shows only the end of a case's log.
const MAX_SHOWN: usize = 20;

/// Command-line options that select the chaos suite's schedule. If any is set, the regression tests are skipped.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct ScheduleOptions {
    /// Seed of the chaos suite's random faults (default: 1). In the networks suite, it selects a pairwise set
    #[arg(long)]
    pub seed: Option<u64>,
    /// How long the chaos suite injects random faults. From 10m, it also checks resource usage. Default: 25s
    #[arg(long, value_parser = parse_duration)]
    pub duration: Option<Duration>,
    /// Play the schedule in this file instead of random faults, for example one that the simulator has printed
    #[arg(long, value_name = "FILE", value_parser = read_schedule, conflicts_with_all = ["seed", "duration"])]
    replay: Option<ScheduleFile>,
}

#[derive(Debug, Clone)]
struct ScheduleFile {
    path: String,
    schedule: Schedule,
}

impl ScheduleOptions {
    /// Returns these options as command-line arguments.
    pub fn arguments(&self) -> impl Iterator<Item = String> {
        let seed = self.seed.map(|seed| format!("--seed={seed}"));
        let duration = self.duration.map(|duration| format!("--duration={}s", duration.as_secs()));
        let replay = self.replay.as_ref().map(|file| format!("--replay={}", file.path));
        [seed, duration, replay].into_iter().flatten()
    }
}

fn read_schedule(path: &str) -> anyhow::Result<ScheduleFile> {
    Ok(ScheduleFile { path: path.to_owned(), schedule: fs::read_to_string(path)?.parse()? })
}

fn parse_duration(text: &str) -> anyhow::Result<Duration> {
    Ok(text.parse::<SignedDuration>()?.try_into()?)
}

/// Returns the cases of the chaos suite. Each schedule runs with both hooks.
#[must_use]
pub fn cases(options: &ScheduleOptions) -> Vec<Case> {
    [("tc", &[][..]), ("XDP", NATIVE_XDP)]
        .into_iter()
        .flat_map(|(hook, flags)| with_hook(options, hook, flags))
        .collect()
}

fn with_hook(options: &ScheduleOptions, hook: &str, flags: AgentFlags) -> Vec<Case> {
    if let Some(ScheduleFile { path, schedule }) = &options.replay {
        return vec![case(
            flags,
            format!("{hook}: replayed schedule violates no oracle"),
            schedule.clone(),
            false,
            format!("--replay {path}"),
        )];
    }
    let seed = options.seed.unwrap_or(DEFAULT_SEED);
    let seconds = options.duration.unwrap_or(DEFAULT_DURATION).as_secs();
    let mut cases = vec![case(
        flags,
        format!("{hook}: random faults violate no oracle (seed {seed}, {seconds} s)"),
        generate::schedule(seed, Duration::from_secs(seconds)),
        seconds >= generate::MIN_SOAK.as_secs(),
        format!("--seed {seed} --duration {seconds}s"),
    )];
    let over_bgp = case(
        flags,
        format!("{hook}: random faults with BGP violate no oracle (seed {seed}, {seconds} s)"),
        generate::with_bgp(seed, Duration::from_secs(seconds)),
        seconds >= generate::MIN_SOAK.as_secs(),
        format!("--seed {seed} --duration {seconds}s --long"),
    );
    // The routes do not depend on the hook.
    cases.push(if flags.is_empty() { over_bgp } else { over_bgp.long() });
    if options.seed.is_none() && options.duration.is_none() {
        cases.extend(regressions::all().map(|(name, schedule)| {
            case(flags, format!("{hook}: {name}"), schedule, false, format!("--long --filter {name}")).long()
        }));
    }
    cases
}

fn case(flags: AgentFlags, name: String, schedule: Schedule, is_soak: bool, replay_flags: String) -> Case {
    // Slow steps, such as a reboot, delay the rest of the schedule.
    let limit = 2 * (schedule.end() - schedule.start()) + OVERHEAD;
    Case::new(Suite::Chaos, name, move |scope| run(scope, flags, &schedule, is_soak, &replay_flags))
        .limit(limit.as_secs())
}

fn run(
    scope: &mut Scope,
    flags: AgentFlags,
    schedule: &Schedule,
    is_soak: bool,
    replay_flags: &str,
) -> anyhow::Result<()> {
    eprintln!("schedule:\n{schedule}");
    let history = round::play(scope.run, flags, schedule, is_soak)?;
    scope.note(oracle::coverage(&history));
    ensure!(oracle::has_coverage(&history), "too little traffic was checked: {}", oracle::coverage(&history));
    let violations = oracle::check(&history);
    let Some(first) = violations.first() else { return Ok(()) };
    eprintln!("played, on {} nodes:", schedule.nodes);
    history.episodes.iter().for_each(|episode| eprintln!("{episode}"));
    eprintln!("violations:");
    violations.iter().take(MAX_SHOWN).for_each(|violation| eprintln!("  {violation}"));
    if violations.len() > MAX_SHOWN {
        eprintln!("  and {} more", violations.len() - MAX_SHOWN);
    }
    bail!("{} violations; replay with `cargo xtask test chaos {replay_flags}`; first: {first}", violations.len())
}
