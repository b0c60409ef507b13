//! `kubectl announcer monitor`: prints load balancer packets on all nodes, and what the datapath did with each.

use std::process::ExitCode;

use announcer_cli::{Output, cluster::ClusterAccess, show, style};
use futures::{StreamExt, stream::FuturesUnordered};
use tokio::sync::mpsc;

use crate::{
    agents::{AgentError, AgentPod, Agents},
    packet_filter::PacketFilter,
};

/// The exit code with which `announcer` rejects its arguments.
const USAGE_ERROR: u8 = 2;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    filter: PacketFilter,
    /// Show only the packets on this node [default: all nodes, because a connection usually passes two]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Output format; JSON prints one packet per line
    #[arg(long, short, value_enum, default_value_t)]
    output: Output,
}

impl Args {
    pub(crate) async fn run(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        let agents = Agents::connect(access).await?;
        let pods = match &self.node {
            Some(node) => std::slice::from_ref(agents.on_node(node)?),
            None => agents.pods(),
        };
        // In both formats, a line is a packet, so the output of different nodes can be interleaved.
        let is_structured = matches!(self.output, Output::Json | Output::Yaml);
        let filter = self.filter.arguments(&self.filter.addresses(access).await?);
        let mut arguments = vec!["monitor", if is_structured { "--output=json" } else { "--output=table" }];
        arguments.extend(filter.iter().map(String::as_str));

        let (sender, mut packets) = mpsc::channel(64);
        let mut nodes: FuturesUnordered<_> = pods.iter().map(|pod| watch(&agents, pod, &arguments, &sender)).collect();
        let (mut printed, mut failed) = (0, 0);
        loop {
            tokio::select! {
                // Print all queued packets before checking whether the last node has finished.
                biased;
                Some(packet) = packets.recv() => {
                    printed += 1;
                    if !self.print(&packet)? || Some(printed) == self.filter.count {
                        return Ok(ExitCode::SUCCESS);
                    }
                }
                ended = nodes.next() => match ended {
                    None if packets.is_empty() => return Ok(ExitCode::SUCCESS),
                    None | Some(Ok(())) => {}
                    Some(Err(error)) => {
                        failed += 1;
                        let affects_all =
                            matches!(error, AgentError::Forbidden { .. } | AgentError::Failed { code: USAGE_ERROR, .. });
                        if affects_all || failed == pods.len() {
                            return Err(error.into());
                        }
                        let warning = style::paint(style::WARNING, "warning:");
                        anstream::eprintln!("{warning} the packets of one node are missing: {error}");
                    }
                },
            }
        }
    }

    /// Prints one packet. Returns false if the reader has closed the pipe.
    fn print(&self, packet: &str) -> anyhow::Result<bool> {
        show::write_if_open(&match self.output {
            Output::Table => style::fold(packet, style::width()),
            Output::Json => packet.to_owned(),
            Output::Yaml => {
                let packet: serde_json::Value = serde_json::from_str(packet)?;
                format!("---\n{}", serde_saphyr::to_string(&packet)?)
            }
        })
    }
}

/// Runs the monitor in one pod, and sends each line of its output to `packets`.
async fn watch(
    agents: &Agents,
    pod: &AgentPod,
    arguments: &[&str],
    packets: &mpsc::Sender<String>,
) -> Result<(), AgentError> {
    let mut running = agents.stream(pod, arguments).await?;
    while let Some(packet) = running.line().await {
        for warning in running.take_stderr().lines() {
            eprintln!("{}: {warning}", pod.node);
        }
        // The receiver outlives this future.
        let _ = packets.send(packet).await;
    }
    running.finish().await?.success(pod).map(drop)
}
