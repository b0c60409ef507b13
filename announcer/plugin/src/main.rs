//! `kubectl announcer`: parses the command line and runs the subcommands.

#[expect(dead_code, reason = "no command uses the module yet")]
mod agents;

use std::process::ExitCode;

use announcer_kube::cli::{cluster::ClusterAccess, migrate, pools, show, style};
use clap::Parser;

/// Inspect and troubleshoot the announcer load balancer
#[derive(Debug, Parser)]
#[command(name = "kubectl-announcer", bin_name = "kubectl announcer", version)]
// Outside announcer's pods, POD_NAMESPACE says nothing about where announcer runs.
#[command(mut_arg("announcer_namespace", |arg| arg.env("ANNOUNCER_NAMESPACE")))]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    access: ClusterAccess,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show IP pools, allocated and free IPs, and why Services are pending
    Pools(pools::Pools),
    /// Convert another load balancer's configuration and print the migration steps
    Migrate(migrate::Migrate),
}

impl Command {
    async fn run(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        match self {
            Self::Pools(args) => args.run(access).await,
            Self::Migrate(args) => tokio::task::spawn_blocking(move || args.run()).await?,
        }
    }

    /// Returns the exit code for a command that could not run. Commands whose exit code 1 reports a result use 2.
    fn error_code(&self) -> ExitCode {
        match self {
            Self::Pools(args) => args.error_code(),
            _ => ExitCode::FAILURE,
        }
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let Cli { command, access } = Cli::parse();
    let error_code = command.error_code();
    command.run(&access).await.unwrap_or_else(|error| {
        anstream::eprintln!("{} {}", style::paint(style::BAD, "error:"), show::error_message(&error));
        error_code
    })
}
