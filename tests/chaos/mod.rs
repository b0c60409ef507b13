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
mod faults;
mod history;
mod observe;
mod oracle;
mod regressions;
mod round;
mod schedule;
mod services;

use std::time::Duration;

use anyhow::{bail, ensure};
use k8s_openapi::jiff::SignedDuration;

use self::schedule::Schedule;
use crate::{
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

/// Command-line options for the chaos test with random faults. If either option is set, the tests with fixed fault
/// schedules are skipped.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub struct RandomRound {
    /// Seed of the chaos suite's random faults. Default: 1
    #[arg(long)]
    pub seed: Option<u64>,
    /// How long the chaos suite injects random faults. From 10m, it also checks resource usage. Default: 25s
    #[arg(long, value_parser = parse_duration)]
    pub duration: Option<Duration>,
}

impl RandomRound {
    /// Returns these options as command-line arguments.
    pub fn arguments(&self) -> impl Iterator<Item = String> {
        let seed = self.seed.map(|seed| format!("--seed={seed}"));
        seed.into_iter().chain(self.duration.map(|duration| format!("--duration={}s", duration.as_secs())))
    }
}

fn parse_duration(text: &str) -> anyhow::Result<Duration> {
    Ok(text.parse::<SignedDuration>()?.try_into()?)
}

/// Returns the cases of the chaos suite. Each schedule runs with both hooks.
#[must_use]
pub fn cases(round: RandomRound) -> Vec<Case> {
    [("tc", &[][..]), ("XDP", NATIVE_XDP)].into_iter().flat_map(|(hook, flags)| with_hook(round, hook, flags)).collect()
}

fn with_hook(round: RandomRound, hook: &str, flags: AgentFlags) -> Vec<Case> {
    let seed = round.seed.unwrap_or(DEFAULT_SEED);
    let seconds = round.duration.unwrap_or(DEFAULT_DURATION).as_secs();
    let mut cases = vec![case(
        flags,
        format!("{hook}: random faults violate no oracle (seed {seed}, {seconds} s)"),
        Schedule::random(seed, Duration::from_secs(seconds)),
        format!("--seed {seed} --duration {seconds}s"),
    )];
    if round.seed.is_none() && round.duration.is_none() {
        let fixed = regressions::all().into_iter();
        cases.extend(fixed.map(|(name, schedule)| {
            case(flags, format!("{hook}: {name}"), schedule, format!("--long --filter {name}")).long()
        }));
    }
    cases
}

fn case(flags: AgentFlags, name: String, schedule: Schedule, replay_flags: String) -> Case {
    // Slow steps, such as a reboot, delay the rest of the schedule.
    let limit = 2 * schedule.length() + OVERHEAD;
    Case::new(Suite::Chaos, name, move |scope| run(scope, flags, &schedule, &replay_flags)).limit(limit.as_secs())
}

fn run(scope: &mut Scope, flags: AgentFlags, schedule: &Schedule, replay_flags: &str) -> anyhow::Result<()> {
    eprintln!("planned, on {} nodes:", schedule.nodes);
    schedule.episodes.iter().for_each(|episode| eprintln!("{episode}"));
    let history = round::play(scope.run, flags, schedule)?;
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
