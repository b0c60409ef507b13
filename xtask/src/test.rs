//! `cargo xtask test`: runs the test suites in sequence, then prints a table of results and a summary line.

use std::path::{self, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::ValueEnum;

use crate::setup::{self, Kernel, Need};
use crate::tally::Tally;
use crate::workspace::{Profile, Workspace};
use crate::{build, fuzz, image, kube, lab, progress, release, root, unit};

/// Simulated time for the random schedules of a quick run. Other runs simulate an hour.
const QUICK_SIMULATION: &str = "5m";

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

/// Options for selecting test cases. Only `--filter` and `--long` apply to `unit`, and only `--filter` to `image`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Selection {
    /// Run the default suites in full, as CI does. Naming a suite or selecting cases implies this
    #[arg(long)]
    all: bool,
    /// Run only cases whose name contains this text
    #[arg(long)]
    filter: Option<String>,
    /// Run only cases for this kernel; newest requires --long
    #[arg(long, conflicts_with = "filter", value_parser = ["6.1", "6.12", "newest"], requires_if("newest", "long"))]
    kernel: Option<String>,
    /// Use the API server and kubectl of this Kubernetes version, and run the suite `api` if no suite is named
    #[arg(long, value_name = "VERSION")]
    kubernetes: Option<kube::Version>,
    /// Keep all logs, and the lab of a failed case
    #[arg(long)]
    keep: bool,
    /// Like --all, but include the slow cases, and the suite `networks` if no suite is named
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
    /// Make the kernel refuse tcx links, as Linux before 6.6 does. Virtual machines are not affected
    #[arg(long)]
    without_tcx: bool,
}

/// How many of a suite's cases run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Extent {
    /// The cases for a first run. `simulation`, `lab` and `vm` are shortened, and `chaos` is left out.
    Quick,
    /// All cases that are not marked as long.
    Full,
    /// All cases.
    Long,
}

impl Selection {
    /// Returns [`Extent::Quick`] only if the command line names no suite and selects nothing.
    fn extent(&self, named: &[Suite]) -> Extent {
        if self.long {
            return Extent::Long;
        }
        let has_selector = self.name_filter().is_some()
            || self.kubernetes.is_some()
            || self.combination.is_some()
            || self.schedule_arguments().next().is_some();
        if self.all || has_selector || !named.is_empty() { Extent::Full } else { Extent::Quick }
    }

    /// Returns the text that the name of a selected case contains.
    fn name_filter(&self) -> Option<String> {
        self.filter.clone().or_else(|| self.kernel.as_ref().map(|kernel| format!("kernel {kernel}:")))
    }

    /// Returns the corresponding arguments for `announcer-tests run`.
    fn arguments(&self, extent: Extent) -> Vec<String> {
        let mut arguments: Vec<String> =
            self.name_filter().into_iter().flat_map(|text| ["--filter".to_owned(), text]).collect();
        let flags = [
            (self.keep, "--keep"),
            (self.without_tcx, "--without-tcx"),
            (extent == Extent::Quick, "--quick"),
            (extent == Extent::Long, "--long"),
        ];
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
    const OPT_IN: [Self; 5] = [Self::Api, Self::Ecosystem, Self::Kubelets, Self::Image, Self::Fuzz];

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

/// Returns the kernels that the suite `vm` boots, and the emulator that it needs in addition to the host's.
fn vm_needs(extent: Extent) -> Vec<Need> {
    let [oldest, stable, generic, newest] =
        [Kernel::Oldest, Kernel::Stable, Kernel::Generic, Kernel::Newest].map(Need::Kernel);
    match extent {
        Extent::Quick => vec![oldest],
        Extent::Full => vec![oldest, stable],
        Extent::Long => vec![oldest, stable, generic, newest, Need::Igb],
    }
}

/// Returns the suites to run, in execution order.
fn chosen(named: &[Suite], extent: Extent) -> Vec<Suite> {
    let is_default = |suite: &Suite| match suite {
        Suite::Chaos => extent != Extent::Quick,
        Suite::Networks => extent == Extent::Long,
        _ => !Suite::OPT_IN.contains(suite),
    };
    let wanted = |suite: &Suite| {
        (named.is_empty() && is_default(suite))
            || named.contains(suite)
            || (*suite == Suite::Packets && named.contains(&Suite::Lab))
    };
    Suite::ALL.into_iter().filter(wanted).collect()
}

/// Runs the named suites, or the default ones if none is named. Returns false if a test failed.
///
/// # Errors
/// Fails if this machine cannot run a suite, if setup fails, or if `--filter` or `--kernel` selects no test.
pub(crate) fn run(workspace: &Workspace, named: &[Suite], selection: &Selection) -> Result<bool> {
    let extent = selection.extent(named);
    let is_version_test = named.is_empty() && selection.kubernetes.is_some();
    let suites = if is_version_test { vec![Suite::Api] } else { chosen(named, extent) };
    let run = Run { workspace, selection, extent, suites };
    let started = Instant::now();
    setup::run(workspace, &run.needs())?;
    let mut rows = vec![Row { name: "setup", tally: None, time: started.elapsed() }];
    let mut built = None;
    let mut has_results = false;
    for &suite in &run.suites {
        if suite.needs_root() && built.is_none() {
            let started = Instant::now();
            let tally = counted(run.build_binaries());
            built = Some(tally.failed == 0);
            rows.push(Row { name: "build", tally: Some(tally), time: started.elapsed() });
        }
        if suite.needs_root() && built == Some(false) {
            // The build failure is already counted, and the cases cannot run.
            continue;
        }
        eprintln!("--- {}", suite.name());
        let started = Instant::now();
        let tally = run.suite(suite)?;
        // Only the runner of the cases applies --kernel.
        has_results |= tally != Tally::default() && (selection.kernel.is_none() || suite.needs_root());
        rows.push(Row { name: suite.name(), tally: Some(tally), time: started.elapsed() });
    }
    if let Some(filter) = selection.name_filter()
        && !has_results
        && built != Some(false)
    {
        bail!("no test's name contains {filter:?}; check the name and the suite, or add --long for a slow case");
    }
    let total = print_table(&rows);
    if extent == Extent::Quick && built == Some(true) {
        run.print_omissions()?;
    }
    println!("{total}");
    Ok(total.failed == 0)
}

/// One invocation of `cargo xtask test`.
struct Run<'a> {
    workspace: &'a Workspace,
    selection: &'a Selection,
    extent: Extent,
    /// The suites, in execution order.
    suites: Vec<Suite>,
}

impl Run<'_> {
    fn needs(&self) -> Vec<Need> {
        let mut needs: Vec<Need> = self.suites.iter().flat_map(|suite| suite.needs()).copied().collect();
        needs.extend(self.selection.kubernetes.map(Need::KubeVersion));
        if self.suites.iter().any(|suite| suite.needs_root()) {
            needs.push(Need::Root);
        }
        if self.suites.contains(&Suite::Vm) {
            needs.extend(vm_needs(self.extent));
        }
        needs
    }

