//! `cargo xtask …`: everything that one does in this repository, each from nothing and quick when repeated.

mod build;
mod crds;
mod demo;
mod image;
mod kube;
mod lab;
mod lint;
mod progress;
mod release;
mod setup;
mod tally;
mod test;
mod toolchain;
mod workspace;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

use crate::setup::Need;
use crate::workspace::{Profile, Workspace};

/// announcer's own commands. Start with `cargo xtask demo`.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Install what builds and tests need and this machine has not
    Setup,
    /// Build the eBPF object alone
    BuildEbpf {
        /// Compile debug lines into the packet path
        #[arg(long)]
        log: bool,
    },
    /// Build the agent, eBPF inside: target/{debug,release}/announcer
    Build {
        /// Optimised, in target/release
        #[arg(long)]
        release: bool,
    },
    /// Build the agent as a container image, an OCI archive, and print its path
    Image {
        /// Kinds of machines, separated by commas; default: this one's
        #[arg(long, value_delimiter = ',')]
        platform: Vec<image::Platform>,
    },
    /// Make all files of a release: image, manifests, chart, kubectl plugin, bill of materials, checksums
    Release(release::Options),
    /// Build kube-apiserver and etcd unless they are there, and print their paths, one a line
    KubeApiserver,
    /// Show the whole path: a cluster in network namespaces, a client, a leader killed
    Demo(demo::Options),
    /// Run every test but those of `ecosystem` and `kubelets`, or the parts named
    Test {
        /// Which parts; all but `ecosystem` and `kubelets` when none is named
        parts: Vec<test::Part>,
        #[command(flatten)]
        selection: test::Selection,
    },
    /// Virtual machines with the kernels of the tests
    Vm {
        #[command(subcommand)]
        what: lab::Vm,
    },
    /// Measure; see the README for what the figures mean
    Bench {
        /// What to measure
        #[arg(value_enum, default_value_t = lab::Bench::Datapath)]
        what: lab::Bench,
        /// For the benchmark itself, after `--`: see `-- --help`
        #[arg(last = true)]
        arguments: Vec<String>,
    },
    /// Check formatting, clippy's lints, licences and duplicate dependencies
    Lint,
    /// Write deploy/crds, and what the chart has of them, from the Rust types
    Crds,
}

fn main() -> ExitCode {
    run(Cli::parse().command).unwrap_or_else(|error| {
        eprintln!("cargo xtask: {error:#}");
        ExitCode::FAILURE
    })
}

fn run(command: Command) -> Result<ExitCode> {
    let workspace = Workspace::find();
    match command {
        Command::Setup => setup::run(&workspace, &Need::USUAL),
        Command::BuildEbpf { log } => build::ebpf(&workspace, log),
        Command::Build { release } => build::agent(&workspace, Profile::from_flag(release)),
        Command::Image { platform } => image::run(&workspace, &platform),
        Command::Release(options) => release::run(&workspace, &options),
        Command::KubeApiserver => kube::print_paths(&workspace),
        Command::Demo(options) => demo::run(&workspace, &options),
        // Its closing line is the last word, so what failed is told before.
        Command::Test { parts, selection } => {
            let passed = test::run(&workspace, &parts, &selection)?;
            return Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        Command::Bench { what, arguments } => lab::bench(&workspace, what, &arguments),
        Command::Vm { what } => lab::vm(&workspace, &what),
        Command::Lint => lint::run(&workspace),
        Command::Crds => crds::write(&workspace),
    }?;
    Ok(ExitCode::SUCCESS)
}
