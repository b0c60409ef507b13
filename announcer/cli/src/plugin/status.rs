//! `status`: the health of the whole cluster, or the details of one node.

use std::{pin::pin, process::ExitCode, time::Duration};

use announcer_cli::{
    Output,
    cluster::{ClusterAccess, parse_duration},
    render, show, style,
    view_format::Format,
};
use announcer_kube::{client::ApiServer, view, watch::list::ReadError};
use anyhow::anyhow;
use tokio::time::{sleep, timeout};

use crate::agents::{AgentError, Agents};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Duration of a read after which `--watch` stops showing the previous status as current.
const MAX_READ_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Show one node's kernel, interfaces, maps and problems. Queries the node's agent, which requires pods/exec
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Exit with code 1 if there is an error or the agents' reports are stale; warnings are ignored. With --node, exit
    /// with code 1 if the node has any problem other than the hypervisor firewall notice
    #[arg(long)]
    check: bool,
    /// Wait until --check would succeed, even if announcer is not installed yet; exit with code 1 after --timeout
    #[arg(long)]
    wait: bool,
    /// Maximum time for --wait; 0 checks once
    #[arg(long, requires = "wait", default_value = "5m", value_name = "DURATION", value_parser = parse_duration)]
    timeout: Duration,
    /// Refresh the output every two seconds
    #[arg(long, short, conflicts_with_all = ["check", "wait"])]
    watch: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: Format,
}

/// The formatted status at one time.
struct Reading {
    text: String,
    passes_check: bool,
}

impl Args {
    pub(crate) async fn run(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        let api = access.connect().await?;
        if self.watch {
            return self.watch(&api, access).await;
        }
        if self.wait && !self.timeout.is_zero() {
            return self.wait(&api, access).await;
        }
        let reading = style::progress("Reading the status", self.read(&api, access)).await?;
        show::write(&reading.text)?;
        Ok(if (self.check || self.wait) && !reading.passes_check { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    }

    async fn read(&self, api: &ApiServer, access: &ClusterAccess) -> anyhow::Result<Reading> {
        let output = self.output.output();
        let Some(node) = &self.node else {
            let view = view::read(api, access.announcer_namespace()).await?;
            let text = self.output.status(&view)?;
            return Ok(Reading { text, passes_check: view.passes_check() });
        };
        let agents = Agents::find(api, access.announcer_namespace()).await?;
        let status = agents.local_node(agents.on_node(node)?).await?;
        Ok(Reading { text: show::format(output, &status, render::node)?, passes_check: status.passes_check() })
    }

    /// Prints the first reading that passes the check, or the last one before the timeout.
    async fn wait(&self, api: &ApiServer, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        let mut last = Err(anyhow!("the API server did not respond"));
        let poll = async {
            loop {
                last = self.read(api, access).await;
                if last.as_ref().map_or_else(is_permanent, |reading| reading.passes_check) {
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        if style::progress("Waiting for announcer to become healthy", timeout(self.timeout, poll)).await.is_ok() {
            return show::write(&last?.text).map(|()| ExitCode::SUCCESS);
        }
        match last {
            Ok(reading) => show::write(&reading.text)?,
            Err(error) => eprintln!("{}", show::error_message(&error)),
        }
        eprintln!("announcer did not become healthy within {:?}", self.timeout);
        Ok(ExitCode::FAILURE)
    }

    /// Prints the status repeatedly. An outage of the API server is shown in its place, and does not end the command.
    async fn watch(&self, api: &ApiServer, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        let clear = || {
            if self.output.output() == Output::Table {
                style::clear_screen();
            }
        };
        loop {
            let mut read = pin!(self.read(api, access));
            let reading = if let Ok(reading) = timeout(MAX_READ_TIME, &mut read).await {
                reading
            } else {
                clear();
                eprintln!("The health is Unknown: no response for {} s; still waiting", MAX_READ_TIME.as_secs());
                read.await
            };
            clear();
            match reading {
                Ok(Reading { text, .. }) => {
                    let separator = if self.output == Format::Yaml { "---\n" } else { "" };
                    if !show::write_if_open(&format!("{separator}{text}"))? {
                        return Ok(ExitCode::SUCCESS);
                    }
                }
                Err(error) if is_permanent(&error) => return Err(error),
                Err(error) => eprintln!("{}; retrying", show::error_message(&error)),
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether the user lacks access, so that retrying cannot help.
fn is_permanent(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(ReadError::Forbidden { .. } | ReadError::Unauthorized))
        || matches!(error.downcast_ref(), Some(AgentError::Forbidden { .. }))
}
