//! `cargo xtask test`: runs the test suites in sequence, then prints a table of results and a summary line.

use std::path::{self, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::ValueEnum;

use crate::setup::{self, Need};
use crate::tally::Tally;
use crate::workspace::{Profile, Workspace};
use crate::{build, fuzz, image, kube, lab, progress, release, unit};

/// A test suite.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Suite {
    /// Unit tests of all crates; does not require root
    Unit,
    /// Scripted scenarios and fault schedules in the deterministic cluster simulator; does not require root
    Simulation,
    /// Per-packet datapath tests with BPF_PROG_TEST_RUN
    Packets,
    /// Agents, a real API server and clients in network namespaces; includes `packets`
    Lab,
    /// The cases of `lab` that depend on the version of the API server (opt-in); see --kubernetes
    Api,
    /// Overlapping faults against real agents: fixed schedules, and a random one (--seed, --duration)
    Chaos,
    /// dsr mode against passthrough mode in many networks (--long, --seed, --combination); `lab` has its default cases
    Networks,
    /// The datapath on other kernel versions, in virtual machines
    Vm,
    /// End-to-end tests with third-party software, such as external-dns (opt-in)
    Ecosystem,
    /// The image and manifests in a cluster with real kubelets (opt-in)
    Kubelets,
    /// Image reproducibility and cross-compilation (opt-in)
    Image,
    /// Coverage-guided fuzzing of the parsers, for --duration each (opt-in); does not require root
    Fuzz,
}

/// Options for selecting test cases. Only `--filter` applies to `unit` and `image`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Selection {
    /// Run only cases whose name contains this text
    #[arg(long)]
    filter: Option<String>,
    /// Run only cases for this kernel: 6.1, 6.12 or newest
    #[arg(long, conflicts_with = "filter")]
    kernel: Option<String>,
    /// Use the API server and kubectl of this Kubernetes version, and run the suite `api` if no suite is named
    #[arg(long, value_name = "VERSION")]
    kubernetes: Option<kube::Version>,
    /// Keep all logs, and the lab of a failed case
    #[arg(long)]
    keep: bool,
    /// Include the slow cases, and the suite `networks` if no suite is named
    #[arg(long)]
    long: bool,
    /// Seed of the random fault schedule, which is fixed by default. The suite `networks` runs this seed's pairwise set
    #[arg(long)]
    seed: Option<u64>,
    /// How long to inject random faults or to run each fuzz target, such as 3m or 100h
    #[arg(long)]
    duration: Option<String>,
    /// Replay the schedule in this file, in the suite `simulation` or `chaos`
    #[arg(long, value_parser = |file: &str| path::absolute(file))]
    replay: Option<PathBuf>,
    /// Run only this combination of the suite `networks`, such as routed-node,ipv6
    #[arg(long, value_name = "VALUES", conflicts_with = "seed")]
    combination: Option<String>,
}

impl Selection {
    /// Returns the corresponding arguments for `announcer-tests run`.
    fn arguments(&self) -> Vec<String> {
        let on_kernel = self.kernel.as_ref().map(|kernel| format!("kernel {kernel}:"));
        let filter = self.filter.clone().or(on_kernel);
        let mut arguments: Vec<String> = filter.into_iter().flat_map(|text| ["--filter".to_owned(), text]).collect();
        let flags = [(self.keep, "--keep"), (self.long, "--long")];
        arguments.extend(flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag.to_owned()));
        arguments.extend(self.schedule_arguments());
        arguments.extend(self.combination.iter().map(|values| format!("--combination={values}")));
        arguments
    }

    /// Returns `--seed`, `--duration` and `--replay`, if given. The suite's binary validates the duration.
    fn schedule_arguments(&self) -> impl Iterator<Item = String> {
        let seed = self.seed.map(|seed| format!("--seed={seed}"));
        let duration = self.duration.as_ref().map(|duration| format!("--duration={duration}"));
        let replay = self.replay.as_ref().map(|file| format!("--replay={}", file.display()));
        [seed, duration, replay].into_iter().flatten()
    }
}

