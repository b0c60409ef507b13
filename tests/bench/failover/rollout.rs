//! A cluster with 1,000 Services, in which the largest admissible Service rolls out.

use std::{thread::sleep, time::Duration};

use anyhow::Result;
use serde_json::{Value, json};

use crate::{
    bench::services,
    support::{
        cluster::Cluster,
        kube::{
            Api, Kind,
            objects::{self, NAMESPACE},
        },
        lab::pod_address,
    },
};

/// Number of Services, including the measured one and the large one.
const SERVICES: u32 = 1_000;
const LARGE: &str = "large";
/// With 2,048 ports, the large Service is at the limits for both ports and endpoints.
const PODS: u8 = 16;
const NODES: u8 = 3;
/// Pause between two replacements. It is shorter than the detection time, so that each failover overlaps with one.
const REPLACEMENT_INTERVAL: Duration = Duration::from_millis(100);

/// Adds the other Services to a cluster that has the measured one, and waits until every VIP has a leader.
pub(super) fn add_services(cluster: &Cluster, rollout_ports: u16) -> Result<()> {
    let api = cluster.api();
    services::add_pool(cluster)?;
    let ports: Value = (1..=rollout_ports).map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
    let (mut service, mut slice) = (objects::service(LARGE), objects::slice(LARGE, &[]));
    service["spec"]["ports"] = ports.clone();
    slice["ports"] = ports;
    slice["endpoints"] = endpoints(0);
    api.apply_all(vec![service, slice])?;
    services::add_services(cluster, 2..SERVICES)?;
    services::wait_for_leaders(cluster, SERVICES)?;
    anyhow::ensure!(cluster.condition(LARGE)?.is_some_and(|(status, ..)| status == "True"), "{LARGE} is not admitted");
    Ok(())
}

/// Restores the large Service's first pods, and waits until the agents have recorded all earlier failovers.
pub(super) fn prepare(cluster: &Cluster) -> Result<()> {
    set_endpoints(cluster.api(), 0)?;
    services::wait_until_idle(cluster)
}

/// Replaces each of the large Service's pods in turn. Calls `inject` after the first replacement.
pub(super) fn run(cluster: &mut Cluster, inject: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    set_endpoints(cluster.api(), 1)?;
    inject(cluster)?;
    for replaced in 2..=PODS {
        set_endpoints(cluster.api(), replaced)?;
        sleep(REPLACEMENT_INTERVAL);
    }
    Ok(())
}

fn set_endpoints(api: &Api, replaced: u8) -> Result<()> {
    let patch = json!({"endpoints": endpoints(replaced)});
    api.merge(Kind::EndpointSlice, (Some(NAMESPACE), &format!("{LARGE}-lab")), patch, false).map(drop)
}

/// Returns the large Service's endpoints after `replaced` pods have been replaced, each by one on the next node.
fn endpoints(replaced: u8) -> Value {
    let endpoint = |pod: u8| {
        let pod = if pod < replaced { pod + PODS } else { pod };
        let node = pod % NODES + 1;
        json!({"addresses": [pod_address(node, 100 + pod)], "nodeName": format!("n{node}")})
    };
    (0..PODS).map(endpoint).collect()
}
