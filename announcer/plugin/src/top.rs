//! `kubectl announcer top`: shows live traffic rates per VIP.

use std::process::ExitCode;

use announcer_kube::cli::{cluster::ClusterAccess, style, top::TopOptions};
use anyhow::Context;

use crate::agents::Agents;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    options: TopOptions,
}

impl Args {
    pub(crate) async fn run(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        let agents = Agents::connect(access).await?;
        // Each agent collects the counters of all nodes.
        let pod = style::progress("Connecting to an agent", agents.any()).await?;
        let (interval, count) = (self.options.interval.to_string(), self.options.updates().to_string());
        let mut running =
            agents.stream(pod, &["top", "--output=json", "--interval", &interval, "--count", &count]).await?;
        let mut document = String::new();
        while let Some(line) = style::progress("Measuring traffic", running.line()).await {
            document += &line;
            // The JSON is indented, so only the end of a document has a brace in the first column.
            if line == "}" {
                let top = serde_json::from_str(&std::mem::take(&mut document));
                self.options.show(top.with_context(|| pod.incompatible())?)?;
            }
        }
        running.finish().await?.success(pod)?;
        Ok(ExitCode::SUCCESS)
    }
}
