//! The flags that `monitor` and `capture` share.

use std::net::IpAddr;

use announcer_cli::cluster::ClusterAccess;

use crate::target::Target;

/// Selects which packets to show and when to exit. The agents apply the filter.
#[derive(Debug, clap::Args)]
pub(crate) struct PacketFilter {
    /// Show only packets to or from this IP, or the IPs of this Service (NAME, svc/NAME or NAMESPACE/NAME)
    #[arg(value_name = "ADDRESS|SERVICE")]
    target: Option<Target>,
    /// Show only packets of this client IP
    #[arg(long, value_name = "ADDRESS")]
    client: Option<IpAddr>,
    /// Show only packets with these outcomes, such as `forwarded`; `drop` matches all dropped packets
    #[arg(long, value_name = "OUTCOME", value_delimiter = ',')]
    outcome: Vec<String>,
    /// Exit after this number of packets
    #[arg(long, short, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// Exit after this duration; monitoring adds overhead to every load balancer packet
    #[arg(long, value_name = "TIME", default_value = "10m")]
    duration: jiff::SignedDuration,
}

impl PacketFilter {
    /// Returns the IP addresses that the target selects. Without a target, the list is empty.
    ///
    /// # Errors
    /// Fails if the target is a Service that cannot be found or has no IP.
    pub(crate) async fn addresses(&self, access: &ClusterAccess) -> anyhow::Result<Vec<IpAddr>> {
        match &self.target {
            None => Ok(Vec::new()),
            Some(target) => target.addresses(access).await,
        }
    }

    /// Returns the equivalent arguments for `announcer monitor` and `announcer capture`.
    pub(crate) fn arguments(&self, addresses: &[IpAddr]) -> Vec<String> {
        let mut arguments = Vec::from_iter(addresses.iter().map(ToString::to_string));
        arguments.extend(self.client.map(|client| format!("--client={client}")));
        arguments.extend(self.outcome.iter().map(|outcome| format!("--outcome={outcome}")));
        arguments.extend(self.count.map(|count| format!("--count={count}")));
        arguments.push(format!("--duration={}", self.duration));
        arguments
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        filter: PacketFilter,
    }

    #[tokio::test]
    async fn every_flag_is_passed_to_agent() {
        let line = "monitor --outcome drop,forwarded -c 3 fd00::1 --client 192.0.2.1 --duration 90s";
        let filter = Command::parse_from(line.split(' ')).filter;
        assert_eq!(
            filter.arguments(&filter.addresses(&ClusterAccess::default()).await.unwrap()).join(" "),
            "fd00::1 --client=192.0.2.1 --outcome=drop --outcome=forwarded --count=3 --duration=PT1M30S"
        );
    }
}
