//! The rule that every step of a migration must keep: `status` agrees with real requests.

use std::net::{SocketAddr, TcpStream};

use anyhow::{Context, ensure};
use serde_json::Value;

use super::{WITHIN, items};
use crate::support::{
    cluster::{Cluster, plugin},
    kube::{Kind, objects::NAMESPACE},
    lab::Namespace,
    shared_cluster::FETCH_TIMEOUT,
    wait::wait_for,
};

/// The result of `kubectl announcer status --check`.
pub(super) struct Status {
    pub(super) passes_check: bool,
    pub(super) view: Value,
}

/// Runs the plugin's `status --check`.
pub(super) fn status(cluster: &Cluster) -> anyhow::Result<Status> {
    let mut command = cluster.lab.lan.command(plugin::binary()?);
    command.env("KUBECONFIG", &cluster.control.kubeconfig).env_remove("HTTPS_PROXY").env_remove("https_proxy");
    let output = command.args(["status", "--check", "--output", "json"]).output()?;
    let view = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    Ok(Status { passes_check: output.status.success(), view })
}

/// Waits until no Service that `client` can connect to reads unreachable, and none that it cannot connect to reads
/// healthy. Call this once a commit has taken effect, because the rule holds trivially before the Services are adopted.
pub(super) fn ensure_truthful(cluster: &Cluster, client: &Namespace, step: &str) -> anyhow::Result<()> {
    wait_for(&format!("status agrees with the requests after {step}"), WITHIN, || {
        for service in items(&status(cluster)?.view["services"]) {
            let name = service["name"].as_str().context("a Service has no name")?;
            let Some(address) = first_port(cluster, name)? else { continue };
            let works = client.run(|| TcpStream::connect_timeout(&address, FETCH_TIMEOUT)).is_ok();
            let wrong = if works { "unreachable" } else { "healthy" };
            ensure!(
                service["health"] != wrong,
                "{name} reads {wrong}, but connecting to it succeeds: {works}; {service}"
            );
        }
        Ok(true)
    })
}

/// Waits until the check of the last commit passes.
pub(super) fn wait_check_passes(cluster: &Cluster) -> anyhow::Result<()> {
    wait_for("the check of commit 3 passes", WITHIN, || {
        let status = status(cluster)?;
        ensure!(status.passes_check, "{}", status.view["findings"]);
        Ok(true)
    })
}

/// Returns a Service's IP and first port, or `None` if it has no IP.
fn first_port(cluster: &Cluster, name: &str) -> anyhow::Result<Option<SocketAddr>> {
    let service = cluster.api().get(Kind::Service, Some(NAMESPACE), name)?.context("the Service is gone")?;
    let port = service["spec"]["ports"][0]["port"].as_u64().context("the Service has no port")?.try_into()?;
    Ok(cluster.addresses(name)?.first().map(|ip| SocketAddr::new(*ip, port)))
}