    fn suite(&self, suite: Suite) -> Result<Tally> {
        let Self { workspace, selection, .. } = self;
        let filter = selection.filter.as_deref();
        match suite {
            Suite::Unit => unit::run(workspace, filter, self.extent == Extent::Long),
            Suite::Simulation => self.simulation(),
            Suite::Image => Ok(image::check::run(workspace, filter.unwrap_or_default())),
            Suite::Fuzz => fuzz::run(workspace, filter, selection.duration.as_deref()),
            Suite::Packets
            | Suite::Lab
            | Suite::Api
            | Suite::Chaos
            | Suite::Networks
            | Suite::Vm
            | Suite::Ecosystem
            | Suite::Kubelets => self.cases(suite),
        }
    }

    /// Builds the binaries for the selected cases. `announcer-next` is a second build of the agent and of all its
    /// crates, so it is omitted if no selected case runs it.
    fn build_binaries(&self) -> Result<()> {
        let workspace = self.workspace;
        // A replayed schedule can contain the fault `upgrade-agent`.
        let is_replay = self.selection.replay.is_some();
        if !is_replay && !self.suites.contains(&Suite::Lab) && !self.suites.contains(&Suite::Networks) {
            return build::for_tests(workspace, Profile::Debug);
        }
        if !is_replay && (self.selection.filter.is_some() || self.extent == Extent::Quick) {
            build::for_tests(workspace, Profile::Debug)?;
            if self.count_cases(&["--only-upgrades"], self.extent)? == 0 {
                return build::remove_next_layout(workspace);
            }
        }
        build::next_layout(workspace)?;
        build::for_tests(workspace, Profile::Debug)
    }

    /// Builds what the selected cases of `suite` need in addition to [`Self::build_binaries`].
    fn prepare(&self, suite: Suite) -> Result<()> {
        let workspace = self.workspace;
        let selects = |restriction: &[&str]| self.count_cases(restriction, self.extent).map(|count| count > 0);
        match suite {
            Suite::Packets if selects(&["packets"])? => build::ebpf_object(workspace, &["log"]).map(drop),
            Suite::Lab if selects(&["lab", "--only-optimized"])? => build::release_agent(workspace),
            Suite::Vm => build::guest(workspace, "announcer-guest").map(drop),
            Suite::Kubelets => image::for_tests(workspace).and_then(|()| release::for_tests(workspace)),
            _ => Ok(()),
        }
    }

