//! Runs `announcer-tests` for benchmarks, VM shells and test cases.

use std::process::Command;

use anyhow::{Result, ensure};
use clap::ValueEnum;

use crate::setup::{self, Kernel, Need};
use crate::workspace::{Profile, Workspace};
use crate::{build, kube, root, test};

/// A benchmark that `cargo xtask bench` can run.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Bench {
    /// Nanoseconds per packet, measured with BPF_PROG_TEST_RUN
    Datapath,
    /// Forwarding performance in the lab, compared with kube-proxy's rules and a static route
    Lab,
    /// Time and memory for 10,000 Service ports with 100,000 endpoints
    Scale,
    /// CPU time for a new Service, and failover time, with up to 3,000 Services
    Services,
    /// Client impact of agent, node, link and pod failures
    Failover,
    /// Client impact of route changes on a BGP router
    Routes,
    /// Time and API writes to allocate IPs to 10,000 Services
    Ipam,
    /// Time that `explain` takes for a healthy Service
    Explain,
    /// CPU time, wakeups and memory of an idle agent
    Idle,
    /// Failover and traffic per node with 200 simulated agents; does not require root
    Nodes,
}

/// A subcommand of `cargo xtask vm`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Vm {
    /// Boot a VM with this terminal as its console; `exit` shuts it down, Ctrl-A X powers it off
    Shell {
        /// Kernel to boot
        #[arg(long, default_value = "6.12")]
        kernel: Kernel,
    },
}

/// Opens a shell in a VM (`cargo xtask vm`).
///
/// # Errors
/// Fails if this machine cannot run a lab, a build fails, or the VM does not boot.
pub(crate) fn vm(workspace: &Workspace, Vm::Shell { kernel }: &Vm) -> Result<()> {
    setup::run(workspace, &[Need::Root, Need::Build, Need::Lab, Need::Vm, Need::Kernel(*kernel)])?;
    build::for_tests(workspace, Profile::Debug)?;
    build::guest(workspace, "announcer-guest")?;
    let mut command = announcer_tests(workspace, Profile::Debug)?;
    command.args(["vm-shell", "--kernel", kernel.name()]);
    run_as_root(command)
}

/// Runs a benchmark (`cargo xtask bench`).
///
/// # Errors
/// Fails if this machine cannot run a lab, or if a build or the benchmark fails.
pub(crate) fn bench(workspace: &Workspace, what: Bench, arguments: &[String]) -> Result<()> {
    let (what, needs, profile): (_, &[Need], _) = match what {
        // The kernel takes the measurement, so the build profile does not matter.
        Bench::Datapath => ("datapath", &[Need::Build], Profile::Debug),
        Bench::Lab => ("lab", &[Need::Build, Need::Kube, Need::Lab, Need::Proxy, Need::Load], Profile::Release),
        Bench::Scale => ("scale", &[Need::Build, Need::Kube, Need::Lab], Profile::Release),
        Bench::Services => ("services", &[Need::Build, Need::Kube, Need::Lab, Need::Routers], Profile::Release),
        Bench::Failover => ("failover", &[Need::Build, Need::Kube, Need::Lab], Profile::Release),
        Bench::Routes => {
            ("routes", &[Need::Build, Need::Kube, Need::Lab, Need::Routers, Need::Proxy], Profile::Release)
        }
        Bench::Explain => ("explain", &[Need::Build, Need::Kube, Need::Lab], Profile::Release),
        Bench::Ipam => ("ipam", &[Need::Build, Need::Kube, Need::Lab], Profile::Release),
        Bench::Idle => ("idle", &[Need::Build, Need::Kube, Need::Lab], Profile::Release),
        Bench::Nodes => return run(test::simulator(workspace).arg("--scale").args(arguments)),
    };
    setup::run(workspace, &[&[Need::Root], needs].concat())?;
    if what == "datapath" {
        build::ebpf_object(workspace, &["bench"])?;
    }
    if what == "routes" {
        build::next_layout(workspace)?;
    }
    build::for_tests(workspace, profile)?;
    let mut command = announcer_tests(workspace, profile)?;
    command.args(["bench", what]).args(arguments);
    run_as_root(command)
}

/// Returns an `announcer-tests` command with the paths of the build artifacts in its environment.
///
/// # Errors
/// Fails if `KUBEBUILDER_ASSETS` lacks a binary.
pub(crate) fn announcer_tests(workspace: &Workspace, profile: Profile) -> Result<Command> {
    let mut command = Command::new(workspace.binary(profile, "announcer-tests"));
    command
        .current_dir(workspace.root())
        .env("ANNOUNCER_BIN", workspace.binary(profile, "announcer"))
        .env("ANNOUNCER_NEXT", workspace.binary(Profile::Debug, "announcer-next"))
        .env("ANNOUNCER_RELEASE", workspace.binary(Profile::Release, "announcer"))
        .env("ANNOUNCER_GUEST", workspace.binary(profile, "announcer-guest"))
        .env("ANNOUNCER_OBJECTS", workspace.bpf())
        .env("ANNOUNCER_KERNELS", workspace.kernels())
        .env("ANNOUNCER_IMAGES", workspace.binary(profile, ""))
        .env(kube::ASSETS, kube::assets(workspace)?);
    Ok(command)
}

/// Runs a command as root, with inherited standard input and output.
///
/// # Errors
/// Fails if the user cannot use sudo, or the command cannot be started or exits with an error.
pub(crate) fn run_as_root(command: Command) -> Result<()> {
    let program = command.get_program().to_owned();
    let status = root::command(command)?.status()?;
    ensure!(status.success(), "{} failed ({status})", program.display());
    Ok(())
}

/// Runs a command with inherited standard input and output.
///
/// # Errors
/// Fails if the command cannot be started or exits with an error.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let status = command.status()?;
    ensure!(status.success(), "{} failed ({status})", command.get_program().display());
    Ok(())
}