impl Suite {
    const ALL: [Self; 12] = [
        Self::Unit,
        Self::Simulation,
        Self::Packets,
        Self::Lab,
        Self::Api,
        Self::Chaos,
        Self::Networks,
        Self::Vm,
        Self::Ecosystem,
        Self::Kubelets,
        Self::Image,
        Self::Fuzz,
    ];
    /// Suites that run only if they are named on the command line.
    const OPT_IN: [Self; 6] = [Self::Api, Self::Networks, Self::Ecosystem, Self::Kubelets, Self::Image, Self::Fuzz];

    fn name(self) -> &'static str {
        match self {
            Self::Unit => "unit",
            Self::Simulation => "simulation",
            Self::Packets => "packets",
            Self::Lab => "lab",
            Self::Api => "api",
            Self::Chaos => "chaos",
            Self::Networks => "networks",
            Self::Vm => "vm",
            Self::Ecosystem => "ecosystem",
            Self::Kubelets => "kubelets",
            Self::Image => "image",
            Self::Fuzz => "fuzz",
        }
    }

    /// Returns all dependencies of the suite. The workflows run each suite alone, in a container without these tools.
    fn needs(self) -> &'static [Need] {
        match self {
            Self::Simulation => &[],
            Self::Fuzz => &[Need::Fuzz],
            Self::Unit | Self::Image => &[Need::Build],
            Self::Packets => &[Need::Build, Need::Lab],
            Self::Lab | Self::Chaos | Self::Networks => {
                &[Need::Build, Need::Kube, Need::Lab, Need::Routers, Need::Proxy]
            }
            Self::Api => &[Need::Build, Need::Kube, Need::Lab],
            Self::Vm => &[Need::Build, Need::Kube, Need::Lab, Need::Vm],
            Self::Ecosystem => &[Need::Build, Need::Kube, Need::Lab, Need::Routers, Need::Proxy, Need::Dns],
            Self::Kubelets => &[Need::Build, Need::Kube, Need::Lab, Need::Proxy, Need::Kubelets],
        }
    }

    fn needs_root(self) -> bool {
        !matches!(self, Self::Unit | Self::Simulation | Self::Image | Self::Fuzz)
    }
}

/// Returns the suites to run, in execution order. `is_long` adds `networks` to the default suites.
fn chosen(named: &[Suite], is_long: bool) -> Vec<Suite> {
    let is_default = |suite: &Suite| !Suite::OPT_IN.contains(suite) || (is_long && *suite == Suite::Networks);
    let wanted = |suite: &Suite| {
        (named.is_empty() && is_default(suite))
            || named.contains(suite)
            || (*suite == Suite::Packets && named.contains(&Suite::Lab))
    };
    Suite::ALL.into_iter().filter(wanted).collect()
}

