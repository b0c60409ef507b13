//! `kubectl announcer capture`: writes one node's load balancer packets to a local pcapng file.

use std::{
    fs::File,
    io::{ErrorKind, IsTerminal, Write, stdout},
    net::IpAddr,
    path::PathBuf,
    process::ExitCode,
};

use announcer_cli::{cluster::ClusterAccess, style};
use anyhow::{Context, ensure};

use crate::{
    agents::{AgentPod, Agents},
    packet_filter::PacketFilter,
};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    filter: PacketFilter,
    /// Node to capture on [default: the leader for ADDRESS, or for the Service's first IP]
    #[arg(long, value_name = "NODE", required_unless_present = "target")]
    node: Option<String>,
    /// Output file on this machine, or `-` for standard output (for example, `| wireshark -k -i -`)
    #[arg(long, short, value_name = "FILE", default_value = "-")]
    write: PathBuf,
    /// Maximum number of bytes to capture per frame [default: 16384]
    #[arg(long, value_name = "BYTES")]
    snaplen: Option<u32>,
}

impl Args {
    pub(crate) async fn run(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        let is_stdout = self.write.as_os_str() == "-";
        ensure!(
            !(is_stdout && stdout().is_terminal()),
            "refusing to write a binary capture to a terminal: use --write FILE, or `kubectl announcer monitor`"
        );
        let agents = Agents::connect(access).await?;
        let addresses = self.filter.addresses(access).await?;
        let pod = style::progress("Connecting to an agent", self.pod(&agents, &addresses)).await?;
        let mut arguments = [vec!["capture".to_owned()], self.filter.arguments(&addresses)].concat();
        arguments.extend(self.snaplen.map(|bytes| format!("--snaplen={bytes}")));
        let mut running = agents.stream(pod, &arguments.iter().map(String::as_str).collect::<Vec<_>>()).await?;

        let cannot_write = || format!("cannot write to {}", self.write.display());
        let mut file: Box<dyn Write + Send> = if is_stdout {
            Box::new(stdout())
        } else {
            Box::new(File::create(&self.write).with_context(cannot_write)?)
        };
        eprintln!("Capturing on node {}. Press Ctrl-C to stop.", pod.node);
        while let Some(bytes) = running.bytes().await {
            // Flush each piece, so that Wireshark shows packets immediately and Ctrl-C loses none.
            match file.write_all(&bytes).and_then(|()| file.flush()) {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(ExitCode::SUCCESS),
                written => written.with_context(cannot_write)?,
            }
        }
        running.finish().await?.success(pod)?;
        Ok(ExitCode::SUCCESS)
    }

    async fn pod<'a>(&self, agents: &'a Agents, addresses: &[IpAddr]) -> anyhow::Result<&'a AgentPod> {
        if let Some(node) = &self.node {
            return Ok(agents.on_node(node)?);
        }
        let address = *addresses.first().context("specify a Service, a load balancer IP or --node")?;
        let vips = agents.vips(agents.any().await?).await?;
        let leader = vips.into_iter().find(|vip| vip.address == address).and_then(|vip| vip.leader);
        let leader =
            leader.with_context(|| format!("no node is the leader for {address}; select a node with --node"))?;
        Ok(agents.on_node(&leader)?)
    }
}
