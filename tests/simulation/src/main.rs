//! A deterministic simulator of whole clusters: `cargo xtask test simulation`.
//!
//! The agents run the production driver, map sync, peer protocol, failure detector and announcement schedule, and
//! packets pass through the production steering and conntrack functions. The API server, the Kubernetes controllers,
//! the LAN, the router, clients and pods are modelled. A run depends only on its [`Schedule`].

mod api;
mod bgp_peer;
mod clients;
mod faults;
mod generate;
mod kubernetes;
mod lan;
mod node;
mod oracles;
mod router;
mod scenarios;
mod search;
mod shrink;
mod world;

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
    sync::mpsc,
    thread,
    time::Duration,
};

use announcer_schedule::{Fault, MAX_NODES, ParseError, Schedule};
use clap::Parser;

use crate::{oracles::Oracle, search::Tally, world::Playback};

/// The directory of the saved fault schedules, relative to the repository root. Each schedule is replayed as a test.
const SAVED: &str = "tests/simulation/schedules";

/// Runs the scripted scenarios and the saved fault schedules, then random schedules.
#[derive(Debug, Parser)]
struct Options {
    /// Seed of the first random fault schedule. Each further schedule increments the seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Simulated time to spend on random schedules, such as 90s, 30m or 100h
    #[arg(long, default_value = "1h", value_parser = parse_duration)]
    duration: Duration,
    /// Number of nodes in random schedules. The default is 1 to 8
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=MAX_NODES as i64))]
    nodes: Option<u8>,
    /// Check only this invariant
    #[arg(long)]
    oracle: Option<Oracle>,
    /// Stop after this many failing random schedules
    #[arg(long, default_value_t = 3)]
    max_failures: usize,
    /// Run only the scenarios and saved schedules whose name contains this text, and no random schedules
    #[arg(long)]
    filter: Option<String>,
    /// Replay only the schedule in this file, and print what happens
    #[arg(long)]
    replay: Option<PathBuf>,
    /// Measure failover and traffic with 100 Services on 5 and on 200 nodes, or on --nodes, and run nothing else
    #[arg(long)]
    scale: bool,
    /// Play only the random schedules that use BGP. With --scale, advertise the VIPs over BGP instead of ARP
    #[arg(long)]
    bgp: bool,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, std::io::Error),
    #[error("{0}: {1}")]
    Parse(PathBuf, ParseError),
    #[error("{0}: the simulator does not model `{1}`; remove that step, or use `cargo xtask test chaos --replay`")]
    NotModelled(PathBuf, Fault),
}

fn parse_duration(text: &str) -> Result<Duration, jiff::Error> {
    text.parse::<jiff::SignedDuration>()?.try_into()
}

fn read(path: &Path) -> Result<Schedule, Error> {
    let text = std::fs::read_to_string(path).map_err(|error| Error::Read(path.to_owned(), error))?;
    let schedule: Schedule = text.parse().map_err(|error| Error::Parse(path.to_owned(), error))?;
    match schedule.steps.iter().find(|step| !faults::is_modelled(step.fault)) {
        Some(step) => Err(Error::NotModelled(path.to_owned(), step.fault)),
        None => Ok(schedule),
    }
}

fn replay(path: &Path, playback: Playback) -> Result<Tally, Error> {
    let name = path.file_stem().unwrap_or_default().display();
    let violation = world::run(&read(path)?, playback).violation;
    match &violation {
        Some(violation) => println!("FAILED  {name}: {violation}"),
        None => println!("ok      {name}"),
    }
    Ok(Tally { passed: usize::from(violation.is_none()), failed: usize::from(violation.is_some()) })
}

/// Replays the schedules in `paths`, with one thread for each CPU.
fn replay_all(paths: &[PathBuf], playback: Playback) -> Result<Tally, Error> {
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let (sender, results) = mpsc::channel();
    thread::scope(|scope| {
        for first in 0..threads {
            let sender = sender.clone();
            scope.spawn(move || {
                for path in paths.iter().skip(first).step_by(threads) {
                    sender.send(replay(path, playback)).expect("the receiver outlives the threads");
                }
            });
        }
    });
    let mut tally = Tally::default();
    for result in results.try_iter() {
        tally += result?;
    }
    Ok(tally)
}

fn run(options: &Options) -> Result<Tally, Error> {
    let playback = Playback { oracle: options.oracle, ..Playback::default() };
    if let Some(path) = &options.replay {
        return replay(path, Playback { is_traced: true, ..playback });
    }
    if options.scale {
        let sizes = options.nodes.map_or(vec![5, 200], |nodes| vec![usize::from(nodes)]);
        return Ok(scenarios::scale::measure(&sizes, options.bgp));
    }
    let files = std::fs::read_dir(SAVED).map_err(|error| Error::Read(SAVED.into(), error))?;
    let mut paths: Vec<PathBuf> = files.flatten().map(|file| file.path()).collect();
    let filter = options.filter.as_deref().unwrap_or_default();
    paths.retain(|path| path.file_stem().is_some_and(|name| name.to_string_lossy().contains(filter)));
    paths.sort();
    let mut tally = scenarios::run(filter);
    tally += replay_all(&paths, playback)?;
    if options.filter.is_none() {
        tally += search::random_schedules(options, playback);
    }
    Ok(tally)
}

fn main() -> ExitCode {
    match run(&Options::parse()) {
        Ok(Tally { passed, failed }) => {
            println!("{passed} passed, {failed} failed, 0 skipped");
            ExitCode::from(u8::from(failed > 0))
        }
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(2)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simulation_is_deterministic_for_same_fault_schedule() {
        let text = "cluster 2 l2 seed 3\nservice n1 n2\nat 2000 for 900 loss n1 30";
        let [first, second] = [(); 2].map(|()| world::run(&text.parse().unwrap(), Playback::default()));
        assert!(first.replies > 1_000, "{first:?}");
        assert_eq!(first, second);
    }
}
