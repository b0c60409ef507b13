//! Parses the command line and runs the subcommands.

mod cleanup;
mod connectivity_server;
mod explain;
mod packets;
mod query;
mod report;
mod status;
mod top;

use std::process::ExitCode;

use announcer_cli::{cluster, migrate, pools, render, show, view_format::Format};
use anyhow::Context;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::{
    config::{PathFlags, Settings},
    observe::control::{self, path},
};

/// An eBPF load balancer for bare-metal Kubernetes: allocates and announces LoadBalancer IPs and forwards their traffic
#[derive(Debug, Parser)]
#[command(name = "announcer", version, about, max_term_width = 80)]
pub struct Cli {
    /// Exit when standard input is closed, which is how a container runtime signals the end of an exec session
    #[arg(long, hide = true)]
    exit_on_eof: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the node agent
    Agent(Box<Settings>),
    /// Show the cluster's health: problems by severity, and nodes
    Status(status::StatusQuery),
    /// List the load balancer IPs and the node that announces each
    Vips(AgentQuery),
    /// Show traffic rates per load balancer IP across all nodes; refreshes continuously on a terminal
    Top(top::TopQuery),
    /// List the Services with their forwarding path, backend nodes and endpoints
    Services(AgentQuery),
    /// Check the health of the local agent, for liveness and readiness probes; exits with 0 if healthy
    Health(Health),
    /// Check each step between a client and a pod, and report the cause of a failure or its candidates
    Explain(explain::Explain),
    /// Print load balancer packets on this node, and what the datapath did with each
    Monitor(packets::Monitor),
    /// Capture load balancer packets on this node to a pcapng file, annotated with the datapath's verdicts
    Capture(packets::Capture),
    /// Show IP pools, allocated and free IPs, and why Services are pending
    // The variant and its first field would otherwise both define an argument group `Pools`.
    #[group(skip)]
    Pools {
        #[command(flatten)]
        pools: pools::Pools,
        #[command(flatten)]
        access: cluster::ClusterAccess,
    },
    /// Print this node's state, settings and metrics for a bug report; contains no secrets
    Report(report::ReportQuery),
    /// Check a migration from another load balancer, and write its Git commits
    Migrate {
        #[command(flatten)]
        migrate: migrate::command::Migrate,
        #[command(flatten)]
        access: cluster::ClusterAccess,
    },
    /// Remove announcer's BPF programs, maps, nftables rules and files from this node
    Cleanup(cleanup::Cleanup),
    /// Run the test server for `kubectl announcer connectivity test`
    #[command(hide = true)]
    ConnectivityServer,
    /// Print a shell completion script; for example, `source <(announcer completions bash)`
    Completions {
        /// Shell to print the script for
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command to a directory
    Man {
        /// Directory to write the man pages to; created if it does not exist
        directory: std::path::PathBuf,
    },
}

/// Flags of the commands that query the running agent.
#[derive(Debug, clap::Args)]
struct AgentQuery {
    #[command(flatten)]
    paths: PathFlags,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: Format,
}

#[derive(Debug, clap::Args)]
struct Health {
    #[command(flatten)]
    paths: PathFlags,
    /// Also check that the datapath is ready, and print the reason if it is not
    #[arg(long)]
    ready: bool,
}

impl Health {
    fn run(&self) -> anyhow::Result<()> {
        let path = if self.ready { path::READY } else { path::ALIVE };
        let answer: String = control::request(&self.paths.load()?.control_socket(), path)?;
        println!("{answer}");
        Ok(())
    }
}

/// Parses the command line and runs the subcommand. Errors are printed to standard error.
#[must_use]
pub fn run() -> ExitCode {
    let matches = command().get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if cli.exit_on_eof {
        std::thread::spawn(|| {
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            std::process::exit(1);
        });
    }
    let mut error_code = ExitCode::FAILURE;
    let success = |()| ExitCode::SUCCESS;
    let outcome = match cli.command {
        Command::Agent(_) => run_agent(&matches).map(success),
        Command::Status(query) => query.run(),
        Command::Vips(query) => query::show(&query, path::VIPS, render::vips).map(success),
        Command::Top(query) => query.run().map(success),
        Command::Services(query) => query::show(&query, path::SERVICES, render::services).map(success),
        Command::Health(health) => health.run().map(success),
        Command::Pools { pools, access } => {
            error_code = pools.error_code();
            cluster::block_on(pools.run(&access))
        }
        Command::Explain(explain) => {
            error_code = ExitCode::from(announcer_core::explain::Conclusion::ERROR);
            explain.run()
        }
        Command::Monitor(monitor) => monitor.run().map(success),
        Command::Capture(capture) => capture.run().map(success),
        Command::Report(report) => report.run().map(success),
        Command::Migrate { migrate, access } => cluster::block_on(migrate.run(&access)),
        Command::Cleanup(cleanup) => cleanup.run().map(success),
        Command::ConnectivityServer => connectivity_server::run().map(success),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command(), "announcer", &mut script);
            show::write(&String::from_utf8_lossy(&script)).map(success)
        }
        Command::Man { directory } => {
            let written =
                std::fs::create_dir_all(&directory).and_then(|()| clap_mangen::generate_to(command(), &directory));
            let why = || format!("cannot write man pages to {}", directory.display());
            written.with_context(why).map(success)
        }
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("announcer: {}", show::error_message(&error));
        error_code
    })
}

/// Runs the agent. The settings are loaded from `matches`, which distinguishes a flag's value from its default.
fn run_agent(matches: &clap::ArgMatches) -> anyhow::Result<()> {
    let flags = matches.subcommand_matches("agent").context("the command is not `agent`")?;
    crate::agent::run(Settings::load(flags)?)
}

/// Builds the clap command. Empty environment variables are treated as unset.
fn command() -> clap::Command {
    fn without_empty_variables(command: clap::Command) -> clap::Command {
        let unset_if_empty = |arg: clap::Arg| match arg.get_env().map(std::env::var_os) {
            Some(Some(value)) if value.is_empty() => arg.env(None::<&str>),
            _ => arg,
        };
        command.mut_args(unset_if_empty).mut_subcommands(without_empty_variables)
    }
    without_empty_variables(Cli::command())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn query_commands_accept_output_flag() {
        for command in ["status", "vips", "top", "services", "pools", "monitor", "cleanup"] {
            assert!(Cli::try_parse_from(["announcer", command, "--output", "json"]).is_ok(), "{command}");
            assert!(Cli::try_parse_from(["announcer", command, "-o", "table"]).is_ok(), "{command}");
        }
    }
}
