//! The parts of `explain` that need only the API server: its arguments, the cluster state checks and its output.

mod network_policies;
mod print;

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

use announcer_core::{
    explain::{Explanation, Query, Target, explain},
    state::{ClusterState, Moment, ObjectName},
};
use announcer_kube::{
    client::ApiServer,
    watch::{list, request::server_time},
};

use super::Output;

/// Maximum number of VIP and port combinations to test.
pub const MAX_PORTS: usize = 8;

/// The arguments that `announcer explain` and `kubectl announcer explain` share.
#[derive(Debug, clap::Args)]
#[command(about = None, long_about = None)]
pub struct ExplainArgs {
    /// IP address, Service (NAME, svc/NAME or NAMESPACE/NAME) or host name to diagnose, optionally followed by `:PORT`
    #[arg(value_name = "ADDRESS|SERVICE|HOST")]
    pub target: String,
    /// Source IP of the affected client
    #[arg(long, value_name = "ADDRESS")]
    pub from: Option<IpAddr>,
    /// Also show the checks of announcer's internals, and the source ports of the test connections
    #[arg(long)]
    all: bool,
    /// Check only the cluster state; do not query agents or send probes
    #[arg(long)]
    pub quiet: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: Output,
}

/// The cluster state, and the results of the checks that use nothing else.
#[derive(Debug)]
pub struct StateChecks {
    pub state: ClusterState,
    /// The current time on the clock of `state`.
    pub now: Moment,
    pub explanation: Explanation,
}

/// Reads the cluster state and checks it.
///
/// # Errors
/// Fails if the state cannot be read.
pub async fn check_state(api: &ApiServer, announcer_namespace: &str, query: &Query) -> anyhow::Result<StateChecks> {
    let mut state = list::read(api, announcer_namespace, &[]).await?;
    let time = server_time(&api.client).await?;
    let now = list::set_lease_ages(&mut state, time);
    let mut explanation = explain(&state, now, query);
    let paths = explanation.paths.iter_mut().take(MAX_PORTS);
    futures::future::join_all(paths.map(async |path| {
        path.network_policies = network_policies::of_service(&api.client, &path.service).await;
    }))
    .await;
    Ok(StateChecks { state, now, explanation })
}

/// Parses a target such as `10.0.10.200:443`, `[fd00::1]:443`, `shop/web:80`, `web.home.lan` or
/// `https://web.home.lan/login`. `namespace` applies to `web` and `svc/web`.
///
/// # Errors
/// Fails if the port is not a number.
pub fn query(text: &str, namespace: &str, client: Option<IpAddr>) -> anyhow::Result<Query> {
    if let Some((scheme, rest)) = text.split_once("://") {
        let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let of_scheme = [("http", 80), ("https", 443)].into_iter().find(|(name, _)| *name == scheme);
        let query = query(host, namespace, client)?;
        return Ok(Query { port: query.port.or(of_scheme.map(|(_, port)| port)), ..query });
    }
    // `explain` prints ports as `53/UDP`, and checks all protocols of a port.
    let is_protocol = |suffix: &str| ["tcp", "udp", "sctp"].iter().any(|name| suffix.eq_ignore_ascii_case(name));
    let text = text
        .rsplit_once('/')
        .filter(|(rest, suffix)| rest.contains(':') && is_protocol(suffix))
        .map_or(text, |(rest, _)| rest);
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Ok(Query { target: Target::Address(address.ip()), port: Some(address.port()), client });
    }
    if let Ok(address) = text.trim_matches(['[', ']']).parse() {
        return Ok(Query { target: Target::Address(address), port: None, client });
    }
    let (name, port) = match text.rsplit_once(':') {
        Some((name, port)) => {
            let port =
                port.parse().map_err(|_| anyhow::anyhow!("invalid port {port:?} in {text:?}: expected a number"))?;
            (name, Some(port))
        }
        None => (text, None),
    };
    let target = match name.split_once('/') {
        Some((prefix, name)) => {
            let namespace = if matches!(prefix, "svc" | "service" | "services") { namespace } else { prefix };
            Target::Service(ObjectName { namespace: namespace.to_owned(), name: name.to_owned() })
        }
        None if name.contains('.') => {
            let found = (name, 0).to_socket_addrs().map(|found| found.map(|address| address.ip()).collect());
            Target::Name(name.to_owned(), found.unwrap_or_default())
        }
        None => Target::Service(ObjectName { namespace: namespace.to_owned(), name: name.to_owned() }),
    };
    Ok(Query { target, port, client })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explain_target_is_parsed_as_ip_address_service_name_or_url() {
        let target = |text| query(text, "default", None).map(|query| (query.target, query.port)).unwrap();
        let service = |namespace: &str, name: &str| {
            Target::Service(ObjectName { namespace: namespace.to_owned(), name: name.to_owned() })
        };
        let address = |text: &str| Target::Address(text.parse().unwrap());
        assert_eq!(target("10.0.10.200"), (address("10.0.10.200"), None));
        assert_eq!(target("10.0.10.200:443"), (address("10.0.10.200"), Some(443)));
        assert_eq!(target("fd00::1"), (address("fd00::1"), None));
        assert_eq!(target("[fd00::1]:443"), (address("fd00::1"), Some(443)));
        assert_eq!(target("shop/web:80"), (service("shop", "web"), Some(80)));
        assert_eq!(target("svc/web:80"), (service("default", "web"), Some(80)));
        assert_eq!(target("web:53/UDP"), (service("default", "web"), Some(53)));
        assert_eq!(target("web"), (service("default", "web"), None));
        assert_eq!(target("https://10.0.10.200/login?next=a:b"), (address("10.0.10.200"), Some(443)));
        assert_eq!(target("http://[fd00::1]:8080"), (address("fd00::1"), Some(8080)));
        assert!(query("shop/web:http", "default", None).unwrap_err().to_string().contains("\"http\""));
    }
}
