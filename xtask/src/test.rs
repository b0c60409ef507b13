//! `cargo xtask test`: the parts one after the other, a table of them, and one closing line for all.

use std::time::{Duration, Instant};

use anyhow::Result;
use clap::ValueEnum;

use crate::setup::{self, Need};
use crate::tally::Tally;
use crate::workspace::{Profile, Workspace};
use crate::{build, image, lab, lint, progress, release};

/// A part of the tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// Formatting, clippy, dependencies
    Lint,
    /// Every crate's own tests; no root
    Unit,
    /// The programs in the kernel, packet by packet (BPF_PROG_TEST_RUN)
    Packets,
    /// Agents, a real API server and clients in network namespaces; brings `packets` along
    Lab,
    /// The lab's main cases in surroundings as other people's nodes have them; runs only when it is named. `lab` has two
    /// cases of each
    Environments,
    /// The programs on other kernels, in virtual machines
    Vm,
    /// Others' software along the whole way, such as external-dns; runs only when it is named
    Ecosystem,
    /// The image and the manifests in a cluster with real kubelets; runs only when it is named
    #[value(alias = "k8s")]
    Kubelets,
    /// The image is the same from two builds, and its program runs on another processor; runs only when it is named
    Image,
}

/// Which cases of the parts run, but for `lint` and `unit`.
#[derive(Debug, clap::Args)]
pub(crate) struct Selection {
    /// Only cases whose name contains this
    #[arg(long)]
    filter: Option<String>,
    /// Only cases on this kernel: 6.1, 6.12 or newest
    #[arg(long, conflicts_with = "filter")]
    kernel: Option<String>,
    /// Leave the lab of a failed case, and all logs
    #[arg(long)]
    keep: bool,
    /// Also the cases that take minutes
    #[arg(long)]
    long: bool,
}

impl Selection {
    /// As `announcer-tests run` is told.
    fn arguments(&self) -> Vec<String> {
        let on_kernel = self.kernel.as_ref().map(|kernel| format!("kernel {kernel}:"));
        let filter = self.filter.clone().or(on_kernel);
        let mut arguments: Vec<String> = filter.into_iter().flat_map(|text| ["--filter".to_owned(), text]).collect();
        let flags = [(self.keep, "--keep"), (self.long, "--long")];
        arguments.extend(flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag.to_owned()));
        arguments
    }
}

impl Part {
    const ALL: [Self; 9] = [
        Self::Lint,
        Self::Unit,
        Self::Packets,
        Self::Lab,
        Self::Environments,
        Self::Vm,
        Self::Ecosystem,
        Self::Kubelets,
        Self::Image,
    ];
    /// What runs only when it is named.
    const APART: [Self; 4] = [Self::Environments, Self::Ecosystem, Self::Kubelets, Self::Image];

    fn name(self) -> &'static str {
        match self {
            Self::Lint => "lint",
            Self::Unit => "unit",
            Self::Packets => "packets",
            Self::Lab => "lab",
            Self::Environments => "environments",
            Self::Vm => "vm",
            Self::Ecosystem => "ecosystem",
            Self::Kubelets => "kubelets",
            Self::Image => "image",
        }
    }

    fn needs(self) -> &'static [Need] {
        match self {
            Self::Lint => &[Need::Build, Need::Lint],
            Self::Unit | Self::Packets | Self::Image => &[Need::Build],
            Self::Lab | Self::Environments => &[Need::Build, Need::Kube, Need::Lab, Need::Routers, Need::Proxy],
            Self::Vm => &[Need::Build, Need::Kube, Need::Lab, Need::Vm],
            Self::Ecosystem => &[Need::Build, Need::Kube, Need::Lab, Need::Proxy, Need::Dns],
            Self::Kubelets => &[Need::Build, Need::Kube, Need::Lab, Need::Proxy, Need::Kubelets],
        }
    }

    fn needs_root(self) -> bool {
        !matches!(self, Self::Lint | Self::Unit | Self::Image)
    }
}

/// The parts to run, in their order.
fn chosen(named: &[Part]) -> Vec<Part> {
    let wanted = |part: &Part| {
        (named.is_empty() && !Part::APART.contains(part))
            || named.contains(part)
            || (*part == Part::Packets && named.contains(&Part::Lab))
    };
    Part::ALL.into_iter().filter(wanted).collect()
}

