//! What runs `announcer-tests`: the benchmarks, a VM's shell, and the cases for `test`.

use std::process::Command;

use anyhow::{Result, bail};
use clap::ValueEnum;

use crate::setup::{self, Need};
use crate::workspace::{Profile, Workspace};
use crate::{build, kube};

/// What can be measured.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Bench {
    /// Nanoseconds a packet, by BPF_PROG_TEST_RUN
    Datapath,
    /// Packets through the lab, by announcer and by kube-proxy's rules
    Lab,
    /// Time and memory for 10,000 ports with 100,000 endpoints
    Scale,
    /// What clients notice when agents, nodes, links and pods die
    Failover,
    /// What clients notice when the routes of a BGP router change
    Routes,
    /// Time and writes until 10,000 Services have an address
    Ipam,
}

/// What can be done with a virtual machine.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Vm {
    /// Boot one with this terminal as its console; `exit` ends it, Ctrl-A X cuts its power
    Shell {
        /// 6.1, 6.12 or newest
        #[arg(long, default_value = "6.12")]
        kernel: String,
    },
}

/// `cargo xtask vm`
///
/// # Errors
/// Not root, a build fails, or the VM does not boot.
pub(crate) fn vm(workspace: &Workspace, Vm::Shell { kernel }: &Vm) -> Result<()> {
    setup::require_root("cargo xtask vm")?;
    setup::run(workspace, &[Need::Build, Need::Lab, Need::Vm])?;
    build::for_tests(workspace, Profile::Debug)?;
    build::guest(workspace, "announcer-guest")?;
    run(announcer_tests(workspace, Profile::Debug)?.args(["vm-shell", "--kernel", kernel]))
}

/// `cargo xtask bench`
///
/// # Errors
/// Not root, a build fails, or the measurement does.
pub(crate) fn bench(workspace: &Workspace, what: Bench, arguments: &[String]) -> Result<()> {
    setup::require_root("cargo xtask bench")?;
    let (what, needs, profile): (_, &[Need], _) = match what {
        // The kernel measures, so it is all the same how this program is built.
        Bench::Datapath => ("datapath", &[Need::Build], Profile::Debug),
        Bench::Lab => ("lab", &[Need::Build, Need::Kube, Need::Lab, Need::Proxy], Profile::Release),
        Bench::Scale => ("scale", &[Need::Build, Need::Lab], Profile::Release),
        Bench::Failover => ("failover", &[Need::Build, Need::Kube, Need::Lab], Profile::Release),
        Bench::Routes => {
            ("routes", &[Need::Build, Need::Kube, Need::Lab, Need::Routers, Need::Proxy], Profile::Release)
        }
        Bench::Ipam => ("ipam", &[Need::Build, Need::Kube, Need::Lab], Profile::Release),
    };
    setup::run(workspace, needs)?;
    if what == "routes" {
        build::next_layout(workspace)?;
    }
    build::for_tests(workspace, profile)?;
    let mut command = announcer_tests(workspace, profile)?;
    command.args(["bench", what]).args(arguments);
    run(&mut command)
}

/// `announcer-tests` with what it has to know of the builds.
///
/// # Errors
/// The caller's directory of API server binaries lacks one.
pub(crate) fn announcer_tests(workspace: &Workspace, profile: Profile) -> Result<Command> {
    let mut command = Command::new(workspace.binary(profile, "announcer-tests"));
    command
        .current_dir(workspace.root())
        .env("ANNOUNCER_BIN", workspace.binary(profile, "announcer"))
        .env("ANNOUNCER_NEXT", workspace.binary(Profile::Debug, "announcer-next"))
        .env("ANNOUNCER_GUEST", workspace.binary(profile, "announcer-guest"))
        .env("ANNOUNCER_KERNELS", workspace.kernels())
        .env("ANNOUNCER_IMAGES", workspace.binary(profile, ""))
        .env(kube::ASSETS, kube::assets(workspace)?);
    Ok(command)
}

/// Runs a command with this terminal.
///
/// # Errors
/// It cannot be started, or fails.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let status = command.status()?;
    if !status.success() {
        bail!("{} ended with {status}", command.get_program().display());
    }
    Ok(())
}
