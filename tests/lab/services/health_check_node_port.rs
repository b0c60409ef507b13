//! Tests `healthCheckNodePort`, which external load balancers query to find the nodes with local endpoints.

use std::{
    io::{self, ErrorKind, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use anyhow::{Context, ensure};
use serde_json::json;

use crate::support::{
    cluster::Cluster,
    kube::{
        Kind,
        objects::{self, NAMESPACE},
    },
    lab::Node,
    runner::{Case, Scope, Suite},
    shared_cluster::Served,
    wait::wait_for,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::new(Suite::Lab, "health_check_node_port_reports_local_endpoints", answered).group("serving")]
}

/// Queries a node's health check port from the LAN and returns the raw HTTP response.
fn http_get(cluster: &Cluster, node: &Node, port: u16) -> anyhow::Result<String> {
    let to = SocketAddr::from((node.address, port));
    cluster.lab.client().run(|| {
        let mut stream = TcpStream::connect_timeout(&to, Duration::from_millis(500))?;
        stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: node\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        Ok(text)
    })
}

/// Whether the node refuses connections to the port. A timeout can also mean that its agent is stalled.
fn is_closed(cluster: &Cluster, node: &Node, port: u16) -> bool {
    let Err(error) = http_get(cluster, node, port) else { return false };
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

fn answered(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &Served::of(scope)?.cluster;
    let mut service = objects::service("local");
    service["spec"]["externalTrafficPolicy"] = "Local".into();
    cluster.api().apply(&service)?;
    cluster.set_pods("local", &[0])?;
    cluster.address("local", WAIT_TIMEOUT)?;
    let service = cluster.api().get(Kind::Service, Some(NAMESPACE), "local")?.context("the Service is gone")?;
    let port = service["spec"]["healthCheckNodePort"].as_u64().context("it has no health check node port")?;
    let port = u16::try_from(port)?;
    let says = |number: u8, what: &str| {
        let node = cluster.lab.node(number);
        wait_for(&format!("{} responds with {what}", node.name), WAIT_TIMEOUT, || {
            Ok(http_get(cluster, node, port)?.contains(what))
        })
    };
    says(1, "200 OK")?;
    says(1, "\"localEndpoints\":1")?;
    says(2, "503 ")?;
    cluster.set_pods("local", &[1])?;
    says(1, "503 ")?;
    says(2, "200 OK")?;

    // The agent does not compete for a port that another process, such as kube-proxy, has bound.
    cluster.remove("local")?;
    let node = cluster.lab.node(1);
    wait_for("the port is given up", WAIT_TIMEOUT, || Ok(is_closed(cluster, node, port)))?;
    let other = node.namespace.run(|| TcpListener::bind(("0.0.0.0", port)))?;
    service_again(cluster, port)?;
    says(2, "503 ")?;
    drop(other);
    says(1, "200 OK")?;

    // With kube-proxy replacement, Cilium serves these ports itself and logs errors if they are taken.
    let cilium = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "cilium-config", "namespace": "kube-system"},
        "data": {"kube-proxy-replacement": "true"},
    });
    cluster.api().apply(&cilium)?;
    wait_for("the port is left to Cilium", WAIT_TIMEOUT, || Ok(is_closed(cluster, node, port)))?;
    cluster.api().delete(Kind::ConfigMap, Some("kube-system"), "cilium-config")?;
    says(1, "200 OK")?;
    cluster.remove("local")?;
    ensure!(cluster.ingress("local")?.is_none());
    Ok(())
}

/// Re-creates the Service with the same health check port.
fn service_again(cluster: &Cluster, port: u16) -> anyhow::Result<()> {
    let mut service = objects::service("local");
    service["spec"]["externalTrafficPolicy"] = "Local".into();
    service["spec"]["healthCheckNodePort"] = port.into();
    cluster.api().apply(&service)?;
    cluster.set_pods("local", &[0])?;
    cluster.address("local", WAIT_TIMEOUT).map(drop)
}