/// Runs the named suites, or all except [`Suite::OPT_IN`] if none is named. Returns false if a test failed.
///
/// # Errors
/// Fails if a suite requires root and the user is not root, if setup fails, or if `--filter` selects no test.
pub(crate) fn run(workspace: &Workspace, named: &[Suite], selection: &Selection) -> Result<bool> {
    let is_version_test = named.is_empty() && selection.kubernetes.is_some();
    let suites = if is_version_test { vec![Suite::Api] } else { chosen(named, selection.long) };
    if suites.iter().any(|suite| suite.needs_root()) {
        setup::require_root("cargo xtask test")?;
    }
    let mut needs: Vec<Need> = suites.iter().flat_map(|suite| suite.needs()).copied().collect();
    needs.extend(selection.kubernetes.map(Need::KubeVersion));
    let mut rows = Vec::new();
    let started = Instant::now();
    setup::run(workspace, &needs)?;
    rows.push(Row { name: "setup", tally: None, time: started.elapsed() });
    let mut built = None;
    let mut has_results = false;
    for &suite in &suites {
        if suite.needs_root() && built.is_none() {
            let started = Instant::now();
            let tally = counted(build_binaries(workspace, &suites, selection));
            built = Some(tally.failed == 0);
            rows.push(Row { name: "build", tally: Some(tally), time: started.elapsed() });
        }
        if suite.needs_root() && built == Some(false) {
            // The build failure is already counted, and the cases cannot run.
            continue;
        }
        eprintln!("--- {}", suite.name());
        let started = Instant::now();
        let tally = match suite {
            Suite::Unit => unit::run(workspace, selection.filter.as_deref())?,
            Suite::Simulation => simulation(workspace, selection)?,
            Suite::Image => image::check::run(workspace, selection.filter.as_deref().unwrap_or_default()),
            Suite::Fuzz => fuzz::run(workspace, selection.filter.as_deref(), selection.duration.as_deref())?,
            Suite::Packets
            | Suite::Lab
            | Suite::Api
            | Suite::Chaos
            | Suite::Networks
            | Suite::Vm
            | Suite::Ecosystem
            | Suite::Kubelets => cases(workspace, suite, selection)?,
        };
        has_results |= tally != Tally::default();
        rows.push(Row { name: suite.name(), tally: Some(tally), time: started.elapsed() });
    }
    if let Some(filter) = &selection.filter
        && !has_results
        && built != Some(false)
    {
        bail!("--filter {filter:?} selects no test; check the name and the suite, or add --long for a slow case");
    }
    Ok(print_summary(&rows).failed == 0)
}

/// Builds the binaries for the selected cases. `announcer-next` is a second build of the agent and of all its crates,
/// so it is omitted if `--filter` selects no case that runs it.
fn build_binaries(workspace: &Workspace, suites: &[Suite], selection: &Selection) -> Result<()> {
    // A replayed schedule can contain the fault `upgrade-agent`.
    let is_replay = selection.replay.is_some();
    if !is_replay && !suites.contains(&Suite::Lab) && !suites.contains(&Suite::Networks) {
        return build::for_tests(workspace, Profile::Debug);
    }
    if !is_replay && selection.filter.is_some() {
        build::for_tests(workspace, Profile::Debug)?;
        if !selects_case(workspace, selection, &["--only-upgrades"])? {
            return build::remove_next_layout(workspace);
        }
    }
    build::next_layout(workspace)?;
    build::for_tests(workspace, Profile::Debug)
}

/// Builds the release agent if a selected case of `lab` runs it.
fn build_release_agent(workspace: &Workspace, selection: &Selection) -> Result<()> {
    if !selects_case(workspace, selection, &["lab", "--only-optimized"])? {
        return Ok(());
    }
    build::release_agent(workspace)
}

/// Whether `selection` includes a case that also matches `restriction`, which are arguments of `announcer-tests run`.
fn selects_case(workspace: &Workspace, selection: &Selection, restriction: &[&str]) -> Result<bool> {
    let mut command = lab::announcer_tests(workspace, Profile::Debug)?;
    command.args(["run", "--list"]).args(restriction).args(selection.arguments());
    let output = command.output().context("cannot start announcer-tests")?;
    ensure!(output.status.success(), "cannot list the cases: {}", String::from_utf8_lossy(&output.stderr));
    Ok(!output.stdout.is_empty())
}

fn cases(workspace: &Workspace, suite: Suite, selection: &Selection) -> Result<Tally> {
    let prepared = match suite {
        Suite::Lab => build_release_agent(workspace, selection),
        Suite::Vm => build::guest(workspace, "announcer-guest").map(drop),
        Suite::Kubelets => image::for_tests(workspace).and_then(|()| release::for_tests(workspace)),
        _ => Ok(()),
    };
    if let Err(error) = prepared {
        return Ok(counted(Err(error)));
    }
    let mut command = lab::announcer_tests(workspace, Profile::Debug)?;
    if let Some(version) = selection.kubernetes {
        command.env(kube::ASSETS, version.assets(workspace));
    }
    command.args(["run", suite.name()]).args(selection.arguments());
    run_suite(suite, &mut command)
}

