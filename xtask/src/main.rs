//! `cargo xtask`: the repository's development commands. Each one installs the tools that it needs and caches its
//! results.

mod build;
mod demo;
mod deploy;
mod docs;
mod fuzz;
mod generate;
mod image;
mod kube;
mod lab;
mod lint;
mod progress;
mod release;
mod root;
mod setup;
mod tally;
mod test;
mod toolchain;
mod unit;
mod workspace;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

use crate::release::placeholders::{self, Repository};
use crate::setup::Need;
use crate::workspace::{Profile, Workspace};

/// Build, test and deploy announcer. Start with `cargo xtask demo`.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Install missing build and test dependencies
    Setup,
    /// Build only the eBPF object
    BuildEbpf {
        /// Enable debug logging in the datapath
        #[arg(long)]
        log: bool,
    },
    /// Build the agent, with the eBPF object embedded, and the kubectl plugin into target/{debug,release}
    Build {
        /// Build with optimizations, into target/release
        #[arg(long)]
        release: bool,
        /// Build the static, optimized binary of the container image for this platform
        #[arg(long)]
        platform: Option<image::Platform>,
    },
    /// Build and push the image, then install announcer into the current kubectl context
    Deploy(deploy::Options),
    /// Build the container image as an OCI archive and print its path
    Image {
        /// Comma-separated platforms to build for (default: the host's platform)
        #[arg(long, value_delimiter = ',')]
        platform: Vec<image::Platform>,
        /// Where to compile [default: native if its tools are installed, otherwise docker or podman]
        #[arg(long)]
        builder: Option<image::Builder>,
        /// URL of the repository, for the label org.opencontainers.image.source
        #[arg(long, value_name = "URL")]
        source: Option<String>,
    },
    /// Load the eBPF object of an image into the host's kernel, and into Linux 6.1 and 6.12 in virtual machines
    VerifyImage {
        /// OCI archive, as written by `cargo xtask image`
        archive: PathBuf,
    },
    /// Build the release artifacts: image, manifests, chart, kubectl plugin, SBOM and checksums
    Release(release::Options),
    /// Replace the documentation's placeholders and the README's Install section, before the first release
    SetRepository {
        /// The GitHub repository that publishes the releases
        #[arg(value_name = "OWNER/NAME", value_parser = Repository::parse)]
        repository: Repository,
    },
    /// Check the dependencies against the RustSec advisory database, which is downloaded from GitHub
    Advisories,
    /// Install kube-apiserver and etcd if needed, and print their paths, one per line
    KubeApiserver,
    /// Demonstrate a failover on a cluster in network namespaces
    Demo(demo::Options),
    /// Run a selection of the tests, all default suites with --all, or the named suites in full
    Test {
        /// Suites to run (default: unit, simulation, packets, lab, vm and, with --all, chaos)
        suites: Vec<test::Suite>,
        #[command(flatten)]
        selection: test::Selection,
    },
    /// Run virtual machines with the test kernels
    Vm {
        #[command(subcommand)]
        what: lab::Vm,
    },
    /// Run a benchmark; docs/internals/benchmarks.md explains the results
    Bench {
        /// Benchmark to run
        #[arg(value_enum, default_value_t = lab::Bench::Datapath)]
        what: lab::Bench,
        /// Arguments for the benchmark, after `--`; see `-- --help`
        #[arg(last = true)]
        arguments: Vec<String>,
    },
    /// Check formatting, Clippy, rustdoc, dependencies and links
    Lint,
    /// Generate deploy/crds, the chart's copies and docs/reference from the code
    Generate,
    /// Build the documentation site into target/book
    Docs,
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
        Command::Setup => setup::run(&workspace, &Need::DEFAULT),
        Command::BuildEbpf { log } => build::ebpf(&workspace, log),
        Command::Build { release, platform: None } => build::agent(&workspace, Profile::from_flag(release)),
        Command::Build { platform: Some(platform), .. } => image::print_binary(&workspace, platform),
        Command::Deploy(options) => deploy::run(&workspace, &options),
        Command::Image { platform, builder, source } => image::run(&workspace, builder, &platform, source.as_deref()),
        Command::VerifyImage { archive } => image::verify::run(&workspace, &archive),
        Command::Release(options) => release::run(&workspace, &options),
        Command::SetRepository { repository } => placeholders::run(&workspace, &repository),
        Command::Advisories => lint::advisories(&workspace),
        Command::KubeApiserver => kube::print_paths(&workspace),
        Command::Demo(options) => demo::run(&workspace, &options),
        // The summary must be the last line of output, so a test failure only sets the exit code.
        Command::Test { suites, selection } => {
            let passed = test::run(&workspace, &suites, &selection)?;
            return Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        Command::Bench { what, arguments } => lab::bench(&workspace, what, &arguments),
        Command::Vm { what } => lab::vm(&workspace, &what),
        Command::Lint => lint::run(&workspace),
        Command::Docs => docs::build(&workspace),
        Command::Generate => generate::write(&workspace),
    }?;
    Ok(ExitCode::SUCCESS)
}
