//! `announcer status`: the whole cluster on one screen, as this node's agent knows it.

use std::{
    io::{IsTerminal, stdout},
    process::ExitCode,
    time::Duration,
};

use announcer_core::cluster_problems::Severity;
use anyhow::bail;

use super::{AgentQuery, Output, show, table};
use crate::observe::{
    control::{self, path},
    status::Status,
};

#[derive(Debug, clap::Args)]
pub(super) struct StatusQuery {
    #[command(flatten)]
    agent: AgentQuery,
    /// Show this node alone: its kernel, links, maps and problems. `kubectl announcer` asks the node that is named
    #[arg(long, value_name = "NODE", num_args = 0..=1, default_missing_value = "")]
    node: Option<String>,
    /// For scripts: exit code 1 if the cluster has an error; warnings do not count. With --node: if that node has any problem
    #[arg(long)]
    check: bool,
    /// Show the state anew every two seconds
    #[arg(long, conflicts_with = "check")]
    watch: bool,
}

impl StatusQuery {
    pub(super) fn run(&self) -> anyhow::Result<ExitCode> {
        let socket = self.agent.paths.load()?.control_socket();
        let format = if self.node.is_some() { table::node } else { table::status };
        loop {
            let status = control::ask::<Status>(&socket, path::STATUS)?;
            if let Some(other) = self.node.as_ref().filter(|node| !node.is_empty() && **node != status.node) {
                bail!("this is node {}: run `kubectl announcer status --node {other}`", status.node);
            }
            if self.watch && self.agent.output == Output::Table && stdout().is_terminal() {
                // Clears the terminal, as `watch` does.
                show::write("\x1b[H\x1b[2J")?;
            }
            show::print(self.agent.output, &status, format)?;
            if !self.watch || show::is_abandoned() {
                let is_broken = if self.node.is_some() {
                    !status.problems.is_empty()
                } else {
                    status.cluster_problems.iter().any(|problem| problem.severity == Severity::Error)
                };
                return Ok(if self.check && is_broken { ExitCode::FAILURE } else { ExitCode::SUCCESS });
            }
            std::thread::sleep(Duration::from_secs(2));
        }
    }
}
