//! Tests that an HTTP/3 connection survives a failover, and the termination of its pod.

use std::{
    net::{Ipv4Addr, UdpSocket},
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use serde_json::json;

use crate::support::{
    cluster::{Carrier, Cluster},
    kube::objects::{self, State},
    lab::{
        Namespace, Shape, client_address,
        traffic::{HTTP3_PORT, with_http3},
    },
    runner::{Case, Scope, Suite},
    wait::{wait_for, wait_until},
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "http3_connection_survives_power_loss_of_leader", power_loss).long().limit(150),
        Case::new(Suite::Lab, "http3_connection_stays_with_terminating_pod_while_other_udp_flow_moves", drain)
            .limit(150),
    ]
}

/// Creates a cluster whose leader is n1, and a Service with HTTP/3 whose pods are on the other two nodes.
fn gateway(scope: &Scope) -> anyhow::Result<(Cluster, Ipv4Addr)> {
    let mut cluster = Cluster::new(scope.run, Shape::default())?;
    cluster.pin_leader("n1")?;
    cluster.add_pods(&[2, 3])?;
    let mut service = objects::service("web");
    let quic = json!({"name": "quic", "protocol": "UDP", "port": 443, "targetPort": HTTP3_PORT});
    service["spec"]["ports"].as_array_mut().context("no ports")?.push(quic);
    set_endpoints(&cluster, None)?;
    cluster.api().apply(&service)?;
    let vip = cluster.address("web", WAIT_TIMEOUT)?;
    cluster.wait_served(vip)?;
    wait_for("n1 is the leader", WAIT_TIMEOUT, || Ok(cluster.leader(vip)? == "n1"))?;
    Ok((cluster, vip))
}

/// Writes the EndpointSlice. The pod `stopped` is terminating and no longer serving, and the others are ready.
fn set_endpoints(cluster: &Cluster, stopped: Option<&str>) -> anyhow::Result<()> {
    let state = |name: &str| if Some(name) == stopped { State::Stopped } else { State::Ready };
    let mut slice = objects::slice("web", &cluster.pods.iter().map(|pod| (pod, state(&pod.name))).collect::<Vec<_>>());
    let quic = json!({"name": "quic", "protocol": "UDP", "port": HTTP3_PORT});
    slice["ports"].as_array_mut().context("no ports")?.push(quic);
    cluster.api().apply(&slice).map(drop)
}

fn pod_namespaces(cluster: &Cluster) -> Vec<(String, Namespace)> {
    cluster.pods.iter().map(|pod| (pod.name.clone(), pod.namespace.clone())).collect()
}

/// Envoy Gateway fails its readiness probe as soon as it terminates, and then finishes its open requests.
fn drain(scope: &mut Scope) -> anyhow::Result<()> {
    let (cluster, vip) = gateway(scope)?;
    let (pods, client) = (pod_namespaces(&cluster), cluster.lab.client());
    with_http3(&pods, client, (vip, 443).into(), async |mut connection| {
        let before = connection.get().await?;
        let dns = wait_until("a flow to port 53 reaches the same pod", WAIT_TIMEOUT, || {
            let socket = client.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
            socket.connect((vip, 53))?;
            Ok((answering_pod(&socket)? == before.pod).then_some(socket))
        })?;

        set_endpoints(&cluster, Some(&before.pod))?;
        // The pod's node has applied the change once this flow has moved.
        wait_for("the flow to port 53 moves", WAIT_TIMEOUT, || Ok(answering_pod(&dns)? != before.pod))?;
        for _ in 0..20 {
            let after = connection.get().await?;
            ensure!(after == before, "{before:?} became {after:?}");
        }
        Ok(())
    })
}

/// Sends a datagram on a connected socket, and returns the name of the pod that answers.
fn answering_pod(socket: &UdpSocket) -> anyhow::Result<String> {
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    socket.send(b"query")?;
    let mut buffer = [0; 256];
    let length = socket.recv(&mut buffer)?;
    Ok(str::from_utf8(&buffer[..length])?.split(' ').next().context("an empty response")?.to_owned())
}

/// Both other nodes have a pod, and only one of the pods has the connection's keys.
fn power_loss(scope: &mut Scope) -> anyhow::Result<()> {
    let (mut cluster, vip) = gateway(scope)?;
    let (pods, client) = (pod_namespaces(&cluster), cluster.lab.client().clone());
    with_http3(&pods, &client, (vip, 443).into(), async |mut connection| {
        let before = connection.get().await?;
        ensure!(before.client.ip() == client_address(1), "{before:?}");
        cluster.power_off("n1", Carrier::Kept)?;
        let off = Instant::now();
        for _ in 0..20 {
            let after = connection.get().await?;
            ensure!(after == before, "{before:?} became {after:?}");
        }
        scope.note(format!("20 requests were answered within {} ms of the power loss", off.elapsed().as_millis()));
        Ok(())
    })?;
    wait_for("another node is the leader", WAIT_TIMEOUT, || Ok(cluster.leader(vip)? != "n1"))
}