    /// Returns the number of selected cases that also match `restriction`, which are arguments of `announcer-tests
    /// run`.
    fn count_cases(&self, restriction: &[&str], extent: Extent) -> Result<usize> {
        let mut command = lab::announcer_tests(self.workspace, Profile::Debug)?;
        command.args(["run", "--list"]).args(restriction).args(self.selection.arguments(extent));
        let output = command.output().context("cannot start announcer-tests")?;
        ensure!(output.status.success(), "cannot list the cases: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).lines().count())
    }

    fn cases(&self, suite: Suite) -> Result<Tally> {
        if let Err(error) = self.prepare(suite) {
            return Ok(counted(Err(error)));
        }
        let mut command = lab::announcer_tests(self.workspace, Profile::Debug)?;
        if let Some(version) = self.selection.kubernetes {
            command.env(kube::ASSETS, version.assets(self.workspace));
        }
        command.args(["run", suite.name()]).args(self.selection.arguments(self.extent));
        run_suite(suite, &mut root::command(command)?)
    }

    fn simulation(&self) -> Result<Tally> {
        let mut command = simulator(self.workspace);
        command.args(self.selection.schedule_arguments());
        command.args(self.selection.filter.iter().map(|text| format!("--filter={text}")));
        if self.extent == Extent::Quick {
            command.arg(format!("--duration={QUICK_SIMULATION}"));
        }
        run_suite(Suite::Simulation, &mut command)
    }

    /// Prints what a quick run has left out, and how to run it.
    fn print_omissions(&self) -> Result<()> {
        println!("This run left out:");
        for suite in [Suite::Lab, Suite::Chaos, Suite::Vm] {
            let [quick, full] = [Extent::Quick, Extent::Full].map(|extent| self.count_cases(&[suite.name()], extent));
            let full = full?;
            println!("  {} of the {full} cases of the suite `{}`", full - quick?, suite.name());
        }
        println!("  the simulator's random schedules after the first {QUICK_SIMULATION} of simulated time");
        println!("To run these too, use `cargo xtask test --all`. With `--long`, the slow cases run as well.\n");
        Ok(())
    }
}

/// Returns a command that builds and runs the simulator. Further arguments are passed to the simulator.
pub(crate) fn simulator(workspace: &Workspace) -> Command {
    let mut command = workspace.cargo();
    command.args(["run", "--locked", "--profile", "simulation", "--package", "announcer-simulation", "--"]);
    command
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

/// Prints the results table, and returns the total.
fn print_table(rows: &[Row]) -> Tally {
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
    sum
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use rstest::rstest;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        suites: Vec<Suite>,
        #[command(flatten)]
        selection: Selection,
    }

    #[rstest]
    #[case::nothing("", Extent::Quick)]
    #[case::keep("--keep", Extent::Quick)]
    #[case::all("--all", Extent::Full)]
    #[case::suite("lab", Extent::Full)]
    #[case::filter("--filter ping", Extent::Full)]
    #[case::kernel("--kernel 6.12", Extent::Full)]
    #[case::kubernetes("--kubernetes oldest", Extent::Full)]
    #[case::seed("--seed 7", Extent::Full)]
    #[case::duration("--duration 3m", Extent::Full)]
    #[case::replay("--replay schedule", Extent::Full)]
    #[case::combination("--combination ipv6", Extent::Full)]
    #[case::long("--long", Extent::Long)]
    #[case::all_and_long("--all --long", Extent::Long)]
    fn run_is_quick_only_without_suite_or_selector(#[case] arguments: &str, #[case] expected: Extent) {
        let line = CommandLine::parse_from(["test"].into_iter().chain(arguments.split_whitespace()));
        assert_eq!(line.selection.extent(&line.suites), expected);
    }

    #[test]
    fn default_suites_depend_on_extent_and_run_fastest_first() {
        use Suite::{Chaos, Lab, Networks, Packets, Simulation, Unit, Vm};
        assert_eq!(chosen(&[], Extent::Quick), [Unit, Simulation, Packets, Lab, Vm]);
        assert_eq!(chosen(&[], Extent::Full), [Unit, Simulation, Packets, Lab, Chaos, Vm]);
        assert_eq!(chosen(&[], Extent::Long), [Unit, Simulation, Packets, Lab, Chaos, Networks, Vm]);
        assert_eq!(chosen(&[Suite::Ecosystem], Extent::Long), [Suite::Ecosystem]);
    }

    #[test]
    fn selecting_lab_test_suite_also_runs_packet_tests() {
        assert_eq!(chosen(&[Suite::Lab], Extent::Full), [Suite::Packets, Suite::Lab]);
    }

    #[test]
    fn kernel_filter_for_6_1_does_not_select_6_12_tests() {
        let selection = Selection { kernel: Some("6.1".to_owned()), keep: true, ..Selection::default() };
        assert_eq!(selection.arguments(Extent::Full), ["--filter", "kernel 6.1:", "--keep"]);
    }

    #[test]
    fn seed_and_duration_are_passed_to_suite() {
        let selection = Selection { seed: Some(7), duration: Some("3m".to_owned()), ..Selection::default() };
        assert_eq!(selection.arguments(Extent::Full), ["--seed=7", "--duration=3m"]);
    }

    #[test]
    fn unit_and_simulation_suites_do_not_require_root() {
        assert!(chosen(&[Suite::Unit, Suite::Simulation], Extent::Full).iter().all(|suite| !suite.needs_root()));
    }
}