/// Runs the parts named, or all but those of [`Part::APART`]. False when a test failed.
///
/// # Errors
/// Not root where a part needs it, or set-up fails.
pub(crate) fn run(workspace: &Workspace, named: &[Part], selection: &Selection) -> Result<bool> {
    let parts = chosen(named);
    if parts.iter().any(|part| part.needs_root()) {
        setup::require_root("cargo xtask test")?;
    }
    let needs: Vec<Need> = parts.iter().flat_map(|part| part.needs()).copied().collect();
    let mut rows = Vec::new();
    let started = Instant::now();
    setup::run(workspace, &needs)?;
    rows.push(Row { name: "set-up", tally: None, time: started.elapsed() });
    let mut built = None;
    let upgrades = parts.contains(&Part::Lab) || parts.contains(&Part::Environments);
    for part in parts {
        if part.needs_root() && built.is_none() {
            let started = Instant::now();
            let next = if upgrades { build::next_layout(workspace) } else { Ok(()) };
            let tally = counted(next.and_then(|()| build::for_tests(workspace, Profile::Debug)));
            built = Some(tally.failed == 0);
            rows.push(Row { name: "build", tally: Some(tally), time: started.elapsed() });
        }
        if part.needs_root() && built == Some(false) {
            // The build's own failure is counted; its cases never ran.
            continue;
        }
        eprintln!("--- {}", part.name());
        let started = Instant::now();
        let tally = match part {
            Part::Lint => lint::checks(workspace),
            Part::Unit => build::unit(workspace.cargo().args(["test", "--locked", "--workspace", "--no-fail-fast"]))?,
            Part::Image => image::check::run(workspace)?,
            Part::Packets | Part::Lab | Part::Environments | Part::Vm | Part::Ecosystem | Part::Kubelets => {
                cases(workspace, part, selection)?
            }
        };
        rows.push(Row { name: part.name(), tally: Some(tally), time: started.elapsed() });
    }
    Ok(print_summary(&rows).failed == 0)
}

fn cases(workspace: &Workspace, part: Part, selection: &Selection) -> Result<Tally> {
    let prepared = match part {
        Part::Vm => build::guest(workspace, "announcer-guest").map(drop),
        Part::Kubelets => image::for_tests(workspace).and_then(|()| release::for_tests(workspace)),
        _ => Ok(()),
    };
    if let Err(error) = prepared {
        return Ok(counted(Err(error)));
    }
    let mut command = lab::announcer_tests(workspace, Profile::Debug)?;
    command.args(["run", part.name()]).args(selection.arguments());
    let mut closing = None;
    let status = progress::stream(&mut command, |line| {
        let tally = Tally::from_closing_line(line);
        closing = tally.or(closing);
        // The closing line of the whole run is the only one of its form.
        tally.is_none()
    })?;
    Ok(match closing {
        Some(tally) if status.success() || tally.failed > 0 => tally,
        other => {
            eprintln!("announcer-tests run {} ended with {status} without saying which case failed", part.name());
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
    /// None: nothing that counts as a test.
    tally: Option<Tally>,
    time: Duration,
}

/// Prints the table and the closing line; returns the sum.
fn print_summary(rows: &[Row]) -> Tally {
    println!("\n{:<10}{:>8}{:>8}{:>9}{:>16}", "part", "passed", "failed", "skipped", "time");
    let mut sum = Tally::default();
    for Row { name, tally, time } in rows {
        let time = progress::elapsed(*time);
        match tally {
            Some(tally) => {
                println!("{name:<10}{:>8}{:>8}{:>9}{time:>16}", tally.passed, tally.failed, tally.skipped);
                sum += *tally;
            }
            None => println!("{name:<10}{:>8}{:>8}{:>9}{time:>16}", "-", "-", "-"),
        }
    }
    let total = progress::elapsed(rows.iter().map(|row| row.time).sum());
    println!("{:<10}{:>8}{:>8}{:>9}{total:>16}\n", "all", sum.passed, sum.failed, sum.skipped);
    println!("{sum}");
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_name_all_runs_but_what_stands_apart_and_the_quick_ones_first() {
        assert_eq!(chosen(&[]), [Part::Lint, Part::Unit, Part::Packets, Part::Lab, Part::Vm]);
        assert_eq!(chosen(&[Part::Ecosystem]), [Part::Ecosystem]);
    }

    #[test]
    fn the_lab_brings_the_packet_tables_along() {
        assert_eq!(chosen(&[Part::Lab]), [Part::Packets, Part::Lab]);
    }

    #[test]
    fn a_kernel_is_not_taken_for_another_that_begins_alike() {
        let selection = Selection { filter: None, kernel: Some("6.1".to_owned()), keep: true, long: false };
        assert_eq!(selection.arguments(), ["--filter", "kernel 6.1:", "--keep"]);
    }

    #[test]
    fn the_unit_tests_need_no_root() {
        assert!(chosen(&[Part::Unit, Part::Lint]).iter().all(|part| !part.needs_root()));
    }
}
