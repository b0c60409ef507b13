//! A pool that contains IPs of the infrastructure.

use std::net::Ipv4Addr;

use announcer_core::names;
use anyhow::ensure;
use serde_json::{Value, json};

use super::WITHIN;
use crate::support::{
    bgp::advertise,
    cluster::{Cluster, SYSTEM},
    kube::{Kind, objects},
    lab::{Node, ROUTER, Shape},
    runner::Scope,
    wait::{wait_for, wait_until},
};

/// Checks that a pool skips the BGP peer's IP, and a control plane VIP that is between two nodes.
pub(super) fn skipped(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = Cluster::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    advertise(cluster.api(), json!({"peerAddress": ROUTER.to_string()}), json!({}))?;
    let [floating, free] = [1, 2].map(|after| Ipv4Addr::from_bits(ROUTER.to_bits() + after));
    let wait_reported = |node: &Node, is_former: bool| {
        wait_for(&format!("{} reports {floating} (removed: {is_former})", node.name), WITHIN, || {
            let leases = cluster.api().list(Kind::Lease, Some(SYSTEM))?;
            let own = leases.iter().filter(|lease| lease["spec"]["holderIdentity"] == node.name.as_str());
            let text: String = own.map(Value::to_string).collect();
            Ok(text.contains(&floating.to_string()) && text.contains(&format!("{floating}/32")) != is_former)
        })
    };
    let node = wait_until("a node is the allocator", WITHIN, || {
        let lease = cluster.api().get(Kind::Lease, Some(SYSTEM), "allocator")?.unwrap_or_default();
        lease["spec"]["holderIdentity"].as_str().map(|name| cluster.node(name)).transpose()
    })?;
    for (action, is_former) in [("add", false), ("del", true)] {
        node.namespace.ip(&[format!("addr {action} {floating}/32 dev eth0")])?;
        wait_reported(node, is_former)?;
    }
    let block = json!({"start": ROUTER.to_string(), "stop": free.to_string()});
    cluster.api().apply(&objects::pool("infrastructure", json!([block])))?;
    let mut service = objects::service("late");
    service["metadata"]["annotations"] = json!({names::POOL_ANNOTATION: "infrastructure"});
    cluster.api().apply(&service)?;
    let assigned = cluster.address("late", WITHIN)?;
    ensure!(assigned == free, "the Service was assigned {assigned}");
    Ok(())
}
