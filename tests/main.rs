//! `announcer-tests` runs the test cases, the demo and the benchmarks. `cargo xtask test|bench` builds its
//! prerequisites and invokes it.

use std::{path::PathBuf, process::ExitCode};

use announcer_tests::{
    bench, demo, lab, registry,
    support::{lab::RunId, runner},
    vm,
};
use clap::{Parser, Subcommand};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

#[derive(Parser)]
#[command(
    about = "Tests, demo and benchmarks for announcer. Run them with `cargo xtask`, which builds their prerequisites."
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the cases; the last line is `N passed, N failed, N skipped`.
    Run(runner::Options),
    /// Run a benchmark and print the results.
    Bench {
        #[command(subcommand)]
        what: bench::Command,
    },
    #[command(flatten)]
    Demo(demo::Command),
    /// Boot a VM with this terminal as its console.
    VmShell(vm::ShellOptions),
    /// Run the named cases in this process (started by the runner).
    #[command(hide = true)]
    Case {
        #[arg(long)]
        run: RunId,
        #[arg(long)]
        logs: PathBuf,
        #[arg(long)]
        keep: bool,
        #[command(flatten)]
        inputs: runner::Inputs,
        names: Vec<String>,
    },
    /// Create a lab and wait to be killed (started by a case).
    #[command(hide = true)]
    HoldLab {
        #[arg(long)]
        run: RunId,
    },
    /// Run a stand-in for Cilium's Envoy (started by a case).
    #[command(hide = true)]
    Envoy {
        #[arg(long)]
        name: String,
    },
}

fn main() -> anyhow::Result<ExitCode> {
    // Some cases hold thousands of connections, but the soft limit of a login shell is 1,024 open files.
    let (_, max_open_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, max_open_files, max_open_files)?;
    match Arguments::parse().command {
        Command::Run(options) => {
            if !runner::run(registry(&options.inputs), &options)? {
                return Ok(ExitCode::FAILURE);
            }
        }
        Command::Bench { what } => bench::run(&what)?,
        Command::Demo(command) => command.run()?,
        Command::VmShell(options) => vm::shell(&options)?,
        Command::Case { run, logs, keep, inputs, names } => {
            runner::run_child(registry(&inputs), run, keep, &logs, &names)?
        }
        Command::HoldLab { run } => lab::hold_lab(run)?,
        Command::Envoy { name } => announcer_tests::support::cluster::cilium::serve_envoy(&name)?,
    }
    Ok(ExitCode::SUCCESS)
}
