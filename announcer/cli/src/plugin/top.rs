//! `kubectl announcer top`: shows live traffic rates per VIP.

use std::process::ExitCode;

use announcer_cli::{cluster::ClusterAccess, style, top::TopOptions};
use announcer_kube::traffic_rates::Top;
use anyhow::Context;

use crate::{
    agents::{AgentPod, Agents, Running},
    target::Target,
};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Show only this IP, or the IPs of this Service (NAME, svc/NAME or NAMESPACE/NAME)
    #[arg(value_name = "ADDRESS|SERVICE", conflicts_with = "all_namespaces")]
    target: Option<Target>,
    #[command(flatten)]
    options: TopOptions,
    /// Ignore -n
    #[arg(long, short = 'A')]
    all_namespaces: bool,
}

impl Args {
    pub(crate) async fn run(self, access: &ClusterAccess) -> anyhow::Result<ExitCode> {
        let agents = Agents::connect(access).await?;
        let addresses = match &self.target {
            Some(target) => Some(target.addresses(access).await?),
            None => None,
        };
        // Each agent collects the counters of all nodes.
        let pod = style::progress("Connecting to an agent", agents.any()).await?;
        let (interval, count) = (self.options.interval.to_string(), self.options.updates().to_string());
        let mut running =
            agents.stream(pod, &["top", "--output=json", "--interval", &interval, "--count", &count]).await?;
        let prefix = access.explicit_namespace().filter(|_| !self.all_namespaces).map(|name| format!("{name}/"));
        while let Some(mut top) = style::progress("Measuring traffic", next_sample(&mut running, pod)).await? {
            if let Some(addresses) = &addresses {
                top.vips.retain(|row| addresses.contains(&row.vip.address));
            } else if let Some(prefix) = &prefix {
                top.vips.retain(|row| row.vip.services.iter().any(|service| service.starts_with(prefix)));
            }
            self.options.show(top)?;
        }
        running.finish().await?.success(pod)?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Reads the next sample of `announcer top --output=json`, which runs in `pod`. Returns `None` at the end of the output.
///
/// # Errors
/// Fails if the agent's version has a different format.
pub(crate) async fn next_sample(running: &mut Running, pod: &AgentPod) -> anyhow::Result<Option<Top>> {
    running.object().await.with_context(|| pod.incompatible())
}
