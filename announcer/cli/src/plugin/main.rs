//! `kubectl announcer`: parses the command line and runs the subcommands.

mod agents;
mod capture;
mod cleanup;
mod completion;
mod connectivity;
mod explain;
mod local_connections;
mod monitor;
mod packet_filter;
#[cfg(test)]
mod reference;
mod report;
mod request;
mod status;
mod target;
mod top;
mod ui;
mod version;
mod views;

use std::process::ExitCode;

use announcer_cli::{cluster::ClusterAccess, migrate, pools, show, style};
use clap::Parser;

/// Inspect and troubleshoot the announcer load balancer
#[derive(Debug, Parser)]
#[command(name = "kubectl-announcer", bin_name = "kubectl announcer", version, max_term_width = 80)]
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
    /// Show the cluster's health: findings by severity, the Services that they affect, and the nodes
    #[command(arg = all_namespaces())]
    Status(status::Args),
    /// List the Services with their health, IPs, endpoints and the nodes that announce them
    #[command(visible_alias = "svc")]
    Services(views::Selection),
    /// List the load balancer IPs and the nodes that announce each
    Vips(views::Selection),
    /// List the BGP sessions of all nodes
    #[command(arg = all_namespaces())]
    Bgp(views::Bgp),
    /// Check each step between a client and a pod, and report the cause of a failure or its candidates
    Explain(explain::Args),
    /// Show IP pools, allocated and free IPs, and why Services are pending
    #[command(arg = all_namespaces())]
    Pools(pools::Pools),
    /// Check a migration from another load balancer, and write its Git commits
    Migrate(migrate::command::Migrate),
    /// Show the versions of the plugin and the agents
    Version(version::Args),
    /// Print a shell completion script; for example, `source <(kubectl announcer completions bash)`
    #[command(alias = "completion")]
    Completions(completion::Args),
    /// Serve a dashboard with health, traffic and recent failovers on this machine
    Ui(ui::Args),
    /// Show traffic rates per load balancer IP across all nodes; refreshes continuously on a terminal
    Top(top::Args),
    /// Print load balancer packets on all nodes, and what the datapath did with each
    Monitor(monitor::Args),
    /// Capture load balancer packets on one node to a pcapng file, annotated with the datapath's verdicts
    Capture(capture::Args),
    /// Collect the state and logs of all agents in an archive for a bug report; contains no secrets
    Report(report::Args),
    /// Test the load balancer with temporary Services
    #[command(subcommand)]
    Connectivity(connectivity::Args),
    /// Remove the datapath from every reachable node, after announcer has been uninstalled
    ///
    /// Stops all traffic to load balancer IPs. Exits with 1 if a node was not cleaned, and with 2 if the cleanup cannot
    /// run. Needs a cluster administrator's permissions.
    Cleanup(cleanup::Args),
}

/// Returns `-A` for a command that always shows the whole cluster. kubectl also ignores it for cluster-scoped objects.
fn all_namespaces() -> clap::Arg {
    clap::Arg::new("all_namespaces").long("all-namespaces").short('A').action(clap::ArgAction::SetTrue).hide(true)
}

impl Command {
    async fn run(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        match self {
            Self::Status(args) => args.run(access).await,
            Self::Services(args) => args.services(access).await,
            Self::Vips(args) => args.vips(access).await,
            Self::Bgp(args) => args.run(access).await,
            Self::Version(args) => args.run(access).await,
            Self::Completions(args) => args.run(),
            Self::Explain(args) => args.run(access).await,
            Self::Connectivity(args) => args.run(access).await,
            Self::Cleanup(args) => args.run(access).await,
            Self::Ui(args) => args.run(access).await,
            Self::Top(args) => args.run(access).await,
            Self::Monitor(args) => args.run(access).await,
            Self::Capture(args) => args.run(access).await,
            Self::Report(args) => args.run(access).await,
            Self::Pools(args) => args.run(access).await,
            Self::Migrate(args) => args.run(access).await,
        }
    }

    /// Returns the exit code for a command that could not run. Commands whose exit code 1 reports a result use 2.
    fn error_code(&self) -> ExitCode {
        match self {
            Self::Status(_) | Self::Connectivity(_) | Self::Cleanup(_) => ExitCode::from(2),
            Self::Explain(_) => ExitCode::from(announcer_core::explain::Conclusion::ERROR),
            Self::Pools(args) => args.error_code(),
            _ => ExitCode::FAILURE,
        }
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    if let Some(words) = completion::requested_words(std::env::args_os()) {
        return completion::complete(&words).await.unwrap_or(ExitCode::FAILURE);
    }
    let Cli { command, access } = Cli::parse();
    let error_code = command.error_code();
    command.run(&access).await.unwrap_or_else(|error| {
        anstream::eprintln!("{} {}", style::paint(style::BAD, "error:"), show::error_message(&error));
        error_code
    })
}