/// Returns a command that builds and runs the simulator. Further arguments are passed to the simulator.
pub(crate) fn simulator(workspace: &Workspace) -> Command {
    let mut command = workspace.cargo();
    command.args(["run", "--locked", "--profile", "simulation", "--package", "announcer-simulation", "--"]);
    command
}

fn simulation(workspace: &Workspace, selection: &Selection) -> Result<Tally> {
    let mut command = simulator(workspace);
    command.args(selection.schedule_arguments()).args(selection.filter.iter().map(|text| format!("--filter={text}")));
    run_suite(Suite::Simulation, &mut command)
}

/// Runs a suite's binary, and returns the counts from its summary line.
fn run_suite(suite: Suite, command: &mut Command) -> Result<Tally> {
    let mut closing = None;
    let status = progress::stream(command, |line| {
        let tally = Tally::from_summary_line(line);
        closing = tally.or(closing);
        // Suppress the suite's summary line, so that the overall summary is the only line in that format.
        tally.is_none()
    })?;
    Ok(match closing {
        Some(tally) if status.success() || tally.failed > 0 => tally,
        other => {
            eprintln!("suite {} failed ({status}) without reporting a failed case", suite.name());
            let mut tally = other.unwrap_or_default();
            tally += Tally::ONE_FAILED;
            tally
        }
    })
}

fn counted(done: Result<()>) -> Tally {
    match done {
        Ok(()) => Tally::ONE_PASSED,
        Err(error) => {
            eprintln!("{error:#}");
            Tally::ONE_FAILED
        }
    }
}

struct Row {
    name: &'static str,
    /// The test counts, or `None` for steps that are not tests.
    tally: Option<Tally>,
    time: Duration,
}

/// Prints the results table and the summary line, and returns the total.
fn print_summary(rows: &[Row]) -> Tally {
    println!("\n{:<13}{:>8}{:>8}{:>9}{:>16}", "suite", "passed", "failed", "skipped", "time");
    let mut sum = Tally::default();
    for Row { name, tally, time } in rows {
        let time = progress::elapsed(*time);
        match tally {
            Some(tally) => {
                println!("{name:<13}{:>8}{:>8}{:>9}{time:>16}", tally.passed, tally.failed, tally.skipped);
                sum += *tally;
            }
            None => println!("{name:<13}{:>8}{:>8}{:>9}{time:>16}", "-", "-", "-"),
        }
    }
    let total = progress::elapsed(rows.iter().map(|row| row.time).sum());
    println!("{:<13}{:>8}{:>8}{:>9}{total:>16}\n", "all", sum.passed, sum.failed, sum.skipped);
    println!("{sum}");
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_test_run_skips_opt_in_suites_and_runs_fastest_first() {
        assert_eq!(
            chosen(&[], false),
            [Suite::Unit, Suite::Simulation, Suite::Packets, Suite::Lab, Suite::Chaos, Suite::Vm]
        );
        assert_eq!(chosen(&[Suite::Ecosystem], true), [Suite::Ecosystem]);
    }

    #[test]
    fn long_test_run_includes_networks_suite() {
        assert!(chosen(&[], true).contains(&Suite::Networks));
    }

    #[test]
    fn selecting_lab_test_suite_also_runs_packet_tests() {
        assert_eq!(chosen(&[Suite::Lab], false), [Suite::Packets, Suite::Lab]);
    }

    #[test]
    fn kernel_filter_for_6_1_does_not_select_6_12_tests() {
        let selection = Selection { kernel: Some("6.1".to_owned()), keep: true, ..Selection::default() };
        assert_eq!(selection.arguments(), ["--filter", "kernel 6.1:", "--keep"]);
    }

    #[test]
    fn seed_and_duration_are_passed_to_suite() {
        let selection = Selection { seed: Some(7), duration: Some("3m".to_owned()), ..Selection::default() };
        assert_eq!(selection.arguments(), ["--seed=7", "--duration=3m"]);
    }

    #[test]
    fn unit_and_simulation_suites_do_not_require_root() {
        assert!(chosen(&[Suite::Unit, Suite::Simulation], false).iter().all(|suite| !suite.needs_root()));
    }
}
