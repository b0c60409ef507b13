//! Tests that an HTTP/3 connection survives a failover.

use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::json;

use crate::support::{
    cluster::{Carrier, Cluster},
    kube::objects::{self, State},
    lab::{
        Shape, client_address,
        traffic::{HTTP3_PORT, with_http3},
    },
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::new(Suite::Lab, "http3_connection_survives_power_loss_of_leader", power_loss).long().limit(150)]
}

/// Both other nodes have a pod, and only one of the pods has the connection's keys.
fn power_loss(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape::default())?;
    cluster.pin_leader("n1")?;
    cluster.add_pods(&[2, 3])?;
    let mut service = objects::service("web");
    service["spec"]["ports"][1] = json!({"name": "quic", "protocol": "UDP", "port": 443, "targetPort": HTTP3_PORT});
    let mut slice = objects::slice("web", &cluster.pods.iter().map(|pod| (pod, State::Ready)).collect::<Vec<_>>());
    slice["ports"][1] = json!({"name": "quic", "protocol": "UDP", "port": HTTP3_PORT});
    cluster.api().apply(&slice)?;
    cluster.api().apply(&service)?;
    let vip = cluster.address("web", WAIT_TIMEOUT)?;
    cluster.wait_served(vip)?;
    wait_for("n1 is the leader", WAIT_TIMEOUT, || Ok(cluster.leader(vip)? == "n1"))?;

    let pods: Vec<_> = cluster.pods.iter().map(|pod| (pod.name.clone(), pod.namespace.clone())).collect();
    let client = cluster.lab.client().clone();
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
