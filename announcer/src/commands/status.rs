//! `announcer status`: a one-screen summary of the cluster, as seen by this node's agent.

use std::{path::Path, process::ExitCode, time::Duration};

use announcer_cli::{Output, render, show, style};
use announcer_kube::view::{ClusterView, local::LocalNode};
use anyhow::bail;

use super::{AgentQuery, query};
use crate::observe::control::{self, path};

#[derive(Debug, clap::Args)]
pub(super) struct StatusQuery {
    #[command(flatten)]
    agent: AgentQuery,
    /// Show one node's kernel, interfaces, maps and problems. `kubectl announcer` queries the named node
    #[arg(long, value_name = "NODE", num_args = 0..=1, default_missing_value = "")]
    node: Option<String>,
    /// Exit with code 1 if the cluster has an error (warnings are ignored). With --node, exit with code 1 if the node
    /// has any problem other than the hypervisor firewall notice
    #[arg(long)]
    check: bool,
    /// Refresh the output every two seconds
    #[arg(long, conflicts_with = "check")]
    watch: bool,
}

impl StatusQuery {
    pub(super) fn run(&self) -> anyhow::Result<ExitCode> {
        let socket = self.agent.paths.load()?.control_socket();
        loop {
            let (text, passes_check) = self.read(&socket)?;
            if self.watch && self.agent.output.output() == Output::Table {
                style::clear_screen();
            }
            show::write(&text)?;
            if !self.watch || query::is_abandoned() {
                return Ok(if self.check && !passes_check { ExitCode::FAILURE } else { ExitCode::SUCCESS });
            }
            std::thread::sleep(Duration::from_secs(2));
        }
    }

    /// Returns the formatted status, and whether it passes `--check`.
    fn read(&self, socket: &Path) -> anyhow::Result<(String, bool)> {
        let Some(name) = &self.node else {
            let view: ClusterView = control::request(socket, path::STATUS)?;
            return Ok((self.agent.output.status(&view)?, view.passes_check()));
        };
        let local: LocalNode = control::request(socket, path::NODE)?;
        if !name.is_empty() && *name != local.node {
            bail!("this agent runs on node {}; use `kubectl announcer status --node {name}`", local.node);
        }
        Ok((show::format(self.agent.output.output(), &local, render::node)?, local.passes_check()))
    }
}
